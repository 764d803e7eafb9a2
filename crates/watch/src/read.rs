//! The reads of history that a stream hands to its caller, because they may block, and their results.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::vec;

use bytes::Bytes;
use prost::Message;
use stentor_mvcc::{ChangeId, Error, Gap, Record, View};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use crate::catch_up::{MissedRevisions, ReadStrategy};
use crate::collections::span::Span;
use crate::engine::{HistoryView, Hub};
use crate::history::chunk::{Events, HistoryChunk, PrevKv, record_bytes};
use crate::history::excerpt::{Excerpt, RemainingEvents};
use crate::history::failure::{ReadFailure, ensure_not_compacted};
use crate::history::net_changes::NetChangesPage;
use crate::history::origin::EventOrigin;
use crate::history::outline::Measurement;
use crate::history::prev_kv_cache::PrevKvCache;
use crate::history::read_ahead::{ReadAhead, Upcoming};
use crate::outbox::{EventRange, PIECE_BYTES};
use crate::sync::MutexGuard;
use crate::watcher::{WatcherKey, WatcherOptions};

/// A bounded read from history that a stream needs before it can continue. It may block on the disk: run it where that
/// is acceptable, and pass the result to [`crate::engine::WatchStream::read_done`]. See [`HistoryRead::is_quick`].
#[must_use = "the stream waits for it"]
pub struct HistoryRead {
    pub(crate) hub: Arc<Hub>,
    pub(crate) prev_kvs: Arc<PrevKvCache>,
    pub(crate) chunk_bytes: usize,
    pub(crate) origin: EventOrigin,
    pub(crate) request: Box<ReadRequest>,
}

pub(crate) enum ReadRequest {
    /// The next changes of an unsynced watcher.
    Changes {
        watcher: WatcherKey,
        missed: MissedRevisions,
        /// This watcher and those after it, if they may share the read.
        upcoming: Vec<Upcoming>,
    },
    /// The next events of a large response.
    Excerpt(RemainingEvents),
    Measure(MeasureRequest),
    PrevKvs(PrevKvsRequest),
    Survey(SurveyRequest),
    NetChanges(NetChangesRequest),
}

/// Asks to continue a [`Measurement`] up to the change `last`.
pub(crate) struct MeasureRequest {
    pub(crate) measurement: Box<Measurement>,
    pub(crate) span: Span,
    pub(crate) options: WatcherOptions,
    pub(crate) last: ChangeId,
}

/// Asks for the previous key-value pairs of changes in a chunk.
///
/// If `watcher` is set, whole revisions are read until `byte_budget` is used up, and some pairs may be returned only as
/// sizes. `None` means that a large response needs the pairs, and the read may then stop within a revision.
pub(crate) struct PrevKvsRequest {
    pub(crate) watcher: Option<WatcherKey>,
    pub(crate) chunk: Arc<HistoryChunk>,
    pub(crate) positions: Vec<u32>,
    pub(crate) byte_budget: usize,
}

/// Asks for a [`Survey`] of the compacted revisions from `from` on.
pub(crate) struct SurveyRequest {
    pub(crate) watcher: WatcherKey,
    pub(crate) range: KeyInterval,
    pub(crate) from: Revision,
    /// Where the previous read stopped; `None` for the first read.
    pub(crate) unfinished: Option<Box<Gap>>,
}

/// Asks for the next net changes of a watcher.
pub(crate) struct NetChangesRequest {
    pub(crate) watcher: WatcherKey,
    pub(crate) range: KeyInterval,
    pub(crate) from: Revision,
    /// Where the previous read stopped; `None` for the first read.
    pub(crate) unfinished: Option<Box<Gap>>,
    pub(crate) options: WatcherOptions,
    pub(crate) response_bytes: usize,
}

/// Progress of a *survey*: a search that finds out what kinds of change a range had in the compacted revisions.
pub(crate) enum Survey {
    Unfinished(Box<Gap>),
    /// What the watcher missed in the revisions `from..end`.
    Finished {
        missed: stentor_mvcc::Missed,
        from: Revision,
        end: Revision,
    },
}

