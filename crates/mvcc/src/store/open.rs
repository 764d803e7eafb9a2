//! Opens a store: loads the in-memory state from the engine.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use stentor_proto::Revision;
use tracing::warn;

use crate::checksum::Sums;
use crate::engine::{Engine, Entry, Family};
use crate::history::record::Record;
use crate::history::record_cache::RecordCache;
use crate::key_index::{BuildError, Builder, Generation, KeyChange, KeyIndex};
use crate::read::list_cache::{EvictedBytes, ListCache};
use crate::read::state::{Epoch, State};
use crate::store::compaction::Retained;
use crate::store::index_checkpoint::{self, Checkpoint, LastCheckpoint};
use crate::{Attachments, ChangeId, Error, Extension, LeaseId, LogPosition, Published, View, meta};

pub(crate) struct Opened<E> {
    pub(crate) published: Published<E>,
    pub(crate) index: KeyIndex,
    pub(crate) compaction_finished: Revision,
    /// True if the space reserved for watches from the compacted revision is known exactly.
    pub(crate) is_counted: bool,
    pub(crate) checkpoint: LastCheckpoint,
    /// Number of changes that were read from history.
    pub(crate) changes: u64,
}

/// Maximum number of changes at the compacted revision that are examined while opening, to keep it fast. The first step
/// of reclaiming space examines the others.
const MAX_RETAINED_CHANGES: usize = 10_000;

/// Loads the in-memory state. `cache_bytes` is the total size of both caches.
pub(crate) fn load<E: Extension>(
    engine: Arc<dyn Engine>,
    cache_bytes: usize,
    evicted: EvictedBytes,
) -> Result<Opened<E>, Error> {
    if engine.get(Family::Meta, meta::RESTORING)?.is_some() {
        return Err(Error::inconsistent("a restore did not come to its end"));
    }
    let progress = meta::progress(&*engine)?;
    let stored = meta::compaction(&*engine)?;
    let last = stored.unwrap_or_default();
    let bad = |what: &str| Error::inconsistent(format!("{what} is negative"));
    let compacted = match last.revision {
        0 if stored.is_none() => None,
        revision => Some(Revision::new(revision).ok_or_else(|| bad("the compacted revision"))?),
    };
    let compaction_finished = Revision::new(last.finished).ok_or_else(|| bad("the finished compaction"))?;
    let sums = progress.as_ref().map(Sums::of).unwrap_or_default();
    let (revision, logical_bytes, applied) = match progress {
        None => (Revision::FIRST, 0, LogPosition::default()),
        Some(p) => (
            Revision::new(p.revision).ok_or_else(|| bad("the revision"))?,
            p.logical_bytes,
            LogPosition { term: p.applied_term, index: p.applied_index },
        ),
    };
    let extension = E::load(&*engine)?;
    let Loaded { index, attachments, checkpoint, changes } = index(&*engine, revision, compacted, sums, &extension)?;
    let state = State {
        index: index.view(),
        attachments,
        revision,
        compacted,
        compaction_finished,
        compaction_begun: Revision::new(last.begun).ok_or_else(|| bad("the begun compaction"))?,
        logical_bytes,
        retained_bytes: 0,
        applied,
        latest_unix_ms: progress.map_or(0, |progress| progress.latest_unix_ms),
        sums,
        epoch: Arc::new(Epoch),
        engine,
        cache: Arc::new(RecordCache::new(cache_bytes / 2)),
        lists: Arc::new(ListCache::new(cache_bytes / 2, evicted)),
    };
    let retained = Retained::at(&View::new(Arc::new(state.clone())), compaction_finished, MAX_RETAINED_CHANGES);
    let retained = retained.unwrap_or_else(|error| {
        // Only watches need these events, so open the store anyway.
        warn!(%error, "can't read the events of the compacted revision, which watches from there need");
        Retained { bytes: 0, is_all: true }
    });
    let view = View::new(Arc::new(State { retained_bytes: retained.bytes, ..state }));
    let published = Published { view, extension };
    Ok(Opened { published, index, compaction_finished, is_counted: retained.is_all, checkpoint, changes })
}

/// State that is derived from history.
struct Loaded {
    index: KeyIndex,
    attachments: Attachments,
    checkpoint: LastCheckpoint,
    /// Number of changes that were read.
    changes: u64,
}

/// Loads the index from its checkpoint and later changes, or from all of history.
fn index(
    engine: &dyn Engine,
    revision: Revision,
    compacted: Option<Revision>,
    sums: Sums,
    extension: &impl Extension,
) -> Result<Loaded, Error> {
    match index_checkpoint::load(engine, revision, compacted) {
        Ok(None) => {}
        Err(unusable) => {
            warn!(%unusable, "can't use the index checkpoint: rebuilding the index from the whole history")
        }
        Ok(Some(mut loaded)) => {
            let at = loaded.revision;
            let changes = replay(engine, revision, &mut loaded)?;
            let has_lease = |(_, lease)| extension.has_lease(lease);
            // Only a checkpoint of this very history leads to its sum.
            let is_own = loaded.sums.history == sums.history && loaded.attachments.iter().all(has_lease);
            if let Some(changes) = changes.filter(|_| is_own) {
                loaded.superseded.sort_unstable();
                loaded.superseded.dedup();
                let index = compacted_index(loaded.index, &loaded.superseded, compacted);
                let checkpoint = LastCheckpoint { revision: Some(at), changes: 0 };
                return Ok(Loaded { index, attachments: loaded.attachments, checkpoint, changes });
            }
            warn!("the index checkpoint doesn't match the history: rebuilding the index from the whole history");
        }
    }
    scan_history(engine, revision, compacted, extension)
}

