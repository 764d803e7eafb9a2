//! A network link for tests, which carries connections over any byte stream and injects faults into them.
//!
//! The harness of Stentor's own tests uses it too, so it is available without the feature `server`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf,
};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// Bytes that a link buffers in each direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;

/// Buffer size of a throttled link. With more, keepalive pings would wait behind seconds of data, and time out.
const THROTTLED_BYTES: usize = 4 << 10;

/// Maximum number of reads whose data is in flight in each direction of a slow connection.
const MAX_IN_FLIGHT_READS: usize = 1_024;

/// The way in which a link forwards data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Forwards data immediately.
    #[default]
    Open,
    /// Adds this latency in each direction. Later data travels meanwhile, so the delays don't add up.
    Slow(Duration),
    /// Forwards this many bytes per second, in each direction of each connection.
    Throttled(u32),
    /// Accepts connections, but holds their data back until the mode changes.
    Held,
    /// Cuts all connections and refuses new ones.
    Down,
}

/// The path from some clients to a server. Faults apply to open connections and to new ones. Clones refer to the same
/// link.
#[derive(Clone, Debug, Default)]
pub struct Link(Arc<Faults>);

#[derive(Debug, Default)]
struct Faults {
    mode: watch::Sender<Mode>,
    /// Notified to cut all connections.
    cuts: watch::Sender<()>,
    /// Bytes of responses that are left until a connection is cut.
    cut_after: Mutex<Option<usize>>,
    /// The arguments of [`Link::sever`].
    sever: Mutex<Option<(&'static str, usize)>>,
    refuses: AtomicBool,
    drops_requests: AtomicBool,
    drops_responses: AtomicBool,
    /// For each open connection, oldest first, the signal that freezes it.
    open: Mutex<Vec<Arc<Notify>>>,
    accepted: AtomicU64,
    disruptions: AtomicU64,
}

impl Link {
    /// Sets how data is forwarded.
    pub fn set(&self, mode: Mode) {
        self.0.mode.send_replace(mode);
        if mode == Mode::Down {
            self.cut();
        }
    }

    /// Sets whether new connections are refused. Open ones are not affected.
    pub fn refuse_connections(&self, refuses: bool) {
        self.0.refuses.store(refuses, Relaxed);
    }

    /// Sets whether data from clients is lost. The first bytes of a connection always arrive, so that it can open.
    pub fn drop_requests(&self, drops: bool) {
        self.0.drops_requests.store(drops, Relaxed);
    }

    /// Sets whether data from the server is lost. The first bytes of a connection always arrive, so that it can open.
    pub fn drop_responses(&self, drops: bool) {
        self.0.drops_responses.store(drops, Relaxed);
    }

    /// Cuts all connections. Clients can reconnect immediately.
    pub fn cut(&self) {
        self.0.cuts.send_replace(());
    }

    /// Stops forwarding the data of one connection without closing it, as a firewall does that has dropped its state.
    /// The oldest open connection has the index 0.
    ///
    /// # Panics
    /// Panics if there is no such connection.
    pub fn freeze(&self, index: usize) {
        self.0.open.lock()[index].notify_one();
    }

    /// Forwards this many more bytes of responses, across all connections, and cuts the connection that carries the
    /// last of them.
    pub fn cut_after(&self, bytes: usize) {
        *self.0.cut_after.lock() = Some(bytes);
    }

    /// Truncates the next client write that contains `marker` by its last `bytes`, and drops everything that this
    /// client sends afterwards. The server doesn't even see the client close the connection.
    pub fn sever(&self, marker: &'static str, bytes: usize) {
        *self.0.sever.lock() = Some((marker, bytes));
    }

    /// Returns whether a cut requested by [`Link::cut_after`] or [`Link::sever`] is still to come.
    pub fn will_cut(&self) -> bool {
        self.0.cut_after.lock().is_some() || self.0.sever.lock().is_some()
    }

    /// Ends all faults. If data was being dropped, this cuts the connections, since they can't continue after a gap.
    pub fn heal(&self) {
        let dropped_requests = self.0.drops_requests.swap(false, Relaxed);
        let dropped_responses = self.0.drops_responses.swap(false, Relaxed);
        if dropped_requests || dropped_responses {
            self.cut();
        }

        *self.0.cut_after.lock() = None;
        *self.0.sever.lock() = None;
        self.refuse_connections(false);
        self.set(Mode::Open);
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.0.open.lock().len()
    }

    /// Returns the number of connections so far, without refused ones.
    pub fn accepted(&self) -> u64 {
        self.0.accepted.load(Relaxed)
    }

    /// Returns how often a connection was cut or refused, or data was lost or delayed.
    pub fn disruptions(&self) -> u64 {
        self.0.disruptions.load(Relaxed)
    }

