//! Checkpoints of the key index, which save a restart from scanning all of history.
//!
//! A checkpoint starts with the line [`MAGIC`], followed by blocks: payload length (4 bytes, big endian), CRC-32C (4
//! bytes) and payload. The first block describes the state, the others are a [run](super::runs) of all keys, and an
//! empty block marks the end.
//!
//! Checkpoints are optional. If a checkpoint is corrupt, has another format or doesn't fit the store, a warning is
//! logged, and the index is built from history. A checkpoint fits if its sum of history and the later changes add up to
//! the store's [sum](crate::checksum). None of these changes may be missing, so a compaction renews the checkpoint
//! before it reclaims them.

use std::io::{self, Read, Write};
use std::sync::Arc;

use prost::encoding::encode_varint;
use stentor_proto::Revision;
use tracing::warn;

use super::runs::{KeyRun, KeySorter, Malformed, RunEncoder, merged, take};
use crate::engine::{Durability, Engine};
use crate::key_index::IndexView;
use crate::{Attachments, Error, Extension, Store};

/// Name of the blob in the engine.
pub(crate) const NAME: &str = "index";
const MAGIC: &[u8] = b"STENTORIDX1\n";
/// Maximum size of a block in bytes; far more than the changes of a single key need.
const MAX_BLOCK: u32 = 1 << 30;

/// Minimum [cost](replay_cost) of the history that justifies a checkpoint.
const MIN_COST: u64 = replay_cost(100_000, 0);

/// Returns the cost of reading changes of this total size when a store opens. Each change counts like a kilobyte.
pub(crate) const fn replay_cost(changes: u64, bytes: u64) -> u64 {
    changes * 1024 + bytes
}

/// The last checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastCheckpoint {
    /// Revision of the checkpoint; `None` if there is none that a restart could use.
    pub(crate) revision: Option<Revision>,
    /// The store's [counter](Store::history_cost) at that time.
    pub(crate) cost: u64,
    /// Size of the checkpoint, if this process has written it.
    pub(crate) bytes: u64,
}

impl<E: Extension> Store<E> {
    /// Returns whether [`Store::checkpoint_index`] would speed up a restart considerably: much was written since the
    /// last checkpoint, or a large store has none.
    pub fn wants_index_checkpoint(&self) -> bool {
        let last = *self.checkpoint.lock();
        let view = self.view();
        let keys = view.state().index.keys();

        // With this threshold, a restart spends about as long on history as on the checkpoint, and checkpoints remain a
        // small part of all disk writes.
        let cost_threshold = MIN_COST.max(replay_cost(keys / 4, 0)).max(4 * last.bytes);
        let is_missing = self.index_checkpoint().is_none()
            && replay_cost(keys, view.logical_bytes()) >= MIN_COST;
        is_missing || self.history_cost().saturating_sub(last.cost) >= cost_threshold
    }

    /// Returns the revision of the checkpoint that would be used when opening the store.
    pub fn index_checkpoint(&self) -> Option<Revision> {
        let last = *self.checkpoint.lock();
        last.revision
            .filter(|at| is_usable(*at, self.view().complete_from()))
    }

    /// Writes a checkpoint of the current index. Opening the store then reads only the checkpoint and later changes.
    /// Takes a fraction of a second per million keys; writes continue. A store with an external log is flushed first.
    pub fn checkpoint_index(&self) -> Result<(), Error> {
        let _one_at_a_time = self.checkpointing.lock();
        self.save_checkpoint()
    }

    /// Returns whether reclaiming the space of a compaction would make the checkpoint useless.
    pub(crate) fn outdates_checkpoint(&self, compacted: Revision) -> bool {
        self.checkpoint
            .lock()
            .revision
            .is_some_and(|at| !is_usable(at, compacted))
    }

    /// Replaces a checkpoint that a compaction [outdates](Store::outdates_checkpoint). If that fails, the store
    /// continues without a checkpoint.
    pub(crate) fn renew_checkpoint(&self, compacted: Revision) {
        let _one_at_a_time = self.checkpointing.lock();
        if self.outdates_checkpoint(compacted)
            && let Err(error) = self.save_checkpoint()
        {
            // The disk may be full, so the compaction must not wait.
            warn!(%error, "can't save the key index. Until this succeeds, a restart takes longer");
            self.checkpoint.lock().revision = None;
        }
    }

