use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use prost::Message;
use stentor_mvcc::{ChangeId, Error, Gap, Record, View};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use crate::catch_up::{Missed, Way};
use crate::collections::span::Span;
use crate::engine::{HistoryView, Hub};
use crate::history::chunk::{Chunk, Events, PrevKv, weight};
use crate::history::excerpt::{Excerpt, Remaining};
use crate::history::failure::{ReadFailure, ensure_kept};
use crate::history::net_changes::Page;
use crate::history::origin::Origin;
use crate::history::outline::Measurement;
use crate::history::prev_kv_cache::PrevKvCache;
use crate::outbox::{EventRange, PIECE_BYTES};
use crate::watcher::{Options, WatcherKey};

/// A bounded read from history that a stream needs before it can continue. It may block on the disk: run it where that
/// is acceptable, and pass the result to [`crate::engine::WatchStream::read_done`]. See [`Read::is_quick`].
#[must_use = "the stream waits for it"]
pub struct Read {
    pub(crate) hub: Arc<Hub>,
    pub(crate) prev_kvs: Arc<PrevKvCache>,
    pub(crate) chunk_bytes: usize,
    pub(crate) origin: Origin,
    pub(crate) request: Box<Request>,
}

pub(crate) enum Request {
    /// The next changes of an unsynced watcher.
    Changes { watcher: WatcherKey, missed: Missed },
    /// The next events of a large response.
    Excerpt(Remaining),
    /// More of a watcher's events in an outlined revision, up to the change `last`.
    Measure {
        measurement: Box<Measurement>,
        span: Span,
        options: Options,
        last: ChangeId,
    },
    /// Previous key-value pairs of changes in a chunk. For a watcher, reads whole revisions until there are `enough`
    /// bytes and keeps only some of the pairs. For a large response, stops at `enough` bytes.
    PrevKvs {
        watcher: Option<WatcherKey>,
        chunk: Arc<Chunk>,
        positions: Vec<u32>,
        enough: usize,
    },
    /// What a watcher has missed below the compacted revision. `begun` is where the last read has stopped.
    Survey {
        watcher: WatcherKey,
        range: KeyInterval,
        from: Revision,
        begun: Option<Box<Gap>>,
    },
    /// The next net changes of a watcher.
    NetChanges {
        watcher: WatcherKey,
        range: KeyInterval,
        from: Revision,
        begun: Option<Box<Gap>>,
        options: Options,
        response_bytes: usize,
    },
}

/// How far a [`Request::Survey`] has come.
pub(crate) enum Survey {
    Unfinished(Box<Gap>),
    /// What the watcher has missed from `from` to before `end`.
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

/// The result of a [`Read`].
#[must_use = "the stream waits for it"]
pub struct ReadDone {
    pub(crate) found: Found,
}

/// Data found by a [`Request`].
pub(crate) enum Found {
    Changes {
        watcher: WatcherKey,
        result: Result<Option<(Arc<Chunk>, Way)>, ReadFailure>,
    },
    Survey {
        watcher: WatcherKey,
        result: Result<Survey, ReadFailure>,
    },
    NetChanges {
        watcher: WatcherKey,
        result: Result<Box<Page>, ReadFailure>,
    },
    Excerpt(Result<Excerpt, ReadFailure>),
    Measured {
        watcher: WatcherKey,
        result: Result<Measurement, ReadFailure>,
    },
    PrevKvs {
        watcher: Option<WatcherKey>,
        chunk: Arc<Chunk>,
        result: Result<Vec<(ChangeId, PrevKv)>, ReadFailure>,
    },
}

/// Maximum number of previous pairs in a quick read.
const FEW_PAIRS: usize = 4;

/// Bytes that the first read of a survey may visit. That is enough for a narrow range, and costs about as much as a get.
const QUICK_SURVEY_BYTES: usize = 64 << 10;

/// Maximum number of previous pairs that are read together.
const MAX_PAIRS_TOGETHER: usize = 4096;

impl Read {
    /// Returns whether the read takes hardly longer than a get, so that moving it to another thread would cost more than
    /// the read itself.
    pub fn is_quick(&self) -> bool {
        match &*self.request {
            Request::Survey {
                begun: None, from, ..
            } => {
                let history = self.hub.history.view();
                history
                    .store()
                    .is_none_or(|view| !view.has_large_tombstones(*from))
            }
            // Large responses have large pairs, and the archive is locked while it is closed.
            Request::PrevKvs {
                watcher: Some(_),
                positions,
                ..
            } => positions.len() <= FEW_PAIRS && self.origin == Origin::History,
            _ => false,
        }
    }

