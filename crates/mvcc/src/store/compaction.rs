//! Reclaims the space of compacted history, in bounded steps.
//!
//! Accepting a compaction makes history below its revision unreadable immediately. The space is reclaimed later: a scan
//! goes from the end of the previous compaction to the new compacted revision, and for each record deletes the change
//! that it replaced. Tombstones are deleted as well. Both are below the compacted revision, and so are the changes that
//! replaced them, so no read or watch can need them. Changes *at* the compacted revision don't delete anything yet: a
//! watch from there still delivers tombstones and previous values. etcd lost such deletions (its issues 18089 and 19179).
//!
//! The only state is the position of the scan, and repeating a part has no effect, so the work can resume after a
//! crash.
//!
//! Deleted records stay in the engine's files as *garbage*, until it merges the files. [`Store::shrink_files`] bounds that.

use std::{mem, thread};

use bytes::Bytes;
use stentor_proto::Revision;
use tracing::info;

use super::index_checkpoint::replay_cost;
use super::scanned_sizes::ScannedSizes;
use crate::engine::{Family, WANT_ALL_KEYS};
use crate::read::view::Cpu;
use crate::{ChangeId, Error, Extension, Record, Store, View, failpoints, record};

/// Result of a step of reclaiming space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionStep {
    /// There is nothing to do.
    Idle,
    /// Reads from before the compaction are still in progress, or the rest of its history is
    /// [held](Store::hold_history). Try again later.
    Waiting,
    /// Some space was reclaimed, and there is more.
    Worked {
        /// Number of scanned records.
        scanned: usize,
        /// Number of deleted records.
        deleted: usize,
        /// How reclaiming keeps up with writes. Stentor's server paces its steps by it; other callers can ignore it.
        lead: CompactionLead,
    },
    /// Reclaimed all space of the compaction at this revision.
    Finished(Revision),
}

/// Speed of reclaiming, compared with that of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionLead {
    /// At least twice as fast. Reclaiming yields its CPU.
    Ahead,
    /// Less than twice as fast.
    Behind,
    /// Less than twice as fast, and the next compaction is already waiting.
    Overtaken {
        /// Number of revisions, at their recent average cost, that equal the work of this step.
        revisions: u64,
    },
}

/// Progress of reclaiming space.
#[derive(Default)]
pub(crate) struct Compactor {
    /// Revision of the last compaction with all of its space reclaimed.
    finished: Revision,
    /// Revision of the current compaction, and the next record to scan.
    current: Option<(Revision, ChangeId)>,
    scanned: ScannedSizes,
    /// `None` while there is nothing to reclaim.
    pace: Option<Pace>,
    /// Upper bound for the garbage in the engine's files, in bytes.
    garbage: u64,
    /// The unfinished count of the [`Retained`] records.
    retained: Option<Retained>,
    /// True once the [`Retained`] records of the finished revision are counted completely.
    is_retained_counted: bool,
    /// First revision that must not be scanned.
    held_from: Revision,
}

/// Bytes of garbage that are never worth a rewrite, however small the store is.
const MIN_GARBAGE: u64 = 32 << 20;

/// Approximate maximum bytes that a step holds in memory.
const STEP_BYTES: usize = 8 << 20;

/// Number of records to read before yielding the CPU: about 0.1 ms.
const READS_PER_YIELD: usize = 16;

/// Number of records deleted while holding the write lock, so that a write waits no longer than for another write.
const DELETED_AT_ONCE: usize = 50;

/// Number of records of a revision that are read together.
const RETAINED_AT_ONCE: usize = 2_000;

/// Number of records of the compacted revision that one step counts. Such a step deletes nothing, so it can be longer
/// than other steps.
const RETAINED_PER_STEP: usize = 20_000;

