//! Metrics of watchers: `stentor_watch_`, and the ones of etcd.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use stentor_proto::introspectionpb::WatchReach;
use stentor_transport::metrics::Register as _;
use stentor_watch::engine::{Gauges, Hub};

use super::Metrics;

/// Buckets of the lag in seconds, from normal delivery to a stalled client.
const LAG_BUCKETS: [f64; 12] = [
    0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 600.0,
];

/// Metrics `stentor_watch_`. Fields are named like the metrics, without prefix and `_total`.
#[derive(Debug)]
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
    /// Watchers that compaction has overtaken, and that had missed nothing.
    pub survived_quiet: Counter,
    /// Those whose events compaction had kept.
    pub survived_kept: Counter,
    /// Those whose events were in the archive.
    pub survived_archive: Counter,
    /// Those that have received net changes.
    pub survived_net_changes: Counter,
    /// Size of the tombstones that compaction has kept.
    pub tombstone_bytes: Gauge,
    /// Watchers behind for longer than `--slow-watcher-time`.
    pub slow_watchers: Gauge,
    /// Number of reads from history, each of up to 1 MiB or one revision, because the events were no longer in memory.
    pub history_reads: Counter,
    /// Changes that were read from history after the key index had found them.
    pub looked_up: Counter,
    /// Changes that were read from history in a scan.
    pub scanned: Counter,
    oldest_with_events: Gauge,
    oldest_with_net_changes: Gauge,
    oldest_far_from_deletes: Gauge,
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
        let watchers: Family<_, _> = registry.add(
            "stentor_watch_watchers",
            "Number of watchers by state: synced, unsynced or blocked",
        );
        let canceled: Family<_, _> = registry.add(
            "stentor_watch_canceled",
            "Number of watchers ended by a cancel request or by compaction",
        );
        let changes: Family<_, _> = registry.add(
            "stentor_watch_history_changes",
            "Number of changes that watchers have read to catch up, by way: lookup or scan",
        );
        let survived: Family<_, _> = registry.add(
            "stentor_watch_survived_compaction",
            "Number of watchers that continued from a compacted revision: quiet, kept, archive or net_changes",
        );
        let by = |name| survived.get_or_create_owned(&[("by", name)]);
        let oldest: Family<_, _> = registry.add(
            "stentor_watch_oldest_revision",
            "Oldest revision at which a watcher can start, by reach: events, net_changes or far_from_deletes",
        );
        let reach = |name| oldest.get_or_create_owned(&[("reach", name)]);
        let state = |name| watchers.get_or_create_owned(&[("state", name)]);
        let reason = |name| canceled.get_or_create_owned(&[("reason", name)]);
        let way = |name| changes.get_or_create_owned(&[("way", name)]);
        let events = registry.add("stentor_watch_events", "Number of events sent to watchers");
        let streams = registry.add("stentor_watch_streams", "Number of open watch streams");
        WatchMetrics {
            events: registry.add_with(events, "etcd_debugging_mvcc_events", "Number of events sent to watchers"),
            streams: registry.add_with(
                streams,
                "etcd_debugging_mvcc_watch_stream_total",
                "Number of open watch streams",
            ),
            watchers: registry.add("etcd_debugging_mvcc_watcher_total", "Number of watchers"),
            behind: registry.add("etcd_debugging_mvcc_slow_watcher_total", "Number of unsynced or blocked watchers"),
            synced: state("synced"),
            unsynced: state("unsynced"),
            // There is no event queue; every blocked watcher has at least one undelivered event.
            blocked: registry.add_with(
                state("blocked"),
                "etcd_debugging_mvcc_pending_events_total",
                "Number of watchers with pending events that their client doesn't read",
            ),
            canceled_by_client: reason("client"),
            canceled_by_compaction: reason("compaction"),
            survived_quiet: by("quiet"),
            survived_kept: by("kept"),
            survived_archive: by("archive"),
            survived_net_changes: by("net_changes"),
            tombstone_bytes: registry.add(
                "stentor_watch_tombstone_bytes",
                "Bytes of the tombstones that tell a watcher which keys were deleted in compacted revisions",
            ),
            oldest_with_events: reach("events"),
            oldest_with_net_changes: reach("net_changes"),
            oldest_far_from_deletes: reach("far_from_deletes"),
            looked_up: way("lookup"),
            scanned: way("scan"),
            sent_bytes: registry.add("stentor_watch_sent_bytes", "Number of bytes of events sent to watchers"),
            slow_watchers: registry.add(
                "stentor_watch_slow_watchers",
                "Number of watchers that have been behind for longer than --slow-watcher-time",
            ),
            history_reads: registry.add(
                "stentor_watch_history_reads",
                "Number of reads of history from the store, for events that are no longer in memory",
            ),
            slowest_lag_revisions: registry.add(
                "stentor_watch_slowest_lag_revisions",
                "Number of revisions by which the slowest watcher is behind",
            ),
            slowest_lag_seconds: registry.add(
                "stentor_watch_slowest_lag_seconds",
                "Age in seconds of the oldest event that is known to be waiting for a watcher",
            ),
            held_bytes: registry
                .add("stentor_watch_held_bytes", "Bytes of recent events and history cached in memory for watchers"),
            stream_lag_seconds: registry.add_with(
                Histogram::new(LAG_BUCKETS),
                "stentor_watch_stream_lag_seconds",
                "Lag of watch streams in seconds, sampled every second for each stream with watchers",
            ),
        }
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

    /// Records how far back watchers can start.
    pub(crate) fn set_reach(&self, reach: &WatchReach, tombstone_bytes: usize) {
        let metrics = &self.watch;
        metrics.oldest_with_events.set(reach.events);
        metrics.oldest_with_net_changes.set(reach.net_changes);
        metrics.oldest_far_from_deletes.set(reach.far_from_deletes);
        metrics.tombstone_bytes.set(tombstone_bytes as i64);
    }

    /// Updates the counters from the totals since the start.
    pub(crate) fn count_watching(&self, hub: &Hub) {
        let metrics = &self.watch;
        let survived = hub.survived_compaction();
        for (counter, total) in [
            (&metrics.events, hub.sent().events),
            (&metrics.sent_bytes, hub.sent().bytes),
            (&metrics.canceled_by_client, hub.canceled().by_client),
            (
                &metrics.canceled_by_compaction,
                hub.canceled().by_compaction,
            ),
            (&metrics.survived_quiet, survived.quiet),
            (&metrics.survived_kept, survived.kept),
            (&metrics.survived_archive, survived.archive),
            (&metrics.survived_net_changes, survived.net_changes),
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