    /// Runs the read. Blocks while the disk does.
    pub fn run(self) -> ReadDone {
        let is_quick = self.is_quick();
        let hub = &*self.hub;
        let origin = self.origin;

        let found = match *self.request {
            Request::Changes { watcher, missed } => Found::Changes {
                watcher,
                result: origin.read(hub, |history| {
                    missed.read(hub, history, origin, self.chunk_bytes)
                }),
            },
            Request::Excerpt(remaining) => {
                Found::Excerpt(origin.read(hub, |history| remaining.read(history)))
            }
            Request::Survey {
                watcher,
                range,
                from,
                begun,
            } => {
                let max_bytes = if is_quick {
                    QUICK_SURVEY_BYTES.min(hub.options.chunk_bytes)
                } else {
                    hub.options.chunk_bytes
                };
                let result = with_gap(hub, range, from, |view, whole| {
                    // After another compaction, the keys that were visited may have lost more.
                    let begun = begun.filter(|begun| begun.end() == whole.end());
                    survey(view, begun.map_or(whole, |begun| *begun), from, max_bytes)
                });
                Found::Survey { watcher, result }
            }
            Request::NetChanges {
                watcher,
                range,
                from,
                begun,
                options,
                response_bytes,
            } => {
                let result = with_gap(hub, range, from, |view, whole| {
                    let gap = begun.map_or(whole, |begun| *begun);
                    Page::read(view, gap, options, response_bytes, self.chunk_bytes).map(Box::new)
                });
                Found::NetChanges { watcher, result }
            }
            Request::Measure {
                measurement,
                span,
                options,
                last,
            } => {
                let result = origin.read(hub, |history| {
                    measure(
                        history,
                        *measurement,
                        (&span, options),
                        last,
                        self.chunk_bytes,
                    )
                });
                Found::Measured {
                    watcher: measurement.watcher,
                    result,
                }
            }
            Request::PrevKvs {
                watcher,
                chunk,
                positions,
                enough,
            } => {
                let result = origin.read(hub, |history| {
                    let changes = Events::new(&chunk, &positions, None)?;
                    // Late streams run out of cached pairs at the same change. One reads on, and the others wait for it.
                    let is_missing = |record: &&Record| {
                        !is_quick
                            && !is_creation(record)
                            && self.hub.prev_kv_in_memory(record).is_none()
                    };
                    let first = changes.records().find(is_missing);
                    let _reading = first
                        .map(|first| self.hub.chunks.read_lock(first.id.revision, None).lock());
                    read_prev_kvs(
                        history,
                        &self.prev_kvs,
                        &chunk,
                        changes.records(),
                        enough,
                        watcher.is_some(),
                    )
                });
                Found::PrevKvs {
                    watcher,
                    chunk,
                    result,
                }
            }
        };
        ReadDone { found }
    }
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
        // Another store has replaced the one that had this gap.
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

/// Continues a measurement up to the change `last`, or until it has read about `enough` bytes. The keys of these
/// changes are in ascending order.
fn measure(
    history: &dyn HistoryView,
    mut measurement: Measurement,
    (span, options): (&Span, Options),
    last: ChangeId,
    enough: usize,
) -> Result<Measurement, ReadFailure> {
    let from = std::mem::replace(&mut measurement.next, last.next());
    ensure_kept(history, from.revision)?;
    if history.revision() < last.revision {
        // An empty result would be mistaken for a revision without events.
        return Err(ReadFailure::Failed(
            "stentor: the store was replaced by an older one".to_owned(),
        ));
    }
    let mut bytes = 0;
    let mut result = Ok(());
    history.changes(from, last.revision, &mut |record| {
        let key = record.key();
        if record.id > last || (span.start() <= key && span.ends_before(key)) {
            return ControlFlow::Break(());
        }
        if bytes > enough {
            measurement.next = record.id;
            return ControlFlow::Break(());
        }
        bytes += weight(&record);
        if span.contains(key) && options.pass(&record) {
            let needs_previous = options.prev_kv() && !is_creation(&record);
            let previous_len = match needs_previous
                .then(|| previous(history, &record))
                .transpose()
            {
                Ok(pair) => pair.flatten().map(|pair| pair.encoded_len()),
                Err(failure) => {
                    result = Err(failure);
                    return ControlFlow::Break(());
                }
            };
            bytes += previous_len.unwrap_or(0);
            measurement.events = Some(EventRange::extended(
                measurement.events,
                &record,
                previous_len,
            ));
        }
        ControlFlow::Continue(())
    })?;
    result.map(|()| measurement)
}

/// Returns whether the change created its key. Then there is no previous pair, even if the key was deleted earlier in
/// the same revision.
pub(crate) fn is_creation(record: &Record) -> bool {
    !record.is_delete()
        && record
            .pair()
            .is_ok_and(|pair| pair.create_revision == pair.mod_revision)
}

/// Reads the previous key-value pairs of changes until there are `enough` bytes, optionally in whole revisions. Beyond
/// the first piece of a response only the sizes are returned, since a large response is encoded piece by piece.
fn read_prev_kvs<'r>(
    history: &dyn HistoryView,
    cache: &PrevKvCache,
    chunk: &Chunk,
    records: impl Iterator<Item = &'r Record>,
    enough: usize,
    whole_revisions: bool,
) -> Result<Vec<(ChangeId, PrevKv)>, ReadFailure> {
    let records: Vec<&Record> = records.collect();
    let mut found: Vec<(ChangeId, PrevKv)> = Vec::new();
    let mut bytes = 0;
    let mut ahead = Vec::new().into_iter();
    for (at, record) in records.iter().enumerate() {
        let may_end = !whole_revisions
            || found
                .last()
                .is_none_or(|(last, _)| last.revision != record.id.revision);
        if bytes >= enough && may_end && !found.is_empty() {
            break;
        }
        // Set if only the size is needed.
        let size = (bytes > enough + PIECE_BYTES).then(|| chunk.prev_size(record));
        if let Some(size @ 1..) = size.map(|size| size.load(Relaxed) as usize)
            && ensure_kept(history, record.id.revision).is_ok()
        {
            ahead.next();
            bytes += size;
            found.push((record.id, PrevKv::Size(size)));
            continue;
        }
        let cached = cache.get(record.id);
        // The first few pairs tell how large the others will be.
        if cached.is_none() && ahead.len() == 0 && at >= FEW_PAIRS {
            let room = if bytes < enough {
                enough - bytes
            } else {
                enough
            };
            let count = (room / (bytes / at).max(1) + 1)
                .min(records.len() - at)
                .min(MAX_PAIRS_TOGETHER);
            if count > FEW_PAIRS {
                ahead = history
                    .pairs_before(&records[at..at + count], 2 * room)?
                    .into_iter();
            }
        }
        let pair = match ahead.next().flatten().or(cached) {
            _ if is_creation(record) => None,
            Some(pair) => Some(pair),
            None => previous(history, record)?.map(|pair| pair.encode_to_vec().into()),
        };
        let prev_kv = match (pair, size) {
            (None, _) => PrevKv::Absent,
            (Some(pair), None) => {
                cache.insert(record.id, pair.clone());
                PrevKv::Pair(pair)
            }
            (Some(pair), Some(size)) => {
                size.store(pair.len() as u32, Relaxed);
                PrevKv::Size(pair.len())
            }
        };
        bytes += prev_kv.pair_len().unwrap_or(0);
        found.push((record.id, prev_kv));
    }
    Ok(found)
}

/// Returns the state of a key before a change. Fails rather than reporting a missing pair as "didn't exist".
fn previous(history: &dyn HistoryView, record: &Record) -> Result<Option<KeyValue>, ReadFailure> {
    let found = history.pair_before(record);
    if ensure_kept(history, record.id.revision).is_ok() {
        return Ok(found?);
    }
    // Below the compacted revision the pair may be gone. It did exist, or the change would have created the key.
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

    use stentor_proto::KeyInterval;
    use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;
    use crate::tests::{empty_store, put_key};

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
        let read = || {
            measure(
                &store.view(),
                measurement,
                (&span, Options::default()),
                change,
                1_000,
            )
        };
        assert!(matches!(read(), Err(ReadFailure::Failed(why)) if why.contains("replaced")));
        put_key(&store, "k", 0);
        assert!(read().unwrap().events.is_some());
    }

