//! The vocabulary of all calls, and what a client has seen of the store's history: its cluster and the newest revision.

use std::sync::atomic::{AtomicI64, Ordering};

use stentor_proto::introspectionpb::OriginResponse;
pub use stentor_proto::kv::{Conditional, IntoBytes, KeyRange, KeyValue, LeaseId, Revision};
pub(crate) use stentor_proto::kv::{Namespace, revision};

use crate::{Error, Result};

/// Id of the cluster that has responded so far. Unknown until the first response, and if its servers don't report it.
/// Revisions of different clusters can't be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownCluster {
    id: u64,
    /// True if not even a [`Migration`] leads to another cluster.
    is_pinned: bool,
}

impl KnownCluster {
    /// Creates an id that was learnt before; 0 if it is unknown.
    pub(crate) fn new(id: u64) -> KnownCluster {
        KnownCluster {
            id,
            is_pinned: false,
        }
    }

    /// Like [`new`](Self::new), for a caller that handles migrations itself.
    #[cfg(feature = "raw")]
    pub(crate) fn pinned(id: u64) -> KnownCluster {
        KnownCluster {
            id,
            is_pinned: true,
        }
    }

    /// Checks that a response comes from the same cluster as the previous ones, by the cluster id in its header.
    pub(crate) fn check(&mut self, id: u64) -> Result<()> {
        if id == 0 || self.id == id {
            return Ok(());
        }
        if !self.is_known() {
            self.id = id;
            return Ok(());
        }

        let text = format!("cluster {id:x} responds instead of {:x}", self.id);
        Err(Error::history_reset(id, text))
    }

    /// Like [`check`](Self::check), but also accepts a cluster that has this one's history up to the revision `seen`.
    pub(crate) fn check_across(
        &mut self,
        migration: Option<Migration>,
        id: u64,
        seen: Revision,
    ) -> Result<()> {
        if let Some(migration) = migration
            && migration.to.id == id
            && migration.covers(self.id, seen)
            && !self.is_pinned
        {
            self.id = id;
        }
        self.check(id)
    }

    pub(crate) fn is_known(self) -> bool {
        self.id != 0
    }

    /// Returns the id, or 0 if it is unknown.
    pub(crate) fn id(self) -> u64 {
        self.id
    }
}

/// A cluster, and the tree of restores to which it belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterIdentity {
    /// Id of the cluster; 0 if it is unknown.
    pub id: u64,
    /// Id of the first cluster from which it is known to descend by restores, or else its own id.
    pub origin: u64,
}

impl ClusterIdentity {
    /// Returns the identity of a cluster that isn't known to be restored from a backup. That includes every etcd.
    pub fn without_ancestors(id: u64) -> ClusterIdentity {
        ClusterIdentity { id, origin: id }
    }

    /// Returns whether two clusters have a common ancestor, which may be one of the two.
    pub fn is_related_to(self, other: ClusterIdentity) -> bool {
        self.origin == other.origin
    }
}

/// A complete move from etcd to Stentor. The new cluster has another id, but continues etcd's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Migration {
    /// Id of etcd's cluster.
    pub from: u64,
    /// The last revision that etcd has created.
    pub revision: Revision,
    /// The new cluster.
    pub to: ClusterIdentity,
}

impl Migration {
    /// Returns the migration that the cluster `id` reports with its origin, if any.
    pub fn reported_by(id: u64, response: &OriginResponse) -> Option<Migration> {
        (response.predecessor != 0).then(|| Migration {
            from: response.predecessor,
            revision: revision(response.predecessor_revision),
            to: ClusterIdentity {
                id,
                origin: response.origin,
            },
        })
    }

    /// Returns whether the new cluster has the history of `cluster` up to the revision `seen`. A later revision comes
    /// from an etcd that was started again, or from another etcd with the same id.
    pub fn covers(self, cluster: u64, seen: Revision) -> bool {
        self.from == cluster && seen <= self.revision
    }
}

/// The newest revision that a client has seen, for monotonic reads: no later read may return older data. Stays zero if
/// monotonic reads are disabled.
#[derive(Debug, Default)]
pub(crate) struct NewestRevision {
    enabled: bool,
    newest: AtomicI64,
}

impl NewestRevision {
    pub(crate) fn new(enabled: bool) -> NewestRevision {
        NewestRevision {
            enabled,
            newest: AtomicI64::new(0),
        }
    }

    /// Returns the lowest revision that a read sent now may return.
    pub(crate) fn get(&self) -> Revision {
        revision(self.newest.load(Ordering::Acquire))
    }

    /// Records that the store has reached `revision`.
    pub(crate) fn observe(&self, revision: Revision) {
        if self.enabled {
            self.newest.fetch_max(revision.get(), Ordering::AcqRel);
        }
    }

    /// Starts again at `revision`, because the store has lost its history.
    pub(crate) fn reset(&self, revision: Revision) {
        self.newest.store(revision.get(), Ordering::Release);
    }
}
