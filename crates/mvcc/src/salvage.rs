//! Builds a valid store from what is readable in a damaged one, and finds out what is lost.
//!
//! The keys of lost changes are known from two sources: each change names the change that it replaced, and a checkpoint
//! of the index names all changes up to its revision.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::{Range, RangeInclusive};
use std::path::Path;

use bytes::Bytes;
use prost::Message as _;
use stentor_proto::Revision;
use stentor_proto::storagepb::Progress;

use crate::discarded::Discarded;
use crate::engine::rocksdb::blob;
use crate::engine::rocksdb::remains::{DamagedRange, Remains};
use crate::engine::{Batch, Durability, Engine, Family};
use crate::store::index_checkpoint;
use crate::store::runs::{KeyRun, KeySorter, Merge, merged};
use crate::{ChangeId, Error, Extension, LeaseId, LogPosition, Record, meta};

/// The data that [`salvage`] could not save.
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
    /// Keys that may be stale, since their last known write is not after `unknown_until`.
    pub doubtful: BTreeSet<Bytes>,
    /// True if records of the [`Extension`] may be missing or outdated.
    pub has_lost_records: bool,
}

/// Fills an empty engine with the newest readable value of each key of the RocksDB store in `damaged`, which is not
/// changed. The result lacks older history, so the caller must compact it before anyone reads it. The directory
/// `scratch` is created, and can be deleted afterwards.
///
/// The surviving record of the store's log position may be older than the surviving changes. If `can_replay` says that
/// a log can be replayed from that position, the later changes are dropped. Otherwise they are kept, and the result has
/// the default position.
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
    // 1. Copy everything that is readable.
    let remains = Remains::open(damaged, scratch)?;
    let has_lost_records = !remains.copy(Family::Meta, engine)?.is_empty();
    let gaps = remains.copy(Family::History, engine)?;
    let mut progress = meta::progress(engine)?.unwrap_or_default();
    let compaction = meta::compaction(engine)?.unwrap_or_default();

    // 2. Choose the revision of the result.
    let recorded_revision = Revision::new(progress.revision.max(compaction.revision))
        .unwrap_or_default()
        .max(Revision::FIRST);
    // If the store was compacted beyond the recorded revision, the state at that revision is gone. Replaying the log
    // would then repeat writes that the store has.
    let is_compacted_beyond = compaction.revision > progress.revision;
    let keeps_later_changes =
        is_compacted_beyond || (has_lost_records && !can_replay(meta::applied(progress)));
    let until = if keeps_later_changes {
        Revision::MAX
    } else {
        recorded_revision
    };

    let complete_from =
        Revision::new(compaction.finished.max(compaction.begun)).unwrap_or_default();
    let mut survey = Survey::new(remains, complete_from);
    let mut runs = survey.read_history(engine, until)?;
    let revision = survey
        .readable_ids
        .last()
        .map_or(recorded_revision, |last| {
            last.revision.max(recorded_revision)
        });
    if is_compacted_beyond || revision > recorded_revision {
        progress = Progress::default();
    }

    // 3. Find the newest readable values, and the changes that are lost.
    runs.extend(survey.read_checkpoint(damaged, revision));
    let newest = survey.newest_values(runs)?;
    let may_lack_changes =
        survey.readable_bytes != progress.logical_bytes || progress == Progress::default();
    if may_lack_changes {
        for gap in &gaps {
            survey.note_losses_in(gap, revision);
        }
    }

    // 4. Delete the rest of history.
    let extension = E::load(engine)?;
    progress.logical_bytes =
        survey.keep_only(&newest, engine, &|lease| extension.has_lease(lease))?;
    progress.revision = revision.get();

    // 5. Write the records that describe the result.
    let mut batch = Batch::default();
    batch.put(Family::Meta, meta::PROGRESS, progress.encode_to_vec());
    let compacted = Revision::new(compaction.revision).unwrap_or_default();
    Discarded::unknown_below(revision.next(), compacted).save(&mut batch);
    engine.write(batch, Durability::Synced)?;
    Ok(Losses {
        has_lost_records,
        ..survey.losses
    })
}

