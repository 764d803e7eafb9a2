//! Latencies, and the clock that measures them.

use std::sync::LazyLock;
use std::time::Instant;

use hdrhistogram::Histogram;

/// Returns nanoseconds on a clock that all threads share: writers put it into values, and watchers subtract it.
pub(crate) fn now() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_nanos() as u64
}

/// A histogram of durations, with a relative error below 1 %.
#[derive(Clone)]
pub(crate) struct Latency(Histogram<u64>);

impl Default for Latency {
    #[expect(clippy::expect_used, reason = "fails only for more than five digits")]
    fn default() -> Latency {
        Latency(Histogram::new(2).expect("two digits are supported"))
    }
}

impl Latency {
    /// Adds the time between two readings of [`now`].
    pub(crate) fn record(&mut self, start: u64, end: u64) {
        self.0 += end.saturating_sub(start);
    }

    pub(crate) fn add(&mut self, other: &Latency) {
        self.0 += &other.0;
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns a percentile in microseconds.
    pub(crate) fn micros(&self, percentile: f64) -> f64 {
        self.0.value_at_percentile(percentile) as f64 / 1e3
    }
}
