//! The published state, as seen by readers. Replaced as a whole after each group.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use stentor_proto::Revision;

use super::cache::PairCache;
use super::source::{ReadSource, decode, keys_of};
use crate::checksum::Sums;
use crate::discarded::Discarded;
use crate::engine::{Engine, Family, Read, WANT_NO_MORE_KEYS};
use crate::key_index::IndexView;
use crate::record::RecordParts;
use crate::{Attachments, ChangeId, Error, LogPosition, Record, Skips, work};

#[derive(Clone)]
pub(crate) struct PublishedState {
    pub(crate) engine: Arc<dyn Engine>,
    /// If set, records are read from this snapshot of the engine, so compaction need not wait for this state; see
    /// [`TwoPassEncoder::follow`](super::encoder::TwoPassEncoder::follow).
    pub(crate) pinned: Option<Arc<Pinned>>,
    pub(crate) cache: Arc<PairCache>,
    pub(crate) index: IndexView,
    pub(crate) attachments: Attachments,
    pub(crate) revision: Revision,
    pub(crate) compacted: Option<Revision>,
    pub(crate) skips: Skips,
    /// Revision up to which all space of compactions was reclaimed.
    pub(crate) compaction_finished: Revision,
    /// Revision up to which some of that space may have been reclaimed.
    pub(crate) compaction_begun: Revision,
    pub(crate) discarded: Discarded,
    pub(crate) logical_bytes: u64,
    /// Size in bytes of records kept only for watches from the compacted revision. The next compaction removes them.
    pub(crate) retained_bytes: u64,
    /// Logical size in bytes of all records that were removed since the store was opened, by compaction or by replacing
    /// the store's content.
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

/// An entry of history that a [visitor](PublishedState::visit_history) borrows.
pub(crate) struct HistoryEntry<'a> {
    pub(crate) id: ChangeId,
    /// The encoded record.
    pub(crate) value: &'a [u8],
    pub(crate) record: RecordParts<'a>,
}

/// Size in bytes from which a replaced pair is cached.
const LARGE_PAIR: usize = 64 << 10;

/// Maximum number of pairs that are read one by one, through the cache.
const FEW_PAIRS: usize = 8;

impl PublishedState {
    /// Returns `result` unchanged. If its error is damage, also raises the engine's damage signal.
    pub(crate) fn signal_damage<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect_err(|error| self.engine.damage().raise(error))
    }

    /// Takes a snapshot of the engine. It has all records of this state, unless the state is already
    /// [detached](PublishedState::detached).
    pub(crate) fn pin(&self) -> Arc<Pinned> {
        Arc::new(Pinned::new(self.engine.clone(), |engine| engine.view()))
    }

    /// Returns a copy that doesn't delay compaction, because it reads its records from `pinned`. The copy has no lease
    /// attachments.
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
        match &self.pinned {
            Some(pinned) => &**pinned.borrow_dependent(),
            None => &*self.engine,
        }
    }

    /// Lends the entries from `from` (inclusive) to `end` (exclusive) to `visit`, until it breaks. This is the scan of
    /// long work: it copies nothing, counts its [work], and gives way to requests.
    pub(crate) fn visit_history(
        &self,
        from: ChangeId,
        end: ChangeId,
        visit: &mut dyn FnMut(HistoryEntry<'_>) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let mut unreadable = None;
        self.history().visit(
            Family::History,
            &from.to_bytes(),
            Some(&end.to_bytes()),
            &mut |key, value| {
                work::add_record(value.len());
                work::give_way();

                match RecordParts::of_entry(key, value) {
                    Ok((id, record)) => visit(HistoryEntry { id, value, record }),
                    Err(error) => {
                        unreadable = Some(error);
                        ControlFlow::Break(())
                    }
                }
            },
        )?;

        match unreadable {
            Some(error) => self.signal_damage(Err(error)),
            None => Ok(()),
        }
    }

    /// Returns a record, and offers it to the cache if its pair has at least `min_cached_bytes`.
    fn read_record(&self, id: ChangeId, min_cached_bytes: usize) -> Result<Record, Error> {
        work::check(0)?;
        if let Some(record) = self.cache.record(id) {
            work::add(work::KEY + work::of_bytes(record.encoded_pair().len()));
            return Ok(record);
        }

        let value = self.history().get(Family::History, &id.to_bytes())?;
        let value = value.ok_or_else(|| Error::missing(id))?;
        let record = decode(&*self.engine, id, value)?;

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

    /// Returns the encoded pairs of `ids`, which must be in the index. Stops after the pair that exceeds `max_bytes` in
    /// total.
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
        for &id in ids {
            let pair = self.record(id)?.encoded_pair().clone();
            bytes += pair.len();
            pairs.push(pair);
            if bytes > max_bytes {
                break;
            }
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
        // The work counter is thread-local, and the engine may call back on other threads, so sum the work up here.
        let mut work_done = 0;
        let work_budget = work::left();

        self.history()
            .visit_many(Family::History, &keys_of(ids), &mut |position, value| {
                work_done += work::RECORD + work::KEY + 2 * work::of_bytes(value.len());
                match Record::pair_in(value) {
                    Ok(pair) => pairs[position] = Bytes::copy_from_slice(pair),
                    Err(error) => unreadable = Some(Error::unreadable(ids[position], error)),
                }

                // Pairs don't arrive in the order of `ids`. Stay within the limit by dropping pairs from the end.
                bytes += pairs[position].len();
                while let Some(last) = pairs.pop_if(|last| bytes - last.len() > max_bytes) {
                    bytes -= last.len();
                }
                // Tell the engine how many of the first `ids` are still wanted.
                if work_done > work_budget {
                    WANT_NO_MORE_KEYS
                } else {
                    pairs.len()
                }
            })?;
        work::add(work_done);
        work::check(0)?;

        if let Some(error) = unreadable {
            return self.signal_damage(Err(error));
        }
        // A real pair has a key, so an empty slot was never filled.
        if let Some(missing) = pairs.iter().position(Bytes::is_empty) {
            return self.signal_damage(Err(Error::missing(ids[missing])));
        }
        Ok(pairs)
    }
}

impl ReadSource for PublishedState {
    fn base(&self) -> &PublishedState {
        self
    }

    fn record(&self, id: ChangeId) -> Result<Record, Error> {
        self.signal_damage(self.read_record(id, 0))
    }
}
