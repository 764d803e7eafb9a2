//! The backups that a member takes by itself.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_transport::metrics::Register as _;

/// Metrics of a member's own backups, which stay at zero if there are none. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SnapshotMetrics {
    /// Time of the newest snapshot in Unix seconds.
    pub last_success: Gauge,
    /// Time between snapshots in seconds.
    pub interval: Gauge,
    /// Number of failed attempts to take a snapshot, or to delete old ones.
    pub failures: Counter,
    /// 1 if the backup at `member/snap/db` can't be kept up to date.
    pub db_backup_failing: Gauge,
}

impl SnapshotMetrics {
    pub(super) fn new(registry: &mut Registry) -> SnapshotMetrics {
        SnapshotMetrics {
            last_success: registry.add(
                "stentor_snapshot_last_success_timestamp_seconds",
                "Time of this member's newest scheduled snapshot in Unix seconds, or 0 if it has none",
            ),
            interval: registry
                .add("stentor_snapshot_interval_seconds", "Time between scheduled snapshots, or 0 if none are taken"),
            failures: registry.add(
                "stentor_snapshot_failures",
                "Number of failed attempts to take a scheduled snapshot or to delete old ones",
            ),
            db_backup_failing: registry.add(
                "stentor_db_backup_failing",
                "Whether this member can't keep its backup at member/snap/db up to date, so that a copy of the file is old or holds no data",
            ),
        }
    }
}
