//! Builds a valid store from what is readable in a damaged one, and finds out what is lost.
//!
//! The keys of lost changes are known from two sources: each change names the one that it has replaced, and a
//! checkpoint of the index names all changes up to its revision.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::Bytes;
use prost::Message as _;
use stentor_proto::Revision;
use stentor_proto::storagepb::Progress;

use crate::discarded::Discarded;
use crate::engine::rocksdb::blob;
use crate::engine::rocksdb::remains::{Gap, Remains};
use crate::engine::{Batch, Durability, Engine, Family};
use crate::store::index_checkpoint;
use crate::store::runs::{Merge, Run, Sorter, merged};
use crate::{ChangeId, Error, Extension, LeaseId, LogPosition, Record, meta};

/// What [`salvage`] could not save.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Revisions among which changes are lost, in order.
    pub revisions: Vec<RangeInclusive<Revision>>,
    /// The keys of lost changes, as far as they are known.
    pub changes: BTreeMap<ChangeId, Bytes>,
    /// Keys that have lost their newest value or their lease. They have an older value now, or are missing.
    pub stale: BTreeSet<Bytes>,
    /// The last revision in which unknown keys may have changed. Keys that were created by then may be missing.
    pub unknown_until: Option<Revision>,
    /// Keys that may be stale, since they were last written by that revision.
    pub doubtful: BTreeSet<Bytes>,
    /// True if records of the [`Extension`] may be missing or outdated.
    pub has_lost_records: bool,
}

/// Fills an empty engine with the newest readable value of each key of the RocksDB store in `damaged`, which is not
/// changed. The result lacks older history, so the caller must compact it before anyone reads it. The directory
/// `scratch` is created, and can be deleted afterwards.
///
/// Only an outdated record of the store's position may be left. If `can_replay` says that a log continues there, the
/// result goes back to that position. Otherwise it keeps the later changes, and has the default position.
///
/// # Errors
/// Returns an error that [is damage](Error::is_damage) if the remaining records of the extension are invalid, or
/// another error of the storage engine.
pub fn salvage<E: Extension>(
    damaged: &Path,
    scratch: &Path,
    engine: &dyn Engine,
    can_replay: &dyn Fn(LogPosition) -> bool,
) -> Result<Losses, Error> {
    let remains = Remains::open(damaged, scratch)?;
    let has_lost_records = !remains.copy(Family::Meta, engine)?.is_empty();
    let gaps = remains.copy(Family::History, engine)?;
    let mut progress = meta::progress(engine)?.unwrap_or_default();
    let compaction = meta::compaction(engine)?.unwrap_or_default();
    let complete_from =
        Revision::new(compaction.finished.max(compaction.begun)).unwrap_or_default();
    let losses = Losses {
        has_lost_records,
        ..Losses::default()
    };
    let mut survey = Survey {
        remains,
        complete_from,
        found: Vec::new(),
        found_bytes: 0,
        indexed: Revision::ZERO,
        losses,
    };

    let recorded = Revision::new(progress.revision.max(compaction.revision))
        .unwrap_or_default()
        .max(Revision::FIRST);
    let applied = meta::applied(progress);
    // A later compaction has removed the state at that position, so the log would repeat writes that the store has.
    let is_compacted = compaction.revision > progress.revision;
    let until = if is_compacted || (has_lost_records && !can_replay(applied)) {
        Revision::MAX
    } else {
        recorded
    };
    let mut runs = survey.read_history(engine, until)?;
    let revision = survey
        .found
        .last()
        .map_or(recorded, |last| last.revision.max(recorded));
    if is_compacted || revision > recorded {
        progress = Progress::default();
    }
    runs.extend(survey.read_checkpoint(damaged, revision));
    let newest = survey.newest_values(runs)?;
    if survey.found_bytes != progress.logical_bytes || progress == Progress::default() {
        gaps.iter().for_each(|gap| survey.explain(gap, revision));
    }
    let extension = E::load(engine)?;
    progress.logical_bytes =
        survey.keep_only(&newest, engine, &|lease| extension.has_lease(lease))?;
    progress.revision = revision.get();
    let mut batch = Batch::default();
    batch.put(Family::Meta, meta::PROGRESS, progress.encode_to_vec());
    let compacted = Revision::new(compaction.revision).unwrap_or_default();
    Discarded::unknown_below(revision.next(), compacted).save(&mut batch);
    engine.write(batch, Durability::Synced)?;
    Ok(survey.losses)
}

/// Compares the readable history with what it should be.
struct Survey {
    remains: Remains,
    /// Before this revision, a missing change may have been compacted.
    complete_from: Revision,
    /// The readable changes in order, and their size.
    found: Vec<ChangeId>,
    found_bytes: u64,
    /// Revision of the checkpoint, or 0.
    indexed: Revision,
    losses: Losses,
}

impl Survey {
    fn has(&self, id: ChangeId) -> bool {
        self.found.binary_search(&id).is_ok()
    }

    /// Returns the changes up to a revision, sorted by key.
    fn read_history(&mut self, engine: &dyn Engine, until: Revision) -> Result<Vec<Run>, Error> {
        let mut sorter = Sorter::default();
        for entry in engine.scan(Family::History, &[], None)? {
            let record = Record::from_entry(entry?)?;
            if record.id.revision > until {
                break;
            }
            sorter.add(&record)?;
            self.found.push(record.id);
            self.found_bytes += record.logical_bytes();
            if let Some(lost) = record
                .previous
                .filter(|id| id.revision >= self.complete_from && !self.has(*id))
            {
                self.losses
                    .changes
                    .insert(lost, Bytes::copy_from_slice(record.key()));
            }
        }
        Ok(sorter.finish())
    }