impl Survey {
    /// Returns the compacted revision at the time of the survey.
    pub(crate) fn end(&self) -> Revision {
        match self {
            Survey::Unfinished(gap) => gap.end(),
            Survey::Finished { end, .. } => *end,
        }
    }
}

/// The result of a [`HistoryRead`].
#[must_use = "the stream waits for it"]
pub struct ReadDone {
    pub(crate) found: ReadResult,
}

/// Data found by a [`ReadRequest`].
pub(crate) enum ReadResult {
    Changes {
        watcher: WatcherKey,
        result: Result<Option<(Arc<HistoryChunk>, ReadStrategy)>, ReadFailure>,
    },
    /// The changes of the watcher that has asked for them, and of further ones.
    ReadAhead(Box<ReadAhead>),
    Survey {
        watcher: WatcherKey,
        result: Result<Survey, ReadFailure>,
    },
    NetChanges {
        watcher: WatcherKey,
        result: Result<Box<NetChangesPage>, ReadFailure>,
    },
    Excerpt(Result<Excerpt, ReadFailure>),
    Measured {
        watcher: WatcherKey,
        result: Result<Measurement, ReadFailure>,
    },
    PrevKvs {
        watcher: Option<WatcherKey>,
        chunk: Arc<HistoryChunk>,
        result: Result<Vec<(ChangeId, PrevKv)>, ReadFailure>,
    },
}

/// Maximum number of previous pairs in a quick read.
const FEW_PAIRS: usize = 4;

/// Bytes that the first read of a survey may visit. That is enough for a narrow range, and costs about as much as a get.
const QUICK_SURVEY_BYTES: usize = 64 << 10;

/// Maximum number of previous pairs that are read together.
const MAX_PAIRS_TOGETHER: usize = 4096;

impl HistoryRead {
    /// Returns whether the read takes hardly longer than a get, so that moving it to another thread would cost more than
    /// the read itself.
    pub fn is_quick(&self) -> bool {
        match &*self.request {
            ReadRequest::Survey(request) if request.unfinished.is_none() => {
                let history = self.hub.history.view();
                history
                    .store()
                    .is_none_or(|view| !view.has_large_tombstones(request.from))
            }
            // Reads for large responses (no `watcher`) may have large pairs, and reads of the archive may block while
            // it is being closed.
            ReadRequest::PrevKvs(request) => {
                request.watcher.is_some()
                    && request.positions.len() <= FEW_PAIRS
                    && self.origin == EventOrigin::History
            }
            _ => false,
        }
    }

    /// Runs the read. May block on the disk.
    pub fn run(self) -> ReadDone {
        let reader = HistoryReader {
            hub: &self.hub,
            prev_kvs: &self.prev_kvs,
            chunk_bytes: self.chunk_bytes,
            origin: self.origin,
            is_quick: self.is_quick(),
        };

        let found = match *self.request {
            ReadRequest::Changes {
                watcher,
                missed,
                upcoming,
            } => reader.changes(watcher, missed, &upcoming),
            ReadRequest::Excerpt(remaining) => reader.excerpt(&remaining),
            ReadRequest::Measure(request) => reader.measure(&request),
            ReadRequest::PrevKvs(request) => reader.prev_kvs(request),
            ReadRequest::Survey(request) => reader.survey(request),
            ReadRequest::NetChanges(request) => reader.net_changes(request),
        };
        ReadDone { found }
    }
}

/// A [`HistoryRead`] while it runs, with a method for each kind of request.
struct HistoryReader<'a> {
    hub: &'a Hub,
    prev_kvs: &'a PrevKvCache,
    chunk_bytes: usize,
    origin: EventOrigin,
    is_quick: bool,
}

