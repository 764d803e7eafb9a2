use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_transport::metrics::Scope;

use crate::lag::Lag;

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
    /// Number of leases that don't expire, because the source may still renew them after a promotion.
    pub inherited_leases: Gauge,
}

impl RelayMetrics {
    /// Registers the metrics.
    pub fn new(registry: &mut Registry) -> RelayMetrics {
        let metrics = RelayMetrics::default();
        let s = &mut Scope::new(registry, "stentor_relay_");
        s.add(&metrics.connected, "connected", "1 while changes are received from the source");
        s.add(&metrics.source_revision, "source_revision", "Newest known revision of the source");
        s.add(&metrics.lag_revisions, "lag_revisions", "Number of known revisions that the copy lacks");
        s.add(&metrics.lag_seconds, "lag_seconds", "Age of the oldest missing revision, or time without a connection");
        s.add(&metrics.copied_bytes, "copied_bytes", "Size of the keys and values copied from the source");
        s.add(&metrics.events, "events", "Number of changes copied from the source");
        s.add(&metrics.interruptions, "interruptions", "Number of times that the source was lost");
        s.add(&metrics.lists, "lists", "Number of complete lists read from the source");
        s.add(&metrics.source_watches, "source_watches", "Number of watchers that needed events from the source");
        s.add(&metrics.verifications, "verifications", "Number of times that the whole copy has matched the source");
        s.add(&metrics.inherited_leases, "inherited_leases", "Number of leases that the former source may still renew");
        metrics
    }

    pub(crate) fn set_lag(&self, lag: Lag) {
        self.lag_revisions.set(i64::try_from(lag.revisions).unwrap_or(i64::MAX));
        self.lag_seconds.set(lag.time.as_secs_f64());
    }
}