    #[test]
    fn previous_pairs_are_read_until_there_are_enough() {
        let store = empty_store();
        for n in 0..40 {
            let value = vec![0; 10_000].into();
            store
                .put(PutRequest {
                    key: format!("k{n:02}").into(),
                    value,
                    ..Default::default()
                })
                .unwrap();
        }
        let first = store.view().revision().next();
        for n in 0..10 {
            store
                .delete_range(DeleteRangeRequest {
                    key: format!("k{n:02}").into(),
                    ..Default::default()
                })
                .unwrap();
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
        let chunk = Chunk::new(first, view.revision(), records.clone().into());
        let read = |from: usize, whole_revisions| {
            let found = read_prev_kvs(
                &view,
                &PrevKvCache::new(0),
                &chunk,
                records[from..].iter(),
                32_000,
                whole_revisions,
            )
            .unwrap();
            let kept = found
                .iter()
                .filter(|(_, prev_kv)| matches!(prev_kv, PrevKv::Pair(_)))
                .count();
            (found.len(), kept)
        };
        assert_eq!((read(0, true), read(0, false)), ((4, 4), (4, 4)));
        // The last revision has 30 changes: all are measured, but only as many kept as the first piece needs.
        assert_eq!((read(10, true), read(10, false)), ((30, 8), (4, 4)));
        assert_eq!(read(9, true), (31, 8));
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
        let chunk = Arc::new(Chunk::new(last, last, records));
        let watcher = Some(WatcherKey {
            slot: 0,
            generation: 0,
        });
        let request = Request::PrevKvs {
            watcher,
            chunk,
            positions: vec![0],
            enough: 1_000,
        };
        let read = Read {
            hub: hub.clone(),
            prev_kvs: hub.prev_kvs(),
            chunk_bytes: 1_000,
            origin: Origin::History,
            request: Box::new(request),
        };
        assert!(read.is_quick());

        let _other_read = hub.chunks.read_lock(last, None).lock();
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || drop(sender.send(read.run())));
        let done = receiver.recv_timeout(Duration::from_secs(20)).unwrap();
        assert!(matches!(done.found, Found::PrevKvs { result: Ok(pairs), .. } if pairs.len() == 1));
    }
}
