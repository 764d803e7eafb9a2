//! Limits open connections, so that file descriptors are left for the log and the store.
//!
//! At the limit, a new connection replaces another one: see [`ConnectionTable::choose_replaced`]. If it can't, it is
//! accepted and closed immediately. In the kernel's backlog it would look open to the client, which would wait until
//! its own timeout instead of trying another member.
//!
//! The locks of the table and of a socket are never held together.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{io, mem};

use parking_lot::Mutex;
use stentor_conventions::debug_fields;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tracing::{info, warn};

use super::{Accepted, ByteStream, Listener};
use crate::client::ClientId;
use crate::fair::Ledger;
use crate::metrics::{ConnectionGauges, TransportMetrics};
use crate::state::ConnectionState;

/// Time after which a connection that is still in its handshake is the first to be replaced.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);

/// A search visits every connection. To amortize that, it closes up to one in this many connections at once.
const CONNECTIONS_PER_CLOSED: usize = 256;

/// After a search finds nothing to replace for an address, that address is refused without searching for up to this
/// long.
const REFUSAL_TIME: Duration = Duration::from_millis(100);

/// Purpose of a listener, which decides whether a connection with running calls may be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Busy connections are replaced if their address has more than its share.
    Clients,
    /// Busy connections are never replaced, since the cluster depends on their calls.
    Members,
    /// Any connection may be replaced, since requests are short unless the client stalls them.
    Metrics,
}

impl Port {
    /// Returns the label in metrics and logs.
    fn label(self) -> &'static str {
        match self {
            Port::Clients => "clients",
            Port::Members => "members",
            Port::Metrics => "metrics",
        }
    }

    /// Returns what an operator can do about the limit. Only that of clients depends on the file descriptors.
    fn advice_when_full(self) -> &'static str {
        match self {
            Port::Clients => {
                "to allow more clients, raise the file descriptor limit (ulimit -n, LimitNOFILE=)"
            }
            Port::Members | Port::Metrics => {
                "this is harmless after a pause of this process; otherwise, check who connects to this port"
            }
        }
    }
}

/// Maximum number of open connections, shared by all listeners that use a clone of it.
#[derive(Clone, Debug)]
pub struct ConnectionLimit(Arc<PortLimit>);

#[derive(Debug)]
struct PortLimit {
    port: Port,
    max_connections: usize,
    /// Number of connections accepted so far. Serves as a logical clock for their activity.
    accepted: AtomicU64,
    table: Mutex<ConnectionTable>,
    gauges: ConnectionGauges,
}

/// The open connections.
#[derive(Debug, Default)]
struct ConnectionTable {
    /// Each connection holds one descriptor.
    open: Ledger<Option<Arc<ConnectionSlot>>>,
    /// Addresses for which a recent search has found nothing to replace.
    refused: BTreeSet<IpAddr>,
    refused_until: Option<Instant>,
    /// True after the limit was logged, until recovery is logged.
    is_reached: bool,
}

/// A connection that counts towards a limit.
pub(crate) struct ConnectionSlot {
    id: ClientId,
    opened: Instant,
    /// Value of [`PortLimit::accepted`] when data was last transferred.
    last_active: AtomicU64,
    has_received: AtomicBool,
    /// Set after the TLS handshake, if there is one.
    state: OnceLock<Arc<ConnectionState>>,
    /// The limit closes the socket itself, since the task of the connection may be waiting for something else.
    socket: Mutex<Option<Socket>>,
}

struct Socket {
    stream: Box<dyn ByteStream>,
    /// The tasks that last waited to [`READ`] and to [`WRITE`].
    wakers: [Waker; 2],
}

/// The stage that a connection has reached.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ConnectionStage {
    /// No data has arrived.
    Silent,
    /// Data has arrived, but the handshake is incomplete.
    Handshake,
    /// The handshake is complete, but no request has arrived.
    Established,
    /// At least one request has arrived.
    Used,
}

const READ: usize = 0;
const WRITE: usize = 1;

