//! Shows in the log that a long operation is still running, and how far it has come.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tracing::info;

/// Logs how far an operation has come, every [`INTERVAL`](Self::INTERVAL). A shorter operation logs nothing. Threads can
/// share a log.
///
/// ```
/// let progress = stentor_mvcc::internal::ProgressLog::new("copying the store", "bytes", 3 << 20);
/// for _ in 0..3 {
///     progress.add(1 << 20);
/// }
/// ```
#[derive(Debug)]
pub struct ProgressLog {
    what: &'static str,
    unit: &'static str,
    total: u64,
    done: AtomicU64,
    begun: Instant,
    /// Number of intervals that had passed at the last line.
    logged: AtomicU64,
}

impl ProgressLog {
    /// Time before the first line, and between two lines.
    pub const INTERVAL: Duration = Duration::from_secs(5);

    /// Begins an operation of about `total` units, or of an unknown size if that is 0. The lines say "still `what`".
    pub fn new(what: &'static str, unit: &'static str, total: u64) -> ProgressLog {
        ProgressLog {
            what,
            unit,
            total,
            done: AtomicU64::new(0),
            begun: Instant::now(),
            logged: AtomicU64::new(0),
        }
    }

    /// Records that more units are done. This reads the clock, so add cheap units in batches.
    pub fn add(&self, units: u64) {
        let done = self.done.fetch_add(units, Relaxed).saturating_add(units);
        let elapsed = self.begun.elapsed();
        if !self.is_due(elapsed) {
            return;
        }

        let total = self.expected_total(done);
        let percent = total.map(|total| done.saturating_mul(100) / total);
        info!(
            percent,
            done,
            total,
            unit = self.unit,
            elapsed_s = elapsed.as_secs(),
            "still {}",
            self.what
        );
    }

    /// Runs an operation that can't tell how far it has come. Another thread logs that it is still running.
    #[cfg(feature = "rocksdb")]
    pub(crate) fn while_running(what: &'static str, operation: &dyn Fn()) {
        use std::sync::mpsc::{self, RecvTimeoutError};

        let (running, ended) = mpsc::channel::<()>();
        let begun = Instant::now();

        // The thread ends with the operation. If it can't be started, only the log lines are lost.
        let _ = std::thread::Builder::new()
            .name("progress".to_owned())
            .spawn(move || {
                while ended.recv_timeout(Self::INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    info!(elapsed_s = begun.elapsed().as_secs(), "still {what}");
                }
            });

        operation();
        drop(running);
    }

    /// Returns the total, unless it is unknown or has proved too small. A log that stayed at 99 % would look stuck.
    fn expected_total(&self, done: u64) -> Option<u64> {
        (done < self.total).then_some(self.total)
    }

    /// Returns true once in each interval after the first.
    fn is_due(&self, elapsed: Duration) -> bool {
        let intervals = elapsed.as_secs() / Self::INTERVAL.as_secs();
        self.logged.load(Relaxed) < intervals
            && self.logged.fetch_max(intervals, Relaxed) < intervals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_that_was_too_small_is_no_longer_shown() {
        let progress = ProgressLog::new("testing", "steps", 10);
        let totals = [0, 9, 10, 50].map(|done| progress.expected_total(done));
        assert_eq!(totals, [Some(10), Some(10), None, None]);
    }

    #[test]
    fn each_interval_after_the_first_has_one_line() {
        let progress = ProgressLog::new("testing", "steps", 0);
        let seconds = [0, 4, 5, 5, 9, 31, 34, 35].into_iter();
        let logged: Vec<_> = seconds
            .filter(|at| progress.is_due(Duration::from_secs(*at)))
            .collect();
        assert_eq!(logged, [5, 31, 35]);
    }
}