/// Compares the readable history with what it should be.
struct Survey {
    remains: Remains,
    /// Before this revision, a missing change may have been compacted.
    complete_from: Revision,
    /// The readable changes in order, and their size.
    readable_ids: Vec<ChangeId>,
    readable_bytes: u64,
    /// Revision of the checkpoint, or 0.
    checkpoint_revision: Revision,
    losses: Losses,
}

impl Survey {
    fn new(remains: Remains, complete_from: Revision) -> Survey {
        Survey {
            remains,
            complete_from,
            readable_ids: Vec::new(),
            readable_bytes: 0,
            checkpoint_revision: Revision::ZERO,
            losses: Losses::default(),
        }
    }

    fn is_readable(&self, id: ChangeId) -> bool {
        self.readable_ids.binary_search(&id).is_ok()
    }

    /// Returns the changes up to a revision, sorted by key. Records a loss for each replaced change that is missing.
    fn read_history(&mut self, engine: &dyn Engine, until: Revision) -> Result<Vec<KeyRun>, Error> {
        let mut sorter = KeySorter::default();
        for entry in engine.scan(Family::History, &[], None)? {
            let record = Record::from_entry(entry?)?;
            if record.id.revision > until {
                break;
            }

            sorter.add(&record)?;
            self.readable_ids.push(record.id);
            self.readable_bytes += record.logical_bytes();

            if let Some(replaced) = record.previous
                && replaced.revision >= self.complete_from
                && !self.is_readable(replaced)
            {
                self.losses
                    .changes
                    .insert(replaced, Bytes::copy_from_slice(record.key()));
            }
        }
        Ok(sorter.finish())
    }

    /// Returns the checkpoint of the index, if it is intact.
    fn read_checkpoint(&mut self, store: &Path, revision: Revision) -> Option<KeyRun> {
        let file = File::open(blob(store, index_checkpoint::NAME)).ok()?;
        let checkpoint =
            index_checkpoint::read(Box::new(file), revision, Some(revision), self.complete_from)
                .ok()?;
        let (run, _) = merged(vec![checkpoint.run]).ok()?;

        self.checkpoint_revision = checkpoint.header.revision;
        Some(run)
    }

    /// Returns the newest readable put of each existing key. `runs` are those of history and of the checkpoint.
    fn newest_values(&mut self, runs: Vec<KeyRun>) -> Result<BTreeSet<ChangeId>, Error> {
        let mut values = BTreeSet::new();
        let mut merge = Merge::new(runs)?;
        while let Some(item) = merge.next()? {
            let newest = item.changes[0];
            for change in &item.changes {
                let is_needed = change.id.revision >= self.complete_from
                    || (*change == newest && !newest.tombstone);
                if is_needed && !self.is_readable(change.id) {
                    self.losses
                        .changes
                        .insert(change.id, Bytes::copy_from_slice(&item.key));
                }
            }

            // A readable change up to the checkpoint's revision is listed twice: by history and by the checkpoint. If
            // it is listed only once, it was compacted, and reappeared because the engine lost its deletion.
            let is_revived = newest.id.revision <= self.checkpoint_revision
                && self.is_readable(newest.id)
                && item.changes.get(1) != Some(&newest);
            if newest.tombstone || is_revived {
                continue;
            }

            let readable = item
                .changes
                .iter()
                .find(|change| self.is_readable(change.id));
            if readable != Some(&newest) {
                self.losses.stale.insert(Bytes::copy_from_slice(&item.key));
            }
            if let Some(change) = readable
                && !change.tombstone
            {
                values.insert(change.id);
            }
        }
        Ok(values)
    }