impl ConnectionSlot {
    fn new(id: ClientId, stream: Box<dyn ByteStream>) -> ConnectionSlot {
        let socket = Socket {
            stream,
            wakers: [Waker::noop().clone(), Waker::noop().clone()],
        };
        ConnectionSlot {
            id,
            opened: Instant::now(),
            last_active: AtomicU64::new(id.connection()),
            has_received: AtomicBool::new(false),
            state: OnceLock::new(),
            socket: Mutex::new(Some(socket)),
        }
    }

    /// Lets the limit see the requests of the connection.
    pub(crate) fn observe(&self, state: &Arc<ConnectionState>) {
        self.state.get_or_init(|| state.clone());
    }

    fn stage(&self) -> ConnectionStage {
        match self.state.get() {
            Some(state) if state.is_used() => ConnectionStage::Used,
            Some(state) if state.is_established() => ConnectionStage::Established,
            _ if self.has_received.load(Relaxed) => ConnectionStage::Handshake,
            _ => ConnectionStage::Silent,
        }
    }

    fn close(&self) {
        let Some(socket) = self.socket.lock().take() else {
            return;
        };

        drop(socket.stream);
        for task in socket.wakers {
            task.wake();
        }
    }
}

debug_fields!(ConnectionSlot { id });

/// The context for ranking connections, when one must be closed to admit a new one.
struct Replacement {
    port: Port,
    /// Number of connections that the address of the new connection has already.
    newcomer_connections: usize,
    /// See [`ConnectionTable::flood_stage`].
    flood: Option<ConnectionStage>,
    now: Instant,
}

/// Orders the connections that may be replaced. The lowest rank is closed first, and the fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReplacementRank {
    class: ReplacementClass,
    last_active: u64,
    connection: u64,
}

/// One search replaces only connections of the same class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReplacementClass {
    /// False if the connection is stuck in its handshake, or is a part of a flood.
    is_ordinary: bool,
    address_connections: Reverse<usize>,
    is_busy: bool,
}

impl Replacement {
    /// Ranks an open connection for replacement; `address_connections` counts the connections of its address. Returns
    /// `None` if it must not be replaced.
    fn rank(&self, address_connections: usize, slot: &ConnectionSlot) -> Option<ReplacementRank> {
        let stage = slot.stage();
        let is_stuck =
            stage < ConnectionStage::Established && self.now >= slot.opened + HANDSHAKE_GRACE;
        let is_suspect = is_stuck || Some(stage) == self.flood;
        let is_busy =
            self.port != Port::Metrics && slot.state.get().is_some_and(|state| state.is_busy());

        let is_replaceable = if is_busy {
            // Require a difference of two. Otherwise two addresses would keep interrupting each other's calls.
            self.port == Port::Clients && address_connections > self.newcomer_connections + 1
        } else {
            is_suspect || address_connections >= self.newcomer_connections
        };
        if !is_replaceable {
            return None;
        }

        Some(ReplacementRank {
            class: ReplacementClass {
                is_ordinary: !is_suspect,
                address_connections: Reverse(address_connections),
                is_busy,
            },
            last_active: match self.port {
                Port::Metrics => 0,
                Port::Clients | Port::Members => slot.last_active.load(Relaxed),
            },
            connection: slot.id.connection(),
        })
    }
}

impl ConnectionTable {
    /// Returns each connection, with the number of connections of its address.
    fn slots(&self) -> impl Iterator<Item = (usize, &Arc<ConnectionSlot>)> {
        self.open
            .notes()
            .filter_map(|(address_connections, slot)| Some((address_connections, slot.as_ref()?)))
    }

    /// Detects a *flood*: more than half of the connections have never made a request. Returns the most common stage
    /// among those.
    fn flood_stage(&self, port: Port) -> Option<ConnectionStage> {
        let unused_by_stage = [
            ConnectionStage::Silent,
            ConnectionStage::Handshake,
            ConnectionStage::Established,
        ]
        .map(|stage| {
            let at_stage = self.slots().filter(|(_, slot)| slot.stage() == stage);
            (at_stage.count(), stage)
        });

        let unused_total: usize = unused_by_stage.iter().map(|(count, _)| count).sum();
        if port == Port::Metrics || unused_total * 2 <= self.open.total() {
            return None;
        }

        // Only the most common stage counts as the flood, since honest connections pass through all of them.
        unused_by_stage.into_iter().max().map(|(_, stage)| stage)
    }

