//! What is known about the changes that compaction has discarded, so that a watcher can tell that it missed none.
//!
//! A key has changed between some revision and the compacted one if its *last* change before the compacted revision is in
//! that period. If that change is a put, the key index keeps it. If it is a delete, it enters the [summary](DeleteSummary)
//! before it leaves the index. docs/design/watch.md has the design.

mod summary;

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use stentor_proto::{KeyInterval, Revision};
use tracing::warn;

use self::summary::DeleteSummary;
use crate::engine::{Batch, Engine, Family};
use crate::key_index::IndexView;
use crate::{Error, View, meta};

/// Tells whether a watcher can start at a revision; see [`View::coverage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// History has every change of the range from that revision on.
    Complete,
    /// Compaction may have discarded one of them.
    Incomplete,
    /// The search has reached its limit.
    Undecided,
}

/// The store's knowledge of its discarded deletes.
#[derive(Clone)]
pub(crate) struct Discarded {
    /// Nothing is known about the revisions below this one.
    pub(crate) floor: Revision,
    /// The summary covers the deletes below this revision. The index has all later ones, even if they are compacted.
    pub(crate) until: Revision,
    deletes: Arc<DeleteSummary>,
}

impl Discarded {
    /// Returns the knowledge of a store that has none below `floor`, nor below its compacted revision.
    pub(crate) fn unknown_below(floor: Revision, compacted: Revision) -> Discarded {
        // Clients watch from the first revision in order to learn the compacted one from the refusal.
        let floor = floor.max(compacted).max(Revision::FIRST.next());
        Discarded {
            floor,
            until: compacted,
            deletes: Arc::default(),
        }
    }

    pub(crate) fn with_floor(&self, floor: Revision) -> Discarded {
        Discarded {
            floor,
            ..self.clone()
        }
    }

    /// Reads the records of a store that has reclaimed space below `reclaimed`. If they are missing or don't fit, nothing is
    /// known up to and including the compacted revision: a copy of another store may lack the deletes of that one.
    pub(crate) fn load(
        engine: &dyn Engine,
        reclaimed: Revision,
        compacted: Revision,
    ) -> Result<Discarded, Error> {
        let unknown = Discarded::unknown_below(compacted.next(), compacted);
        let Some(header) = engine.get(Family::Meta, meta::DISCARDED)? else {
            return Ok(unknown);
        };
        let deletes = engine
            .get(Family::Meta, meta::DISCARDED_DELETES)?
            .unwrap_or_default();
        let stored = Discarded::decode(&header, &deletes);
        Ok(stored.filter(|stored| (reclaimed..=compacted).contains(&stored.until)).unwrap_or_else(|| {
            warn!(%compacted, "can't use the summary of compacted deletes: watchers can't resume below this revision");
            unknown
        }))
    }

    fn decode(header: &[u8], deletes: &[u8]) -> Option<Discarded> {
        let mut rest = header;
        let floor = Revision::new(rest.try_get_i64().ok()?)?;
        let until = Revision::new(rest.try_get_i64().ok()?)?;
        let decoded = Discarded {
            floor,
            until,
            deletes: Arc::new(DeleteSummary::decode(deletes)?),
        };
        (decoded.header() == header).then_some(decoded)
    }

    /// Encodes both revisions, and a CRC-32C of them and the summary.
    fn header(&self) -> Vec<u8> {
        let mut header = Vec::new();
        header.put_i64(self.floor.get());
        header.put_i64(self.until.get());
        header.put_u32(crc32c::crc32c_append(
            crc32c::crc32c(&header),
            self.deletes.encoded(),
        ));
        header
    }

    /// Returns the records for [`Family::Meta`], with their keys.
    pub(crate) fn records(&self) -> [(&'static [u8], Vec<u8>); 2] {
        [
            (meta::DISCARDED, self.header()),
            (meta::DISCARDED_DELETES, self.deletes.encoded().to_vec()),
        ]
    }

    /// Adds the records to a batch.
    pub(crate) fn save(&self, batch: &mut Batch) {
        for (key, value) in self.records() {
            batch.put(Family::Meta, key, value);
        }
    }

    /// Like [`Discarded::save`], but doesn't write the summary again if `earlier` has it already.
    pub(crate) fn save_after(&self, earlier: &Discarded, batch: &mut Batch) {
        // An empty summary may stand in for a damaged record.
        if Arc::ptr_eq(&self.deletes, &earlier.deletes) && !self.deletes.encoded().is_empty() {
            batch.put(Family::Meta, meta::DISCARDED, self.header());
        } else {
            self.save(batch);
        }
    }

    /// Adds the deletes that a compaction at `compacted` removes from the index. The summary stays within `max_bytes`.
    pub(crate) fn extended(
        &self,
        index: &IndexView,
        compacted: Revision,
        max_bytes: usize,
    ) -> Discarded {
        let changes = index
            .last_changes(&KeyInterval::all(), self.until..compacted)
            .flatten();
        let deletes = changes
            .filter(|(_, change)| change.tombstone)
            .map(|(key, change)| (key, change.id.revision));
        Discarded {
            floor: self.floor,
            until: compacted,
            deletes: self.deletes.clone().with(deletes, max_bytes),
        }
    }
}

impl View {
    /// Returns whether history has every change of `range` from revision `from` on. That can be so below the compacted
    /// revision, if the range didn't change there. A watcher then misses nothing by starting at the compacted revision.
    ///
    /// Reads nothing from disk, and gives up after `limit` keys. The result is also [`Coverage::Incomplete`] where the store
    /// can't tell: at revision 1, below a [break in history](crate::Group::break_history), and among more deleted keys than
    /// it [can tell apart](crate::Options::delete_summary_bytes).
    ///
    /// ```
    /// use stentor_mvcc::{Coverage, Store, engine::memory::MemoryEngine};
    /// use stentor_proto::{KeyInterval, etcdserverpb::PutRequest};
    /// let store = Store::open(MemoryEngine::default(), Default::default())?;
    /// let from = store.view().revision().next();
    /// for _ in 0..3 {
    ///     store.put(PutRequest { key: "busy".into(), ..Default::default() })?;
    /// }
    /// store.compact(store.view().revision())?;
    /// let coverage = |key| store.view().coverage(&KeyInterval::key(key), from, usize::MAX);
    /// assert_eq!(coverage("quiet"), Coverage::Complete);
    /// assert_eq!(coverage("busy"), Coverage::Incomplete);
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    pub fn coverage(&self, range: &KeyInterval, from: Revision, limit: usize) -> Coverage {
        let discarded = &self.state().discarded;
        if from < discarded.floor {
            return Coverage::Incomplete;
        }
        let compacted = self.compacted().unwrap_or_default();
        let in_summary = discarded
            .deletes
            .overlapping(range)
            .map(|deleted| deleted >= from);
        let in_index = self
            .index()
            .last_changes(range, from..compacted)
            .map(|change| change.is_some());
        let mut is_missed = in_summary.chain(in_index);
        if is_missed.by_ref().take(limit).any(|is_missed| is_missed) {
            Coverage::Incomplete
        } else if is_missed.next().is_some() {
            Coverage::Undecided
        } else {
            Coverage::Complete
        }
    }

    /// Returns the memory in bytes of the summary of compacted deletes.
    pub fn delete_summary_bytes(&self) -> usize {
        self.state().discarded.deletes.memory_bytes()
    }
}
