//! The clusters from whose backups a store descends. Clients follow a restore only to a descendant of their cluster.
//!
//! No log entry changes the list. Each backup appends its own cluster, so all members that restore it get the same
//! list.

use stentor_proto::storagepb::Ancestors;

use crate::StateView;

pub(crate) const KEY: &[u8] = b"ancestors";

/// Number of ancestors that are remembered: this many restores in a row may happen while a client is disconnected.
const MAX_ANCESTORS: usize = 16;

impl StateView {
    /// Returns the ids of the most recent clusters from whose backups the store descends, oldest first.
    pub fn ancestors(&self) -> &[u64] {
        &self.tables().ancestors.cluster_ids
    }
}

/// Returns the ancestors of a store that is restored from a backup of this cluster.
pub(crate) fn of_backup(view: &StateView, cluster_id: u64) -> Ancestors {
    let earlier = view.ancestors();
    let kept = &earlier[earlier.len().saturating_sub(MAX_ANCESTORS - 1)..];
    Ancestors {
        cluster_ids: [kept, &[cluster_id]].concat(),
    }
}