    /// Chooses the connections to close for a new connection from the address `newcomer`.
    ///
    /// Connections that are stuck in their handshake go first, and so do those of a [flood](Self::flood_stage).
    /// Otherwise the address with the most connections loses those that have been idle longest.
    fn choose_replaced(
        &self,
        port: Port,
        newcomer: IpAddr,
        now: Instant,
    ) -> Vec<Arc<ConnectionSlot>> {
        let replacement = Replacement {
            port,
            newcomer_connections: self.open.of_address(newcomer),
            flood: self.flood_stage(port),
            now,
        };
        let mut ranked: Vec<_> = self
            .slots()
            .filter_map(|(address_connections, slot)| {
                Some((replacement.rank(address_connections, slot)?, slot))
            })
            .collect();

        let Some(first_class) = ranked.iter().map(|(rank, _)| rank.class).min() else {
            return Vec::new();
        };
        ranked.retain(|(rank, _)| rank.class == first_class);

        let count = self.open.total().div_ceil(CONNECTIONS_PER_CLOSED);
        if count < ranked.len() {
            ranked.select_nth_unstable_by_key(count, |(rank, _)| *rank);
        }
        ranked
            .into_iter()
            .take(count)
            .map(|(_, slot)| slot.clone())
            .collect()
    }

    /// Makes room for a connection from `newcomer` if possible, and returns the connections to close.
    fn make_room(
        &mut self,
        port: Port,
        newcomer: IpAddr,
        now: Instant,
    ) -> Vec<Arc<ConnectionSlot>> {
        if self.refused_until <= Some(now) {
            self.refused.clear();
            self.refused_until = Some(now + REFUSAL_TIME);
        }
        if self.refused.contains(&newcomer) {
            return Vec::new();
        }

        let chosen = self.choose_replaced(port, newcomer, now);
        if chosen.is_empty() {
            self.refused.insert(newcomer);
        }

        for slot in &chosen {
            self.remove(slot.id);
        }
        chosen
    }

    /// Returns false if the connection was removed before.
    fn remove(&mut self, id: ClientId) -> bool {
        let was_open = self.open.of_connection(id) > 0;
        self.open.update(id, |_, _| 0);
        was_open
    }
}

impl ConnectionLimit {
    /// Creates a limit of `max_connections` open connections.
    pub fn new(port: Port, max_connections: usize, metrics: &TransportMetrics) -> ConnectionLimit {
        let gauges = metrics.connections.of(port.label());
        gauges
            .limit
            .set(i64::try_from(max_connections).unwrap_or(i64::MAX));

        ConnectionLimit(Arc::new(PortLimit {
            port,
            max_connections,
            accepted: AtomicU64::new(0),
            table: Mutex::default(),
            gauges,
        }))
    }

    /// Admits a connection, or closes it if there is no room.
    fn admit(&self, stream: Box<dyn ByteStream>, peer: SocketAddr) -> Option<LimitedIo> {
        let PortLimit {
            port,
            max_connections,
            accepted,
            table,
            gauges,
        } = &*self.0;
        let id = ClientId::new(peer, accepted.fetch_add(1, Relaxed) + 1);
        let slot = Arc::new(ConnectionSlot::new(id, stream));

        let mut table = table.lock();
        let is_full = table.open.total() >= *max_connections;
        let replaced = if is_full {
            table.make_room(*port, id.address(), slot.opened)
        } else {
            Vec::new()
        };
        let has_room = table.open.total() < *max_connections;
        if has_room {
            table.open.update(id, |_, note| {
                *note = Some(slot.clone());
                1
            });
        }
        let is_newly_reached = is_full && !mem::replace(&mut table.is_reached, true);
        drop(table);

        for slot in replaced {
            slot.close();
            gauges.open.dec();
            gauges.replaced.inc();
        }

        if is_newly_reached {
            warn!(
                from = port.label(),
                limit = max_connections,
                "connection limit reached: new connections replace others or are refused; {}",
                port.advice_when_full()
            );
        }

        if !has_room {
            gauges.refused.inc();
            return None;
        }
        gauges.open.inc();
        Some(LimitedIo {
            slot,
            limit: self.clone(),
        })
    }
}