    /// Returns the checkpoint of the index, if it is intact.
    fn read_checkpoint(&mut self, store: &Path, revision: Revision) -> Option<Run> {
        let file = File::open(blob(store, index_checkpoint::NAME)).ok()?;
        let checkpoint =
            index_checkpoint::read(Box::new(file), revision, Some(revision), self.complete_from)
                .ok()?;
        let (run, _) = merged(vec![checkpoint.run]).ok()?;
        self.indexed = checkpoint.revision;
        Some(run)
    }

    /// Returns the newest readable put of each existing key. `runs` are those of history and of the checkpoint.
    fn newest_values(&mut self, runs: Vec<Run>) -> Result<BTreeSet<ChangeId>, Error> {
        let mut values = BTreeSet::new();
        let mut merge = Merge::new(runs)?;
        while let Some(item) = merge.next()? {
            let key = || Bytes::copy_from_slice(&item.key);
            let newest = item.changes[0];
            for change in &item.changes {
                let is_needed = change.id.revision >= self.complete_from
                    || (*change == newest && !newest.tombstone);
                if is_needed && !self.has(change.id) {
                    self.losses.changes.insert(change.id, key());
                }
            }
            // A change that is only in history was compacted. It has reappeared because the engine lost its deletion.
            let is_revived = newest.id.revision <= self.indexed
                && self.has(newest.id)
                && item.changes.get(1) != Some(&newest);
            if newest.tombstone || is_revived {
                continue;
            }
            let readable = item.changes.iter().find(|change| self.has(change.id));
            if readable != Some(&newest) {
                self.losses.stale.insert(key());
            }
            values.extend(
                readable
                    .filter(|change| !change.tombstone)
                    .map(|change| change.id),
            );
        }
        Ok(values)
    }

    /// Notes the revisions that are lost in a gap, and whether all their keys are known.
    fn explain(&mut self, gap: &Gap, newest: Revision) {
        let first = self
            .found
            .partition_point(|id| id.to_bytes()[..] <= gap.start[..]);
        let last = self
            .found
            .partition_point(|id| id.to_bytes()[..] < gap.end[..]);
        let mut lost: Option<RangeInclusive<Revision>> = None;
        for at in first..=last {
            let from = at
                .checked_sub(1)
                .map_or(Revision::FIRST.next().into(), |before| {
                    self.found[before].next()
                });
            let to = self
                .found
                .get(at)
                .copied()
                .unwrap_or(newest.next().into())
                .max(from);
            let end = if to.sub == 0 {
                to.revision.previous()
            } else {
                to.revision
            };
            let unknown = self.first_unknown(from, to);
            if unknown.is_some() {
                self.losses.unknown_until = Some(end);
            }
            let known = self
                .losses
                .changes
                .range(from..to)
                .next()
                .map(|(id, _)| *id);
            if let Some(start) = known.into_iter().chain(unknown).min() {
                lost = Some(lost.map_or(start.revision, |lost| *lost.start())..=end);
            }
        }
        self.losses.revisions.extend(lost);
    }

    /// Returns the first id from `from` to before `to` at which a change of an unknown key may be lost.
    fn first_unknown(&self, from: ChangeId, to: ChangeId) -> Option<ChangeId> {
        let mut id = from.max(self.indexed.next().into());
        while id < to {
            // Until they are compacted, the changes of a revision are numbered from 0 without a gap.
            let may_end = id.sub > 0 && (self.complete_from..to.revision).contains(&id.revision);
            if self.losses.changes.contains_key(&id) {
                id = id.next();
            } else if may_end && self.remains.lacks(Family::History, &id.to_bytes()) {
                id = id.revision.next().into();
            } else {
                return Some(id);
            }
        }
        None
    }

    /// Deletes all changes but these puts, and those of them whose lease is gone. Returns the size of the rest.
    fn keep_only(
        &mut self,
        puts: &BTreeSet<ChangeId>,
        engine: &dyn Engine,
        has_lease: &dyn Fn(LeaseId) -> bool,
    ) -> Result<u64, Error> {
        let mut bytes = 0;
        for entry in engine.view().scan(Family::History, &[], None)? {
            let mut record = Record::from_entry(entry?)?;
            let key = Bytes::copy_from_slice(record.key());
            let lease = LeaseId::new(record.pair()?.lease);
            let mut batch = Batch::default();
            if puts.contains(&record.id) && lease.is_none_or(has_lease) {
                bytes += record.logical_bytes();
                self.losses
                    .doubtful
                    .extend((Some(record.id.revision) <= self.losses.unknown_until).then_some(key));
                if record.previous.take().is_some() {
                    batch.put(Family::History, record.id.to_bytes(), record.encode());
                }
            } else {
                self.losses
                    .stale
                    .extend(puts.contains(&record.id).then_some(key));
                batch.delete(Family::History, record.id.to_bytes());
            }
            engine.write(batch, Durability::Buffered)?;
        }
        Ok(bytes)
    }
}
