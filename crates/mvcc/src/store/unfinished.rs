//! Writes the tombstones of large deletes ahead of their group, and removes them again if the group isn't committed.
//!
//! An engine holds a whole batch in memory, several times over. These tombstones therefore have batches of their own.
//! Until the last batch of the group advances the store's revision, they lie beyond it, where no reader looks. Batches
//! survive a crash in their order, so the group is still all or nothing. The record [`meta::UNFINISHED`] distinguishes
//! such tombstones from damage: it is written with the first of them, and deleted by the last batch.

use std::mem;

use stentor_proto::Revision;

use crate::engine::{Batch, Durability, Engine, EngineError, Family};
use crate::key_index::IndexView;
use crate::write::large_delete::LargeDelete;
use crate::{ChangeId, Error, Record, meta};

/// A batch of tombstones has the size of [`Options::tombstone_bytes`](crate::Options) divided by this number.
pub(super) const BATCHES: usize = 32;

/// Size in bytes of the batches that remove tombstones.
const ROLL_BACK_BYTES: usize = 256 << 10;

/// Writes the tombstones of `deletes`, in batches of about `batch_bytes`. `index` has all changes of their group.
pub(super) fn write(
    engine: &dyn Engine,
    deletes: &[LargeDelete],
    index: &IndexView,
    batch_bytes: usize,
) -> Result<(), EngineError> {
    let mut batch = Batch::default();
    batch.put(Family::Meta, meta::UNFINISHED, []);

    for delete in deletes {
        for tombstone in delete.tombstones(index) {
            batch.put_with(Family::History, &tombstone.id.to_bytes(), &|out| {
                delete.encode(&tombstone, out)
            });
            if batch.bytes() >= batch_bytes {
                engine.write(mem::take(&mut batch), Durability::Buffered)?;
            }
        }
    }
    engine.write(batch, Durability::Buffered)
}

/// Removes the tombstones that [`write()`] left for a group that wasn't committed, if any. Can be repeated after an
/// error.
pub(crate) fn roll_back(engine: &dyn Engine) -> Result<(), Error> {
    if engine.get(Family::Meta, meta::UNFINISHED)?.is_none() {
        return Ok(());
    }

    let revision = match meta::progress(engine)? {
        Some(progress) => Revision::new(progress.revision)
            .ok_or_else(|| Error::inconsistent("the revision is negative"))?,
        None => Revision::FIRST,
    };
    let first_beyond = ChangeId::from(revision.next()).to_bytes();

    let mut batch = Batch::default();
    for entry in engine.scan(Family::History, &first_beyond, None)? {
        let record = Record::from_entry(entry?)?;
        if !record.is_delete() {
            let id = record.id;
            return Err(Error::inconsistent(format!(
                "history has {id}, beyond the store's revision {revision}"
            )));
        }

        batch.delete(Family::History, record.id.to_bytes());
        if batch.bytes() >= ROLL_BACK_BYTES {
            engine.write(mem::take(&mut batch), Durability::Buffered)?;
        }
    }

    batch.delete(Family::Meta, meta::UNFINISHED);
    Ok(engine.write(batch, Durability::Buffered)?)
}
