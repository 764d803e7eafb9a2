//! Measures the history and the key indexes that readers keep alive, once compaction no longer waits for them.
//!
//! Readers of similar age keep mostly the same data. Each byte is therefore counted once, for the newest reader that
//! keeps it. It is freed when that reader and all older ones have ended.

use std::cmp::Reverse;

use stentor_proto::Revision;

use crate::View;
use crate::key_index::IndexView;

/// The data that one reader keeps alive. A footprint holds that reader's key indexes too, but not the engine.
#[derive(Clone, Default)]
pub struct Footprint {
    /// The moment at which the engine was pinned.
    pub(crate) pinned_at: Option<Moment>,
    pub(super) indexes: Vec<(Moment, IndexView)>,
}

/// Describes a published state. Later ones compare as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    reclaimed_bytes: u64,
    revision: Revision,
    logical_bytes: u64,
}

impl Moment {
    pub(crate) fn of(view: &View) -> Moment {
        Moment {
            reclaimed_bytes: view.state().reclaimed_bytes,
            revision: view.revision(),
            logical_bytes: view.logical_bytes(),
        }
    }
}

impl Footprint {
    /// Records that the reader keeps the key index of `view`.
    pub(crate) fn add_index(&mut self, view: &View) {
        self.indexes.push((Moment::of(view), view.index().clone()));
    }

    /// Returns the readers that pin the engine, newest first. Each comes with an upper bound for the logical bytes of
    /// reclaimed history that it keeps on disk in addition to the newer readers.
    pub fn history_bytes<R: Copy>(readers: &[(R, Footprint)], newest: &View) -> Vec<(R, u64)> {
        let mut pins: Vec<_> = readers
            .iter()
            .filter_map(|(reader, footprint)| Some((*reader, footprint.pinned_at?)))
            .collect();
        pins.sort_by_key(|(_, moment)| Reverse(*moment));

        let mut sizes = Vec::new();
        let mut newer = Moment::of(newest);
        for (reader, moment) in pins {
            let reclaimed_bytes = newer.reclaimed_bytes.saturating_sub(moment.reclaimed_bytes);
            // A pin keeps nothing that was written after it.
            sizes.push((reader, reclaimed_bytes.min(moment.logical_bytes)));
            newer = moment;
        }
        sizes
    }

    /// Returns the reader of each old key index, newest first, with the memory that the index doesn't share with the
    /// next newer index. Visits all nodes that it counts.
    pub fn index_bytes<R: Copy>(readers: &[(R, Footprint)], newest: &IndexView) -> Vec<(R, u64)> {
        let mut indexes = Vec::new();
        for (reader, footprint) in readers {
            indexes.extend(footprint.indexes.iter().map(|index| (*reader, index)));
        }
        indexes.sort_by_key(|(_, (moment, _))| *moment);

        let mut sizes = Vec::new();
        let mut newer = newest;
        for (reader, (_, index)) in indexes.into_iter().rev() {
            sizes.push((reader, index.memory_bytes_beside(newer) as u64));
            newer = index;
        }
        sizes
    }
}
