//! Shares the async threads, on which short reads and the checks of requests run *inline*.
//!
//! The cost of such a step is known only afterwards, so it always runs at once the first time. If it was expensive, its
//! [work] becomes a *debt* of the connection. The connection's next steps then wait at [`Gate::AsyncThreads`] until the
//! debt is paid, while those of other connections still run at once.

use stentor_mvcc::internal::work;
use stentor_transport::{CurrentConnection, FairSemaphore, Gate, Meter, Permits};
use tokio::task::yield_now;

/// Work that a step may do without incurring debt. Guessed: it covers a list of 80 keys that aren't cached.
const FREE_WORK: u64 = 64 << 10;

/// Work after which an inline read gives up, and moves to a blocking thread. Guessed: half a millisecond.
pub(super) const MAX_INLINE_WORK: u64 = 512 << 10;
const _: () = assert!(FREE_WORK < MAX_INLINE_WORK);

/// Amount by which each wait reduces the debt of a connection. Guessed: the most expensive step makes the next 28 wait.
const DEBT_PER_WAIT: u64 = 16 << 10;

/// The gate for the inline steps of connections that are in debt.
#[derive(Debug)]
pub(crate) struct InlineGate(FairSemaphore);

impl InlineGate {
    pub(crate) fn new() -> InlineGate {
        // Twice the cores, so that a step is ready whenever a thread has finished another one.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        InlineGate(FairSemaphore::new(2 * cores))
    }

    /// Runs `step` on this thread, with a limit on its work. See [`Reads::inline`](crate::Reads::inline).
    pub(crate) async fn run<T>(&self, step: impl FnOnce() -> T) -> T {
        let was_in_debt = CurrentConnection::pay(DEBT_PER_WAIT);
        let permit = if was_in_debt {
            Some(Box::pin(self.wait()).await)
        } else {
            None
        };

        let (result, work) = work::measure(|| work::within(MAX_INLINE_WORK, step));

        Meter::add_current_work(work);
        match permit {
            Some(permit) => permit.charge(work),
            None if work > FREE_WORK => CurrentConnection::owe(work - FREE_WORK),
            None => {}
        }
        result
    }

    async fn wait(&self) -> Permits {
        let waiting = Gate::AsyncThreads.enter();
        let permit = self.0.acquire(1, 1).await;
        // All requests of a connection run in one task. Yield, so that other connections run in between.
        yield_now().await;
        waiting.pass();
        permit
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;
    use futures::future::join_all;
    use stentor_transport::ClientId;

    use super::*;

    #[tokio::test]
    async fn a_connection_in_debt_gives_way_until_it_has_paid() {
        let inline = InlineGate::new();
        let done = Cell::new(0);
        let expensive = || {
            work::add(MAX_INLINE_WORK);
            done.set(done.get() + 1);
        };
        CurrentConnection::scope(ClientId::default(), async {
            let mut reads = Box::pin(join_all((0..20).map(|_| inline.run(expensive))));
            assert!(reads.as_mut().now_or_never().is_none());
            assert_eq!(done.get(), 1, "the others wait");
            let of_another = CurrentConnection::scope(ClientId::default(), inline.run(|| ()));
            assert!(of_another.now_or_never().is_some());
            reads.await;
            join_all((0..20).map(|_| inline.run(|| ()))).await;
            assert!(
                inline.run(|| ()).now_or_never().is_some(),
                "the debt is paid"
            );
        })
        .await;
    }
}