/// Decides whether reclaiming yields its CPU to writes. On a busy machine each yield can cost a time slice, so a compaction
/// that always yielded would fall behind for good.
#[derive(Clone, Copy)]
struct Pace {
    /// [Cost](replay_cost) of the store's history when reclaiming began.
    begun_at: u64,
    /// The newest revision at that time.
    revision: Revision,
    /// Cost of the changes that were scanned since.
    scanned: u64,
}

impl Pace {
    /// Yields while reclaiming is this many times as fast as writing.
    const LEAD: u64 = 2;

    fn yields(self, history_cost: u64) -> bool {
        self.scanned / Pace::LEAD >= history_cost.saturating_sub(self.begun_at)
    }

    /// Returns whether the next step yields the CPU.
    fn cpu(self, history_cost: u64) -> Cpu {
        if self.yields(history_cost) {
            Cpu::Yield
        } else {
            Cpu::Keep
        }
    }

    /// Returns the average cost of the revisions since reclaiming began; at least 1.
    fn cost_per_revision(self, history_cost: u64, revision: Revision) -> u64 {
        let revisions = revision.get().abs_diff(self.revision.get());
        (history_cost.saturating_sub(self.begun_at) / revisions.max(1)).max(1)
    }
}

impl Compactor {
    pub(crate) fn resume_at(finished: Revision, retained: Retained) -> Compactor {
        Compactor {
            finished,
            is_retained_counted: retained.is_complete,
            held_from: Revision::MAX,
            // The garbage of earlier runs is unknown, so `shrink_files` has to measure it.
            garbage: u64::MAX,
            ..Compactor::default()
        }
    }

    /// Takes over the progress of `other`, after the store's content was replaced. Held history remains held.
    pub(crate) fn replace(&mut self, other: Compactor) {
        *self = Compactor {
            held_from: self.held_from,
            ..other
        };
    }
}

/// The parameters of one step of reclaiming space.
#[derive(Clone, Copy)]
struct StepPlan {
    /// Revision of the compaction whose space is reclaimed.
    target: Revision,
    /// End of the history that may be scanned (exclusive).
    end: ChangeId,
    cpu: Cpu,
}

impl<E: Extension> Store<E> {
    /// Reclaims some of the space of compacted history: scans at most `max_records` records. Call it repeatedly until
    /// it returns [`CompactionStep::Idle`], pausing as needed. Writes continue between its short critical sections.
    /// The last steps may read more, since they only count the changes at the compacted revision.
    /// If the compaction passes the [index checkpoint](Store::checkpoint_index), the first step writes a new one.
    ///
    /// ```
    /// use stentor_mvcc::{CompactionStep, Store, engine::memory::MemoryEngine};
    /// use stentor_proto::etcdserverpb::PutRequest;
    /// let store = Store::open(MemoryEngine::default(), Default::default())?;
    /// for _ in 0..10 {
    ///     store.put(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() })?;
    /// }
    /// let bytes = store.view().logical_bytes();
    /// store.compact(store.view().revision())?;
    /// while store.compact_step(4)? != CompactionStep::Idle {}
    /// assert!(store.view().logical_bytes() < bytes);
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns an error if the storage engine fails. The work can resume where it stopped.
    pub fn compact_step(&self, max_records: usize) -> Result<CompactionStep, Error> {
        let mut compactor = self.compactor.lock();
        let view = self.view();
        let Some(compacted) = view.compacted().filter(|c| *c > compactor.finished) else {
            if compactor.is_retained_counted {
                return Ok(CompactionStep::Idle);
            }
            // Opening the store counts only some of the retained records. Count the rest now.
            let finished = compactor.finished;
            return self.finish_compaction(&mut compactor, &view, finished);
        };

        let start = ChangeId::from(compactor.finished);
        let (target, from) = *compactor.current.get_or_insert((compacted, start));
        // Check after choosing the target. In the other order, a compaction that arrived in between would be reclaimed
        // while views from before it still read its records.
        if self.has_old_readers() {
            return Ok(CompactionStep::Waiting);
        }

        // Renew before deleting anything: a checkpoint is of use only with all changes after it, so a restart would
        // otherwise have to read the whole history.
        if self.outdates_checkpoint(target) {
            // `checkpointing` comes before `compactor` in the lock order.
            drop((compactor, view));
            self.renew_checkpoint(target);
            return self.compact_step(max_records);
        }

        // Save the tombstones before deleting anything. Batches survive a crash in their order, so no delete is ever
        // forgotten. Drop the view first: it would keep replaced tombstone files open, and their space could then not
        // be freed gradually.
        drop(view);
        self.keep_tombstones(target)?;

        self.reclaim_next(&mut compactor, target, from, compacted, max_records)
    }