    fn save_checkpoint(&self) -> Result<(), Error> {
        let cost = self.history_cost();
        let view = self.view();
        let state = view.state();
        let engine = state.engine.clone();
        let revision = state.revision;
        let attachments = state.attachments.clone();
        let compacted = state.compacted.unwrap_or_default();
        let header = CheckpointHeader {
            revision,
            compacted,
            history_sum: state.sums.history,
        };

        // Keep only the index, whose nodes `write` releases one by one. The view would keep the old copy of every node
        // that changes meanwhile. The `Option` lets the `FnMut` below consume the index.
        let mut index = Some(state.index.clone());
        drop(view);

        if self.options.durability == Durability::Buffered {
            // Flush the state before saving its index: a restart can't use a checkpoint that is ahead of the store.
            engine.flush()?;
        }

        let mut bytes = 0;
        engine.save_blob(NAME, &mut |out| {
            let index = index
                .take()
                .ok_or_else(|| io::Error::other("the index was written already"))?;
            bytes = write(header, index, &attachments, out)?;
            Ok(())
        })?;

        let mut last = self.checkpoint.lock();
        // If the store was replaced meanwhile, the checkpoint belongs to the old engine.
        if Arc::ptr_eq(&engine, &self.engine()) {
            *last = LastCheckpoint {
                revision: Some(revision),
                cost,
                bytes,
            };
        }
        Ok(())
    }
}

/// Returns whether history has all changes after a checkpoint.
fn is_usable(at: Revision, complete_from: Revision) -> bool {
    complete_from <= at.next()
}

/// The state of the store that a checkpoint belongs to.
#[derive(Clone, Copy)]
pub(crate) struct CheckpointHeader {
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    /// The sum of history up to the revision.
    pub(crate) history_sum: u64,
}

impl CheckpointHeader {
    fn write(self, keys: u64, out: &mut dyn Write) -> io::Result<()> {
        let mut block = Vec::new();
        for n in [
            self.revision.get() as u64,
            keys,
            self.compacted.get() as u64,
            self.history_sum,
        ] {
            encode_varint(n, &mut block);
        }

        out.write_all(MAGIC)?;
        write_block(out, &block)
    }
}

/// Writes a checkpoint for a store that isn't open. The sorter must have all of its history.
pub(crate) fn save_sorted(
    engine: &dyn Engine,
    sorter: KeySorter,
    header: CheckpointHeader,
) -> Result<(), Error> {
    let (run, _) = merged(sorter.finish())?;
    save_run(engine, run, header)
}

/// Adds `offset` to the checkpoint's sum of history, for a closed store whose own sum changes by as much.
pub(crate) fn shift_sum(engine: &dyn Engine, offset: u64) -> Result<(), Error> {
    let Some(blob) = engine.load_blob(NAME)? else {
        return Ok(());
    };
    // Opening the store decides whether the checkpoint fits, and reports one that is unusable.
    let Ok(Checkpoint { mut header, run }) =
        read(blob, Revision::MAX, Some(Revision::MAX), Revision::ZERO)
    else {
        return Ok(());
    };

    header.history_sum = header.history_sum.wrapping_add(offset);
    save_run(engine, run, header)
}

fn save_run(engine: &dyn Engine, mut run: KeyRun, header: CheckpointHeader) -> Result<(), Error> {
    Ok(engine.save_blob(NAME, &mut |out| {
        header.write(run.keys, out)?;
        for block in &mut run.blocks {
            write_block(out, &block.map_err(io::Error::other)?)?;
        }
        write_block(out, &[])
    })?)
}

