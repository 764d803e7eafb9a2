//! The cluster and member that a store belongs to. It is not part of snapshots.

use prost::Message;
use stentor_mvcc::Error;
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_proto::storagepb::Identity;

use crate::Store;

pub(crate) const KEY: &[u8] = b"identity";

/// Returns the identity stored in an engine, if any.
///
/// ```
/// use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
/// assert_eq!(stentor_state::identity(&MemoryEngine::open(&Disk::new())?)?, None);
/// # Ok::<(), stentor_mvcc::Error>(())
/// ```
///
/// # Errors
/// Fails if the storage engine fails, or if a record can't be read.
pub fn identity(engine: &dyn Engine) -> Result<Option<Identity>, Error> {
    let stored = engine.get(Family::Meta, KEY)?;
    let identity = stored.map(Identity::decode).transpose();
    identity.map_err(|e| Error::inconsistent(format!("record {}: {e}", KEY.escape_ascii())))
}

/// Stores the identity of cluster and member in an engine, which may be empty.
///
/// ```
/// use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
/// use stentor_proto::storagepb::Identity;
/// use stentor_state::{Store, identity, set_identity};
/// let engine = MemoryEngine::open(&Disk::new())?;
/// set_identity(&engine, &Identity::default())?;
/// assert!(identity(&engine)?.is_some());
/// assert!(Store::open(engine, Default::default())?.identity()?.is_some());
/// # Ok::<(), stentor_mvcc::Error>(())
/// ```
///
/// # Errors
/// Returns an error if the storage engine fails.
pub fn set_identity(engine: &dyn Engine, identity: &Identity) -> Result<(), Error> {
    let mut batch = Batch::default();
    batch.put(Family::Meta, KEY, identity.encode_to_vec());
    Ok(engine.write(batch, Durability::Synced)?)
}

impl Store {
    /// Returns the stored identity of cluster and member, if any.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn identity(&self) -> Result<Option<Identity>, Error> {
        identity(&*self.engine())
    }

    /// Stores the identity of cluster and member.
    ///
    /// ```
    /// use stentor_mvcc::engine::memory;
    /// use stentor_proto::storagepb::Identity;
    /// use stentor_state::Store;
    /// # let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
    /// assert_eq!(store.identity()?, None);
    /// store.set_identity(&Identity::default())?;
    /// assert_eq!(store.identity()?, Some(Identity::default()));
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn set_identity(&self, identity: &Identity) -> Result<(), Error> {
        set_identity(&*self.engine(), identity)
    }
}
