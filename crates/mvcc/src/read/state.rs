//! The published state, as seen by readers. Replaced as a whole after each group.

use std::sync::Arc;

use bytes::Bytes;
use stentor_proto::Revision;

use super::cache::Cache;
use super::source::{Source, decode, keys_of};
use crate::checksum::Sums;
use crate::discarded::Discarded;
use crate::engine::{Engine, Family, Read};
use crate::key_index::IndexView;
use crate::{Attachments, ChangeId, Error, LogPosition, Record, work};

#[derive(Clone)]
pub(crate) struct PublishedState {
    pub(crate) engine: Arc<dyn Engine>,
    /// Has the records of a state that compaction doesn't wait for; see [`Encoder::follow`](super::encoder::Encoder::follow).
    pub(crate) pinned: Option<Arc<Pinned>>,
    pub(crate) cache: Arc<Cache>,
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
    /// Logical size in bytes of all records that were deleted since the store was opened, or replaced along with it.
    pub(crate) reclaimed_bytes: u64,
    pub(crate) applied: LogPosition,
    pub(crate) latest_unix_ms: u64,
    pub(crate) sums: Sums,
    /// Keeps records alive that readers may need and the next compaction may delete.
    pub(crate) epoch: Arc<Epoch>,
}

/// The period between two compactions. Readers hold the epoch in which they started, and compaction deletes records
/// only after all earlier epochs were dropped.
pub(crate) struct Epoch;

type EngineView<'a> = Box<dyn Read + 'a>;

self_cell::self_cell!(
    /// The content of an engine at one time.
    pub(crate) struct Pinned {
        owner: Arc<dyn Engine>,
        #[covariant]
        dependent: EngineView,
    }
);

/// Size in bytes from which a replaced pair is cached.
const LARGE_PAIR: usize = 64 << 10;

/// Maximum number of pairs that are read one by one, through the cache.
const FEW_PAIRS: usize = 8;

impl PublishedState {
    /// Passes a result on. Raises the engine's signal if its error is damage.
    pub(crate) fn signal_damage<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|error| self.engine.damage().raise(error))
    }

    /// Pins the engine's current content. That has the records of this state as long as compaction waits for it.
    pub(crate) fn pin(&self) -> Arc<Pinned> {
        Arc::new(Pinned::new(self.engine.clone(), |engine| engine.view()))
    }

    /// Returns a copy for which compaction doesn't wait, since it reads its records from `pinned`. It can't tell the
    /// keys of a lease.
    pub(crate) fn detached(&self, pinned: Arc<Pinned>) -> PublishedState {
        PublishedState {
            pinned: Some(pinned),
            epoch: Arc::new(Epoch),
            attachments: Attachments::default(),
            ..self.clone()
        }
    }

    /// Returns the content of the engine that has the records of this state.
    pub(crate) fn history(&self) -> &dyn Read {
        self.pinned
            .as_ref()
            .map_or(&*self.engine, |pinned| &**pinned.borrow_dependent())
    }

    /// Returns a record, and offers it to the cache if its pair has at least `min_cached_bytes`.
    fn read_record(&self, id: ChangeId, min_cached_bytes: usize) -> Result<Record, Error> {
        work::check(0)?;
        if let Some(record) = self.cache.record(id) {
            work::add(work::KEY + work::of_bytes(record.encoded_pair().len()));
            return Ok(record);
        }
        let value = self.history().get(Family::History, &id.to_bytes())?;
        let record = decode(&*self.engine, id, value.ok_or_else(|| Error::missing(id))?)?;
        if record.encoded_pair().len() >= min_cached_bytes {
            self.cache.offer(&record);
        }
        Ok(record)
    }

    /// Returns a replaced record. Only large ones are cached: watchers send them in pieces, and read them for each
    /// piece. A missing record is not signalled as damage: it may have been compacted.
    pub(crate) fn replaced_record(&self, id: ChangeId) -> Result<Record, Error> {
        self.read_record(id, LARGE_PAIR)
    }

    /// Returns the encoded pairs of changes in the index. Ends early after the one with which they exceed `max_bytes`.
    pub(crate) fn first_pairs(
        &self,
        ids: &[ChangeId],
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, Error> {
        if ids.len() > FEW_PAIRS {
            return self.first_pairs_uncached(ids, max_bytes);
        }
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while let Some(&id) = ids.get(pairs.len()).filter(|_| bytes <= max_bytes) {
            let pair = self.record(id)?.encoded_pair().clone();
            bytes += pair.len();
            pairs.push(pair);
        }
        Ok(pairs)
    }

    /// Like [`PublishedState::first_pairs`], in one pass over history.
    pub(crate) fn first_pairs_uncached(
        &self,
        ids: &[ChangeId],
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let mut pairs = vec![Bytes::new(); ids.len()];
        let mut bytes = 0;
        let mut unreadable = None;
        // Work is counted by thread, and the engine may call from others.
        let mut done = 0;
        let most = work::left();
        self.history()
            .visit_many(Family::History, &keys_of(ids), &mut |position, value| {
                done += work::RECORD + work::KEY + 2 * work::of_bytes(value.len());
                match Record::pair_in(value) {
                    Ok(pair) => pairs[position] = Bytes::copy_from_slice(pair),
                    Err(error) => unreadable = Some(Error::unreadable(ids[position], error)),
                }
                // Pairs arrive in the order of their writing, so later ones may have to make room.
                bytes += pairs[position].len();
                while let Some(last) = pairs.pop_if(|last| bytes - last.len() > max_bytes) {
                    bytes -= last.len();
                }
                if done > most { 0 } else { pairs.len() }
            })?;
        work::add(done);
        work::check(0)?;
        let missing = || Some(Error::missing(ids[pairs.iter().position(Bytes::is_empty)?]));
        self.signal_damage(unreadable.or_else(missing).map_or(Ok(pairs), Err))
    }
}

impl Source for PublishedState {
    fn base(&self) -> &PublishedState {
        self
    }

    fn record(&self, id: ChangeId) -> Result<Record, Error> {
        self.signal_damage(self.read_record(id, 0))
    }
}
