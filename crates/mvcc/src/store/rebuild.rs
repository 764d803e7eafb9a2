//! Builds the key index when a store opens: sorts the changes after a checkpoint, or all changes, and merges them with
//! that checkpoint.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::{io, panic, thread};

use bytes::Bytes;
use stentor_proto::{EtcdError, Revision};
use tracing::warn;

use super::index_checkpoint::{self, Checkpoint, LastCheckpoint, UnusableCheckpoint, replay_cost};
use super::runs::{KeyRun, KeySorter, Merge, RunKey};
use crate::checksum::Sums;
use crate::engine::{Engine, Family};
use crate::key_index::{Builder, KeyIndex, needed_changes};
use crate::{Attachments, ChangeId, Error, LeaseId, ProgressLog, Record, Skips};

/// Size in bytes from which history is read by several threads.
const PARALLEL_BYTES: u64 = 32 << 20;

/// Maximum number of these threads. Each takes memory for sorting.
const MAX_THREADS: usize = 4;

/// Number of pieces into which history is divided for these threads. Many small pieces balance the load, since
/// compaction thins out the old revisions.
const PIECES: i64 = 256;

/// [Cost](replay_cost) of the history that is read, and number of keys that are indexed, between two checks whether to
/// stop.
const CHECK_COST: u64 = 4 << 20;
const CHECK_KEYS: u64 = 5_000;

/// A store that has no index yet.
pub(super) struct UnindexedStore<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) revision: Revision,
    pub(super) compacted: Option<Revision>,
    pub(super) skips: &'a Skips,
    /// The index is compacted only up to here, since later deletes have no [tombstones](crate::discarded) on disk yet.
    pub(super) tombstones_until: Revision,
    /// See [`View::complete_from`](crate::View::complete_from).
    pub(super) complete_from: Revision,
    pub(super) logical_bytes: u64,
    pub(super) sums: Sums,
    pub(super) has_lease: &'a (dyn Fn(LeaseId) -> bool + Sync),
    pub(super) is_stopping: &'a (dyn Fn() -> bool + Sync),
}

/// State that is derived from history.
pub(super) struct Rebuilt {
    pub(super) index: KeyIndex,
    pub(super) attachments: Attachments,
    pub(super) checkpoint: LastCheckpoint,
    /// [Cost](replay_cost) of the history that was read.
    pub(super) cost: u64,
}

/// A pass over history, which several threads may share.
struct HistoryPass<'a> {
    source: &'a UnindexedStore<'a>,
    /// The revision of the checkpoint, if there is one.
    after: Option<Revision>,
    pieces: i64,
    next_piece: AtomicI64,
    progress: ProgressLog,
    cost: AtomicU64,
    /// The [sum](crate::checksum) of the changes. It is needed only after a checkpoint.
    sum: AtomicU64,
}

/// The result of a [`HistoryPass`].
struct Sorted {
    runs: Vec<KeyRun>,
    sum: u64,
    cost: u64,
}

