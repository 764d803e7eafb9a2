//! Restores snapshots.

use std::io::{self, Read};
use std::iter;

use bytes::Bytes;
use prost::Message;
use stentor_proto::Revision;
use stentor_proto::storagepb::{Compaction, Progress, SnapshotHeader};

use super::contents::{FrameReader, SnapshotEntry};
use super::{RestoreError, Trailer, damage_error};
use crate::checksum::Sums;
use crate::discarded::{Discarded, transfer};
use crate::engine::{Batch, Durability, Engine, Family};
use crate::store::index_checkpoint::{self, CheckpointHeader};
use crate::store::runs::KeySorter;
use crate::{LogPosition, ProgressLog, Record, meta, work};

/// Options for restoring a snapshot. Start from the defaults, and change the fields that you need.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Verify the SHA-256 at the end of the stream ([`Trailer`]).
    pub trailer: bool,
    /// Number of revisions to skip, so that revisions which clients have seen after the snapshot don't occur again.
    pub bump_revision: u64,
    /// Mark all history before the new revision as compacted, so that watchers of the old store notice the change.
    pub mark_compacted: bool,
    /// Log position to continue from, instead of the snapshot's own.
    pub applied: Option<LogPosition>,
}

/// Result of restoring a snapshot.
#[derive(Clone, Debug, PartialEq)]
pub struct Restored {
    /// The snapshot's header.
    pub header: SnapshotHeader,
    /// The store's revision.
    pub revision: Revision,
    /// Log position from which the store continues.
    pub applied: LogPosition,
}

/// Fills an empty engine from a snapshot. The records that make it a valid store are written last and atomically, so
/// [`Store::open`](crate::Store::open) refuses an incomplete one.
///
/// ```
/// use stentor_mvcc::snapshot::{RestoreOptions, Trailer, restore};
/// use stentor_mvcc::{Store, engine::memory::MemoryEngine};
/// # let store = Store::open(MemoryEngine::default(), Default::default())?;
/// let mut snapshot = store.snapshot("example 1.0")?;
/// let mut bytes = Vec::new();
/// let mut trailer = Trailer::default();
/// while let Some(chunk) = snapshot.next_chunk(32 << 10)? {
///     trailer.update(&chunk);
///     bytes.extend_from_slice(&chunk);
/// }
/// bytes.extend_from_slice(&trailer.finish());
///
/// let engine = MemoryEngine::default();
/// let mut options = RestoreOptions::default();
/// options.trailer = true;
/// restore(&mut &bytes[..], &engine, &options)?;
/// assert_eq!(Store::open(engine, Default::default())?.view().revision().get(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// Returns a [`RestoreError`] if the snapshot is invalid or the engine fails. The engine's content must not be used
/// then.
pub fn restore(
    reader: &mut impl Read,
    engine: &dyn Engine,
    options: &RestoreOptions,
) -> Result<Restored, RestoreError> {
    restore_with(reader, engine, options, |_| RecordAction::Refuse)
}

/// Action for a record of an [`Extension`](crate::Extension) in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordAction {
    /// Write it to the engine.
    Restore,
    /// Leave it out.
    Skip,
    /// Refuse the snapshot: this version doesn't know such records.
    Refuse,
}

/// Like [`restore`], for a snapshot with records of an extension. `action` decides what happens to a
/// record, given its key. The engine may already contain records of the extension.
///
/// # Errors
/// Returns the errors of [`restore`].
pub fn restore_with(
    reader: &mut impl Read,
    engine: &dyn Engine,
    options: &RestoreOptions,
    action: impl Fn(&[u8]) -> RecordAction,
) -> Result<Restored, RestoreError> {
    refuse_unless_empty(engine)?;
    let mut frames = FrameReader::open(
        reader as &mut dyn Read,
        options.trailer.then(Trailer::default),
    )?;
    frames.log = Some(ProgressLog::new(
        "restoring a snapshot",
        "bytes",
        frames.header.logical_bytes,
    ));

    // Sync the marker first: loaded history may survive a crash that earlier buffered writes don't.
    let mut batch = Batch::default();
    batch.put(Family::Meta, meta::RESTORING, &[][..]);
    engine.write(batch, Durability::Synced)?;

    let mut restorer = Restorer {
        frames,
        action: &action,
        records: Batch::default(),
        progress: None,
        compaction: None,
        computed_sums: Sums::default(),
        sorter: KeySorter::default(),
    };
    restorer.load_history(engine)?;
    restorer.complete(engine, options)
}

/// Passes the history of a snapshot on to an engine, and collects the rest.
struct Restorer<'a> {
    frames: FrameReader<&'a mut dyn Read>,
    action: &'a dyn Fn(&[u8]) -> RecordAction,
    /// Records that are restored as they are.
    records: Batch,
    progress: Option<Progress>,
    compaction: Option<Compaction>,
    /// The running checksum of the restored changes, for a snapshot that was converted from another kind of store and
    /// has no checksum of its own.
    computed_sums: Sums,
    /// Collects the index, so that opening the store need not read history again.
    sorter: KeySorter,
}

