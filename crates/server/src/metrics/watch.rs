//! Metrics of watchers: `stentor_watch_`, and the ones of etcd.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use stentor_transport::metrics::Scope;
use stentor_watch::{Gauges, Hub};

use super::Metrics;

type Label = [(&'static str, &'static str); 1];

/// Buckets of the lag in seconds, from normal delivery to a stalled client.
const LAG_BUCKETS: [f64; 12] = [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 600.0];

/// Metrics `stentor_watch_`. Fields are named like the metrics, without prefix and `_total`.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct WatchMetrics {
    /// Number of events sent.
    pub events: Counter,
    /// Number of watchers.
    pub watchers: Gauge,
    /// Size of the events sent, in bytes.
    pub sent_bytes: Counter,
    /// Watchers cancelled because their client asked for it.
    pub canceled_by_client: Counter,
    /// Watchers cancelled because the history that they need was compacted.
    pub canceled_by_compaction: Counter,
    /// Watchers behind for longer than `--slow-watcher-time`.
    pub slow_watchers: Gauge,
    /// Number of reads from history, each of up to 1 MiB or one revision, because the events were no longer in memory.
    pub history_reads: Counter,
    /// Changes that were read from history after the key index had found them.
    pub looked_up: Counter,
    /// Changes that were read from history in a scan.
    pub scanned: Counter,
    streams: Gauge,
    behind: Gauge,
    synced: Gauge,
    unsynced: Gauge,
    blocked: Gauge,
    slowest_lag_revisions: Gauge,
    slowest_lag_seconds: Gauge<f64, AtomicU64>,
    held_bytes: Gauge,
    stream_lag_seconds: Histogram,
}

impl WatchMetrics {
    pub(super) fn new(registry: &mut Registry) -> WatchMetrics {
        let watchers = Family::<Label, Gauge>::default();
        let canceled = Family::<Label, Counter>::default();
        let changes = Family::<Label, Counter>::default();
        let way = |name| changes.get_or_create(&[("way", name)]).clone();
        let state = |name| watchers.get_or_create(&[("state", name)]).clone();
        let reason = |name| canceled.get_or_create(&[("reason", name)]).clone();
        let metrics = WatchMetrics {
            events: Counter::default(),
            watchers: Gauge::default(),
            sent_bytes: Counter::default(),
            canceled_by_client: reason("client"),
            canceled_by_compaction: reason("compaction"),
            slow_watchers: Gauge::default(),
            history_reads: Counter::default(),
            looked_up: way("lookup"),
            scanned: way("scan"),
            streams: Gauge::default(),
            behind: Gauge::default(),
            synced: state("synced"),
            unsynced: state("unsynced"),
            blocked: state("blocked"),
            slowest_lag_revisions: Gauge::default(),
            slowest_lag_seconds: Gauge::default(),
            held_bytes: Gauge::default(),
            stream_lag_seconds: Histogram::new(LAG_BUCKETS),
        };
        let s = &mut Scope::new(registry, "etcd_debugging_mvcc_");
        s.add(&metrics.streams, "watch_stream_total", "Number of open watch streams");
        s.add(&metrics.watchers, "watcher_total", "Number of watchers");
        s.add(&metrics.behind, "slow_watcher_total", "Number of watchers that have not received all events yet");
        s.add(&metrics.events, "events", "Number of events sent to watchers");
        // There is no event queue; every blocked watcher has at least one undelivered event.
        s.add(
            &metrics.blocked,
            "pending_events_total",
            "Number of watchers with pending events that their client doesn't read",
        );
        let s = &mut Scope::new(registry, "stentor_watch_");
        s.add(&metrics.streams, "streams", "Number of open watch streams");
        s.add(&watchers, "watchers", "Number of watchers by state: synced, unsynced or blocked");
        s.add(
            &metrics.slow_watchers,
            "slow_watchers",
            "Number of watchers that have been behind for longer than --slow-watcher-time",
        );
        s.add(
            &metrics.slowest_lag_revisions,
            "slowest_lag_revisions",
            "Number of revisions by which the slowest watcher is behind",
        );
        s.add(
            &metrics.slowest_lag_seconds,
            "slowest_lag_seconds",
            "Age in seconds of the oldest event that a watcher has not received yet",
        );
        s.add(&metrics.held_bytes, "held_bytes", "Bytes of recent events and history cached in memory for watchers");
        s.add(&metrics.events, "events", "Number of events sent to watchers");
        s.add(&metrics.sent_bytes, "sent_bytes", "Number of bytes of events sent to watchers");
        s.add(&canceled, "canceled", "Number of cancelled watchers by reason");
        s.add(
            &metrics.history_reads,
            "history_reads",
            "Number of reads of history from the store, for events that are no longer in memory",
        );
        s.add(
            &changes,
            "history_changes",
            "Number of changes that watchers have read to catch up, by way: lookup or scan",
        );
        s.add(
            &metrics.stream_lag_seconds,
            "stream_lag_seconds",
            "Lag of watch streams in seconds, sampled every second for each stream with watchers",
        );
        metrics
    }

    /// Records the lag of one stream.
    pub(crate) fn observe_stream(&self, lag_ms: u64) {
        self.stream_lag_seconds.observe(seconds(lag_ms));
    }

    pub(crate) fn set_slowest(&self, revisions: u64, ms: u64) {
        self.slowest_lag_revisions.set(gauge(revisions));
        self.slowest_lag_seconds.set(seconds(ms));
    }
}

impl Metrics {
    /// Sets the numbers of watchers, under Stentor's and etcd's names.
    pub(crate) fn set_watchers(&self, gauges: &Gauges) {
        let metrics = &self.watch;
        metrics.streams.set(gauge(gauges.streams));
        metrics.synced.set(gauge(gauges.synced));
        metrics.unsynced.set(gauge(gauges.unsynced));
        metrics.blocked.set(gauge(gauges.victims));
        metrics.held_bytes.set(gauge(gauges.bytes));
        metrics.watchers.set(gauge(gauges.watchers()));
        metrics.behind.set(gauge(gauges.unsynced + gauges.victims));
    }

    /// Updates the counters from the totals since the start.
    pub(crate) fn count_watching(&self, hub: &Hub) {
        let metrics = &self.watch;
        for (counter, total) in [
            (&metrics.events, hub.sent().events),
            (&metrics.sent_bytes, hub.sent().bytes),
            (&metrics.canceled_by_client, hub.canceled().by_client),
            (&metrics.canceled_by_compaction, hub.canceled().by_compaction),
            (&metrics.looked_up, hub.changes_read().looked_up),
            (&metrics.scanned, hub.changes_read().scanned),
        ] {
            counter.inner().fetch_max(total, Ordering::Relaxed);
        }
    }
}

fn gauge(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}
