//! Spreads calls over time, like a token bucket.

use std::time::Duration;

use parking_lot::Mutex;
use stentor_transport::FairSemaphore;
use tokio::time::{Instant, sleep_until};

/// Calls pass together until their spans add up to this time. Releasing them one by one would cost a timer each.
const BURST: Duration = Duration::from_millis(16);

/// Gives each call a span of time, one after the other. The client that has had the least time goes first.
pub(crate) struct Pacer {
    /// A permit is a nanosecond.
    queue: FairSemaphore,
    /// End of the last span.
    end: Mutex<Instant>,
}

impl Pacer {
    pub(crate) fn new() -> Pacer {
        Pacer {
            queue: FairSemaphore::new(BURST.as_nanos() as usize),
            end: Mutex::new(Instant::now()),
        }
    }

    /// Waits until the spans reserved by earlier calls are nearly over, and then reserves `span`. Cancel
    /// safe.
    pub(crate) async fn take(&self, span: Duration) {
        let nanos = span.as_nanos();
        let _turn = self.queue.acquire(nanos as usize, nanos as u64).await;

        let start = *self.end.lock() - BURST;
        if start > Instant::now() {
            sleep_until(start).await;
        }

        // Book the span only after the wait. Otherwise cancelled calls could book any amount of time.
        self.correct(Duration::ZERO, span);
    }

    /// Replaces the estimated length of a booked span with its real length.
    pub(crate) fn correct(&self, estimated: Duration, actual: Duration) {
        let mut end = self.end.lock();
        *end = (*end - estimated).max(Instant::now()) + actual;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::join_all;
    use stentor_transport::{ClientId, CurrentConnection};

    use super::*;

    const SPAN: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_spread_out_and_other_clients_pass_it() {
        let pacer = Pacer::new();
        let begun = Instant::now();
        let other = CurrentConnection::scope(ClientId::new(([10, 0, 0, 1], 1).into(), 1), async {
            sleep_until(begun + 100 * SPAN).await;
            pacer.take(SPAN).await;
            assert!(begun.elapsed() <= 100 * SPAN + 2 * BURST);
        });
        tokio::join!(join_all((0..1_000).map(|_| pacer.take(SPAN))), other);
        assert!(
            begun.elapsed().abs_diff(1_000 * SPAN) <= 3 * BURST,
            "{:?}",
            begun.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_time_that_was_used_counts() {
        let pacer = Pacer::new();
        pacer.take(100 * SPAN).await;
        assert!(pacer.take(100 * SPAN).now_or_never().is_none());
        pacer.correct(100 * SPAN, SPAN);
        assert!(pacer.take(SPAN).now_or_never().is_some());
    }
}
