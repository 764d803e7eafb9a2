//! The first cluster from which a store descends by restores. Clusters with the same origin are related, and clients
//! follow a restore only to a related cluster.
//!
//! No log entry changes the origin. A backup names it, so all members that restore the backup get the same one.

use prost::Message as _;
use stentor_mvcc::Error;
use stentor_mvcc::engine::Family;
use stentor_proto::storagepb::Origin;

use crate::{StateStore, StateView};

pub(crate) const KEY: &[u8] = b"origin";

impl StateView {
    /// Returns the id of the origin of the cluster `cluster_id`, to which this store belongs. A cluster that wasn't
    /// restored is its own origin.
    pub fn origin(&self, cluster_id: u64) -> u64 {
        match self.tables().origin {
            Some(origin) => origin.cluster_id,
            None => cluster_id,
        }
    }
}

impl StateStore {
    /// Gives a restored store the origin `id`, unless its backup has named one. Snapshots of etcd and kine name none.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn ensure_origin(&self, id: u64) -> Result<(), Error> {
        self.change_extension(|tables, batch| {
            let origin = tables.origin.get_or_insert(Origin { cluster_id: id });
            batch.put(Family::Meta, KEY, origin.encode_to_vec());
        })
    }
}