/// Applies the changes after a checkpoint. Returns `None` if they don't continue it.
fn replay(engine: &dyn Engine, revision: Revision, loaded: &mut Checkpoint) -> Result<Option<u64>, Error> {
    let from = ChangeId { revision: loaded.revision.next(), sub: 0 };
    let mut changes = 0;
    for entry in engine.scan(Family::History, &from.to_bytes(), None)? {
        let record = read_record(entry?, revision)?;
        let generation = generation(&record)?;
        let was = loaded.index.get(record.key(), Revision::MAX);
        let follows = match (was.and_then(|was| was.newest), generation.map(|(generation, _)| generation)) {
            (was, None) => was.is_some(),
            (None, Some(new)) => new == Generation { create: record.id.revision, version: 1 },
            (Some(was), Some(new)) => new == Generation { version: was.version + 1, ..was },
        };
        // If the key didn't exist, compaction may have removed the tombstone from the checkpoint or from history.
        if !follows || was.is_some_and(|was| record.previous != Some(was.change)) {
            return Ok(None);
        }
        loaded.index.replay(record.key(), record.id, generation.map(|(generation, _)| generation));
        loaded.attachments.attach(record.key(), generation.and_then(|(_, lease)| lease))?;
        loaded.sums.add_change(&record);
        loaded.superseded.push(Bytes::copy_from_slice(record.key()));
        changes += 1;
    }
    Ok(Some(changes))
}

fn read_record(entry: Entry, newest: Revision) -> Result<Record, Error> {
    let record = Record::from_entry(entry)?;
    if record.id.revision > newest {
        return Err(Error::inconsistent(format!("history has {}, beyond the store's revision {newest}", record.id)));
    }
    Ok(record)
}

/// Returns the generation and the lease of a put.
fn generation(record: &Record) -> Result<Option<(Generation, Option<LeaseId>)>, Error> {
    if record.is_delete() {
        return Ok(None);
    }
    let pair = record.pair().map_err(|e| Error::unreadable(record.id, e))?;
    let create = Revision::new(pair.create_revision)
        .ok_or_else(|| Error::inconsistent(format!("change {} has a negative create revision", record.id)))?;
    Ok(Some((Generation { create, version: pair.version }, LeaseId::new(pair.lease))))
}

/// Data collected about a key while scanning.
#[derive(Default)]
struct Gathered {
    /// Oldest first.
    changes: Vec<KeyChange>,
    generation: Option<Generation>,
    lease: Option<LeaseId>,
}

/// Builds the index from all of history.
fn scan_history(
    engine: &dyn Engine,
    revision: Revision,
    compacted: Option<Revision>,
    extension: &impl Extension,
) -> Result<Loaded, Error> {
    let mut keys: HashMap<Bytes, Gathered> = HashMap::new();
    let mut changes = 0;
    for entry in engine.scan(Family::History, &[], None)? {
        gather(&mut keys, &read_record(entry?, revision)?)?;
        changes += 1;
    }
    let mut sorted: Vec<(Bytes, Gathered)> = keys.into_iter().collect();
    sorted.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    let mut attachments = Attachments::default();
    for (key, gathered) in &sorted {
        if gathered.lease.is_some_and(|lease| !extension.has_lease(lease)) {
            return Err(Error::inconsistent(format!("key {} names a lease that is gone", key.escape_ascii())));
        }
        attachments.attach(key, gathered.lease)?;
    }
    let index = build(sorted, compacted).map_err(|e| Error::inconsistent(e.to_string()))?;
    Ok(Loaded { index, attachments, checkpoint: LastCheckpoint::default(), changes })
}

/// Builds the index from the collected data, without changes that the current compaction makes unnecessary but that
/// were not deleted yet.
fn build(sorted: Vec<(Bytes, Gathered)>, compacted: Option<Revision>) -> Result<KeyIndex, BuildError> {
    let mut builder = Builder::new();
    let mut superseded = Vec::new();
    for (key, mut gathered) in sorted {
        gathered.changes.reverse();
        builder.push(&key, &gathered.changes, gathered.generation)?;
        if gathered.changes.len() > 1 || gathered.generation.is_none() {
            superseded.push(key);
        }
    }
    Ok(compacted_index(builder.finish(), &superseded, compacted))
}

/// Removes the unnecessary changes of some keys under the current compaction.
fn compacted_index(mut index: KeyIndex, keys: &[Bytes], compacted: Option<Revision>) -> KeyIndex {
    if let Some(compacted) = compacted {
        keys.iter().for_each(|key| index.compact_key(key, compacted));
    }
    index
}

fn gather(keys: &mut HashMap<Bytes, Gathered>, record: &Record) -> Result<(), Error> {
    // Copy the key, since a slice would keep the whole record in memory.
    let gathered = match keys.get_mut(record.key()) {
        Some(gathered) => gathered,
        None => keys.entry(Bytes::copy_from_slice(record.key())).or_default(),
    };
    gathered.changes.push(KeyChange { id: record.id, tombstone: record.is_delete() });
    let generation = generation(record)?;
    gathered.generation = generation.map(|(generation, _)| generation);
    gathered.lease = generation.and_then(|(_, lease)| lease);
    Ok(())
}
