//! Identifies clients by their network origin, which is known even if authentication is off.

use std::cell::Cell;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tokio::task::coop::has_budget_remaining;
use tokio::time::Instant;

/// The connection on which a request has arrived, available as an extension of every request.
///
/// Resources are shared in two levels: first between [addresses](Self::address), and then between the connections of
/// one address. A client is therefore safe from many connections elsewhere, and from a neighbour behind the same NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClientId {
    peer: SocketAddr,
    connection: u64,
}

impl ClientId {
    /// Identifies the connection with the number `connection`, which comes from `peer`.
    pub const fn new(peer: SocketAddr, connection: u64) -> ClientId {
        ClientId { peer, connection }
    }

    /// Returns the address and port of the client, for logs.
    pub fn peer(self) -> SocketAddr {
        self.peer
    }

    /// Returns the address by which resources are shared. For IPv6 that is the /64 network, since one machine may own
    /// all of it.
    pub fn address(self) -> IpAddr {
        match self.peer.ip().to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        }
    }

    /// Returns the number of the connection, which is unique within its server.
    pub fn connection(self) -> u64 {
        self.connection
    }
}

impl Default for ClientId {
    /// Stands for a request that didn't arrive on a connection.
    fn default() -> ClientId {
        ClientId::new(([0, 0, 0, 0], 0).into(), 0)
    }
}

/// Number of [rounds](CurrentConnection::round) without a poll after which a response counts as blocked by its client.
/// If the client reads, it takes fewer, even when flushes are delayed.
pub(crate) const BLOCKED_ROUNDS: u64 = 4;

/// Cap of [`CurrentConnection::recent_read_pauses`], so that even a long pause is soon forgotten.
const MAX_PAUSED: Duration = Duration::from_secs(10);

tokio::task_local! {
    static CURRENT: CurrentConnection;
}

/// Task-local state of the connection that the current task works for: its client, how well that client reads, and its
/// *debt*, which is work that was done for it and for which it has not been throttled yet.
///
/// All requests of a connection run in its task (docs/design/decisions/0010). So the code that limits work finds the
/// client here, and no service can forget to pass it on.
#[derive(Debug, Default)]
pub struct CurrentConnection {
    client: ClientId,
    debt: Cell<u64>,
    progress: Arc<AtomicUsize>,
    rounds: Cell<u64>,
    skips_next_yield: Cell<bool>,
    /// Time at which the socket became full.
    full_since: Cell<Option<Instant>>,
    /// Time at which the socket last accepted data again, with the [pauses](Self::recent_read_pauses) up to then.
    resumed: Cell<Option<(Instant, Duration)>>,
}

impl CurrentConnection {
    /// Runs `task` for a client, without debt.
    pub fn scope<F: Future>(client: ClientId, task: F) -> impl Future<Output = F::Output> {
        let current = CurrentConnection {
            client,
            ..CurrentConnection::default()
        };
        CURRENT.scope(current, task)
    }

    /// Returns the client of the current task, or the default if it has none.
    pub fn client() -> ClientId {
        CURRENT
            .try_with(|current| current.client)
            .unwrap_or_default()
    }

    /// Returns the counter of bytes transferred by the large messages of the current connection. It wraps around.
    pub fn progress() -> Arc<AtomicUsize> {
        CURRENT
            .try_with(|current| current.progress.clone())
            .unwrap_or_default()
    }

    /// Returns the current *round* of the connection. In each round, it polls all of its requests that are ready.
    pub fn round() -> u64 {
        CURRENT
            .try_with(|current| current.rounds.get())
            .unwrap_or(0)
    }

    /// Returns whether a response that was last polled in `round` has since waited for its client, rather than only for
    /// the CPU. That is so if the connection went to sleep, or served only other responses. Always true outside of a
    /// connection.
    pub fn was_blocked_since(round: u64) -> bool {
        round == 0 || CurrentConnection::round().wrapping_sub(round) >= BLOCKED_ROUNDS
    }

