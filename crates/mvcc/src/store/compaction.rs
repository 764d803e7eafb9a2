//! Reclaims the space of compacted history, in bounded steps.
//!
//! Accepting a compaction makes history below its revision unreadable immediately. The space is reclaimed later: a scan
//! goes from the end of the previous compaction to the new compacted revision, and for each record finds the change
//! that it replaced. These changes and the tombstones are [obsolete](super::obsolete): the scan removes them from the key
//! index, and a sweep then deletes them. Both are below the compacted revision, and so are the changes that
//! replaced them, so no read or watch can need them. Changes *at* the compacted revision don't delete anything yet: a
//! watch from there still delivers tombstones and previous values. etcd lost such deletions (its issues 18089 and 19179).
//!
//! Repeating a part has no effect, so after a crash the work simply begins again where the previous compaction ended.
//!
//! Deleted records stay in the engine's files as *garbage*, until it merges the files. [`Store::shrink_files`] bounds that.

use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;
use stentor_proto::Revision;
use tracing::info;

use super::index_checkpoint::replay_cost;
use super::obsolete::ObsoleteRecords;
use super::scanned_sizes::ScannedSizes;
use crate::engine::{Family, WANT_ALL_KEYS};
use crate::record::RecordParts;
use crate::{ChangeId, Error, Extension, Record, Store, View, failpoints, record, work};