/// Wraps a listener and applies a [`ConnectionLimit`].
#[derive(Debug)]
pub struct Limited<L> {
    listener: L,
    limit: ConnectionLimit,
}

impl<L: Listener> Limited<L> {
    /// Limits the connections of `listener`.
    pub fn new(listener: L, limit: ConnectionLimit) -> Limited<L> {
        Limited { listener, limit }
    }
}

impl<L: Listener> Listener for Limited<L> {
    async fn accept(&mut self) -> io::Result<Accepted> {
        loop {
            // At the limit, yield between accepts, so that a new connection can run before later ones replace it.
            if self.limit.0.table.lock().is_reached {
                tokio::task::yield_now().await;
            }

            let accepted = self.listener.accept().await?;
            if let Some(io) = self.limit.admit(accepted.stream, accepted.peer) {
                return Ok(Accepted {
                    slot: Some(io.slot.clone()),
                    stream: Box::new(io),
                    ..accepted
                });
            }
        }
    }

    fn local_addr(&self) -> SocketAddr {
        self.listener.local_addr()
    }
}

/// Connection that counts towards a limit until it is dropped or replaced.
struct LimitedIo {
    slot: Arc<ConnectionSlot>,
    limit: ConnectionLimit,
}

impl LimitedIo {
    fn poll<T>(
        &self,
        direction: usize,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut dyn ByteStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut socket = self.slot.socket.lock();
        let Some(socket) = &mut *socket else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        };

        let polled = poll(Pin::new(&mut *socket.stream), cx);
        match polled {
            Poll::Pending => socket.wakers[direction].clone_from(cx.waker()),
            Poll::Ready(_) => {
                let accepted = self.limit.0.accepted.load(Relaxed);
                self.slot.last_active.store(accepted, Relaxed);
            }
        }
        polled
    }
}

impl Drop for LimitedIo {
    fn drop(&mut self) {
        let PortLimit {
            port,
            max_connections,
            table,
            gauges,
            ..
        } = &*self.limit.0;

        let mut table = table.lock();
        if table.remove(self.slot.id) {
            gauges.open.dec();
        }

        let open = table.open.total();
        // Wait until an eighth is free, so that the log doesn't flap between "limit reached" and "accepting again".
        let has_recovered = open <= max_connections - max_connections.div_ceil(8)
            && mem::take(&mut table.is_reached);
        drop(table);

        if has_recovered {
            info!(
                from = port.label(),
                open,
                limit = max_connections,
                "accepting new connections again"
            );
        }
    }
}

impl AsyncRead for LimitedIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = self.poll(READ, cx, |stream, cx| stream.poll_read(cx, buffer));
        if polled.is_ready() {
            self.slot.has_received.store(true, Relaxed);
        }
        polled
    }
}