    /// Connects to the server with `dial`, and returns the client's end of an in-memory connection to it. A task of the
    /// current runtime carries the data.
    ///
    /// # Errors
    /// The link refuses connections, or `dial` fails.
    pub fn connect<S: Stream>(
        &self,
        dial: impl FnOnce() -> io::Result<S>,
    ) -> io::Result<DuplexStream> {
        let admission = self.admit()?;
        let (client, link_end) = tokio::io::duplex(self.0.piece_bytes());
        tokio::spawn(admission.carry(Box::new(link_end), Box::new(dial()?)));
        Ok(client)
    }

    /// Admits a connection whose two ends the caller provides.
    ///
    /// # Errors
    /// The link refuses connections.
    pub fn admit(&self) -> io::Result<Admission> {
        // Subscribes first, so that a link that goes down meanwhile either refuses the connection or cuts it.
        let cuts = self.0.cuts.subscribe();
        if self.0.refuses.load(Relaxed) || *self.0.mode.borrow() == Mode::Down {
            self.0.count_disruption();
            return Err(io::ErrorKind::ConnectionRefused.into());
        }

        let frozen = Arc::<Notify>::default();
        self.0.open.lock().push(frozen.clone());
        Ok(Admission {
            link: self.0.clone(),
            cuts,
            frozen,
        })
    }
}

/// A byte stream that a link can carry.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// A connection that a link has admitted. It counts as open until this is dropped.
#[derive(Debug)]
pub struct Admission {
    link: Arc<Faults>,
    cuts: watch::Receiver<()>,
    frozen: Arc<Notify>,
}

impl Admission {
    /// Forwards data in both directions, until one side closes the connection or it is cut.
    pub fn carry(
        mut self,
        client: Box<dyn Stream>,
        server: Box<dyn Stream>,
    ) -> impl Future<Output = ()> + Send {
        self.link.accepted.fetch_add(1, Relaxed);
        let (mut from_client, mut to_client) = tokio::io::split(client);
        let (mut from_server, mut to_server) = tokio::io::split(server);

        async move {
            let Admission { link, cuts, frozen } = &mut self;
            tokio::select! {
                biased;
                _ = cuts.changed() => link.count_disruption(),
                () = frozen.notified() => {
                    link.count_disruption();
                    let _ = cuts.changed().await;
                }
                () = link.forward(&mut from_client, &mut to_server, Direction::Requests) => {}
                () = link.forward(&mut from_server, &mut to_client, Direction::Responses) => {}
            }
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.link
            .open
            .lock()
            .retain(|frozen| !Arc::ptr_eq(frozen, &self.frozen));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Requests,
    Responses,
}

impl Faults {
    /// Forwards data in one direction until the connection ends.
    async fn forward(
        &self,
        from: &mut ReadHalf<Box<dyn Stream>>,
        to: &mut WriteHalf<Box<dyn Stream>>,
        direction: Direction,
    ) {
        let drops = match direction {
            Direction::Requests => &self.drops_requests,
            Direction::Responses => &self.drops_responses,
        };
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut is_first = true;
        let mut in_flight = VecDeque::new();

        loop {
            let next = match in_flight.pop_front() {
                None => self.read(from, &mut buffer).await,
                next => next,
            };
            let Some((sent_at, piece)) = next else { return };
            let length = piece.len();

            // The first piece always arrives, so that the connection can open.
            let may_drop = !is_first;
            is_first = false;
            if may_drop && drops.load(Relaxed) {
                self.count_disruption();
                continue;
            }

            tokio::select! {
                biased;
                () = self.delay(sent_at, length) => {}
                () = self.read_ahead(from, &mut buffer, &mut in_flight) => {}
            }

            let cut_at = match direction {
                Direction::Requests => self.request_sever_offset(&piece),
                Direction::Responses => self.response_cut_offset(length),
            };
            // Ignore a failed write. The receiver has closed the connection, but its last data may still be in flight:
            // the other direction delivers that data, and then ends the connection.
            let _ = to.write_all(&piece[..cut_at.unwrap_or(length)]).await;

            if cut_at.is_some() {
                self.count_disruption();
                if direction == Direction::Requests {
                    // Returning would close the connection, and the server must not notice that it was severed.
                    std::future::pending::<()>().await;
                }
                return;
            }
        }
    }

    /// Keeps reading while a slow link delays a piece, so that the delays of later pieces don't add up. Never returns.
    /// Cancel safe.
    async fn read_ahead(
        &self,
        from: &mut ReadHalf<Box<dyn Stream>>,
        buffer: &mut [u8],
        in_flight: &mut VecDeque<(Instant, Vec<u8>)>,
    ) {
        while matches!(self.mode(), Mode::Slow(_))
            && in_flight.len() < MAX_IN_FLIGHT_READS
            && let Some(piece) = self.read(from, buffer).await
        {
            in_flight.push_back(piece);
        }
        std::future::pending().await
    }

    /// Returns the next data with the time of its arrival, or `None` at the end. Cancel safe.
    async fn read(
        &self,
        from: &mut ReadHalf<Box<dyn Stream>>,
        buffer: &mut [u8],
    ) -> Option<(Instant, Vec<u8>)> {
        let Ok(length @ 1..) = from.read(&mut buffer[..self.piece_bytes()]).await else {
            return None;
        };
        Some((Instant::now(), buffer[..length].to_vec()))
    }

    fn mode(&self) -> Mode {
        *self.mode.borrow()
    }

    /// Returns how many bytes are buffered and forwarded at once.
    fn piece_bytes(&self) -> usize {
        if matches!(self.mode(), Mode::Throttled(_)) {
            THROTTLED_BYTES
        } else {
            BUFFER_BYTES
        }
    }

    /// Waits until this many bytes may be forwarded.
    async fn delay(&self, sent_at: Instant, bytes: usize) {
        if self.mode() == Mode::Open {
            return;
        }

        self.count_disruption();
        let mode = self
            .mode
            .subscribe()
            .wait_for(|mode| !matches!(mode, Mode::Held | Mode::Down))
            .await
            .map(|m| *m);

        match mode {
            Ok(Mode::Slow(delay)) => sleep_until(sent_at + delay).await,
            Ok(Mode::Throttled(rate)) => sleep(Duration::from_secs(bytes as u64) / rate).await,
            _ => {}
        }
    }

    /// Counts response bytes against [`Link::cut_after`]. If the cut falls within them, returns how many still arrive.
    fn response_cut_offset(&self, bytes: usize) -> Option<usize> {
        let mut cut_after = self.cut_after.lock();
        let bytes_left = (*cut_after)?;
        if bytes_left > bytes {
            *cut_after = Some(bytes_left - bytes);
            None
        } else {
            cut_after.take()
        }
    }

    /// If a request contains the marker of [`Link::sever`], returns how many of its bytes still arrive.
    fn request_sever_offset(&self, request: &[u8]) -> Option<usize> {
        let (_, lost_bytes) = self
            .sever
            .lock()
            .take_if(|(marker, _)| String::from_utf8_lossy(request).contains(*marker))?;
        Some(request.len().saturating_sub(lost_bytes))
    }

    fn count_disruption(&self) {
        self.disruptions.fetch_add(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Returns the client's and the server's end of a connection whose first bytes have passed.
    async fn open(link: &Link) -> (DuplexStream, DuplexStream) {
        let (far, mut server) = tokio::io::duplex(BUFFER_BYTES);
        let mut client = link.connect(|| Ok(far)).unwrap();
        assert!(arrives(&mut client, &mut server).await && arrives(&mut server, &mut client).await);
        (client, server)
    }

    async fn arrives(from: &mut DuplexStream, to: &mut DuplexStream) -> bool {
        from.write_u8(7).await.is_ok()
            && matches!(
                timeout(Duration::from_secs(60), to.read_u8()).await,
                Ok(Ok(7))
            )
    }

    #[tokio::test(start_paused = true)]
    async fn data_is_lost_in_one_direction_and_healing_cuts_the_connection() {
        let link = Link::default();
        let (mut client, mut server) = open(&link).await;
        link.drop_responses(true);
        assert!(
            arrives(&mut client, &mut server).await && !arrives(&mut server, &mut client).await
        );
        link.heal();
        assert!(client.read_u8().await.is_err());
        assert_eq!(
            (link.connections(), link.accepted(), link.disruptions()),
            (0, 1, 2)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn held_data_arrives_later_at_the_new_rate() {
        let link = Link::default();
        let (mut client, mut server) = open(&link).await;
        link.set(Mode::Held);
        assert!(!arrives(&mut client, &mut server).await);
        link.set(Mode::Throttled(2));
        let start = Instant::now();
        assert_eq!(server.read_u8().await.unwrap(), 7);
        assert_eq!(start.elapsed(), Duration::from_millis(500));
    }

    #[tokio::test(start_paused = true)]
    async fn the_delays_of_a_slow_link_do_not_add_up() {
        let link = Link::default();
        let (mut client, mut server) = open(&link).await;
        link.set(Mode::Slow(Duration::from_secs(1)));
        let start = Instant::now();
        client.write_all(&vec![7; 10 * BUFFER_BYTES]).await.unwrap();
        drop(client);
        assert_eq!(
            server.read_to_end(&mut Vec::new()).await.unwrap(),
            10 * BUFFER_BYTES
        );
        assert_eq!(start.elapsed(), Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_cut_after_an_exact_number_of_bytes() {
        let link = Link::default();
        let (mut client, mut server) = open(&link).await;
        link.cut_after(4);
        assert!(arrives(&mut server, &mut client).await && link.will_cut());
        server.write_all(b"abcdef").await.unwrap();
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!((received.as_str(), link.will_cut()), ("abc", false));
    }
}