    /// Advances the [round](CurrentConnection::round) of the current connection.
    pub(crate) fn count_rounds(count: u64) {
        // Don't count if tokio's cooperative budget is used up. Then the runtime has stopped the connection, not its
        // client.
        if has_budget_remaining() {
            let _ = CURRENT.try_with(|current| current.rounds.update(|rounds| rounds + count));
        }
    }

    /// Returns how long the client of the current connection has recently read nothing. The value decays at half the
    /// speed of time. Unlike [`Self::was_blocked_since`], this detects a pause before the buffers of a stream
    /// are full.
    pub fn recent_read_pauses() -> Duration {
        CURRENT
            .try_with(CurrentConnection::recent_pauses)
            .unwrap_or_default()
    }

    fn recent_pauses(&self) -> Duration {
        let full_since = self.full_since.get().unwrap_or_else(Instant::now);
        let earlier_pauses = match self.resumed.get() {
            Some((resumed_at, paused)) => paused.saturating_sub((full_since - resumed_at) / 2),
            None => Duration::ZERO,
        };

        (earlier_pauses + full_since.elapsed()).min(MAX_PAUSED)
    }

    /// Records that the socket of the current connection is full.
    pub(crate) fn record_socket_full() {
        if has_budget_remaining() {
            let _ = CURRENT.try_with(|current| {
                if current.full_since.get().is_none() {
                    current.full_since.set(Some(Instant::now()));
                }
            });
        }
    }

    /// Records that the socket accepted data.
    pub(crate) fn record_socket_writable() {
        let _ = CURRENT.try_with(|current| {
            if current.full_since.get().is_some() {
                let resumed = (Instant::now(), current.recent_pauses());
                current.resumed.set(Some(resumed));
                current.full_since.set(None);
            }
        });
    }

    /// Keeps the current connection from yielding its CPU the next time, since it has late events to send.
    pub fn skip_next_yield() {
        let _ = CURRENT.try_with(|current| current.skips_next_yield.set(true));
    }

    /// Returns whether [`CurrentConnection::skip_next_yield`] was called since the last time.
    pub(crate) fn take_skip_yield() -> bool {
        CURRENT
            .try_with(|current| current.skips_next_yield.take())
            .unwrap_or(false)
    }

    /// Adds to the debt of the current task.
    pub fn owe(work: u64) {
        // A task without a client has no debt.
        let _ =
            CURRENT.try_with(|current| current.debt.set(current.debt.get().saturating_add(work)));
    }

    /// Subtracts from the debt of the current task, and returns whether it had any.
    pub fn pay(work: u64) -> bool {
        CURRENT
            .try_with(|current| {
                let debt = current.debt.get();
                current.debt.set(debt.saturating_sub(work));
                debt > 0
            })
            .unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_forgotten_in_twice_its_time() {
        let steps: [(fn(), _, _); 4] = [
            (CurrentConnection::record_socket_full, 4, 4),
            (CurrentConnection::record_socket_writable, 6, 1),
            (CurrentConnection::record_socket_full, 60, 10),
            (CurrentConnection::record_socket_writable, 20, 0),
        ];

        let connection = async {
            for (step, seconds, paused) in steps {
                step();
                tokio::time::advance(Duration::from_secs(seconds)).await;
                assert_eq!(
                    CurrentConnection::recent_read_pauses(),
                    Duration::from_secs(paused)
                );
            }
        };
        CurrentConnection::scope(ClientId::default(), connection).await;
    }

    #[test]
    fn an_ipv6_network_is_one_address() {
        let address = |peer: &str| ClientId::new(peer.parse().unwrap(), 1).address();
        assert_eq!(
            address("[2001:db8:0:1::1]:1"),
            address("[2001:db8:0:1:ffff::2]:2")
        );
        assert_ne!(
            address("[2001:db8:0:1::1]:1"),
            address("[2001:db8:0:2::1]:1")
        );

        // A socket that listens on IPv6 and IPv4 reports all IPv4 clients within one /64.
        assert_eq!(address("[::ffff:10.0.0.1]:1"), address("10.0.0.1:2"));
        assert_ne!(
            address("[::ffff:10.0.0.1]:1"),
            address("[::ffff:10.0.0.2]:1")
        );
    }
}
