//! The cluster of etcd that a store continues. Its clients may resume here, as if only a member had restarted.
//!
//! Only a complete migration writes the record. Snapshots between members contain it. Backups don't, because a restored
//! cluster may be a trial, which those clients must not take for their own.

use prost::Message as _;
use stentor_mvcc::Error;
use stentor_mvcc::engine::Family;
use stentor_proto::storagepb::Predecessor;

use crate::{StateStore, StateView};

pub(crate) const KEY: &[u8] = b"predecessor";

impl StateView {
    /// Returns the cluster of etcd that this cluster continues, if any.
    pub fn predecessor(&self) -> Option<Predecessor> {
        self.tables().predecessor
    }
}

impl StateStore {
    /// Records that the store has all writes of a cluster of etcd, which has ended.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn set_predecessor(&self, predecessor: Predecessor) -> Result<(), Error> {
        self.change_extension(|tables, batch| {
            tables.predecessor = Some(predecessor);
            batch.put(Family::Meta, KEY, predecessor.encode_to_vec());
        })
    }
}
