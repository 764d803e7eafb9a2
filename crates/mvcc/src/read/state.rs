//! The published state, as seen by readers. Replaced as a whole after each group.

use std::sync::Arc;

use stentor_proto::Revision;

use super::list_cache::ListCache;
use super::source::{Source, read_records};
use crate::checksum::Sums;
use crate::discarded::Discarded;
use crate::engine::Engine;
use crate::history::record_cache::RecordCache;
use crate::key_index::IndexView;
use crate::{Attachments, ChangeId, Error, LogPosition, Record, work};

#[derive(Clone)]
pub(crate) struct PublishedState {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) cache: Arc<RecordCache>,
    pub(crate) lists: Arc<ListCache>,
    pub(crate) index: IndexView,
    pub(crate) attachments: Attachments,
    pub(crate) revision: Revision,
    pub(crate) compacted: Option<Revision>,
    /// Revision up to which all space of compactions was reclaimed.
    pub(crate) compaction_finished: Revision,
    /// Revision up to which some of that space may have been reclaimed.
    pub(crate) compaction_begun: Revision,
    pub(crate) discarded: Discarded,
    pub(crate) logical_bytes: u64,
    /// Size in bytes of records kept only for watches from the compacted revision. The next compaction removes them.
    pub(crate) retained_bytes: u64,
    pub(crate) applied: LogPosition,
    pub(crate) latest_unix_ms: u64,
    pub(crate) sums: Sums,
    /// Keeps records alive that readers may need and the next compaction may delete.
    pub(crate) epoch: Arc<Epoch>,
}

/// The period between two compactions. Readers hold the epoch in which they started, and compaction deletes records
/// only after all earlier epochs were dropped.
pub(crate) struct Epoch;

/// Size in bytes from which a replaced pair is cached.
const LARGE_PAIR: usize = 64 << 10;

impl PublishedState {
    /// Passes a result on. Raises the engine's signal if its error is damage.
    pub(crate) fn signal_damage<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|error| self.engine.damage().raise(error))
    }

    /// Returns a replaced record. Adds only large ones to the cache: watchers send them in pieces, and read them for each
    /// piece. Others are rarely read again. A missing record is not signalled as damage: it may have been compacted.
    pub(crate) fn replaced_record(&self, id: ChangeId) -> Result<Record, Error> {
        if let Some(record) = self.cache.get(id) {
            return Ok(record);
        }
        let record = read_records(&*self.engine, &[id])?.pop().ok_or_else(|| Error::missing(id))?;
        if record.encoded_pair().len() >= LARGE_PAIR {
            self.cache.insert(&record);
        }
        Ok(record)
    }
}

impl Source for PublishedState {
    fn base(&self) -> &PublishedState {
        self
    }

    fn records(&self, ids: &[ChangeId]) -> Result<Vec<Record>, Error> {
        work::check(0)?;
        let records = self.cache.get_or_read(ids, |ids| read_records(&*self.engine, ids));
        let records = self.signal_damage(records)?;
        work::add(records.iter().map(|record| work::KEY + work::of_bytes(record.encoded_pair().len())).sum());
        Ok(records)
    }
}