    /// Records which revisions lost changes in a damaged range, and whether the keys of all those changes are known.
    fn note_losses_in(&mut self, gap: &DamagedRange, newest: Revision) {
        let first = self
            .readable_ids
            .partition_point(|id| id.to_bytes()[..] <= gap.start[..]);
        let last = self
            .readable_ids
            .partition_point(|id| id.to_bytes()[..] < gap.end[..]);

        // The range may contain readable changes, so examine each hole between them.
        let mut lost: Option<RangeInclusive<Revision>> = None;
        for at in first..=last {
            let Range {
                start: from,
                end: to,
            } = self.missing_before(at, newest);
            let end = if to.sub == 0 {
                to.revision.previous()
            } else {
                to.revision
            };

            let first_unknown_loss = self.first_unknown(from, to);
            if first_unknown_loss.is_some() {
                self.losses.unknown_until = Some(end);
            }

            let first_known_loss = self
                .losses
                .changes
                .range(from..to)
                .next()
                .map(|(id, _)| *id);
            if let Some(start) = first_known_loss.into_iter().chain(first_unknown_loss).min() {
                let first_lost = lost.map_or(start.revision, |lost| *lost.start());
                lost = Some(first_lost..=end);
            }
        }
        self.losses.revisions.extend(lost);
    }

    /// Returns the ids between the readable change at position `at` and the previous readable change. History ends with
    /// the revision `newest`.
    fn missing_before(&self, at: usize, newest: Revision) -> Range<ChangeId> {
        let from = match at.checked_sub(1) {
            Some(before) => self.readable_ids[before].next(),
            None => Revision::FIRST.next().into(),
        };
        let to = self
            .readable_ids
            .get(at)
            .copied()
            .unwrap_or(newest.next().into());
        from..to.max(from)
    }

    /// Returns the first id in `from..to` at which a change of an unknown key may be lost.
    fn first_unknown(&self, from: ChangeId, to: ChangeId) -> Option<ChangeId> {
        let mut id = from.max(self.checkpoint_revision.next().into());
        while id < to {
            // Until they are compacted, the changes of a revision are numbered from 0 without a gap. So an id that
            // certainly never existed ends its revision.
            let may_end_revision =
                id.sub > 0 && (self.complete_from..to.revision).contains(&id.revision);
            if self.losses.changes.contains_key(&id) {
                id = id.next();
            } else if may_end_revision && self.remains.lacks(Family::History, &id.to_bytes()) {
                id = id.revision.next().into();
            } else {
                return Some(id);
            }
        }
        None
    }

    /// Deletes all history except `puts`, the newest put of each key. Also deletes those whose lease is gone. Returns
    /// the size of the kept puts.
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
            let is_newest = puts.contains(&record.id);

            let mut batch = Batch::default();
            if is_newest && lease.is_none_or(has_lease) {
                bytes += record.logical_bytes();
                // A lost change of an unknown key may have replaced this put. Never true if `unknown_until` is `None`.
                if Some(record.id.revision) <= self.losses.unknown_until {
                    self.losses.doubtful.insert(key);
                }
                // The replaced change is being deleted, so remove the link to it.
                if record.previous.take().is_some() {
                    batch.put(Family::History, record.id.to_bytes(), record.encode());
                }
            } else {
                if is_newest {
                    self.losses.stale.insert(key);
                }
                batch.delete(Family::History, record.id.to_bytes());
            }
            engine.write(batch, Durability::Buffered)?;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::rocksdb::{Options, RocksDbEngine};

    #[test]
    fn losses_on_both_sides_of_a_readable_change_are_reported_as_one_range() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        drop(RocksDbEngine::open(&path, &Options::replayed()).unwrap());
        let remains = Remains::open(&path, &directory.path().join("links")).unwrap();

        let revision = |n| Revision::new(n).unwrap();
        let id = |n| ChangeId::from(revision(n));
        let mut survey = Survey::new(remains, Revision::ZERO);
        survey.readable_ids = vec![id(2), id(4), id(6)];

        let gap = id(2).to_bytes().to_vec()..id(6).to_bytes().to_vec();
        survey.note_losses_in(&gap, revision(6));
        assert_eq!(survey.losses.revisions, [revision(3)..=revision(5)]);
        assert_eq!(survey.losses.unknown_until, Some(revision(5)));
    }
}