/// Writes a checkpoint of an index. Returns the size of the keys' blocks in bytes.
fn write(
    header: CheckpointHeader,
    index: IndexView,
    attachments: &Attachments,
    out: &mut dyn Write,
) -> io::Result<u64> {
    header.write(index.keys(), out)?;

    let mut encoder = RunEncoder::default();
    let mut changes = Vec::new();
    let mut bytes = 0;
    index.drain(&mut |entry| {
        changes.clear();
        changes.extend(entry.changes());
        let live = entry
            .generation()
            .map(|generation| (generation, attachments.lease_of(entry.key())));
        if let Some(block) = encoder.push(entry.key(), &changes, live) {
            bytes += block.len() as u64;
            write_block(out, &block)?;
        }
        Ok(())
    })?;

    if let Some(block) = encoder.finish() {
        bytes += block.len() as u64;
        write_block(out, &block)?;
    }
    write_block(out, &[])?;
    Ok(bytes)
}

fn write_block(out: &mut dyn Write, block: &[u8]) -> io::Result<()> {
    let len = u32::try_from(block.len())
        .map_err(|_| io::Error::other("a block of the index is too long"))?;
    out.write_all(&len.to_be_bytes())?;
    out.write_all(&crc32c::crc32c(block).to_be_bytes())?;
    out.write_all(block)
}

/// Reason for ignoring a checkpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnusableCheckpoint {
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
    #[error("it doesn't match the history")]
    Foreign,
}

impl From<Malformed> for UnusableCheckpoint {
    fn from(_: Malformed) -> UnusableCheckpoint {
        UnusableCheckpoint::Damaged
    }
}

/// A checkpoint whose keys were not read yet.
pub(crate) struct Checkpoint {
    pub(crate) header: CheckpointHeader,
    pub(crate) run: KeyRun,
}

/// Reads the header of a checkpoint, and checks that it fits a store at `revision`.
pub(crate) fn read(
    mut blob: Box<dyn Read + Send>,
    revision: Revision,
    compacted: Option<Revision>,
    complete_from: Revision,
) -> Result<Checkpoint, UnusableCheckpoint> {
    let mut magic = [0; MAGIC.len()];
    blob.read_exact(&mut magic)?;
    if magic != MAGIC {
        return Err(UnusableCheckpoint::Format);
    }

    let header = read_block(&mut blob)?;
    let rest = &mut &header[..];
    let checkpoint_revision = Revision::new(take(rest)?).ok_or(Malformed)?;
    let keys = take(rest)?;
    let checkpoint_compacted = Revision::new(take(rest)?).ok_or(Malformed)?;
    let history_sum = take(rest)?;

    if checkpoint_revision > revision || checkpoint_compacted > compacted.unwrap_or_default() {
        return Err(UnusableCheckpoint::Ahead(checkpoint_revision));
    }
    if !is_usable(checkpoint_revision, complete_from) {
        return Err(UnusableCheckpoint::Compacted(checkpoint_revision));
    }

    let blocks = std::iter::from_fn(move || match read_block(&mut blob) {
        Ok(block) if block.is_empty() => None,
        Ok(block) => Some(Ok(block)),
        Err(_) => Some(Err(Malformed)),
    });
    Ok(Checkpoint {
        header: CheckpointHeader {
            revision: checkpoint_revision,
            compacted: checkpoint_compacted,
            history_sum,
        },
        run: KeyRun {
            blocks: Box::new(blocks),
            keys,
        },
    })
}

fn read_block(blob: &mut dyn Read) -> Result<Vec<u8>, UnusableCheckpoint> {
    let mut head = [0; 8];
    blob.read_exact(&mut head)?;
    let [a, b, c, d, sum @ ..] = head;
    let len = u32::from_be_bytes([a, b, c, d]);
    if len > MAX_BLOCK {
        return Err(UnusableCheckpoint::Damaged);
    }

    // Allocate as data arrives, since a corrupt length could be huge.
    let mut block = Vec::with_capacity(len.min(1 << 20) as usize);
    blob.take(len.into()).read_to_end(&mut block)?;
    if block.len() < len as usize || crc32c::crc32c(&block) != u32::from_be_bytes(sum) {
        return Err(UnusableCheckpoint::Damaged);
    }
    Ok(block)
}
