//! Gauges that are measured when the metrics are read.

use stentor_mvcc::{Commit, Observer, Record};

use super::Node;
use crate::metrics::Metrics;

impl Node {
    /// Measures the gauges that are not updated with each change.
    pub fn measure(&self) {
        let metrics = &self.local.metrics;
        metrics.mvcc.db_open_read_transactions.set(self.reads.admission().running() as i64);
        let view = self.local.view();
        metrics.corruption.set_alarms(view.all_alarms());
        let members = view.members().iter().map(|member| (member.id, self.replication.backend.is_active(member.id)));
        metrics.network.set_members(self.local.id(), members);
        metrics.mvcc.keys.set(view.keys() as i64);
        metrics.mvcc.current_revision.set(view.revision().get());
        metrics.mvcc.compact_revision.set(view.compacted().map_or(-1, |revision| revision.get()));
        // Alerts divide this by the quota.
        let used = view.used_bytes();
        metrics.mvcc.db_total_size_in_bytes.set(used as i64);
        metrics.mvcc.db_total_size_in_use_in_bytes.set(used as i64);
        metrics.server.quota_bytes_left.set(i64::try_from(self.local.settings.quota.left(used)).unwrap_or(i64::MAX));
        metrics.server.is_learner.set(self.local.is_learner().into());
        metrics.server.disk_unwritable.set(self.writes.obstacle().is_some().into());
        // If the size can't be read, the gauge keeps its value.
        if let Ok(sizes) = self.local.store.sizes() {
            metrics.disk.store_file_bytes.set(sizes.total as i64);
        }
    }
}

/// Counts the bytes written by puts.
pub(crate) struct PutBytes(pub(crate) Metrics);

impl Observer for PutBytes {
    fn committed(&self, commit: &Commit) {
        let put: u64 = commit.records.iter().filter(|record| !record.is_delete()).map(Record::logical_bytes).sum();
        self.0.mvcc.total_put_size_in_bytes.inc_by(i64::try_from(put).unwrap_or(i64::MAX));
    }
}
