//! Restores snapshots.

use std::io::{self, Read};
use std::iter;

use bytes::Bytes;
use prost::Message;
use stentor_proto::Revision;
use stentor_proto::storagepb::{Compaction, Progress, SnapshotHeader};

use super::contents::{Entry, FrameReader};
use super::{RestoreError, Trailer, damaged};
use crate::checksum::Sums;
use crate::discarded::{Discarded, transfer};
use crate::engine::{Batch, Durability, Engine, Family};
use crate::store::index_checkpoint::{self, Header};
use crate::store::runs::Sorter;
use crate::{LogPosition, ProgressLog, meta};

/// Options for restoring a snapshot.
#[derive(Clone, Copy, Debug, Default)]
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
/// restore(&mut &bytes[..], &engine, &RestoreOptions { trailer: true, ..Default::default() })?;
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
        converted: Sums::default(),
        sorter: Sorter::default(),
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
    /// The snapshot of another store lacks the running checksum, so it begins with the restored changes.
    converted: Sums,
    /// Collects the index, so that opening the store need not read history again.
    sorter: Sorter,
}

impl Restorer<'_> {
    fn load_history(&mut self, engine: &dyn Engine) -> Result<(), RestoreError> {
        let mut failed = None;
        let changes = iter::from_fn(|| {
            self.next_change(engine)
                .map_err(|error| failed = Some(error))
                .ok()
                .flatten()
        });
        let loaded = engine.load_history(&mut changes.fuse());
        failed.map_or(loaded.map_err(RestoreError::from), Err)
    }

    fn next_change(&mut self, engine: &dyn Engine) -> Result<Option<(Bytes, Bytes)>, RestoreError> {
        while let Some(Entry { key, value, change }) = self.frames.next_entry()? {
            if let Some(name) = transfer::file_name(&key) {
                self.save_file(engine, &name, &key, value)?;
                continue;
            }
            match (change, &key[..]) {
                (Some(record), _) => {
                    if self
                        .progress
                        .is_some_and(|progress| progress.history_sum == 0)
                    {
                        self.converted.add_change(&record);
                    }
                    self.sorter.add(&record)?;
                    return Ok(Some((key, value)));
                }
                (None, meta::PROGRESS) => self.progress = Some(decode(value)?),
                (None, meta::COMPACTION) => self.compaction = Some(decode(value)?),
                (None, meta::DISCARDED | meta::DISCARDED_DELETES) => {
                    self.records.put(Family::Meta, key, value)
                }
                (None, other) => match (self.action)(other) {
                    RecordAction::Restore if !meta::is_own(other) => {
                        self.records.put(Family::Meta, key, value)
                    }
                    RecordAction::Skip => {}
                    _ => {
                        return Err(RestoreError::UnknownRecord(
                            other.escape_ascii().to_string(),
                        ));
                    }
                },
            }
        }
        Ok(None)
    }

    /// Saves a file of tombstones, given its first record.
    fn save_file(
        &mut self,
        engine: &dyn Engine,
        name: &str,
        key: &[u8],
        mut piece: Bytes,
    ) -> Result<(), RestoreError> {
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
        failed.map_or(saved.map_err(RestoreError::from), Err)
    }

    fn next_piece(&mut self, key: &[u8]) -> Result<Bytes, RestoreError> {
        match self.frames.next_entry()? {
            Some(entry) if entry.key == key => Ok(entry.value),
            _ => Err(damaged("a file of tombstones is cut short")),
        }
    }

    /// Writes the records that make the engine a valid store.
    fn complete(
        self,
        engine: &dyn Engine,
        options: &RestoreOptions,
    ) -> Result<Restored, RestoreError> {
        let Restorer {
            frames,
            records: mut batch,
            progress,
            compaction,
            converted,
            sorter,
            ..
        } = self;
        let header = frames.header;
        let mut progress = progress.ok_or_else(|| damaged("it has no revision"))?;
        progress.history_sum = progress.history_sum.wrapping_add(converted.history);
        if progress.revision != header.revision {
            return Err(damaged("its revisions contradict each other"));
        }
        let bump = options.bump_revision;
        let beyond = || RestoreError::Bump {
            revision: header.revision,
            bump,
        };
        progress.revision = progress
            .revision
            .checked_add_unsigned(bump)
            .ok_or_else(beyond)?;
        if let Some(LogPosition { term, index }) = options.applied {
            progress.applied_term = term;
            progress.applied_index = index;
        }
        let compaction = match options.mark_compacted {
            true => Some(Compaction {
                revision: progress.revision,
                ..compaction.unwrap_or_default()
            }),
            false => compaction,
        };
        let revision =
            |number| Revision::new(number).ok_or_else(|| damaged("a revision is negative"));
        let checkpoint = Header {
            revision: revision(progress.revision)?,
            compacted: revision(compaction.unwrap_or_default().revision)?,
            history_sum: progress.history_sum,
        };
        index_checkpoint::save_sorted(engine, sorter, checkpoint)?;
        if options.mark_compacted || bump > 0 {
            // Watchers must not take the skipped revisions for ones without changes.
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
        let applied = meta::applied(progress);
        Ok(Restored {
            revision: revision(progress.revision)?,
            applied,
            header,
        })
    }
}

fn refuse_unless_empty(engine: &dyn Engine) -> Result<(), RestoreError> {
    let is_empty = engine
        .scan(Family::History, &[], None)?
        .next()
        .transpose()?
        .is_none();
    for own in meta::OWN {
        if !is_empty || engine.get(Family::Meta, own)?.is_some() {
            return Err(RestoreError::NotEmpty);
        }
    }
    Ok(())
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, RestoreError> {
    M::decode(bytes).map_err(|_| damaged("a record is malformed"))
}