impl Restorer<'_> {
    fn load_history(&mut self, engine: &dyn Engine) -> Result<(), RestoreError> {
        // The engine takes an iterator that can't fail, so an error ends the iterator and is reported afterwards.
        let mut failed = None;
        let changes = iter::from_fn(|| match self.next_change(engine) {
            Ok(change) => change,
            Err(error) => {
                failed = Some(error);
                None
            }
        });
        let loaded = engine.load_history(&mut changes.fuse());

        match failed {
            Some(error) => Err(error),
            None => Ok(loaded?),
        }
    }

    /// Returns the next entry of history, after handling all other entries before it.
    fn next_change(&mut self, engine: &dyn Engine) -> Result<Option<(Bytes, Bytes)>, RestoreError> {
        while let Some(SnapshotEntry { key, value, change }) = self.frames.next_entry()? {
            if let Some(name) = transfer::file_name(&key) {
                self.save_file(engine, &name, &key, value)?;
            } else if let Some(record) = change {
                self.add_change(&record)?;
                work::add_record(value.len());
                work::give_way();
                return Ok(Some((key, value)));
            } else {
                self.add_meta_record(&key, value)?;
            }
        }
        Ok(None)
    }

    /// Adds a change to the index, and to the running checksum if the snapshot has none.
    fn add_change(&mut self, record: &Record) -> Result<(), RestoreError> {
        if let Some(progress) = self.progress
            && progress.history_sum == 0
        {
            self.computed_sums.add_change(record);
        }
        Ok(self.sorter.add(record)?)
    }

    /// Keeps a record outside of history for [`Restorer::complete`].
    fn add_meta_record(&mut self, key: &[u8], value: Bytes) -> Result<(), RestoreError> {
        match key {
            meta::PROGRESS => self.progress = Some(decode(value)?),
            meta::COMPACTION => self.compaction = Some(decode(value)?),
            meta::DISCARDED | meta::DISCARDED_DELETES => self.records.put(Family::Meta, key, value),
            _ => match (self.action)(key) {
                RecordAction::Restore if !meta::is_own(key) => {
                    self.records.put(Family::Meta, key, value)
                }
                RecordAction::Skip => {}
                _ => return Err(RestoreError::UnknownRecord(key.escape_ascii().to_string())),
            },
        }
        Ok(())
    }

    /// Saves a file of tombstones. `piece` is the value of its first record; an empty record ends the file.
    fn save_file(
        &mut self,
        engine: &dyn Engine,
        name: &str,
        key: &[u8],
        mut piece: Bytes,
    ) -> Result<(), RestoreError> {
        // The callback can only return an `io::Error`, so keep the original error here.
        let mut failed = None;
        let saved = engine.save_blob(name, &mut |out| {
            while !piece.is_empty() {
                out.write_all(&piece)?;
                piece = self
                    .next_piece(key)
                    .map_err(|error| io::Error::other(failed.insert(error).to_string()))?;
            }
            Ok(())
        });

        match failed {
            Some(error) => Err(error),
            None => Ok(saved?),
        }
    }

    fn next_piece(&mut self, key: &[u8]) -> Result<Bytes, RestoreError> {
        match self.frames.next_entry()? {
            Some(entry) if entry.key == key => Ok(entry.value),
            _ => Err(damage_error("a file of tombstones is cut short")),
        }
    }

    /// Writes the records that make the engine a valid store.
    fn complete(
        self,
        engine: &dyn Engine,
        options: &RestoreOptions,
    ) -> Result<Restored, RestoreError> {
        let progress = self.restored_progress(options)?;
        let mut compaction = self.compaction;
        if options.mark_compacted {
            compaction.get_or_insert_default().revision = progress.revision;
        }

        let checkpoint = CheckpointHeader {
            revision: revision(progress.revision)?,
            compacted: revision(compaction.unwrap_or_default().revision)?,
            history_sum: progress.history_sum,
        };
        index_checkpoint::save_sorted(engine, self.sorter, checkpoint)?;

        let mut batch = self.records;
        if options.mark_compacted || options.bump_revision > 0 {
            // Watchers must not conclude that nothing changed in the skipped revisions.
            Discarded::unknown_below(checkpoint.revision, checkpoint.compacted).save(&mut batch);
        }
        batch.put(Family::Meta, meta::PROGRESS, progress.encode_to_vec());
        if let Some(compaction) = compaction {
            batch.put(Family::Meta, meta::COMPACTION, compaction.encode_to_vec());
        }
        batch.delete(Family::Meta, meta::RESTORING);

        // History must be durable before the batch that declares the store valid.
        engine.flush()?;
        engine.write(batch, Durability::Synced)?;
        engine.flush()?;

        Ok(Restored {
            revision: checkpoint.revision,
            applied: meta::applied(progress),
            header: self.frames.header,
        })
    }

    /// Validates the snapshot's record of progress, and applies the options to it.
    fn restored_progress(&self, options: &RestoreOptions) -> Result<Progress, RestoreError> {
        let mut progress = self
            .progress
            .ok_or_else(|| damage_error("it has no revision"))?;
        let revision = self.frames.header.revision;
        if progress.revision != revision {
            return Err(damage_error("its revisions contradict each other"));
        }

        let bump = options.bump_revision;
        progress.revision = revision
            .checked_add_unsigned(bump)
            .ok_or(RestoreError::Bump { revision, bump })?;
        progress.history_sum = progress
            .history_sum
            .wrapping_add(self.computed_sums.history);
        if let Some(LogPosition { term, index }) = options.applied {
            progress.applied_term = term;
            progress.applied_index = index;
        }
        Ok(progress)
    }
}

fn revision(number: i64) -> Result<Revision, RestoreError> {
    Revision::new(number).ok_or_else(|| damage_error("a revision is negative"))
}

fn refuse_unless_empty(engine: &dyn Engine) -> Result<(), RestoreError> {
    let first_change = engine.scan(Family::History, &[], None)?.next();
    if first_change.transpose()?.is_some() {
        return Err(RestoreError::NotEmpty);
    }

    for key in meta::OWN {
        if engine.get(Family::Meta, key)?.is_some() {
            return Err(RestoreError::NotEmpty);
        }
    }
    Ok(())
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, RestoreError> {
    M::decode(bytes).map_err(|_| damage_error("a record is malformed"))
}