/// Result of a step of reclaiming space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionStep {
    /// There is nothing to do.
    Idle,
    /// Reads from before the compaction are still in progress, or the rest of its history is
    /// [held](Store::hold_history). Try again later.
    Waiting,
    /// Some of the work was done, and there is more.
    Worked {
        /// Number of scanned records.
        scanned: usize,
        /// Number of records that the scan has found to be obsolete. Later steps delete them.
        found: usize,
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
    /// Reclaiming is at least twice as fast as writing, so it can afford pauses.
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
    obsolete: ObsoleteRecords,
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

/// Size in bytes of the records after which a step ends, however few they are.
const STEP_BYTES: u64 = 8 << 20;

/// Number of keys whose index entries are trimmed while holding the write lock, so that a write waits no longer than for
/// another write.
const TRIMMED_AT_ONCE: usize = 50;

/// Like [`TRIMMED_AT_ONCE`], for deleting records. Neighbours in history are about five times cheaper than keys. A guess.
const DELETED_AT_ONCE: usize = 250;

/// The part of a change's [cost](replay_cost) that counts as done only when an obsolete record is deleted, so that the
/// steps of a sweep show their progress too.
const DELETION_COST: u64 = replay_cost(1, 0) / 2;

/// Number of records of a revision that are read together.
const RETAINED_AT_ONCE: usize = 2_000;

/// Number of records of the compacted revision that one step counts. Such a step deletes nothing, so it can be longer
/// than other steps.
const RETAINED_PER_STEP: usize = 20_000;

/// Compares the speed of reclaiming with that of writes. A compaction that always paused between its steps could fall
/// behind for good.
#[derive(Clone, Copy)]
struct Pace {
    /// [Cost](replay_cost) of the store's history when reclaiming began.
    begun_at: u64,
    /// The newest revision at that time.
    revision: Revision,
    /// Cost of the changes that were reclaimed since.
    reclaimed: u64,
}

impl Pace {
    /// Reclaiming is ahead while it is this many times as fast as writing.
    const LEAD: u64 = 2;

    fn is_ahead(self, history_cost: u64) -> bool {
        self.reclaimed / Pace::LEAD >= history_cost.saturating_sub(self.begun_at)
    }

    /// Returns the average cost of the revisions since reclaiming began; at least 1.
    fn cost_per_revision(self, history_cost: u64, view: &View) -> u64 {
        let revisions = view.skips().count(self.revision, view.revision());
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

/// What one step of scanning or deleting has done.
#[derive(Default)]
struct StepTotals {
    scanned: usize,
    found: usize,
    deleted: usize,
    /// The step's share of the [cost](replay_cost) of the compacted changes.
    cost: u64,
}

/// What reclaiming needs to know about a record. Its value isn't copied.
struct Scanned {
    id: ChangeId,
    /// The [size](Record::logical_bytes) of the record.
    bytes: u64,
    previous: Option<ChangeId>,
    is_delete: bool,
    /// `None` for the first put of a key, which leaves nothing to remove from the index.
    changed_key: Option<Bytes>,
}

impl Scanned {
    fn new(id: ChangeId, record: &RecordParts<'_>) -> Scanned {
        let is_delete = record.put().is_none();
        let is_first_put = record.previous.is_none() && !is_delete;
        Scanned {
            id,
            bytes: record.logical_bytes(),
            previous: record.previous,
            is_delete,
            changed_key: (!is_first_put).then(|| Bytes::copy_from_slice(record.key())),
        }
    }

    /// Iterates over the records that this one makes obsolete: the change that it replaced, and itself if it is a
    /// tombstone.
    fn obsolete(&self) -> impl Iterator<Item = ChangeId> {
        self.previous
            .into_iter()
            .chain(self.is_delete.then_some(self.id))
    }
}

impl<E: Extension> Store<E> {
    /// Reclaims some of the space of compacted history: scans or deletes at most `max_records` records. Call it repeatedly until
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

    /// Continues the compaction at `target`, whose scan has reached `from`, by up to `max_records` records. `compacted` is
    /// the revision of the newest compaction.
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
            reclaimed: 0,
        });
        let is_ahead = pace.is_ahead(self.history_cost());

        let Some(totals) =
            self.scan_or_sweep(compactor, &view, target, from, max_records.max(1))?
        else {
            if compactor.held_from < target {
                compactor.pace = None;
                return Ok(CompactionStep::Waiting);
            }
            return self.finish_compaction(compactor, &view, target);
        };
        pace.reclaimed += totals.cost;
        compactor.pace = Some(pace);

        let lead = if is_ahead {
            CompactionLead::Ahead
        } else if target == compacted {
            CompactionLead::Behind
        } else {
            let cost_per_revision = pace.cost_per_revision(self.history_cost(), &view);
            CompactionLead::Overtaken {
                revisions: totals.cost.div_ceil(cost_per_revision),
            }
        };
        Ok(CompactionStep::Worked {
            scanned: totals.scanned,
            found: totals.found,
            deleted: totals.deleted,
            lead,
        })
    }

    /// Continues the sweep if there is one, and otherwise the scan. Returns `None` if both have reached their end. A
    /// step that fails can be repeated.
    fn scan_or_sweep(
        &self,
        compactor: &mut Compactor,
        view: &View,
        target: Revision,
        from: ChangeId,
        max_records: usize,
    ) -> Result<Option<StepTotals>, Error> {
        if !compactor.obsolete.is_sweeping() {
            let end = ChangeId::from(target.min(compactor.held_from)).max(from);
            let records = scan(view, from, end, max_records)?;
            if let Some(last) = records.last() {
                let totals = self.collect_obsolete(compactor, view, &records, target, end)?;
                compactor.current = Some((target, last.id.next()));
                return Ok(Some(totals));
            }
            compactor.obsolete.begin_sweep();
        }

        if !compactor.obsolete.is_sweeping() {
            return Ok(None);
        }
        self.sweep(compactor, view, max_records).map(Some)
    }

    /// Removes the changes that `records` make obsolete from the key index, and collects them for a sweep. The scan that
    /// has found the records stops at `end`.
    fn collect_obsolete(
        &self,
        compactor: &mut Compactor,
        view: &View,
        records: &[Scanned],
        target: Revision,
        end: ChangeId,
    ) -> Result<StepTotals, Error> {
        for keys in keys_to_compact(records).chunks(TRIMMED_AT_ONCE) {
            self.trim_index(keys, target, end.revision)?;
            work::add(keys.len() as u64 * work::CHANGE);
            work::give_way();
        }

        let mut bytes = 0;
        for record in records {
            compactor.scanned.push(record.id, record.bytes);
            bytes += record.bytes;
        }
        let obsolete: Vec<_> = records.iter().flat_map(Scanned::obsolete).collect();
        let found = obsolete.len();
        compactor.obsolete.collect(obsolete, view.index().keys());

        Ok(StepTotals {
            scanned: records.len(),
            found,
            deleted: 0,
            // A record makes at most two others obsolete.
            cost: replay_cost(records.len() as u64, bytes) - found as u64 * DELETION_COST,
        })
    }

    /// Deletes up to `max_records` records of the current sweep, a few at a time.
    fn sweep(
        &self,
        compactor: &mut Compactor,
        view: &View,
        max_records: usize,
    ) -> Result<StepTotals, Error> {
        let mut totals = StepTotals::default();
        for ids in compactor.obsolete.next(max_records).chunks(DELETED_AT_ONCE) {
            let existing = sizes_of(view, ids, &compactor.scanned)?;

            failpoints::BEFORE_COMPACTION_STEP.hit();
            if !existing.is_empty() {
                self.delete_records(&existing)?;
            }
            failpoints::AFTER_COMPACTION_STEP.hit();

            compactor.obsolete.advance(ids.len());
            totals.cost += ids.len() as u64 * DELETION_COST;
            totals.deleted += existing.len();
            for (id, bytes) in existing {
                compactor.scanned.remove(id);
                compactor.garbage = compactor.garbage.saturating_add(bytes);
            }

            work::add(ids.len() as u64 * work::LOOKUP);
            work::give_way();
        }
        Ok(totals)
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
                found: 0,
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
        let end = self.next.revision.next().into();
        let mut seen = 0;
        loop {
            let chunk = scan(view, self.next, end, RETAINED_AT_ONCE)?;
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

            let mut obsolete: Vec<_> = chunk.iter().flat_map(Scanned::obsolete).collect();
            obsolete.sort_unstable();
            obsolete.dedup();
            let sizes = sizes_of(view, &obsolete, scanned)?;
            self.bytes += sizes.iter().map(|(_, bytes)| bytes).sum::<u64>();
            self.next = last.id.next();
            seen += chunk.len();
        }
    }
}

