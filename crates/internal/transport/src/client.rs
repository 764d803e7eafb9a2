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

/// A response whose client takes data is polled again in fewer rounds than this, even if flushes are delayed.
pub(crate) const BLOCKED_ROUNDS: u64 = 4;

/// Longer pauses count as this long, so that they are soon forgotten too.
const MAX_PAUSED: Duration = Duration::from_secs(10);

tokio::task_local! {
    static ACCOUNT: WorkAccount;
}

/// The client that the current task works for, and the work that it has yet to pay for.
///
/// All requests of a connection run in its task (docs/design/decisions/0010). So the code that limits work finds the
/// client here, and no service can forget to pass it on.
#[derive(Debug, Default)]
pub struct WorkAccount {
    client: ClientId,
    debt: Cell<u64>,
    progress: Arc<AtomicUsize>,
    rounds: Cell<u64>,
    is_late: Cell<bool>,
    /// Time at which the socket became full.
    full_since: Cell<Option<Instant>>,
    /// Time at which the socket last accepted data again, with the [pauses](WorkAccount::paused) up to then.
    resumed: Cell<Option<(Instant, Duration)>>,
}

impl WorkAccount {
    /// Runs `task` for a client, without debt.
    pub fn scope<F: Future>(client: ClientId, task: F) -> impl Future<Output = F::Output> {
        ACCOUNT.scope(
            WorkAccount {
                client,
                ..WorkAccount::default()
            },
            task,
        )
    }

    /// Returns the client of the current task, or the default if it has none.
    pub fn client() -> ClientId {
        ACCOUNT
            .try_with(|account| account.client)
            .unwrap_or_default()
    }

    /// Returns the wrapping count of the bytes that the large messages of the current task have moved.
    pub fn progress() -> Arc<AtomicUsize> {
        ACCOUNT
            .try_with(|account| account.progress.clone())
            .unwrap_or_default()
    }

    /// Returns the position of the current connection, for [`WorkAccount::was_blocked_since`].
    pub fn round() -> u64 {
        ACCOUNT
            .try_with(|account| account.rounds.get())
            .unwrap_or(0)
    }

    /// Returns whether a response that was last polled in `round` has waited for its client since, and not only for the
    /// CPU. That is so if the connection went to sleep, or has served only others. Outside of a connection, it is assumed.
    pub fn was_blocked_since(round: u64) -> bool {
        round == 0 || WorkAccount::round().wrapping_sub(round) >= BLOCKED_ROUNDS
    }

    /// Counts rounds in which the current connection has sent all that its client takes.
    pub(crate) fn count_rounds(more: u64) {
        // Without budget, the runtime interrupts the connection although its client would take more.
        if has_budget_remaining() {
            let _ = ACCOUNT.try_with(|account| account.rounds.update(|rounds| rounds + more));
        }
    }

    /// Returns for how long the client of the current connection has lately read nothing. A pause is forgotten in twice
    /// its time. Unlike [`WorkAccount::was_blocked_since`], this shows before the buffers of a stream are full.
    pub fn paused() -> Duration {
        let paused = |account: &WorkAccount| {
            let full_since = account.full_since.get().unwrap_or_else(Instant::now);
            let earlier = account
                .resumed
                .get()
                .map(|(at, paused)| paused.saturating_sub((full_since - at) / 2));
            (earlier.unwrap_or_default() + full_since.elapsed()).min(MAX_PAUSED)
        };
        ACCOUNT.try_with(paused).unwrap_or_default()
    }

    /// Records that the socket of the current connection takes no data.
    pub(crate) fn pause() {
        if has_budget_remaining() {
            let _ = ACCOUNT.try_with(|account| {
                account
                    .full_since
                    .update(|since| since.or_else(|| Some(Instant::now())))
            });
        }
    }

    /// Records that the socket has taken data.
    pub(crate) fn resume() {
        let _ = ACCOUNT.try_with(|account| {
            if account.full_since.get().is_some() {
                account
                    .resumed
                    .set(Some((Instant::now(), WorkAccount::paused())));
                account.full_since.set(None);
            }
        });
    }

    /// Keeps the current connection from yielding its CPU the next time, since it has late events to send.
    pub fn hurry() {
        let _ = ACCOUNT.try_with(|account| account.is_late.set(true));
    }

    /// Returns whether [`WorkAccount::hurry`] was called since the last time.
    pub(crate) fn take_hurry() -> bool {
        ACCOUNT
            .try_with(|account| account.is_late.take())
            .unwrap_or(false)
    }

    /// Adds to the debt of the current task.
    pub fn owe(work: u64) {
        // A task without a client has no debt.
        let _ =
            ACCOUNT.try_with(|account| account.debt.set(account.debt.get().saturating_add(work)));
    }

    /// Subtracts from the debt of the current task, and returns whether it had any.
    pub fn pay(work: u64) -> bool {
        ACCOUNT
            .try_with(|account| {
                account
                    .debt
                    .replace(account.debt.get().saturating_sub(work))
                    > 0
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
            (WorkAccount::pause, 4, 4),
            (WorkAccount::resume, 6, 1),
            (WorkAccount::pause, 60, 10),
            (WorkAccount::resume, 20, 0),
        ];
        let connection = async {
            for (step, seconds, paused) in steps {
                step();
                tokio::time::advance(Duration::from_secs(seconds)).await;
                assert_eq!(WorkAccount::paused(), Duration::from_secs(paused));
            }
        };
        WorkAccount::scope(ClientId::default(), connection).await;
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
