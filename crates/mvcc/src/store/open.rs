//! Opens a store: loads the in-memory state from the engine.

use std::sync::Arc;

use stentor_proto::Revision;
use stentor_proto::storagepb::Progress;
use tracing::warn;

use super::compaction::{Compactor, Retained};
use super::index_checkpoint::LastCheckpoint;
use super::rebuild::{Rebuilt, UnindexedStore};
use super::scanned_sizes::ScannedSizes;
use crate::checksum::Sums;
use crate::discarded::Discarded;
use crate::engine::{Engine, Family};
use crate::key_index::KeyIndex;
use crate::read::cache::PairCache;
use crate::read::state::{Epoch, PublishedState};
use crate::{Error, Extension, Published, View, meta};

/// The in-memory state of a store, as built by [`load`].
pub(crate) struct LoadedStore<E> {
    pub(crate) published: Published<E>,
    pub(crate) index: KeyIndex,
    pub(crate) compactor: Compactor,
    pub(crate) checkpoint: LastCheckpoint,
    /// [Cost](super::index_checkpoint::replay_cost) of the history that was read.
    pub(crate) cost: u64,
}

/// Maximum number of changes at the compacted revision that are examined while opening, to keep it fast. The first step
/// of reclaiming space examines the others.
const MAX_RETAINED_CHANGES: usize = 10_000;

/// Loads the in-memory state.
pub(crate) fn load<E: Extension>(
    engine: Arc<dyn Engine>,
    cache_bytes: usize,
    is_stopping: &(dyn Fn() -> bool + Sync),
) -> Result<LoadedStore<E>, Error> {
    if engine.get(Family::Meta, meta::RESTORING)?.is_some() {
        return Err(Error::inconsistent("a restore did not come to its end"));
    }
    // Roll back an unfinished large delete first. Building the index would report its tombstones as damage, since they
    // lie beyond the store's revision.
    super::unfinished::roll_back(&*engine)?;

    let progress = meta::progress(&*engine)?.unwrap_or(Progress {
        revision: Revision::FIRST.get(),
        ..Progress::default()
    });
    let StoredRevisions {
        revision,
        compacted,
        compaction_finished,
        compaction_begun,
    } = StoredRevisions::load(&*engine, progress)?;
    let logical_bytes = progress.logical_bytes;
    let sums = Sums {
        history: progress.history_sum,
        extension: progress.extension_sum,
    };
    let extension = E::load(&*engine)?;
    let complete_from = compaction_finished.max(compaction_begun);
    let discarded = Discarded::load(&*engine, complete_from, compacted.unwrap_or_default())?;

    let source = UnindexedStore {
        engine: &*engine,
        revision,
        compacted,
        skips: extension.skips(),
        tombstones_until: discarded.until,
        complete_from,
        logical_bytes,
        sums,
        has_lease: &|lease| extension.has_lease(lease),
        is_stopping,
    };
    let Rebuilt {
        index,
        attachments,
        checkpoint,
        cost,
    } = source.rebuild()?;

    let mut state = PublishedState {
        index: index.view(),
        attachments,
        revision,
        compacted,
        skips: extension.skips().clone(),
        compaction_finished,
        compaction_begun,
        discarded,
        logical_bytes,
        retained_bytes: 0,
        reclaimed_bytes: 0,
        applied: meta::applied(progress),
        latest_unix_ms: progress.latest_unix_ms,
        sums,
        epoch: Arc::new(Epoch),
        engine,
        pinned: None,
        cache: Arc::new(PairCache::new(cache_bytes)),
    };
    let retained = count_retained(&state);
    state.retained_bytes = retained.bytes;

    let published = Published {
        view: View::new(state),
        extension,
    };
    let compactor = Compactor::resume_at(compaction_finished, retained);
    Ok(LoadedStore {
        published,
        index,
        compactor,
        checkpoint,
        cost,
    })
}

/// The revisions in a store's records, after validation.
struct StoredRevisions {
    revision: Revision,
    compacted: Option<Revision>,
    compaction_finished: Revision,
    compaction_begun: Revision,
}

impl StoredRevisions {
    fn load(engine: &dyn Engine, progress: Progress) -> Result<StoredRevisions, Error> {
        let compaction = meta::compaction(engine)?;
        let compacted = match compaction {
            Some(compaction) => Some(stored_revision(
                compaction.revision,
                "the compacted revision",
            )?),
            None => None,
        };

        let compaction = compaction.unwrap_or_default();
        let compaction_finished = stored_revision(compaction.finished, "the finished compaction")?;
        let compaction_begun = stored_revision(compaction.begun, "the begun compaction")?;

        let revision = stored_revision(progress.revision, "the revision")?;
        if compacted > Some(revision) {
            return Err(Error::inconsistent(format!(
                "history is compacted beyond the store's revision {revision}"
            )));
        }
        Ok(StoredRevisions {
            revision,
            compacted,
            compaction_finished,
            compaction_begun,
        })
    }
}

fn stored_revision(number: i64, what: &str) -> Result<Revision, Error> {
    Revision::new(number).ok_or_else(|| Error::inconsistent(format!("{what} is negative")))
}

/// Counts the first [`Retained`] records of the last finished compaction.
fn count_retained(state: &PublishedState) -> Retained {
    let view = View::new(state.clone());
    let mut empty = Retained::new(state.compaction_finished);

    match empty.count(&view, &ScannedSizes::default(), MAX_RETAINED_CHANGES) {
        Ok(counted) => counted,
        Err(error) => {
            // Only watches need these events, so open the store anyway.
            warn!(%error, "can't read the events of the compacted revision, which watches from there need");
            empty.is_complete = true;
            empty
        }
    }
}
