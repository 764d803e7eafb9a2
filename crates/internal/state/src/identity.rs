//! The cluster and member that a store belongs to. It is not part of snapshots.

use prost::Message;
use stentor_mvcc::Error;
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_proto::storagepb::Identity;

use crate::StateStore;
use crate::tables::load_record;

pub(crate) const KEY: &[u8] = b"identity";

/// Returns the identity stored in an engine, if any.
///
/// # Errors
/// Fails if the storage engine fails, or if a record can't be read.
pub fn identity(engine: &dyn Engine) -> Result<Option<Identity>, Error> {
    load_record(engine, KEY)
}

/// Stores the identity of cluster and member in an engine, which may be empty.
///
/// # Errors
/// Returns an error if the storage engine fails.
pub fn set_identity(engine: &dyn Engine, identity: &Identity) -> Result<(), Error> {
    let mut batch = Batch::default();
    batch.put(Family::Meta, KEY, identity.encode_to_vec());
    Ok(engine.write(batch, Durability::Synced)?)
}

impl StateStore {
    /// Returns the stored identity of cluster and member, if any.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn identity(&self) -> Result<Option<Identity>, Error> {
        identity(&*self.engine())
    }

    /// Stores the identity of cluster and member.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn set_identity(&self, identity: &Identity) -> Result<(), Error> {
        set_identity(&*self.engine(), identity)
    }
}