    /// Scans up to `max_records` records from `from` on for the compaction at `target`, and deletes the changes that they
    /// make obsolete. `compacted` is the revision of the newest compaction.
    fn reclaim_next(
        &self,
        compactor: &mut Compactor,
        target: Revision,
        from: ChangeId,
        compacted: Revision,
        max_records: usize,
    ) -> Result<CompactionStep, Error> {
        let view = self.view();
        let mut pace = compactor.pace.unwrap_or(Pace {
            begun_at: self.history_cost(),
            revision: view.revision(),
            scanned: 0,
        });
        let plan = StepPlan {
            target,
            end: ChangeId::from(target.min(compactor.held_from)).max(from),
            cpu: pace.cpu(self.history_cost()),
        };

        let records = next_records(view.scan(from, plan.end, plan.cpu)?, max_records.max(1))?;
        let Some(last) = records.last() else {
            if compactor.held_from < target {
                compactor.pace = None;
                return Ok(CompactionStep::Waiting);
            }
            return self.finish_compaction(compactor, &view, target);
        };

        let bytes = records.iter().map(Record::logical_bytes).sum();
        let cost = replay_cost(records.len() as u64, bytes);
        pace.scanned += cost;
        let lead = if plan.cpu == Cpu::Yield {
            CompactionLead::Ahead
        } else if target == compacted {
            CompactionLead::Behind
        } else {
            let cost_per_revision = pace.cost_per_revision(self.history_cost(), view.revision());
            CompactionLead::Overtaken {
                revisions: cost.div_ceil(cost_per_revision),
            }
        };

        let deleted = self.delete_obsolete(compactor, &view, &records, plan)?;

        // Advance only after all deletions. A failed step is repeated, since no later pass scans these records.
        compactor.current = Some((target, last.id.next()));
        compactor.pace = Some(pace);
        Ok(CompactionStep::Worked {
            scanned: records.len(),
            deleted,
            lead,
        })
    }

    /// Deletes the changes that `records` make obsolete, a few at a time. Returns their number.
    fn delete_obsolete(
        &self,
        compactor: &mut Compactor,
        view: &View,
        records: &[Record],
        plan: StepPlan,
    ) -> Result<usize, Error> {
        // Take the cached sizes out, so that a failed step discards them. When the step is repeated, some of their
        // records are already gone.
        let mut scanned_sizes = mem::take(&mut compactor.scanned);
        // Tombstones are left out, since they may be deleted before their successor is scanned.
        for put in records.iter().filter(|record| !record.is_delete()) {
            scanned_sizes.push(put.id, put.logical_bytes());
        }
        let sizes = replaced_sizes(view, records, &scanned_sizes, plan.cpu)?;

        let mut deleted = 0;
        for (records, sizes) in records
            .chunks(DELETED_AT_ONCE)
            .zip(sizes.chunks(DELETED_AT_ONCE))
        {
            if plan.cpu == Cpu::Yield {
                thread::yield_now();
            }

            let mut obsolete: Vec<_> = obsolete(records, sizes).collect();
            // The engine inserts neighbours faster.
            obsolete.sort_unstable();
            let keys = keys_to_compact(records);

            failpoints::BEFORE_COMPACTION_STEP.hit();
            if !keys.is_empty() {
                self.drop_history(&obsolete, &keys, plan.target, plan.end.revision)?;
            }
            failpoints::AFTER_COMPACTION_STEP.hit();

            deleted += obsolete.len();
            for (id, bytes) in obsolete {
                scanned_sizes.remove(id);
                compactor.garbage = compactor.garbage.saturating_add(bytes);
            }
        }

        compactor.scanned = scanned_sizes;
        Ok(deleted)
    }

