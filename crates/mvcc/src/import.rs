//! Builds a store from the history of another store, in several steps.
//!
//! [`load`] fills an empty engine. The result can be opened as a [`Store`](crate::Store), to
//! [append](crate::Group::copy_changes) later revisions, but must not be compacted. [`complete`] then turns it into a
//! replica that equals the others, even if they have loaded the history at other revisions.
//!
//! The functions take an engine, because opening a store takes time in proportion to its number of keys.

use prost::Message as _;
use stentor_proto::Revision;
use stentor_proto::storagepb::Progress;

use crate::checksum::Sums;
use crate::engine::{Batch, Durability, Engine, Family};
use crate::store::index_checkpoint::{self, CheckpointHeader};
use crate::store::runs::KeySorter;
use crate::{ChangeId, Error, LogPosition, Record, View, meta};

/// The revisions that a history covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The newest revision.
    pub revision: Revision,
    /// Changes up to and including this revision may be missing.
    pub compacted: Option<Revision>,
}

impl Extent {
    /// Converts revisions from disk or the network. Returns `None` if they are invalid.
    pub fn new(revision: i64, compacted: Option<i64>) -> Option<Extent> {
        let revision = Revision::new(revision)?;
        let compacted = match compacted {
            Some(compacted) => Some(Revision::new(compacted)?),
            None => None,
        };
        (compacted <= Some(revision)).then_some(Extent {
            revision,
            compacted,
        })
    }

    /// Returns the extent of the history in an engine.
    ///
    /// # Errors
    /// Fails if the engine fails, or contains no store.
    pub fn of(engine: &dyn Engine) -> Result<Extent, Error> {
        let compacted = meta::compaction(engine)?.map(|compaction| compaction.revision);
        Extent::new(progress(engine)?.revision, compacted)
            .ok_or_else(|| Error::inconsistent("the revisions of an import are invalid"))
    }

    /// Returns whether the history reaches `revision`, and has every change after it.
    pub fn continues(self, revision: Revision) -> bool {
        (self.compacted.unwrap_or_default()..=self.revision).contains(&revision)
    }
}

fn progress(engine: &dyn Engine) -> Result<Progress, Error> {
    meta::progress(engine)?.ok_or_else(|| Error::inconsistent("an import has no revision"))
}

/// Fills an empty engine with `records`, which must be in the order of their ids.
///
/// # Errors
/// Returns the first error among the records, or an error of the engine. The engine must not be used then.
pub fn load<E: From<Error>>(
    engine: &dyn Engine,
    extent: Extent,
    records: impl Iterator<Item = Result<Record, E>>,
) -> Result<(), E> {
    let mut loaded = LoadedHistory::default();

    // The engine takes an iterator that can't fail, so an error ends the iterator and is reported afterwards.
    let mut failed = None;
    let entries = records.map_while(|record| {
        let entry = record.and_then(|record| {
            loaded.add(&record)?;
            Ok((record.id.to_bytes().to_vec().into(), record.encode()))
        });
        entry.map_err(|error| failed = Some(error)).ok()
    });
    engine
        .load_history(&mut entries.fuse())
        .map_err(Error::from)?;

    match failed {
        Some(error) => Err(error),
        None => Ok(loaded.save(engine, extent)?),
    }
}

/// What [`load`] derives from the records.
#[derive(Default)]
struct LoadedHistory {
    sorter: KeySorter,
    sums: Sums,
    logical_bytes: u64,
}

impl LoadedHistory {
    fn add(&mut self, record: &Record) -> Result<(), Error> {
        self.sums.add_change(record);
        self.logical_bytes += record.logical_bytes();
        self.sorter.add(record)
    }

