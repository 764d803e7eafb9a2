//! Checkpoints of the key index, which save a restart from scanning all of history.
//!
//! A checkpoint starts with the line [`MAGIC`], followed by blocks: payload length (4 bytes, big endian), CRC-32C (4
//! bytes) and payload. The first block describes the state, the others contain the keys in order with their index
//! entries, and an empty block marks the end.
//!
//! Checkpoints are optional. If a checkpoint is corrupt, has another format or doesn't fit the store, a warning is
//! logged, and the index is built from history. A checkpoint fits if its sum of history and the later changes add up to
//! the store's [sum](crate::checksum).

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use stentor_proto::Revision;

use crate::checksum::Sums;
use crate::engine::{Durability, Engine};
use crate::key_index::{BuildError, Builder, Generation, KeyChange, KeyEntry, KeyIndex};
use crate::{Attachments, ChangeId, Error, Extension, LeaseId, Store, View};

/// Name of the blob in the engine.
pub(crate) const NAME: &str = "index";
const MAGIC: &[u8] = b"STENTORIDX1\n";
/// Size in bytes at which a block is finished.
const BLOCK_BYTES: usize = 128 << 10;
/// Maximum size of a block in bytes; far more than the changes of a single key need.
const MAX_BLOCK: u32 = 1 << 30;
/// Minimum number of changes that justifies a checkpoint.
const MIN_CHANGES: u64 = 100_000;

/// The last checkpoint, and the number of changes at that time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastCheckpoint {
    /// Revision of the checkpoint; `None` if there is none that a restart could use.
    pub(crate) revision: Option<Revision>,
    /// The store's counter of changes at that time.
    pub(crate) changes: u64,
}

impl<E: Extension> Store<E> {
    /// Returns whether [`Store::checkpoint_index`] would speed up a restart considerably: there were many changes since
    /// the last checkpoint, or a compaction has invalidated it.
    pub fn wants_index_checkpoint(&self) -> bool {
        let last = *self.checkpoint.lock();
        let view = self.view();
        let since = self.changes().saturating_sub(last.changes);
        let keys = view.state().index.keys();
        let overtaken = last.revision.is_none_or(|at| !is_usable(at, view.compacted()));
        since >= MIN_CHANGES.max(keys / 4) || (overtaken && keys >= MIN_CHANGES)
    }

    /// Returns the revision of the checkpoint that would be used when opening the store.
    pub fn index_checkpoint(&self) -> Option<Revision> {
        let last = *self.checkpoint.lock();
        last.revision.filter(|at| is_usable(*at, self.view().compacted()))
    }

    /// Writes a checkpoint of the current index. Opening the store then reads only the checkpoint and later changes,
    /// until history is compacted beyond it. Takes about a second per million keys; writes continue. A store with an
    /// external log is flushed first.
    pub fn checkpoint_index(&self) -> Result<(), Error> {
        let _one_at_a_time = self.checkpointing.lock();
        let changes = self.changes();
        let view = self.view();
        let engine = &view.state().engine;
        if self.durability() == Durability::Buffered {
            // The checkpoint must never be ahead of the durable state.
            engine.flush()?;
        }
        engine.save_blob(NAME, &mut |out| write(&view, out))?;
        let mut last = self.checkpoint.lock();
        // If the store was replaced meanwhile, the checkpoint belongs to the old engine.
        if Arc::ptr_eq(engine, &self.view().state().engine) {
            *last = LastCheckpoint { revision: Some(view.revision()), changes };
        }
        Ok(())
    }
}

/// Returns whether a checkpoint is valid under the current compaction. Changes after the checkpoint that compaction has
/// deleted would be missing from the replay.
fn is_usable(at: Revision, compacted: Option<Revision>) -> bool {
    compacted.is_none_or(|compacted| compacted <= at.next())
}

