//! Metrics of the archive of compacted history.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_mvcc::history::Stamp;

use super::Register as _;

/// Metrics `stentor_history_`, which stay at zero unless compacted history is kept.
#[derive(Debug)]
pub(crate) struct HistoryMetrics {
    bytes: Gauge,
    oldest_seconds: Gauge,
    discards: Counter,
    failures: Counter,
}

impl HistoryMetrics {
    pub(super) fn new(registry: &mut Registry) -> HistoryMetrics {
        HistoryMetrics {
            bytes: registry
                .add("stentor_history_bytes", "Size of the archive of compacted history, before compression"),
            oldest_seconds: registry.add(
                "stentor_history_oldest_timestamp_seconds",
                "Time at which the archived history starts, in Unix seconds; 0 if it is complete or there is no archive",
            ),
            discards: registry.add(
                "stentor_history_discards",
                "Number of times that the archive of compacted history was moved aside or removed; the log says why",
            ),
            failures: registry
                .add("stentor_history_failures", "Number of failed attempts to open or extend the archive of compacted history"),
        }
    }

    pub(crate) fn set(&self, oldest: Stamp, bytes: u64) {
        self.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        self.oldest_seconds
            .set(i64::try_from(oldest.unix_ms / 1000).unwrap_or(i64::MAX));
    }

    pub(crate) fn failed(&self) {
        self.failures.inc();
    }

    pub(crate) fn discarded(&self) {
        self.bytes.set(0);
        self.oldest_seconds.set(0);
        self.discards.inc();
    }
}