impl HistoryReader<'_> {
    fn changes(
        &self,
        watcher: WatcherKey,
        missed: MissedRevisions,
        upcoming: &[Upcoming],
    ) -> ReadResult {
        if !upcoming.is_empty() && !missed.is_scan() {
            // A failure may concern another watcher. If it concerns this one, the ordinary read reports it.
            let shared = ReadAhead::read(self.hub, &*self.hub.history.view(), upcoming, missed.to);
            if let Ok(shared) = shared
                && shared.chunks.contains_key(&watcher)
            {
                return ReadResult::ReadAhead(Box::new(shared));
            }
        }

        let result = self.origin.read(self.hub, |history| {
            missed.read(self.hub, history, self.origin, self.chunk_bytes)
        });
        ReadResult::Changes { watcher, result }
    }

    fn excerpt(&self, remaining: &RemainingEvents) -> ReadResult {
        let result = self
            .origin
            .read(self.hub, |history| remaining.read(history));
        ReadResult::Excerpt(result)
    }

    fn measure(&self, request: &MeasureRequest) -> ReadResult {
        let measurement = *request.measurement;

        let result = self.origin.read(self.hub, |history| {
            measure(
                history,
                measurement,
                &request.span,
                request.options,
                request.last,
                self.chunk_bytes,
            )
        });
        ReadResult::Measured {
            watcher: measurement.watcher,
            result,
        }
    }

    fn prev_kvs(&self, request: PrevKvsRequest) -> ReadResult {
        let stop_at = match request.watcher {
            Some(_) => StopAt::EndOfRevision,
            None => StopAt::AnyChange,
        };

        let result = self.origin.read(self.hub, |history| {
            let changes = Events::new(&request.chunk, &request.positions, None)?;

            // Lagging streams tend to miss the cache at the same change. With this lock, one of them reads the pairs
            // and the others then find them cached. A quick read must not block, so it skips the lock.
            let _read_guard = if self.is_quick {
                None
            } else {
                lock_first_missing(self.hub, changes)
            };

            let reader =
                PrevKvReader::new(history, self.prev_kvs, &request.chunk, request.byte_budget);
            reader.read(changes.records(), stop_at)
        });

        ReadResult::PrevKvs {
            watcher: request.watcher,
            chunk: request.chunk,
            result,
        }
    }

    fn survey(&self, request: SurveyRequest) -> ReadResult {
        let max_bytes = if self.is_quick {
            QUICK_SURVEY_BYTES.min(self.hub.options.chunk_bytes)
        } else {
            self.hub.options.chunk_bytes
        };

        let result = with_gap(self.hub, request.range, request.from, |view, whole_gap| {
            // Start over after another compaction, which may have discarded changes of keys that were already visited.
            let gap = match request.unfinished {
                Some(unfinished) if unfinished.end() == whole_gap.end() => *unfinished,
                _ => whole_gap,
            };
            survey(view, gap, request.from, max_bytes)
        });

        ReadResult::Survey {
            watcher: request.watcher,
            result,
        }
    }

    fn net_changes(&self, request: NetChangesRequest) -> ReadResult {
        let result = with_gap(self.hub, request.range, request.from, |view, whole_gap| {
            let gap = request
                .unfinished
                .map_or(whole_gap, |unfinished| *unfinished);
            NetChangesPage::read(
                view,
                gap,
                request.options,
                request.response_bytes,
                self.chunk_bytes,
            )
        });

        ReadResult::NetChanges {
            watcher: request.watcher,
            result: result.map(Box::new),
        }
    }
}

/// Takes the lock for reading the first previous pair that is not in memory, if there is such a pair.
fn lock_first_missing<'a>(hub: &'a Hub, changes: Events<'_>) -> Option<MutexGuard<'a, ()>> {
    let first = changes
        .records()
        .find(|record| !is_creation(record) && hub.prev_kv_in_memory(record).is_none())?;
    Some(hub.chunk_cache.read_lock(first.id.revision, None).lock())
}

