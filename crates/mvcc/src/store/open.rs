//! Opens a store: loads the in-memory state from the engine.

use std::sync::Arc;

use stentor_proto::Revision;
use stentor_proto::storagepb::Progress;
use tracing::warn;

use super::compaction::{Compactor, Retained};
use super::index_checkpoint::LastCheckpoint;
use super::rebuild::{Rebuilt, Source};
use super::scanned_sizes::ScannedSizes;
use crate::checksum::Sums;
use crate::discarded::Discarded;
use crate::engine::{Engine, Family};
use crate::key_index::KeyIndex;
use crate::read::cache::Cache;
use crate::read::state::{Epoch, PublishedState};
use crate::{Error, Extension, Published, View, meta};

pub(crate) struct Opened<E> {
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
) -> Result<Opened<E>, Error> {
    if engine.get(Family::Meta, meta::RESTORING)?.is_some() {
        return Err(Error::inconsistent("a restore did not come to its end"));
    }
    // Before building the index, which takes changes beyond the store's revision for damage.
    super::unfinished::roll_back(&*engine)?;
    let progress = meta::progress(&*engine)?.unwrap_or(Progress {
        revision: Revision::FIRST.get(),
        ..Progress::default()
    });
    let stored = meta::compaction(&*engine)?;
    let last = stored.unwrap_or_default();
    let checked = |number, what| {
        Revision::new(number).ok_or_else(|| Error::inconsistent(format!("{what} is negative")))
    };
    let compacted = stored
        .map(|stored| checked(stored.revision, "the compacted revision"))
        .transpose()?;
    let compaction_finished = checked(last.finished, "the finished compaction")?;
    let compaction_begun = checked(last.begun, "the begun compaction")?;
    let revision = checked(progress.revision, "the revision")?;
    let logical_bytes = progress.logical_bytes;
    let sums = Sums {
        history: progress.history_sum,
        extension: progress.extension_sum,
    };
    if compacted > Some(revision) {
        return Err(Error::inconsistent(format!(
            "history is compacted beyond the store's revision {revision}"
        )));
    }
    let extension = E::load(&*engine)?;
    let complete_from = compaction_finished.max(compaction_begun);
    let discarded = Discarded::load(&*engine, complete_from, compacted.unwrap_or_default())?;
    let source = Source {
        engine: &*engine,
        revision,
        compacted,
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
    let state = PublishedState {
        index: index.view(),
        attachments,
        revision,
        compacted,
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
        cache: Arc::new(Cache::new(cache_bytes)),
    };
    let view = View::new(state.clone());
    let retained = Retained::new(compaction_finished).count(
        &view,
        &ScannedSizes::default(),
        MAX_RETAINED_CHANGES,
    );
    let (retained_bytes, is_counted) =
        retained.map(|retained| (retained.bytes, retained.is_all)).unwrap_or_else(|error| {
            // Only watches need these events, so open the store anyway.
            warn!(%error, "can't read the events of the compacted revision, which watches from there need");
            (0, true)
        });
    let view = View::new(PublishedState {
        retained_bytes,
        ..state
    });
    let published = Published { view, extension };
    let compactor = Compactor::resume_at(compaction_finished, is_counted);
    Ok(Opened {
        published,
        index,
        compactor,
        checkpoint,
        cost,
    })
}
