use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_transport::metrics::Register as _;

use crate::lag::CopyLag;

/// Metrics of a relay. They stay at zero on other members. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct RelayMetrics {
    pub(crate) connected: Gauge,
    pub(crate) source_revision: Gauge,
    lag_revisions: Gauge,
    lag_seconds: Gauge<f64, AtomicU64>,
    pub(crate) copied_bytes: Counter,
    pub(crate) events: Counter,
    pub(crate) interruptions: Counter,
    /// Number of complete lists read from the source.
    pub lists: Counter,
    /// Number of watchers that needed events from the source.
    pub source_watches: Counter,
    /// Number of completed comparisons of the whole copy with the source.
    pub verifications: Counter,
}

impl RelayMetrics {
    /// Registers the metrics.
    pub fn new(registry: &mut Registry) -> RelayMetrics {
        RelayMetrics {
            connected: registry.add(
                "stentor_relay_connected",
                "1 while the source is connected and responsive",
            ),
            source_revision: registry.add(
                "stentor_relay_source_revision",
                "Newest known revision of the source",
            ),
            lag_revisions: registry.add(
                "stentor_relay_lag_revisions",
                "Number of known revisions that the copy lacks",
            ),
            lag_seconds: registry.add(
                "stentor_relay_lag_seconds",
                "Time for which a known revision has been missing, or the source has been \
                 unreachable",
            ),
            copied_bytes: registry.add(
                "stentor_relay_copied_bytes",
                "Size of the keys, values and metadata copied from the source",
            ),
            events: registry.add(
                "stentor_relay_events",
                "Number of events copied from the watch on the source",
            ),
            interruptions: registry.add(
                "stentor_relay_interruptions",
                "Number of times that the watch on the source broke",
            ),
            lists: registry.add(
                "stentor_relay_lists",
                "Number of complete lists read from the source",
            ),
            source_watches: registry.add(
                "stentor_relay_source_watches",
                "Number of times that a watcher needed events from the source",
            ),
            verifications: registry.add(
                "stentor_relay_verifications",
                "Number of times that the whole copy has matched the source",
            ),
        }
    }

    pub(crate) fn set_lag(&self, lag: CopyLag) {
        self.lag_revisions
            .set(i64::try_from(lag.revisions).unwrap_or(i64::MAX));
        self.lag_seconds.set(lag.time.as_secs_f64());
    }
}
