//! The first cluster from which a store descends by restores. Clusters with the same origin are related, and clients
//! follow a restore only to a related cluster.
//!
//! No log entry changes the origin. A backup names it, so all members that restore the backup get the same one.

use crate::StateView;

pub(crate) const KEY: &[u8] = b"origin";

impl StateView {
    /// Returns the id of the origin of the cluster `cluster_id`, to which this store belongs. A cluster that wasn't
    /// restored from a backup of Stentor is its own origin.
    pub fn origin(&self, cluster_id: u64) -> u64 {
        match self.tables().origin {
            Some(origin) => origin.cluster_id,
            None => cluster_id,
        }
    }
}