impl UnindexedStore<'_> {
    /// Builds the index from its checkpoint and later changes, or from all of history.
    pub(super) fn rebuild(&self) -> Result<Rebuilt, Error> {
        if let Some(checkpoint) = self.open_checkpoint() {
            let unusable = match checkpoint {
                Ok(checkpoint) => match self.continue_checkpoint(checkpoint)? {
                    Ok(rebuilt) => return Ok(rebuilt),
                    Err(unusable) => unusable,
                },
                Err(unusable) => unusable,
            };
            warn!(%unusable, "can't use the index checkpoint: rebuilding the index from the whole history");
        }

        let Sorted { runs, cost, .. } = self.sort_history(None)?;
        let (index, attachments) = self.build(runs)?;
        Ok(Rebuilt {
            index,
            attachments,
            checkpoint: LastCheckpoint::default(),
            cost,
        })
    }

    /// Reads the header of the checkpoint, if there is one.
    fn open_checkpoint(&self) -> Option<Result<Checkpoint, UnusableCheckpoint>> {
        let blob = match self.engine.load_blob(index_checkpoint::NAME) {
            Ok(blob) => blob?,
            Err(error) => return Some(Err(io::Error::other(error).into())),
        };
        Some(index_checkpoint::read(
            blob,
            self.revision,
            self.compacted,
            self.complete_from,
        ))
    }

    /// Builds the index from a checkpoint and the later changes.
    ///
    /// `Ok(Err(_))` means that the checkpoint is unusable, and the caller should rebuild from all of history. An outer
    /// `Err` would make that rebuild fail too.
    fn continue_checkpoint(
        &self,
        checkpoint: Checkpoint,
    ) -> Result<Result<Rebuilt, UnusableCheckpoint>, Error> {
        let Sorted {
            mut runs,
            sum,
            cost,
        } = self.sort_history(Some(checkpoint.header.revision))?;
        // The sums match only if the checkpoint was taken from this history.
        if checkpoint.header.history_sum.wrapping_add(sum) != self.sums.history {
            return Ok(Err(UnusableCheckpoint::Foreign));
        }

        let last = LastCheckpoint {
            revision: Some(checkpoint.header.revision),
            ..LastCheckpoint::default()
        };
        runs.push(checkpoint.run);
        match self.build(runs) {
            Ok((index, attachments)) => Ok(Ok(Rebuilt {
                index,
                attachments,
                checkpoint: last,
                cost,
            })),
            Err(error) if error.is_damage() => Ok(Err(UnusableCheckpoint::Damaged)),
            Err(error) => Err(error),
        }
    }

    /// Reads and sorts the changes after a revision, or all changes.
    fn sort_history(&self, after: Option<Revision>) -> Result<Sorted, Error> {
        let mut pieces = 1;
        let mut threads = 1;
        if self.logical_bytes >= PARALLEL_BYTES {
            let revisions = self.skips.count(after.unwrap_or_default(), self.revision);
            pieces = revisions.cast_signed().clamp(1, PIECES);
            threads = thread::available_parallelism().map_or(1, usize::from);
        }

        // The size of the history after a checkpoint is unknown, which `ProgressLog` expresses as 0.
        let total = if after.is_none() {
            self.logical_bytes
        } else {
            0
        };
        let pass = HistoryPass {
            source: self,
            after,
            pieces,
            next_piece: AtomicI64::new(0),
            progress: ProgressLog::new("reading history for the key index", "bytes", total),
            cost: AtomicU64::new(0),
            sum: AtomicU64::new(0),
        };

        let runs = pass.run_on(threads.min(MAX_THREADS))?;
        Ok(Sorted {
            runs,
            sum: pass.sum.into_inner(),
            cost: pass.cost.into_inner(),
        })
    }

    /// Merges runs into an index, without the changes that are compacted but were not deleted yet.
    fn build(&self, runs: Vec<KeyRun>) -> Result<(KeyIndex, Attachments), Error> {
        let total = runs.iter().map(|run| run.keys).fold(0, u64::saturating_add);
        let progress = ProgressLog::new("building the key index", "keys", total);

        let mut merge = Merge::new(runs)?;
        let mut builder = Builder::new();
        let mut attached = Vec::new();
        let mut keys = 0;
        while let Some(item) = merge.next()? {
            self.add_key(item, &mut builder)?;
            if let Some((_, Some(lease))) = item.live {
                attached.push((lease, Bytes::copy_from_slice(&item.key)));
            }

            keys += 1;
            if keys % CHECK_KEYS == 0 {
                progress.add(CHECK_KEYS);
                self.check_stopping()?;
            }
        }

        attached.sort_by_key(|(lease, _)| *lease);
        if let Some((_, key)) = attached.iter().find(|(lease, _)| !(self.has_lease)(*lease)) {
            return Err(Error::inconsistent(format!(
                "key {} names a lease that is gone",
                key.escape_ascii()
            )));
        }

        let index = builder.finish();
        let attachments = Attachments::of(&attached, &|| self.check_stopping())?;
        Ok((index, attachments))
    }

    /// Adds a key to the index, unless all of its changes are compacted.
    fn add_key(&self, item: &RunKey, builder: &mut Builder) -> Result<(), Error> {
        let newest = item.changes[0].id;
        let revision = self.revision;
        if newest.revision > revision {
            return Err(Error::inconsistent(format!(
                "history has {newest}, beyond the store's revision {revision}"
            )));
        }

        let changes = needed_changes(&item.changes, self.tombstones_until);
        if changes.is_empty() {
            return Ok(());
        }

        let generation = item.live.map(|(generation, _)| generation);
        builder
            .push(&item.key, changes, generation)
            .map_err(|e| Error::inconsistent(e.to_string()))
    }

    fn check_stopping(&self) -> Result<(), Error> {
        if (self.is_stopping)() {
            Err(EtcdError::Stopped.into())
        } else {
            Ok(())
        }
    }
}