    fn save(self, engine: &dyn Engine, extent: Extent) -> Result<(), Error> {
        let checkpoint = CheckpointHeader {
            revision: extent.revision,
            compacted: extent.compacted.unwrap_or_default(),
            history_sum: self.sums.history,
        };
        index_checkpoint::save_sorted(engine, self.sorter, checkpoint)?;

        let progress = Progress {
            revision: extent.revision.get(),
            logical_bytes: self.logical_bytes,
            history_sum: self.sums.history,
            ..Progress::default()
        };
        write_state(engine, Batch::default(), progress, extent.compacted)
    }
}

fn write_state(
    engine: &dyn Engine,
    mut batch: Batch,
    progress: Progress,
    compacted: Option<Revision>,
) -> Result<(), Error> {
    batch.put(Family::Meta, meta::PROGRESS, progress.encode_to_vec());
    if let Some(compacted) = compacted {
        let compaction = meta::encode_compaction(compacted, Revision::ZERO, Revision::ZERO);
        batch.put(Family::Meta, meta::COMPACTION, compaction);
    }

    engine.write(batch, Durability::Synced)?;
    Ok(engine.flush()?)
}

/// Iterates over the records from the change `from` to the revision `to`, both inclusive.
///
/// # Errors
/// Returns an error if the engine fails, also from the iterator.
pub fn records(
    engine: &dyn Engine,
    from: ChangeId,
    to: Revision,
) -> Result<impl Iterator<Item = Result<Record, Error>>, Error> {
    let end = ChangeId::from(to.next()).max(from);
    let entries = engine.scan(Family::History, &from.to_bytes(), Some(&end.to_bytes()))?;
    Ok(entries.map(|entry| Record::from_entry(entry?)))
}

/// A checksum of the pairs that exist at a revision. Unlike the running checksum, it doesn't depend on how much of
/// their history a store has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PairSum {
    /// The revision of the pairs.
    pub revision: Revision,
    /// The sum of one term for each pair.
    pub sum: u64,
}

impl PairSum {
    /// Returns the sum at the newest revision of `view`. Reads only the changes after this sum's revision, and the
    /// pairs that they have replaced. The default stands for the beginning of history.
    ///
    /// # Errors
    /// Returns an error if the engine fails.
    pub fn advance(self, view: &View) -> Result<PairSum, Error> {
        let newest = view.revision();
        let mut added = Sums::default();
        let mut removed = Sums::default();

        for record in view.scan(self.revision.next().into(), newest.next().into())? {
            let record = record?;
            let current = view.index().get(record.key(), newest);
            if current.is_some_and(|current| current.change == record.id) {
                added.add_change(&record);
            }

            if let Some(previous) = record.previous
                && previous.revision <= self.revision
            {
                let replaced = view.record(previous)?;
                if !replaced.is_delete() {
                    removed.add_change(&replaced);
                }
            }
        }

        let change = added.history.wrapping_sub(removed.history);
        Ok(PairSum {
            revision: newest,
            sum: self.sum.wrapping_add(change),
        })
    }
}

/// The state from which all replicas of an imported store begin.
#[derive(Clone, Copy, Debug)]
pub struct CommonStart {
    /// The compacted revision. The store reclaims its space later.
    pub compacted: Option<Revision>,
    /// The position in the replicas' log.
    pub applied: LogPosition,
    /// The first value of the running checksum's sum of history. It must not be 0, which in a snapshot means "unknown".
    pub history_sum: u64,
}

/// Ends an import, atomically with the changes in `batch`, such as the records of an extension.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn complete(engine: &dyn Engine, start: CommonStart, batch: Batch) -> Result<(), Error> {
    assert_ne!(start.history_sum, 0);
    let old = progress(engine)?;

    // After a crash between these two steps, the checkpoint doesn't match, which only makes opening the store slower.
    index_checkpoint::shift_sum(engine, start.history_sum.wrapping_sub(old.history_sum))?;
    let new = Progress {
        applied_term: start.applied.term,
        applied_index: start.applied.index,
        history_sum: start.history_sum,
        extension_sum: 0,
        ..old
    };
    write_state(engine, batch, new, start.compacted)
}