    /// Keeps the changes from revision `from` on, and the pairs that they replaced, even if they are compacted. This
    /// gives the caller time to copy them with [`View::records_between`]. Each call replaces the previous hold, and
    /// [`Revision::MAX`] releases it. Space that was already reclaimed doesn't come back.
    pub fn hold_history(&self, from: Revision) {
        self.compactor.lock().held_from = from;
    }

    /// Counts the [`Retained`] records of `target`, which may take several steps. Then records that this compaction is
    /// finished.
    fn finish_compaction(
        &self,
        compactor: &mut Compactor,
        view: &View,
        target: Revision,
    ) -> Result<CompactionStep, Error> {
        let counted = match compactor.retained.take() {
            Some(counted) if counted.next.revision == target => counted,
            _ => Retained::new(target),
        };
        let retained = counted.count(view, &compactor.scanned, RETAINED_PER_STEP)?;
        if !retained.is_complete {
            compactor.retained = Some(retained);
            return Ok(CompactionStep::Worked {
                scanned: RETAINED_PER_STEP,
                deleted: 0,
                lead: CompactionLead::Ahead,
            });
        }

        // A restart resumes at the finished revision, so this record comes after the last deletion. It needs no sync:
        // it can't survive a crash without the batches before it.
        failpoints::BEFORE_COMPACTION_FINISHED.hit();
        self.set_compaction_finished(target, retained.bytes)?;
        failpoints::AFTER_COMPACTION_FINISHED.hit();

        compactor.finished = target;
        compactor.is_retained_counted = true;
        compactor.current = None;
        compactor.pace = None;
        Ok(CompactionStep::Finished(target))
    }

    /// Rewrites the engine's files if their garbage exceeds half of the data, both counted before compression. Call it
    /// after [`CompactionStep::Finished`]. It can take minutes, during which other threads can write and compact.
    ///
    /// The engine usually stays below that limit by itself. But it only estimates what a deletion frees, from the
    /// average size of a value, and it merges nothing while nothing is written.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails. The next call tries again.
    pub fn shrink_files(&self) -> Result<(), Error> {
        let mut compactor = self.compactor.lock();
        let view = self.view();
        let engine = view.state().engine.clone();

        // At this limit, a rewrite writes at most two bytes for each byte that it frees.
        let limit = (view.logical_bytes() / 2).max(MIN_GARBAGE);
        if compactor.garbage > limit {
            // Both numbers are upper bounds, so take the lower one. The measurement alone would cause needless rewrites
            // if records have long user names, which aren't part of the logical size.
            let measured = engine
                .uncompressed_history_bytes()?
                .saturating_sub(view.logical_bytes());
            compactor.garbage = compactor.garbage.min(measured);
        }
        if compactor.garbage <= limit {
            return Ok(());
        }

        let garbage_bytes = mem::take(&mut compactor.garbage);
        info!(garbage_bytes, "rewriting files to free their space");
        let end = ChangeId::from(view.compacted().unwrap_or_default()).to_bytes();

        // The view would keep a copy of the index, and later compactions would wait for it.
        drop((compactor, view));
        if let Err(error) = engine.reclaim(Family::History, Some(&end)) {
            // The remaining garbage is unknown, so the next call measures it again.
            self.compactor.lock().garbage = u64::MAX;
            return Err(error.into());
        }
        Ok(())
    }