/// Calls `read` with the store, and with the gap between `from` and its compacted revision.
fn with_gap<T>(
    hub: &Hub,
    range: KeyInterval,
    from: Revision,
    read: impl FnOnce(&View, Gap) -> Result<T, ReadFailure>,
) -> Result<T, ReadFailure> {
    let history = hub.history.view();
    match history.store().zip(history.compacted()) {
        Some((view, compacted)) if from < compacted => read(view, Gap::new(range, from..compacted)),
        // The gap no longer exists, because the store was replaced.
        _ => Err(ReadFailure::Compacted),
    }
}

fn survey(
    view: &View,
    mut gap: Gap,
    from: Revision,
    max_bytes: usize,
) -> Result<Survey, ReadFailure> {
    Ok(match view.survey(&mut gap, max_bytes)? {
        Some(missed) => Survey::Finished {
            missed,
            from,
            end: gap.end(),
        },
        None => Survey::Unfinished(Box::new(gap)),
    })
}

/// Adds the size of a watcher's events to `measurement`, from `measurement.next` up to the change `last`. Stops early
/// after reading about `byte_budget`.
///
/// The keys of these changes are in ascending order, so the first key beyond `span` also ends the read.
fn measure(
    history: &dyn HistoryView,
    mut measurement: Measurement,
    span: &Span,
    options: WatcherOptions,
    last: ChangeId,
    byte_budget: usize,
) -> Result<Measurement, ReadFailure> {
    // Assume that the read reaches `last`. If the budget runs out first, `next` is set back below.
    let from = measurement.next;
    measurement.next = last.next();

    ensure_not_compacted(history, from.revision)?;
    if history.revision() < last.revision {
        // An empty result would be mistaken for a revision without events.
        return Err(ReadFailure::Failed(
            "stentor: the store was replaced by an older one".to_owned(),
        ));
    }

    let mut bytes_read = 0;
    let mut records = Vec::new();
    history.changes(from, last.revision, &mut |record| {
        let key = record.key();
        if record.id > last || span.is_entirely_below(key) {
            return ControlFlow::Break(());
        }
        if bytes_read > byte_budget || records.len() == MAX_PAIRS_TOGETHER {
            measurement.next = record.id;
            return ControlFlow::Break(());
        }

        bytes_read += record_bytes(&record);
        if span.contains(key) && options.allows(&record) {
            records.push(record);
        }
        ControlFlow::Continue(())
    })?;

    // Reading previous pairs together is several times faster.
    let records: Vec<&Record> = records.iter().collect();
    let mut prefetched = Vec::new().into_iter();
    if options.prev_kv() {
        prefetched = history.pairs_before(&records, byte_budget)?.into_iter();
    }

    let mut previous_bytes = 0;
    for record in records {
        if previous_bytes > byte_budget {
            measurement.next = record.id;
            break;
        }

        let len = match prefetched.next().flatten() {
            _ if !options.prev_kv() || is_creation(record) => None,
            Some(pair) => Some(pair.len()),
            None => read_previous_pair(history, record)?.map(|pair| pair.encoded_len()),
        };
        previous_bytes += len.unwrap_or(0);
        measurement.events = Some(EventRange::extended(measurement.events, record, len));
    }
    Ok(measurement)
}

/// Returns whether the change created its key. Then there is no previous pair, even if the key was deleted earlier in
/// the same revision.
pub(crate) fn is_creation(record: &Record) -> bool {
    !record.is_delete()
        && record
            .pair()
            .is_ok_and(|pair| pair.create_revision == pair.mod_revision)
}

/// Where a read of previous pairs may stop once it has enough bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopAt {
    AnyChange,
    EndOfRevision,
}