/// Scans up to `max_records` records from `from` (inclusive) to `end` (exclusive); fewer if they are large.
fn scan(
    view: &View,
    from: ChangeId,
    end: ChangeId,
    max_records: usize,
) -> Result<Vec<Scanned>, Error> {
    let mut records = Vec::new();
    let mut bytes = 0;
    view.state().visit_history(from, end, &mut |entry| {
        records.push(Scanned::new(entry.id, &entry.record));
        bytes += entry.record.logical_bytes();

        if records.len() < max_records && bytes < STEP_BYTES {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    Ok(records)
}

/// Returns the keys that `records` have overwritten or deleted, each of them once.
fn keys_to_compact(records: &[Scanned]) -> Vec<Bytes> {
    let mut keys: Vec<_> = records
        .iter()
        .filter_map(|record| record.changed_key.clone())
        .collect();

    // Look up each key only once, since this is expensive for a key with many versions.
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Returns the size of each of these records, in their order. Reads the sizes that `scanned` lacks from the engine, and
/// leaves out the records that were deleted before, for example by an interrupted pass.
fn sizes_of(
    view: &View,
    ids: &[ChangeId],
    scanned: &ScannedSizes,
) -> Result<Vec<(ChangeId, u64)>, Error> {
    let mut sizes: Vec<_> = ids.iter().map(|id| scanned.get(*id)).collect();
    let to_read: Vec<_> = (0..ids.len()).filter(|at| sizes[*at].is_none()).collect();

    let keys: Vec<_> = to_read.iter().map(|at| ids[*at].to_bytes()).collect();
    let engine = &view.state().engine;
    let mut unreadable = None;
    engine.visit_many(Family::History, &keys, &mut |position, value| {
        let at = to_read[position];
        match Record::pair_in(value) {
            Ok(pair) => sizes[at] = Some(record::logical_bytes(pair)),
            Err(error) => unreadable = Some(Error::unreadable(ids[at], error)),
        }

        work::add_record(value.len());
        work::give_way();
        WANT_ALL_KEYS
    })?;
    if let Some(error) = unreadable {
        return view.state().signal_damage(Err(error));
    }

    let existing = ids.iter().zip(sizes);
    Ok(existing
        .filter_map(|(id, size)| Some((*id, size?)))
        .collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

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

    fn is_ahead(store: &Store) -> bool {
        let pace = store.compactor.lock().pace.unwrap();
        pace.is_ahead(store.history_cost())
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
    fn reclaiming_is_ahead_only_while_it_is_twice_as_fast_as_writes() {
        let store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        put(&store, "k", 100);
        store.compact(store.view().revision()).unwrap();

        // Scanning ten records is about half of their work, so it makes up for two or three puts.
        store.compact_step(10).unwrap();
        put(&store, "k", 2);
        assert!(is_ahead(&store));
        put(&store, "k", 2);
        assert!(!is_ahead(&store));
        store.compact_step(10).unwrap();
        assert!(is_ahead(&store));

        put(&store, "k", 20);
        assert_eq!(lead_of_next_step(&store), CompactionLead::Behind);
        store.compact(store.view().revision()).unwrap();
        assert!(matches!(
            lead_of_next_step(&store),
            CompactionLead::Overtaken { revisions: 5..=6 }
        ));

        store.finish_compactions().unwrap();
        assert!(
            store.compactor.lock().pace.is_none(),
            "writes between two compactions don't count"
        );
    }

    #[test]
    fn a_step_scans_a_limited_number_of_bytes() {
        let store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        for _ in 0..6 {
            let put = PutRequest {
                key: "k".into(),
                value: vec![0; STEP_BYTES as usize / 2].into(),
                ..Default::default()
            };
            store.put(put).unwrap();
        }
        store.compact(store.view().revision()).unwrap();

        let step = store.compact_step(1_000).unwrap();
        assert!(
            matches!(step, CompactionStep::Worked { scanned: 2, .. }),
            "{step:?}"
        );
    }

    /// The archive would otherwise lose the events that it hasn't copied yet.
    #[test]
    fn history_stays_held_when_the_store_is_replaced() {
        let disk = Disk::new();
        let other = Store::open(MemoryEngine::open(&disk).unwrap(), Default::default()).unwrap();
        put(&other, "k", 10);
        other.compact(other.view().revision()).unwrap();
        drop(other);

        let store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        store.hold_history(Revision::ZERO);
        store
            .replace(Arc::new(MemoryEngine::open(&disk).unwrap()))
            .unwrap();
        while let CompactionStep::Worked { .. } = store.compact_step(10).unwrap() {}

        let end = store.view().revision().next().into();
        let records = scan(&store.view(), Revision::ZERO.into(), end, usize::MAX).unwrap();
        assert_eq!(records.len(), 10);
    }

    #[test]
    fn records_are_deleted_from_the_oldest_to_the_newest() {
        let store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        for key in ["a", "b", "c", "c", "b", "a", "last"] {
            put(&store, key, 1);
        }
        let end = ChangeId::from(store.view().revision());
        store.compact(end.revision).unwrap();

        let mut oldest_revisions = Vec::new();
        while let CompactionStep::Worked { deleted, .. } = store.compact_step(1).unwrap() {
            let oldest = scan(&store.view(), Revision::ZERO.into(), end, 1).unwrap();
            oldest_revisions.extend((deleted > 0).then_some(oldest[0].id.revision.get()));
        }
        assert_eq!(oldest_revisions, [3, 4, 5]);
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