fn write(view: &View, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(MAGIC)?;
    let mut block = Vec::with_capacity(BLOCK_BYTES + 1024);
    let compacted = view.compacted().unwrap_or_default();
    let state = view.state();
    for n in [view.revision().get() as u64, state.index.keys(), compacted.get() as u64, state.sums.history] {
        encode_varint(n, &mut block);
    }
    write_block(out, &mut block)?;
    let mut last: &[u8] = &[];
    for entry in view.state().index.entries() {
        let lease = view.attachments().lease_of(entry.key()).map_or(0, LeaseId::get);
        encode_entry(last, &entry, lease, &mut block);
        last = entry.key();
        if block.len() >= BLOCK_BYTES {
            write_block(out, &mut block)?;
            // Stores the first key of a block completely, so that each block can be decoded independently.
            last = &[];
        }
    }
    if !block.is_empty() {
        write_block(out, &mut block)?;
    }
    write_block(out, &mut block)
}

fn write_block(out: &mut dyn Write, block: &mut Vec<u8>) -> io::Result<()> {
    let len = u32::try_from(block.len()).map_err(|_| io::Error::other("a block of the index is too long"))?;
    out.write_all(&len.to_be_bytes())?;
    out.write_all(&crc32c::crc32c(block).to_be_bytes())?;
    out.write_all(block)?;
    block.clear();
    Ok(())
}

/// Encodes a key: the length of the prefix shared with the previous key, the rest of the key, and the number of
/// changes. Then for each change, newest first, the distance to the previous one with a flag for tombstones, and its
/// sub-revision. For an existing key follow the distance to its creation, its version, and its lease.
fn encode_entry(last: &[u8], entry: &KeyEntry<'_>, lease: i64, out: &mut Vec<u8>) {
    let key = entry.key();
    let shared = last.iter().zip(key).take_while(|(a, b)| a == b).count();
    encode_varint(shared as u64, out);
    encode_varint((key.len() - shared) as u64, out);
    out.extend_from_slice(&key[shared..]);
    encode_varint(entry.changes().count() as u64, out);
    let mut above = None;
    for change in entry.changes() {
        let revision = change.id.revision.get() as u64;
        let delta = above.map_or(revision, |above: u64| above - revision);
        encode_varint(delta << 1 | u64::from(change.tombstone), out);
        encode_varint(change.id.sub.into(), out);
        above = Some(revision);
    }
    if let (Some(generation), Some(newest)) = (entry.generation(), entry.changes().next()) {
        encode_varint((newest.id.revision.get() - generation.create.get()) as u64, out);
        encode_varint(generation.version as u64, out);
        encode_varint(lease as u64, out);
    }
}