/// Reads the previous key-value pairs of changes in a chunk, up to about `byte_budget`.
///
/// Finishing a revision may take far more than that. Once the budget is exceeded by [`PIECE_BYTES`], only the sizes of
/// pairs are kept: a large response reads them again while it is encoded.
struct PrevKvReader<'a> {
    history: &'a dyn HistoryView,
    cache: &'a PrevKvCache,
    chunk: &'a HistoryChunk,
    byte_budget: usize,
    found: Vec<(ChangeId, PrevKv)>,
    /// Size of the pairs in `found`.
    bytes: usize,
    /// Result of the last batch read: one item for each upcoming change, `None` if the batch skipped its pair.
    prefetched: vec::IntoIter<Option<Bytes>>,
}

impl<'a> PrevKvReader<'a> {
    fn new(
        history: &'a dyn HistoryView,
        cache: &'a PrevKvCache,
        chunk: &'a HistoryChunk,
        byte_budget: usize,
    ) -> PrevKvReader<'a> {
        PrevKvReader {
            history,
            cache,
            chunk,
            byte_budget,
            found: Vec::new(),
            bytes: 0,
            prefetched: Vec::new().into_iter(),
        }
    }

    fn read(
        mut self,
        records: impl Iterator<Item = &'a Record>,
        stop_at: StopAt,
    ) -> Result<Vec<(ChangeId, PrevKv)>, ReadFailure> {
        let records: Vec<&Record> = records.collect();
        for (at, record) in records.iter().enumerate() {
            if self.is_done_before(record, stop_at) {
                break;
            }

            let upcoming = &records[at..];
            let prev_kv = if self.bytes > self.byte_budget + PIECE_BYTES {
                self.next_size(record, upcoming)?
            } else {
                self.next_pair(record, upcoming)?
            };

            self.bytes += prev_kv.pair_len().unwrap_or(0);
            self.found.push((record.id, prev_kv));
        }
        Ok(self.found)
    }

    fn is_done_before(&self, next: &Record, stop_at: StopAt) -> bool {
        let Some((last, _)) = self.found.last() else {
            return false;
        };
        let may_stop = stop_at == StopAt::AnyChange || last.revision != next.id.revision;
        may_stop && self.bytes >= self.byte_budget
    }

    /// Returns the previous pair of `record`, and caches it for other watchers.
    fn next_pair(&mut self, record: &Record, upcoming: &[&Record]) -> Result<PrevKv, ReadFailure> {
        let Some(pair) = self.fetch(record, upcoming)? else {
            return Ok(PrevKv::Absent);
        };
        self.cache.insert(record.id, pair.clone());
        Ok(PrevKv::Pair(pair))
    }

    /// Returns the size of the previous pair of `record`. The pair is read only if the chunk doesn't know its size yet.
    fn next_size(&mut self, record: &Record, upcoming: &[&Record]) -> Result<PrevKv, ReadFailure> {
        let stored_size = self.chunk.prev_size(record);

        // Trust a cached size only if the revision isn't compacted. Otherwise the pair may be gone, which must be
        // detected before the response begins.
        let size = stored_size.load(Relaxed) as usize;
        if size > 0 && ensure_not_compacted(self.history, record.id.revision).is_ok() {
            self.prefetched.next();
            return Ok(PrevKv::Size(size));
        }

        let Some(pair) = self.fetch(record, upcoming)? else {
            return Ok(PrevKv::Absent);
        };
        stored_size.store(pair.len() as u32, Relaxed);
        Ok(PrevKv::Size(pair.len()))
    }

    /// Returns the encoded previous pair of `record`, which is the first of the `upcoming` changes.
    fn fetch(
        &mut self,
        record: &Record,
        upcoming: &[&Record],
    ) -> Result<Option<Bytes>, ReadFailure> {
        let cached = self.cache.get(record.id);
        if cached.is_none() && self.prefetched.len() == 0 {
            self.prefetch(upcoming)?;
        }

        // Consume one item for every change, even a creation, so that `prefetched` stays aligned with the changes.
        let prefetched = self.prefetched.next().flatten();
        if is_creation(record) {
            return Ok(None);
        }
        if let Some(pair) = prefetched.or(cached) {
            return Ok(Some(pair));
        }

        let pair = read_previous_pair(self.history, record)?;
        Ok(pair.map(|pair| pair.encode_to_vec().into()))
    }

    /// Reads the previous pairs of upcoming changes in one batch, if more than a few will probably be needed.
    fn prefetch(&mut self, upcoming: &[&Record]) -> Result<(), ReadFailure> {
        // The first few pairs are read individually, to estimate the size of the others.
        if self.found.len() < FEW_PAIRS {
            return Ok(());
        }
        let average_bytes = (self.bytes / self.found.len()).max(1);

        // Beyond the budget, the revision is finished in batches of one budget each.
        let batch_bytes = if self.bytes < self.byte_budget {
            self.byte_budget - self.bytes
        } else {
            self.byte_budget
        };
        let count = (batch_bytes / average_bytes + 1)
            .min(upcoming.len())
            .min(MAX_PAIRS_TOGETHER);

        if count > FEW_PAIRS {
            let pairs = self
                .history
                .pairs_before(&upcoming[..count], 2 * batch_bytes)?;
            self.prefetched = pairs.into_iter();
        }
        Ok(())
    }
}

