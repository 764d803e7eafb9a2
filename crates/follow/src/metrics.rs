use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_metrics::Scope;

/// Metrics of a follower. They stay at zero on other members. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FollowMetrics {
    pub(crate) connected: Gauge,
    pub(crate) source_revision: Gauge,
    pub(crate) events: Counter,
    pub(crate) interruptions: Counter,
    /// Number of complete lists read from the source.
    pub lists: Counter,
    /// Number of watchers that needed events from the source.
    pub source_watches: Counter,
}

impl FollowMetrics {
    /// Registers the metrics.
    pub fn new(registry: &mut Registry) -> FollowMetrics {
        let metrics = FollowMetrics::default();
        let s = &mut Scope::new(registry, "stentor_follow_");
        s.add(&metrics.connected, "connected", "1 while changes are received from the followed cluster");
        s.add(&metrics.source_revision, "source_revision", "Newest known revision of the followed cluster");
        s.add(&metrics.events, "events", "Number of changes copied from the followed cluster");
        s.add(&metrics.interruptions, "interruptions", "Number of times that the followed cluster was lost");
        s.add(&metrics.lists, "lists", "Number of complete lists read from the followed cluster");
        s.add(
            &metrics.source_watches,
            "source_watches",
            "Number of watchers that needed events from the followed cluster",
        );
        metrics
    }
}