    /// Reclaims all space of compacted history, for programs without a background task. Returns only after all
    /// [`crate::View`]s from before the compaction were dropped, and none of that history is held.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn finish_compactions(&self) -> Result<(), Error> {
        loop {
            match self.compact_step(1000)? {
                CompactionStep::Idle => return Ok(()),
                CompactionStep::Waiting => std::thread::yield_now(),
                CompactionStep::Worked { .. } => {}
                CompactionStep::Finished(_) => self.shrink_files()?,
            }
        }
    }

    /// Returns the revision up to which all space was reclaimed.
    pub fn compaction_finished(&self) -> Revision {
        self.compactor.lock().finished
    }
}

/// Counts the records that the changes at the compacted revision made obsolete. They are *retained* for watches that
/// start there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retained {
    pub(crate) bytes: u64,
    /// True if all of these records were counted.
    pub(crate) is_complete: bool,
    /// The first change of the revision that is not counted yet.
    next: ChangeId,
}

impl Retained {
    /// Starts to count at the first change of a revision.
    pub(crate) fn new(at: Revision) -> Retained {
        Retained {
            bytes: 0,
            is_complete: false,
            next: at.into(),
        }
    }

    /// Counts about `max_records` more changes.
    pub(super) fn count(
        mut self,
        view: &View,
        scanned: &ScannedSizes,
        max_records: usize,
    ) -> Result<Retained, Error> {
        let mut records = view.records_between(self.next, self.next.revision.next().into())?;
        let mut seen = 0;
        loop {
            let chunk = next_records(records.by_ref(), RETAINED_AT_ONCE)?;
            let Some(last) = chunk.last() else {
                return Ok(Retained {
                    is_complete: true,
                    ..self
                });
            };
            if seen >= max_records {
                return Ok(Retained {
                    is_complete: false,
                    ..self
                });
            }

            let sizes = replaced_sizes(view, &chunk, scanned, Cpu::Yield)?;
            self.bytes += obsolete(&chunk, &sizes)
                .map(|(_, bytes)| bytes)
                .sum::<u64>();
            self.next = last.id.next();
            seen += chunk.len();
        }
    }
}

/// Returns up to `max_records` of the next records; fewer if they are large.
fn next_records(
    mut records: impl Iterator<Item = Result<Record, Error>>,
    max_records: usize,
) -> Result<Vec<Record>, Error> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < max_records && bytes < STEP_BYTES {
        let Some(record) = records.next().transpose()? else {
            break;
        };
        bytes += record.encoded_pair().len();
        batch.push(record);
    }
    Ok(batch)
}