/// Returns the state of a key before a change. Fails rather than reporting a missing pair as "didn't exist".
fn read_previous_pair(
    history: &dyn HistoryView,
    record: &Record,
) -> Result<Option<KeyValue>, ReadFailure> {
    let found = history.pair_before(record);
    if ensure_not_compacted(history, record.id.revision).is_ok() {
        return Ok(found?);
    }

    // Below the compacted revision, a missing pair was compacted. It must have existed, since callers don't pass
    // creations.
    match found {
        Ok(Some(pair)) => Ok(Some(pair)),
        Ok(None) | Err(Error::Record { .. } | Error::Refused(EtcdError::Compacted)) => {
            Err(ReadFailure::Compacted)
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use stentor_mvcc::engine::EngineError;
    use stentor_proto::KeyInterval;
    use stentor_proto::etcdserverpb::DeleteRangeRequest;

    use super::*;
    use crate::tests::{at, delete_key, empty_store, put_key};

    #[test]
    fn a_large_revision_is_not_skipped_after_the_store_was_replaced_by_an_older_one() {
        let store = empty_store();
        let change = ChangeId::from(store.view().revision().next());
        let measurement = Measurement {
            watcher: WatcherKey {
                slot: 0,
                generation: 0,
            },
            next: change,
            events: None,
        };
        let span = Span::of(&KeyInterval::key("k"));
        let options = WatcherOptions::default();

        let too_early = measure(&store.view(), measurement, &span, options, change, 1_000);
        assert!(matches!(too_early, Err(ReadFailure::Failed(why)) if why.contains("replaced")));

        put_key(&store, "k", 0);
        let measured = measure(&store.view(), measurement, &span, options, change, 1_000);
        assert!(measured.unwrap().events.is_some());
    }

    #[test]
    fn a_measurement_stops_at_its_budget() {
        let store = empty_store();
        let first = ChangeId::from(store.view().revision().next());
        for _ in 0..10 {
            put_key(&store, "k", 10_000);
        }
        let view = store.view();
        let last = ChangeId::from(view.revision());
        let measurement = Measurement {
            watcher: WatcherKey {
                slot: 0,
                generation: 0,
            },
            next: first,
            events: None,
        };
        let options = WatcherOptions::default();

        // Changes that the watcher doesn't want have to be read too.
        for key in ["k", "z"] {
            let span = Span::of(&KeyInterval::key(key));
            let measured = measure(&view, measurement, &span, options, last, 25_000).unwrap();
            assert_eq!(measured.next.revision.get(), first.revision.get() + 3);
        }
    }

    #[test]
    fn previous_pairs_are_read_until_there_are_enough() {
        let store = empty_store();
        for n in 0..40 {
            put_key(&store, &format!("k{n:02}"), 10_000);
        }

        let first = store.view().revision().next();
        for n in 0..10 {
            delete_key(&store, &format!("k{n:02}"));
        }
        store
            .delete_range(DeleteRangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                ..Default::default()
            })
            .unwrap();

        let view = store.view();
        let records: Vec<_> = view
            .history(first, view.revision())
            .unwrap()
            .map(Result::unwrap)
            .collect();
        assert_eq!(records.len(), 40);
        let chunk = HistoryChunk::new(first, view.revision(), records.clone().into());

        for (from, stop_at, measured, kept) in [
            (0, StopAt::EndOfRevision, 4, 4),
            (0, StopAt::AnyChange, 4, 4),
            // The last revision has 30 changes: all are measured, but only as many kept as the first piece needs.
            (10, StopAt::EndOfRevision, 30, 8),
            (10, StopAt::AnyChange, 4, 4),
            (9, StopAt::EndOfRevision, 31, 8),
        ] {
            let cache = PrevKvCache::new(0);
            let reader = PrevKvReader::new(&view, &cache, &chunk, 32_000);
            let found = reader.read(records[from..].iter(), stop_at).unwrap();

            let pairs = found
                .iter()
                .filter(|(_, prev_kv)| matches!(prev_kv, PrevKv::Pair(_)));
            assert_eq!(
                (found.len(), pairs.count()),
                (measured, kept),
                "from {from}"
            );
        }
    }

    /// History that is compacted at revision 9, on a disk that fails.
    struct FailingDisk;

    impl HistoryView for FailingDisk {
        fn revision(&self) -> Revision {
            at(9)
        }

        fn compacted(&self) -> Option<Revision> {
            Some(at(9))
        }

        fn changes(
            &self,
            _: ChangeId,
            _: Revision,
            _: &mut dyn FnMut(Record) -> ControlFlow<()>,
        ) -> Result<(), Error> {
            Err(EngineError::Io(String::new()).into())
        }

        fn pair_before(&self, _: &Record) -> Result<Option<KeyValue>, Error> {
            Err(EngineError::Io(String::new()).into())
        }
    }

    /// The pair may still exist, so the watcher must be able to resume.
    #[test]
    fn a_failure_of_the_disk_below_the_compacted_revision_is_not_taken_for_a_compaction() {
        let store = empty_store();
        for _ in 2..=3 {
            put_key(&store, "k", 0);
        }
        let records = store.view().records(&[at(3).into()], usize::MAX).unwrap();

        let pair = read_previous_pair(&FailingDisk, &records[0]);
        assert!(matches!(pair, Err(ReadFailure::Unavailable)), "{pair:?}");
    }

    /// Quick reads run on threads that must not block.
    #[test]
    fn a_quick_read_does_not_wait_for_the_read_of_another_stream() {
        let store = empty_store();
        for _ in 0..2 {
            put_key(&store, "k", 0);
        }
        let hub = Hub::new(&store, Default::default());

        let view = store.view();
        let last = view.revision();
        let records = view
            .history(last, last)
            .unwrap()
            .map(Result::unwrap)
            .collect();
        let chunk = Arc::new(HistoryChunk::new(last, last, records));

        let watcher = Some(WatcherKey {
            slot: 0,
            generation: 0,
        });
        let request = ReadRequest::PrevKvs(PrevKvsRequest {
            watcher,
            chunk,
            positions: vec![0],
            byte_budget: 1_000,
        });
        let read = HistoryRead {
            hub: hub.clone(),
            prev_kvs: hub.prev_kvs(),
            chunk_bytes: 1_000,
            origin: EventOrigin::History,
            request: Box::new(request),
        };
        assert!(read.is_quick());

        let _other_read = hub.chunk_cache.read_lock(last, None).lock();
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || drop(sender.send(read.run())));
        let done = receiver.recv_timeout(Duration::from_secs(20)).unwrap();
        assert!(
            matches!(done.found, ReadResult::PrevKvs { result: Ok(pairs), .. } if pairs.len() == 1)
        );
    }
}
