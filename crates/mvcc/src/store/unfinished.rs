//! Writes the records of a large group ahead of it, and removes them again if the group isn't committed.
//!
//! An engine holds a whole batch in memory, several times over. These records therefore have batches of their own. Until
//! the last batch of the group advances the store's revision, they lie beyond it, where no reader looks. Batches survive
//! a crash in their order, so the group is still all or nothing. The record [`meta::UNFINISHED`] distinguishes such
//! records from damage: it is written with the first of them, and deleted by the last batch.

use std::mem;

use stentor_proto::Revision;

use crate::engine::{Batch, Durability, Engine, EngineError, Family};
use crate::{ChangeId, Error, Group, Record, meta};

/// A batch has the size of [`Options::tombstone_bytes`](crate::Options) divided by this number.
pub(super) const BATCHES: usize = 32;

/// Size in bytes of the batches that remove records.
const ROLL_BACK_BYTES: usize = 256 << 10;

/// Writes the records of a group, in batches of about `batch_bytes`.
pub(super) fn write<E>(
    engine: &dyn Engine,
    group: &Group<'_, E>,
    batch_bytes: usize,
) -> Result<(), EngineError> {
    let mut batch = Batch::default();
    batch.put(Family::Meta, meta::UNFINISHED, []);

    let mut add = |id: ChangeId, encode: &dyn Fn(&mut Vec<u8>)| {
        batch.put_with(Family::History, &id.to_bytes(), encode);
        if batch.bytes() < batch_bytes {
            return Ok(());
        }
        engine.write(mem::take(&mut batch), Durability::Buffered)
    };
    for record in &group.records {
        add(record.id, &|out| record.encode_to(out))?;
    }
    for delete in &group.large_deletes {
        for tombstone in delete.tombstones(&group.index) {
            add(tombstone.id, &|out| delete.encode(&tombstone, out))?;
        }
    }
    engine.write(batch, Durability::Buffered)
}

/// Removes the records that [`write()`] left for a group that wasn't committed, if any. Can be repeated after an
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
        batch.delete(Family::History, record.id.to_bytes());
        if batch.bytes() >= ROLL_BACK_BYTES {
            engine.write(mem::take(&mut batch), Durability::Buffered)?;
        }
    }

    batch.delete(Family::Meta, meta::UNFINISHED);
    Ok(engine.write(batch, Durability::Buffered)?)
}