/// Returns the keys that `records` have overwritten or deleted, each of them once.
fn keys_to_compact(records: &[Record]) -> Vec<Bytes> {
    // The first put of a key leaves nothing to remove from the index.
    let replacing = records
        .iter()
        .filter(|record| record.previous.is_some() || record.is_delete());
    let mut keys: Vec<_> = replacing.map(Record::key_bytes).collect();

    // Look up each key only once, since this is expensive for a key with many versions.
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Returns whether the change `id` is one of `records`, and a tombstone.
fn is_tombstone_among(records: &[Record], id: ChangeId) -> bool {
    records
        .binary_search_by_key(&id, |record| record.id)
        .is_ok_and(|at| records[at].is_delete())
}

/// Returns the size of the change that each record replaced. Reads the sizes that `scanned` lacks from the engine.
///
/// A size is `None` if there is nothing to delete: the record replaced nothing, an interrupted pass already deleted the
/// change, or the change is a tombstone in `records`, which [`obsolete`] lists separately.
fn replaced_sizes(
    view: &View,
    records: &[Record],
    scanned: &ScannedSizes,
    cpu: Cpu,
) -> Result<Vec<Option<u64>>, Error> {
    let mut sizes = vec![None; records.len()];
    let mut to_read = Vec::new();
    for (at, record) in records.iter().enumerate() {
        if let Some(id) = record.previous
            && !is_tombstone_among(records, id)
        {
            sizes[at] = scanned.get(id);
            if sizes[at].is_none() {
                to_read.push((at, id));
            }
        }
    }

    let keys: Vec<_> = to_read.iter().map(|(_, id)| id.to_bytes()).collect();
    let engine = &view.state().engine;
    let mut reads = 0;
    let mut unreadable = None;
    engine.visit_many(Family::History, &keys, &mut |position, value| {
        let (at, id) = to_read[position];
        match Record::pair_in(value) {
            Ok(pair) => sizes[at] = Some(record::logical_bytes(pair)),
            Err(error) => unreadable = Some(Error::unreadable(id, error)),
        }

        reads += 1;
        if cpu == Cpu::Yield && reads % READS_PER_YIELD == 0 {
            thread::yield_now();
        }
        WANT_ALL_KEYS
    })?;

    match unreadable {
        Some(error) => view.state().signal_damage(Err(error)),
        None => Ok(sizes),
    }
}

/// Iterates over the changes that the records make obsolete, with their sizes: the replaced changes, and tombstones.
fn obsolete(
    records: &[Record],
    replaced_sizes: &[Option<u64>],
) -> impl Iterator<Item = (ChangeId, u64)> {
    records
        .iter()
        .zip(replaced_sizes)
        .flat_map(|(record, size)| {
            let replaced = record.previous.zip(*size);
            let tombstone = record
                .is_delete()
                .then(|| (record.id, record.logical_bytes()));
            replaced.into_iter().chain(tombstone)
        })
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::engine::memory::{Disk, MemoryEngine};

    fn put(store: &Store, key: &'static str, times: usize) {
        for _ in 0..times {
            store
                .put(PutRequest {
                    key: key.into(),
                    ..Default::default()
                })
                .unwrap();
        }
    }

    fn yields(store: &Store) -> bool {
        let pace = store.compactor.lock().pace.unwrap();
        pace.yields(store.history_cost())
    }

    fn lead_of_next_step(store: &Store) -> CompactionLead {
        match store.compact_step(10).unwrap() {
            CompactionStep::Worked { lead, .. } => lead,
            step => panic!("{step:?}"),
        }
    }

    fn compact_and_reclaim(store: &Store) {
        store.compact(store.view().revision()).unwrap();
        store.finish_compactions().unwrap();
    }

    #[test]
    fn reclaiming_yields_only_while_it_is_well_ahead_of_writes() {
        let store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        put(&store, "k", 100);
        store.compact(store.view().revision()).unwrap();

        store.compact_step(10).unwrap();
        put(&store, "k", 4);
        assert!(yields(&store));
        put(&store, "k", 4);
        assert!(!yields(&store));
        store.compact_step(10).unwrap();
        assert!(yields(&store));

        put(&store, "k", 20);
        assert_eq!(lead_of_next_step(&store), CompactionLead::Behind);
        store.compact(store.view().revision()).unwrap();
        assert!(matches!(
            lead_of_next_step(&store),
            CompactionLead::Overtaken { revisions: 10..=11 }
        ));

        store.finish_compactions().unwrap();
        assert!(
            store.compactor.lock().pace.is_none(),
            "writes between two compactions don't count"
        );
    }

    #[test]
    fn scanned_records_are_deleted_without_reading_them_again() {
        let disk = Disk::new();
        let store = Store::open(MemoryEngine::open(&disk).unwrap(), Default::default()).unwrap();
        put(&store, "k", 1);
        let first = ChangeId::from(store.view().revision());
        let bytes = store.view().logical_bytes();

        put(&store, "l", 1);
        compact_and_reclaim(&store);
        disk.damage(Family::History, &first.to_bytes());

        // The first compaction only counts the record as retained, and the second one deletes it.
        for _ in 0..2 {
            put(&store, "k", 1);
            compact_and_reclaim(&store);
        }
        assert_eq!(store.view().logical_bytes(), 3 * bytes);
        assert_eq!(store.compactor.lock().scanned.get(first), None);
    }
}
