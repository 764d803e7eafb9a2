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

use super::MemberMetrics;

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
    /// Watchers that continued from a compacted revision because their keys hadn't changed since.
    pub survived_quiet: Counter,
    /// Watchers that continued from a compacted revision because compaction had kept all their events.
    pub survived_kept: Counter,
    /// Watchers that continued from a compacted revision with events from the archive.
    pub survived_archive: Counter,
    /// Watchers that continued from a compacted revision with net changes instead of all events.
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
            "Number of watchers by state: synced (up to date), unsynced (catching up from history) or blocked (the \
             client isn't reading)",
        );
        let canceled: Family<_, _> = registry.add(
            "stentor_watch_canceled",
            "Number of watchers ended by a cancel request or by compaction",
        );
        let changes: Family<_, _> = registry.add(
            "stentor_watch_history_changes",
            "Number of changes that watchers read to catch up, by read strategy: lookup (in the key index) or scan",
        );
        let survived: Family<_, _> = registry.add(
            "stentor_watch_survived_compaction",
            "Number of watchers that continued from a compacted revision, by reason: quiet (their keys hadn't \
             changed), kept (compaction had kept all their events), archive (their events were in the history \
             archive) or net_changes (they got only the last change of each key)",
        );
        let oldest: Family<_, _> = registry.add(
            "stentor_watch_oldest_revision",
            "Oldest revision at which a watcher can start, by what it gets: events (all events), net_changes (the last \
             change of each key) or far_from_deletes (net changes, but only if no key in or near its range was deleted)",
        );

        // These two are registered again below, under etcd's names.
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
            synced: watchers.get_or_create_owned(&[("state", "synced")]),
            unsynced: watchers.get_or_create_owned(&[("state", "unsynced")]),
            // There is no event queue; every blocked watcher has at least one undelivered event.
            blocked: registry.add_with(
                watchers.get_or_create_owned(&[("state", "blocked")]),
                "etcd_debugging_mvcc_pending_events_total",
                "Number of watchers with pending events that their client doesn't read",
            ),

            canceled_by_client: canceled.get_or_create_owned(&[("reason", "client")]),
            canceled_by_compaction: canceled.get_or_create_owned(&[("reason", "compaction")]),
            survived_quiet: survived.get_or_create_owned(&[("by", "quiet")]),
            survived_kept: survived.get_or_create_owned(&[("by", "kept")]),
            survived_archive: survived.get_or_create_owned(&[("by", "archive")]),
            survived_net_changes: survived.get_or_create_owned(&[("by", "net_changes")]),
            tombstone_bytes: registry.add(
                "stentor_watch_tombstone_bytes",
                "Bytes of the tombstones that tell a watcher which keys were deleted in compacted revisions",
            ),
            oldest_with_events: oldest.get_or_create_owned(&[("reach", "events")]),
            oldest_with_net_changes: oldest.get_or_create_owned(&[("reach", "net_changes")]),
            oldest_far_from_deletes: oldest.get_or_create_owned(&[("reach", "far_from_deletes")]),
            looked_up: changes.get_or_create_owned(&[("way", "lookup")]),
            scanned: changes.get_or_create_owned(&[("way", "scan")]),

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

impl MemberMetrics {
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

    /// Copies the hub's totals into the counters.
    pub(crate) fn count_watching(&self, hub: &Hub) {
        let metrics = &self.watch;
        let survived = hub.survived_compaction();
        let sent = hub.sent();
        let canceled = hub.canceled();
        let changes_read = hub.changes_read();

        for (counter, total) in [
            (&metrics.events, sent.events),
            (&metrics.sent_bytes, sent.bytes),
            (&metrics.canceled_by_client, canceled.by_client),
            (&metrics.canceled_by_compaction, canceled.by_compaction),
            (&metrics.survived_quiet, survived.quiet),
            (&metrics.survived_kept, survived.kept),
            (&metrics.survived_archive, survived.archive),
            (&metrics.survived_net_changes, survived.net_changes),
            (&metrics.looked_up, changes_read.looked_up),
            (&metrics.scanned, changes_read.scanned),
        ] {
            // `fetch_max` keeps a counter from going backwards if two updates race.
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