impl AsyncWrite for LimitedIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(WRITE, cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(WRITE, cx, |stream, cx| {
            stream.poll_write_vectored(cx, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.slot
            .socket
            .lock()
            .as_ref()
            .is_some_and(|socket| socket.stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(WRITE, cx, |stream, cx| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(WRITE, cx, |stream, cx| stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::state::OpenRequest;
    use crate::tests::metrics;

    #[derive(Clone, Copy, PartialEq)]
    enum Kind {
        Silent,
        Unused,
        Idle,
        Busy,
    }
    use Kind::{Busy, Idle, Silent, Unused};

    struct Connection {
        io: LimitedIo,
        client: DuplexStream,
        _call: Option<OpenRequest>,
    }

    fn connect(limit: &ConnectionLimit, address: u8, kind: Kind) -> Option<Connection> {
        let (client, server) = duplex(64);
        let io = limit.admit(Box::new(server), ([10, 0, 0, address], 1).into())?;

        let state = Arc::<ConnectionState>::default();
        io.slot.observe(&state);
        if kind != Silent {
            state.set_established();
        }

        let call = matches!(kind, Idle | Busy).then(|| OpenRequest::new(&state));
        Some(Connection {
            io,
            client,
            _call: call.filter(|_| kind == Busy),
        })
    }

    fn filled(port: Port, open: &[(u8, Kind)]) -> (ConnectionLimit, Vec<Connection>) {
        let limit = ConnectionLimit::new(port, open.len(), &metrics().1);
        let open = open
            .iter()
            .map(|&(address, kind)| connect(&limit, address, kind).unwrap())
            .collect();
        (limit, open)
    }

    /// Returns the position of the connection that one from `address` replaces.
    fn replaced(limit: &ConnectionLimit, open: &[Connection], address: u8) -> Option<usize> {
        let new = connect(limit, address, Silent);
        let closed = open
            .iter()
            .position(|connection| connection.io.slot.socket.lock().is_none());

        let ConnectionGauges {
            open: count,
            refused,
            replaced,
            ..
        } = &limit.0.gauges;
        let expected = (
            open.len() as i64,
            u64::from(new.is_none()),
            u64::from(closed.is_some()),
        );
        assert_eq!((count.get(), refused.get(), replaced.get()), expected);
        assert_eq!(new.is_some(), closed.is_some());
        closed
    }

    #[tokio::test(start_paused = true)]
    async fn the_address_with_the_most_connections_makes_room() {
        for (port, open, newcomer, expected) in [
            (
                Port::Clients,
                [(1, Idle), (2, Busy), (2, Idle), (2, Idle)],
                3,
                Some(2),
            ),
            (
                Port::Clients,
                [(1, Idle), (2, Busy), (2, Idle), (2, Idle)],
                2,
                Some(2),
            ),
            (
                Port::Clients,
                [(1, Idle), (2, Busy), (2, Busy), (2, Busy)],
                1,
                Some(1),
            ),
            (
                Port::Clients,
                [(1, Idle), (2, Busy), (2, Busy), (2, Busy)],
                2,
                None,
            ),
            (
                Port::Clients,
                [(1, Busy), (2, Busy), (3, Busy), (4, Busy)],
                5,
                None,
            ),
            // A new connection has time for its first request, unless there is a crowd of them.
            (
                Port::Clients,
                [(1, Idle), (1, Idle), (1, Idle), (1, Silent)],
                1,
                Some(0),
            ),
            (
                Port::Clients,
                [(1, Idle), (1, Silent), (1, Silent), (1, Silent)],
                1,
                Some(1),
            ),
            (
                Port::Clients,
                [(1, Unused), (1, Silent), (1, Silent), (1, Silent)],
                1,
                Some(1),
            ),
            (
                Port::Clients,
                [(1, Silent), (1, Unused), (1, Unused), (1, Unused)],
                1,
                Some(1),
            ),
            (
                Port::Members,
                [(1, Busy), (1, Busy), (1, Busy), (1, Busy)],
                2,
                None,
            ),
            (
                Port::Members,
                [(1, Busy), (1, Busy), (1, Busy), (2, Idle)],
                3,
                Some(3),
            ),
            (
                Port::Metrics,
                [(1, Idle), (2, Busy), (2, Busy), (2, Silent)],
                2,
                Some(1),
            ),
        ] {
            let (limit, open) = filled(port, &open);
            assert_eq!(
                replaced(&limit, &open, newcomer),
                expected,
                "{port:?}, from {newcomer}: {limit:#?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_handshake_is_replaced_first() {
        let (limit, open) = filled(Port::Clients, &[(1, Idle), (1, Idle), (2, Silent)]);
        tokio::time::advance(HANDSHAKE_GRACE).await;
        assert_eq!(replaced(&limit, &open, 1), Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn the_connection_that_was_idle_for_longest_is_closed_at_once() {
        let (limit, mut open) = filled(Port::Clients, &[(1, Idle); 3]);
        open[0].io.write_all(b"x").await.unwrap();

        let Connection {
            mut io, mut client, ..
        } = open.remove(1);
        let reading = tokio::spawn(async move { io.read(&mut [0]).await });
        tokio::task::yield_now().await;

        let new = connect(&limit, 1, Idle).unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(
            reading.await.unwrap().unwrap_err().kind(),
            io::ErrorKind::ConnectionAborted
        );
        assert!(limit.0.table.lock().is_reached);

        drop((new, open));
        let table = limit.0.table.lock();
        assert!(
            !table.is_reached && table.open.total() == 0 && limit.0.gauges.open.get() == 0,
            "{table:?}"
        );
    }
}