/// Reason for ignoring a checkpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("it can't be read: {0}")]
    Io(#[from] io::Error),
    #[error("it is damaged")]
    Damaged,
    #[error("unknown format")]
    Format,
    #[error("at revision {0}, it is newer than the store")]
    Ahead(Revision),
    #[error("history after its revision {0} has been compacted")]
    Compacted(Revision),
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    Store(#[from] Error),
}

/// Content of a checkpoint.
pub(crate) struct Checkpoint {
    pub(crate) revision: Revision,
    /// The sum of history up to that revision.
    pub(crate) sums: Sums,
    pub(crate) index: KeyIndex,
    /// Keys with changes that a compaction may have removed.
    pub(crate) superseded: Vec<Bytes>,
    /// Keys attached to leases at the checkpoint's revision.
    pub(crate) attachments: Attachments,
}

/// Loads the engine's checkpoint, if there is one that fits a store at `revision`.
pub(crate) fn load(
    engine: &dyn Engine,
    revision: Revision,
    compacted: Option<Revision>,
) -> Result<Option<Checkpoint>, Unusable> {
    let blob = engine.load_blob(NAME).map_err(io::Error::other)?;
    let Some(blob) = blob else { return Ok(None) };
    let mut blob = io::BufReader::with_capacity(2 * BLOCK_BYTES, blob);
    let mut magic = [0; MAGIC.len()];
    blob.read_exact(&mut magic)?;
    if magic != MAGIC {
        return Err(Unusable::Format);
    }
    let mut block = Vec::new();
    read_block(&mut blob, &mut block)?;
    let mut head = &block[..];
    let (at, keys) = (take_revision(&mut head)?, take(&mut head)?);
    let (was_compacted, history) = (take_revision(&mut head)?, take(&mut head)?);
    if at > revision || was_compacted > compacted.unwrap_or_default() {
        return Err(Unusable::Ahead(at));
    } else if !is_usable(at, compacted) {
        return Err(Unusable::Compacted(at));
    }
    let mut loading =
        Loading { at, builder: Builder::new(), superseded: Vec::new(), attachments: Attachments::default() };
    let mut found = 0;
    while read_block(&mut blob, &mut block)? {
        let mut rest = &block[..];
        let mut key = Vec::new();
        while !rest.is_empty() {
            loading.take_entry(&mut rest, &mut key)?;
            found += 1;
        }
    }
    if found != keys {
        return Err(Unusable::Damaged);
    }
    let Loading { builder, superseded, attachments, .. } = loading;
    let sums = Sums { history, ..Sums::default() };
    Ok(Some(Checkpoint { revision: at, sums, index: builder.finish(), superseded, attachments }))
}

/// Reads a block. Returns false after the last one.
fn read_block(blob: &mut impl Read, block: &mut Vec<u8>) -> Result<bool, Unusable> {
    let mut head = [0; 8];
    blob.read_exact(&mut head)?;
    let [a, b, c, d, sum @ ..] = head;
    let len = u32::from_be_bytes([a, b, c, d]);
    if len > MAX_BLOCK {
        return Err(Unusable::Damaged);
    }
    block.clear();
    // Allocate as data arrives, since a corrupt length could be huge.
    blob.by_ref().take(len.into()).read_to_end(block)?;
    if block.len() < len as usize || crc32c::crc32c(block) != u32::from_be_bytes(sum) {
        return Err(Unusable::Damaged);
    }
    Ok(len > 0)
}

struct Loading {
    at: Revision,
    builder: Builder,
    superseded: Vec<Bytes>,
    attachments: Attachments,
}

impl Loading {
    /// Decodes the next entry of a block. `key` contains the previous key, and then the new one.
    fn take_entry(&mut self, rest: &mut &[u8], key: &mut Vec<u8>) -> Result<(), Unusable> {
        let shared = take_len(rest)?;
        if shared > key.len() {
            return Err(Unusable::Damaged);
        }
        key.truncate(shared);
        let suffix = take_len(rest)?;
        key.extend_from_slice(rest.split_off(..suffix).ok_or(Unusable::Damaged)?);
        let count = take_len(rest)?;
        let mut changes: Vec<KeyChange> = Vec::with_capacity(count.min(64));
        for _ in 0..count {
            let change = take_change(rest, changes.last())?;
            changes.push(change);
        }
        let newest = *changes.first().ok_or(Unusable::Damaged)?;
        if newest.id.revision > self.at {
            return Err(Unusable::Damaged);
        }
        let mut generation = None;
        if !newest.tombstone {
            let age = i64::try_from(take(rest)?).map_err(|_| Unusable::Damaged)?;
            let create = Revision::new(newest.id.revision.get() - age).ok_or(Unusable::Damaged)?;
            let version = i64::try_from(take(rest)?).map_err(|_| Unusable::Damaged)?;
            generation = Some(Generation { create, version });
            self.attachments.attach(key, LeaseId::new(take(rest)? as i64))?;
        }
        self.builder.push(key, &changes, generation)?;
        if changes.len() > 1 || newest.tombstone {
            self.superseded.push(Bytes::copy_from_slice(key));
        }
        Ok(())
    }
}

fn take_change(rest: &mut &[u8], above: Option<&KeyChange>) -> Result<KeyChange, Unusable> {
    let packed = take(rest)?;
    let delta = i64::try_from(packed >> 1).map_err(|_| Unusable::Damaged)?;
    let revision = above.map_or(delta, |above| above.id.revision.get() - delta);
    let revision = Revision::new(revision).ok_or(Unusable::Damaged)?;
    let sub = u32::try_from(take(rest)?).map_err(|_| Unusable::Damaged)?;
    Ok(KeyChange { id: ChangeId { revision, sub }, tombstone: packed & 1 == 1 })
}

fn take(rest: &mut &[u8]) -> Result<u64, Unusable> {
    decode_varint(rest).map_err(|_| Unusable::Damaged)
}

fn take_len(rest: &mut &[u8]) -> Result<usize, Unusable> {
    usize::try_from(take(rest)?).map_err(|_| Unusable::Damaged)
}

fn take_revision(rest: &mut &[u8]) -> Result<Revision, Unusable> {
    let revision = i64::try_from(take(rest)?).map_err(|_| Unusable::Damaged)?;
    Revision::new(revision).ok_or(Unusable::Damaged)
}