impl HistoryPass<'_> {
    /// Reads and sorts all pieces on this many threads, including the current one.
    fn run_on(&self, threads: usize) -> Result<Vec<KeyRun>, Error> {
        thread::scope(|scope| {
            let mut helpers = Vec::new();
            for _ in 1..threads {
                let builder = thread::Builder::new().name("open".into());
                // If a thread can't be started, the others read its pieces.
                if let Ok(helper) = builder.spawn_scoped(scope, || self.sort_pieces()) {
                    helpers.push(helper);
                }
            }

            let mut runs = self.sort_pieces()?;
            for helper in helpers {
                let sorted = helper
                    .join()
                    .unwrap_or_else(|panic| panic::resume_unwind(panic));
                runs.extend(sorted?);
            }
            Ok(runs)
        })
    }

    /// Reads and sorts pieces until none is left.
    fn sort_pieces(&self) -> Result<Vec<KeyRun>, Error> {
        let mut sorter = KeySorter::default();
        loop {
            let piece = self.next_piece.fetch_add(1, Ordering::Relaxed);
            if piece >= self.pieces {
                return Ok(sorter.finish());
            }

            if let Err(error) = self.read(piece, &mut sorter) {
                // Keep the other threads from taking more pieces.
                self.next_piece.store(self.pieces, Ordering::Relaxed);
                return Err(error);
            }
        }
    }

    /// Returns the first key of a piece, or `None` for an unbounded end. The outer pieces are unbounded, so that no
    /// stray record is missed.
    fn start_of(&self, piece: i64) -> Option<[u8; 12]> {
        if piece == self.pieces || (piece == 0 && self.after.is_none()) {
            return None;
        }

        let skips = self.source.skips;
        let after = self.after.unwrap_or_default();
        let revisions = skips.count(after, self.source.revision).cast_signed();
        let revision = skips
            .step(after, revisions / self.pieces * piece)
            .max(after);
        Some(ChangeId::from(revision.next()).to_bytes())
    }

    fn read(&self, piece: i64, sorter: &mut KeySorter) -> Result<(), Error> {
        let from = self.start_of(piece);
        let to = self.start_of(piece + 1);
        let from = from.as_ref().map_or(&[][..], |key| key);
        let to = to.as_ref().map(|key| &key[..]);

        let mut sums = Sums::default();
        let mut changes = 0;
        let mut bytes = 0;
        for entry in self.source.engine.scan(Family::History, from, to)? {
            let record = Record::from_entry(entry?)?;
            sorter.add(&record)?;
            if self.after.is_some() {
                sums.add_change(&record);
            }

            changes += 1;
            bytes += record.logical_bytes();
            if replay_cost(changes, bytes) >= CHECK_COST {
                self.report_progress(changes, bytes)?;
                changes = 0;
                bytes = 0;
            }
        }

        self.sum.fetch_add(sums.history, Ordering::Relaxed);
        self.report_progress(changes, bytes)
    }

    /// Counts changes that were read, logs the progress, and checks whether to stop.
    fn report_progress(&self, changes: u64, bytes: u64) -> Result<(), Error> {
        let cost = replay_cost(changes, bytes);
        self.progress.add(bytes);
        if self.cost.fetch_add(cost, Ordering::Relaxed) + cost >= CHECK_COST {
            self.source.check_stopping()
        } else {
            Ok(())
        }
    }
}
