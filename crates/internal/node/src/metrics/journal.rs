//! Metrics of the journal.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::exponential_buckets;
use prometheus_client::registry::Registry;
use stentor_metrics::{Durations, Scope};

/// Metrics `stentor_journal_`, which stay at zero with Raft.
#[derive(Debug)]
pub(crate) struct JournalMetrics {
    pub(crate) failing: Gauge,
    pub(crate) lost: Gauge,
    pub(crate) position: Gauge,
    pub(crate) bytes_since_snapshot: Gauge,
    pub(crate) exchanges: Counter,
    pub(crate) failed_exchanges: Counter,
    pub(crate) appended_rows: Counter,
    pub(crate) appended_bytes: Counter,
    pub(crate) append_duration: Durations,
    pub(crate) snapshots: Counter,
    pub(crate) failed_snapshots: Counter,
    pub(crate) loaded_snapshots: Counter,
}

impl JournalMetrics {
    pub(super) fn new(registry: &mut Registry) -> JournalMetrics {
        let metrics = JournalMetrics {
            failing: Gauge::default(),
            lost: Gauge::default(),
            position: Gauge::default(),
            bytes_since_snapshot: Gauge::default(),
            exchanges: Counter::default(),
            failed_exchanges: Counter::default(),
            appended_rows: Counter::default(),
            appended_bytes: Counter::default(),
            append_duration: Durations::new(exponential_buckets(0.001, 2.0, 14)),
            snapshots: Counter::default(),
            failed_snapshots: Counter::default(),
            loaded_snapshots: Counter::default(),
        };
        let s = &mut Scope::new(registry, "stentor_journal_");
        s.add(
            &metrics.failing,
            "failing",
            "Whether exchanges with the database, or appends to it, are failing: 1 or 0",
        );
        s.add(&metrics.lost, "lost", "Whether the database is known to have lost acknowledged writes: 1 or 0");
        s.add(&metrics.position, "position", "Position of the last row that this member has read");
        s.add(&metrics.bytes_since_snapshot, "bytes_since_snapshot", "Size of the rows after the newest snapshot");
        s.add(&metrics.exchanges, "exchanges", "Number of exchanges with the database, each of which is a commit");
        s.add(&metrics.failed_exchanges, "failed_exchanges", "Number of exchanges that have failed or timed out");
        s.add(&metrics.appended_rows, "appended_rows", "Number of rows that this member has appended");
        s.add(&metrics.appended_bytes, "appended_bytes", "Size of the rows that this member has appended");
        s.add(&metrics.append_duration, "append_duration_seconds", "Latency of an exchange that appends a row");
        s.add(&metrics.snapshots, "snapshots", "Number of snapshots that this member has written to the database");
        s.add(&metrics.failed_snapshots, "failed_snapshots", "Number of failed attempts to write or load a snapshot");
        s.add(&metrics.loaded_snapshots, "loaded_snapshots", "Number of snapshots that this member has loaded");
        metrics
    }
}

impl super::Handles {
    /// Returns the latencies of appends to a journal.
    pub fn journal_append_duration(&self) -> &Durations {
        &self.journal.append_duration
    }
}
