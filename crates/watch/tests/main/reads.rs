//! Counts how much history is read to catch up.

use std::future::ready;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use stentor_mvcc::engine::EngineError;
use stentor_mvcc::engine::memory::Disk;
use stentor_mvcc::{ChangeId, Error, Record, Store, View};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest};
use stentor_proto::mvccpb::KeyValue;
use stentor_watch::engine::{
    FanOut, FillOutcome, HistoryProvider, HistoryView, Hub, HubOptions, StoreRevisions,
    StreamError, StreamOptions, WatchStream,
};

use crate::connection::Connection;
use crate::model::{Write, txn_of};
use crate::requests::{from, key, range};
use crate::run::open;

/// A store that counts the changes read from it.
struct Counted {
    store: Arc<Store>,
    changes: Arc<AtomicUsize>,
    /// The number of previous pairs that each read has returned.
    pairs: Arc<Mutex<Vec<usize>>>,
}

impl Counted {
    fn new(store: Arc<Store>, changes: &Arc<AtomicUsize>) -> Counted {
        Counted {
            store,
            changes: changes.clone(),
            pairs: Arc::default(),
        }
    }
}

struct CountedView {
    view: View,
    changes: Arc<AtomicUsize>,
    pairs: Arc<Mutex<Vec<usize>>>,
}

impl HistoryProvider for Counted {
    fn view(&self) -> Box<dyn HistoryView> {
        Box::new(CountedView {
            view: self.store.view(),
            changes: self.changes.clone(),
            pairs: self.pairs.clone(),
        })
    }
}

impl HistoryView for CountedView {
    fn revision(&self) -> Revision {
        self.view.revision()
    }

    fn compacted(&self) -> Option<Revision> {
        self.view.compacted()
    }

    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        HistoryView::changes(&self.view, from, to, &mut |record| {
            self.changes.fetch_add(1, Ordering::Relaxed);
            take(record)
        })
    }

    fn pair_before(&self, change: &Record) -> Result<Option<KeyValue>, Error> {
        self.pairs.lock().unwrap().push(1);
        self.view
            .pair_at(change.key(), change.id.revision.previous())
    }

    fn pairs_before(
        &self,
        changes: &[&Record],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let pairs = self.view.pairs_before(changes, max_bytes)?;
        self.pairs
            .lock()
            .unwrap()
            .push(pairs.iter().flatten().count());
        Ok(pairs)
    }
}

fn put(store: &Store, key: &str) {
    let request = PutRequest {
        key: key.to_owned().into(),
        ..PutRequest::default()
    };
    store.put(request).unwrap();
}

/// Takes all pending responses, `room` bytes at a time. Returns the number of events.
fn take_all(stream: &mut WatchStream, room: usize) -> usize {
    let mut connection = Connection::of_room(room);
    let mut events = 0;
    loop {
        let next = stream.fill(connection.open());
        events += connection
            .take()
            .map_or(0, |response| response.events.len());
        match next {
            FillOutcome::Full | FillOutcome::More => {}
            FillOutcome::Read(read) => stream.read_done(read.run()),
            FillOutcome::Idle if !connection.has_moved() => break,
            FillOutcome::Idle => {}
            FillOutcome::Broken(error) => panic!("{error}"),
        }
    }
    events
}

/// Counts the changes read until ten watchers of a stream have caught up with `revisions` revisions, while their client
/// takes little at a time.
fn changes_read(revisions: usize) -> usize {
    const WATCHERS: usize = 10;
    let store = open(&Disk::new());
    for n in 0..revisions {
        put(&store, &format!("k{}", n % WATCHERS));
    }

    let tip = StoreRevisions {
        revision: store.view().revision(),
        compacted: None,
    };
    let changes = Arc::new(AtomicUsize::new(0));
    // Small chunks, so that many reads are needed.
    let options = HubOptions {
        chunk_bytes: 10_000,
        ..HubOptions::default()
    };
    let hub = Hub::with_history(Arc::new(Counted::new(store, &changes)), tip, options);

    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    for n in 0..WATCHERS {
        stream.create(from(1, key(&format!("k{n}"))));
    }
    assert_eq!(take_all(&mut stream, 1_000), revisions);
    changes.load(Ordering::Relaxed)
}

/// etcd issue 22264: each pass of catching up scanned history from the start, so ten times the history took a hundred
/// times the work.
#[test]
fn catching_up_reads_each_revision_once() {
    for revisions in [1_000, 10_000] {
        let read = changes_read(revisions);
        // The record at which a read ends is read again by the next one.
        assert!(
            (revisions..revisions + revisions / 20).contains(&read),
            "{read} changes for {revisions} revisions"
        );
    }
}

/// Read to outline it, to measure a response, and once more for the pieces of the response.
#[test]
fn revisions_larger_than_memory_are_read_a_few_times() {
    const KEYS: usize = 20_000;
    let store = open(&Disk::new());
    for n in 0..KEYS {
        put(&store, &format!("k{n:05}"));
    }
    let all = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    store.delete_range(all).unwrap();
    let deletion = store.view().revision();
    // The next change evicts it from memory.
    put(&store, "k");

    for (cache_bytes, fragment, most) in [(1 << 20, false, 3), (0, false, 5), (0, true, 8)] {
        let changes = Arc::new(AtomicUsize::new(0));
        let history = Counted::new(store.clone(), &changes);
        let options = HubOptions {
            recent_bytes: 0,
            cache_bytes,
            ..HubOptions::default()
        };
        let hub = Hub::with_history(
            Arc::new(history),
            StoreRevisions {
                revision: deletion.next(),
                compacted: None,
            },
            options,
        );

        let mut streams: Vec<_> = (0..3)
            .map(|_| {
                let options = StreamOptions {
                    fragment_bytes: 100_000,
                    ..StreamOptions::default()
                };
                let mut stream = WatchStream::open(&hub, options);
                let create = from(deletion.get(), range("k", "l"));
                stream.create(WatchCreateRequest { fragment, ..create });
                stream
            })
            .collect();

        for stream in &mut streams {
            assert_eq!(take_all(stream, 40_000), KEYS + 1);
        }
        let read = changes.load(Ordering::Relaxed);
        assert!(
            read <= most * streams.len() * KEYS,
            "{read} changes with {cache_bytes} bytes, fragments: {fragment}"
        );
    }
}

/// Returns a hub without memory for the deletion of `keys` keys, and the revision of that.
fn after_deletion(
    keys: usize,
    history: impl FnOnce(Arc<Store>) -> Arc<dyn HistoryProvider>,
) -> (Arc<Hub>, i64) {
    let store = open(&Disk::new());
    let puts: Vec<_> = (0..keys)
        .map(|n| Write::Put(format!("k{n:05}"), String::new()))
        .collect();
    store.write(|group| group.txn(&txn_of(&puts))).unwrap();
    store
        .txn(txn_of(&[Write::Delete("k".into(), "l".into())]))
        .unwrap();
    let revision = store.view().revision();

    let options = HubOptions {
        cache_bytes: 100_000,
        chunk_bytes: 100_000,
        ..HubOptions::default()
    };
    let tip = StoreRevisions {
        revision,
        compacted: None,
    };
    let hub = Hub::with_history(history(store), tip, options);
    (hub, revision.get())
}

#[test]
fn watchers_of_few_keys_read_little_of_a_large_revision() {
    const KEYS: usize = 20_000;
    let changes = Arc::new(AtomicUsize::new(0));
    let (hub, deletion) = after_deletion(KEYS, |store| Arc::new(Counted::new(store, &changes)));
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    for n in 0..50 {
        stream.create(from(deletion, key(&format!("k{:05}", n * 400 + 7))));
    }
    assert_eq!(take_all(&mut stream, 40_000), 50);
    let read = changes.load(Ordering::Relaxed);
    assert!(read < 2 * KEYS, "{read} changes");
}

/// Number of keys in [`pair_reads`].
const REPLACED: usize = 4_000;

/// Replaces keys with values of 1,000 bytes, and returns the reads of pairs for `watchers` that share the keys.
fn pair_reads(watchers: usize, replace: fn(String) -> Write) -> Vec<usize> {
    let store = open(&Disk::new());
    let keys: Vec<_> = (0..REPLACED)
        .map(|n| format!("{}/{n:04}", n % watchers))
        .collect();
    for key in &keys {
        let put = Write::Put(key.clone(), format!("{key:1000}"));
        store.txn(txn_of(&[put])).unwrap();
    }

    let first = store.view().revision().next().get();
    for key in keys.into_iter().rev() {
        store.txn(txn_of(&[replace(key)])).unwrap();
    }

    let tip = StoreRevisions {
        revision: store.view().revision(),
        compacted: None,
    };
    let history = Arc::new(Counted::new(store, &Arc::default()));
    let hub = Hub::with_history(history.clone(), tip, HubOptions::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    for n in 0..watchers {
        stream.create(WatchCreateRequest {
            prev_kv: true,
            ..from(first, range(&format!("{n}/"), &format!("{n}0")))
        });
    }

    let events = std::iter::from_fn(|| stream.next_response()).flat_map(|response| response.events);
    let right = events.filter(|event| {
        event
            .prev_kv
            .as_ref()
            .unwrap()
            .value
            .starts_with(&event.kv.as_ref().unwrap().key)
    });
    assert_eq!(right.count(), REPLACED);
    history.pairs.lock().unwrap().clone()
}

#[test]
fn previous_pairs_are_read_many_at_a_time() {
    let reads = pair_reads(1, |key| Write::Put(key, "x".repeat(1_000)));
    assert!(reads.len() < REPLACED / 20, "{reads:?}");
}

#[test]
fn watchers_stop_reading_ahead_when_they_displace_each_other() {
    let pairs: usize = pair_reads(8, |key| Write::Delete(key, String::new()))
        .iter()
        .sum();
    assert!(pairs < REPLACED * 2, "{pairs} pairs were read");
}

/// History in which every replaced value is the same, or can't be read.
#[derive(Clone)]
struct FakePrevious(View, Arc<Mutex<Result<Bytes, EngineError>>>);

impl FakePrevious {
    fn of(store: &Store, value: Result<Bytes, EngineError>) -> Arc<FakePrevious> {
        Arc::new(FakePrevious(store.view(), Arc::new(Mutex::new(value))))
    }
}

impl HistoryProvider for FakePrevious {
    fn view(&self) -> Box<dyn HistoryView> {
        Box::new(self.clone())
    }
}

impl HistoryView for FakePrevious {
    fn revision(&self) -> Revision {
        self.0.revision()
    }

    fn compacted(&self) -> Option<Revision> {
        None
    }

    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        HistoryView::changes(&self.0, from, to, take)
    }

    fn pair_before(&self, _: &Record) -> Result<Option<KeyValue>, Error> {
        Ok(Some(KeyValue {
            value: self.1.lock().unwrap().clone()?,
            ..KeyValue::default()
        }))
    }
}

/// Clients resume after the end of a stream, but not after a cancellation.
#[test]
fn a_read_error_that_may_pass_cancels_no_watcher() {
    let (hub, deletion) = after_deletion(1, |store| {
        FakePrevious::of(&store, Err(EngineError::TooManyFiles(String::new())))
    });
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(WatchCreateRequest {
        prev_kv: true,
        ..from(deletion, range("k", "l"))
    });
    assert!(std::iter::from_fn(|| stream.next_response()).all(|response| !response.canceled));
    assert!(matches!(
        stream.fill(Connection::default().open()),
        FillOutcome::Broken(StreamError::Storage)
    ));

    let response = stream.response(|read| ready(Ok::<_, ()>(read.run())));
    let polled = pin!(response).poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(polled, Poll::Ready(None));
}

#[test]
fn watchers_are_cancelled_if_a_revision_exceeds_the_largest_message() {
    let (hub, deletion) = after_deletion(1_100, |store| {
        FakePrevious::of(&store, Ok(vec![0; 4 << 20].into()))
    });
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(WatchCreateRequest {
        prev_kv: true,
        ..from(deletion, range("k", "l"))
    });
    stream.create(from(deletion, range("k", "l")));

    let responses: Vec<_> = std::iter::from_fn(|| stream.next_response())
        .filter(|r| !r.created)
        .collect();
    let [canceled, other] = &responses[..] else {
        panic!("{} responses", responses.len())
    };
    assert!(
        canceled.canceled && canceled.cancel_reason.contains("fragment"),
        "{canceled:?}"
    );
    assert_eq!(other.events.len(), 1_100);
}

#[test]
fn a_damaged_previous_pair_in_a_large_revision_cancels_its_watcher() {
    let (hub, deletion) = after_deletion(3_000, |store| {
        FakePrevious::of(&store, Err(EngineError::Corrupt("a pair".into())))
    });
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(WatchCreateRequest {
        prev_kv: true,
        ..from(deletion, range("k", "l"))
    });
    assert!(stream.next_response().unwrap().created);

    let response = stream.next_response().unwrap();
    assert!(response.canceled && response.events.is_empty());
    assert!(response.cancel_reason.contains("damaged"), "{response:?}");
}

/// Changes the previous values of a large response once it has begun. Returns the number of its events, or why the stream
/// has ended instead.
fn events_after_change_to(changed: &Result<Bytes, EngineError>) -> Result<usize, StreamError> {
    let value = Arc::new(Mutex::new(Ok(Bytes::from(vec![0; 50_000]))));
    let (hub, deletion) = after_deletion(50, |store| {
        Arc::new(FakePrevious(store.view(), value.clone()))
    });
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(WatchCreateRequest {
        prev_kv: true,
        ..from(deletion, range("k", "l"))
    });
    assert!(stream.next_response().unwrap().created);

    let mut connection = Connection::of_room(30_000);
    loop {
        match stream.fill(connection.open()) {
            FillOutcome::Read(read) => {
                // A stream may be woken during its read, and must not begin another.
                let outcome = stream.fill(connection.open());
                assert!(matches!(outcome, FillOutcome::Idle));
                stream.read_done(read.run());
            }
            FillOutcome::Broken(error) => return Err(error),
            FillOutcome::Full | FillOutcome::More | FillOutcome::Idle => {}
        }

        if let Some(response) = connection.take() {
            return Ok(response.events.len());
        }
        if !stream.is_between_responses() {
            *value.lock().unwrap() = changed.clone();
        }
    }
}

/// A response announces its length, so the client would misread everything after one that is longer or shorter.
#[test]
fn a_stream_ends_if_a_response_cannot_be_finished_as_it_was_announced() {
    let value = |bytes: usize| Ok(Bytes::from(vec![0; bytes]));
    for (changed, expected) in [
        (value(50_000), Ok(50)),
        (value(49_999), Err(StreamError::IncompleteResponse)),
        (value(50_001), Err(StreamError::IncompleteResponse)),
        (
            Err(EngineError::Io(String::new())),
            Err(StreamError::Storage),
        ),
    ] {
        assert_eq!(events_after_change_to(&changed), expected);
    }
}

#[test]
fn without_a_store_a_watcher_below_the_compacted_revision_is_cancelled() {
    let store = open(&Disk::new());
    put(&store, "busy");
    put(&store, "busy");
    let revision = store.view().revision();
    store.compact(revision).unwrap();

    let tip = StoreRevisions {
        revision,
        compacted: Some(revision),
    };
    let history = Arc::new(Counted::new(store, &Arc::default()));
    let hub = Hub::with_history(history, tip, HubOptions::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(from(2, key("quiet")));

    assert!(stream.next_response().unwrap().created);
    assert_eq!(stream.next_response().unwrap().compact_revision, 3);
}

#[test]
fn by_default_records_are_read_one_at_a_time() {
    let store = open(&Disk::new());
    for key in ["a", "b", "c"] {
        put(&store, key);
    }
    let history = Counted::new(store, &Arc::default()).view();

    let ids = [3, 4].map(|revision| ChangeId::from(Revision::new(revision).unwrap()));
    let records = history.records(&ids, usize::MAX).unwrap();
    assert!(records.iter().map(Record::key).eq([b"b"]));
}

#[test]
fn late_streams_share_their_previous_pairs() {
    const KEYS: usize = 100;
    let store = open(&Disk::new());
    for n in 0..2 * KEYS {
        put(&store, &format!("k{}", n % KEYS));
    }

    let tip = StoreRevisions {
        revision: store.view().revision(),
        compacted: None,
    };
    let history = Arc::new(Counted::new(store, &Arc::default()));
    let hub = Hub::with_history(history.clone(), tip, HubOptions::default());

    // Each stream starts before the previous one, so that it needs a chunk of its own.
    for missed in [KEYS - 2, KEYS - 1, KEYS] {
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        let start_revision = tip.revision.next().get() - missed as i64;
        stream.create(WatchCreateRequest {
            prev_kv: true,
            start_revision,
            ..range("k", "l")
        });
        assert_eq!(stream.live_cursor(), None, "a replay is no backlog");
        assert_eq!(take_all(&mut stream, 1 << 20), missed);
    }
    assert_eq!(history.pairs.lock().unwrap().iter().sum::<usize>(), KEYS);
}

#[test]
fn the_live_cursor_follows_a_watcher_that_has_fallen_behind() {
    for recent_bytes in [0, 1 << 20] {
        let store = open(&Disk::new());
        let hub = Hub::new(
            &store,
            HubOptions {
                recent_bytes,
                ..HubOptions::default()
            },
        );
        let mut stream = WatchStream::open(
            &hub,
            StreamOptions {
                response_bytes: 1,
                ..StreamOptions::default()
            },
        );
        stream.create(key("k"));
        assert!(stream.next_response().unwrap().created);

        for _ in 0..5 {
            put(&store, "k");
        }

        for next in 2..=7 {
            assert_eq!(stream.live_cursor().unwrap().get(), next);
            stream.next_response();
        }
    }
}

#[test]
fn the_fan_out_of_a_key_is_the_number_of_its_events() {
    const KEYS: [&str; 9] = ["a", "b", "b\0", "ba", "c", "d", "e", "y", "z"];
    let store = open(&Disk::new());
    let hub = Hub::new(&store, HubOptions::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    for watch in [
        key("b"),
        range("b", "c"),
        range("ba", "e"),
        range("y", "\0"),
    ] {
        for filters in [vec![], vec![0], vec![1], vec![1], vec![0, 1]] {
            stream.create(WatchCreateRequest {
                filters,
                ..watch.clone()
            });
        }
    }
    assert_eq!(
        stream.fan_out(usize::MAX),
        [],
        "no watcher has had an event"
    );

    let events = KEYS.map(|key| {
        put(&store, key);
        let puts = take_all(&mut stream, 1 << 20) as u64;
        store
            .delete_range(DeleteRangeRequest {
                key: key.into(),
                ..Default::default()
            })
            .unwrap();
        FanOut {
            puts,
            deletes: take_all(&mut stream, 1 << 20) as u64,
        }
    });

    let [unlimited, limited, without_room] = [usize::MAX, 20, 0].map(|max_bytes| {
        let parts = stream.fan_out(max_bytes);
        KEYS.map(|key| {
            parts
                .iter()
                .rfind(|(from, _)| *from <= key)
                .map_or(FanOut::default(), |(_, of)| *of)
        })
    });
    assert_eq!(unlimited, events);
    assert_eq!(
        limited.map(|of| of.puts),
        [0, 3, 0, 0, 0, 0, 0, 0, 0],
        "only the first range fits"
    );
    assert_eq!(without_room, [FanOut::default(); KEYS.len()]);
}

#[test]
fn a_watcher_that_is_catching_up_counts_towards_the_fan_out_before_its_first_event() {
    let store = open(&Disk::new());
    put(&store, "k");
    let hub = Hub::new(&store, HubOptions::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(from(2, range("k", "\0")));

    let fan_out = FanOut {
        puts: 1,
        deletes: 1,
    };
    assert_eq!(stream.fan_out(usize::MAX), [("k".into(), fan_out)]);
}

#[test]
fn only_the_first_stream_reads_the_pairs_of_a_large_delete_twice() {
    const KEYS: usize = 2_000;
    let store = open(&Disk::new());
    for n in 0..KEYS {
        store
            .put(PutRequest {
                key: format!("k{n}").into(),
                value: vec![0; 1_000].into(),
                ..Default::default()
            })
            .unwrap();
    }
    store
        .delete_range(DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: false,
        })
        .unwrap();

    let tip = StoreRevisions {
        revision: store.view().revision(),
        compacted: None,
    };
    let history = Arc::new(Counted::new(store, &Arc::default()));
    // The cache holds the deletes, but only a small part of their pairs.
    let hub = Hub::with_history(
        history.clone(),
        tip,
        HubOptions {
            cache_bytes: 1 << 20,
            ..HubOptions::default()
        },
    );

    for passes in [2, 1, 1] {
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        stream.create(WatchCreateRequest {
            prev_kv: true,
            start_revision: tip.revision.get(),
            ..range("k", "l")
        });
        assert_eq!(take_all(&mut stream, 16 << 10), KEYS);
        let read: usize = history.pairs.lock().unwrap().drain(..).sum();
        assert!(read.abs_diff(passes * KEYS) < KEYS / 3, "{read}");
    }
}

/// A read of a single pair takes several times as long for each pair.
#[test]
fn the_previous_pairs_of_a_delete_larger_than_memory_are_read_many_at_a_time() {
    const KEYS: usize = 5_000;
    let store = open(&Disk::new());
    let puts: Vec<_> = (0..KEYS)
        .map(|n| Write::Put(format!("k{n:04}"), "v".to_owned()))
        .collect();
    store.write(|group| group.txn(&txn_of(&puts))).unwrap();
    store
        .txn(txn_of(&[Write::Delete("k".into(), "l".into())]))
        .unwrap();

    let tip = StoreRevisions {
        revision: store.view().revision(),
        compacted: None,
    };
    let options = HubOptions {
        cache_bytes: 50_000,
        chunk_bytes: 20_000,
        ..HubOptions::default()
    };
    let history = Arc::new(Counted::new(store, &Arc::default()));
    let hub = Hub::with_history(history.clone(), tip, options);
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(WatchCreateRequest {
        prev_kv: true,
        ..from(tip.revision.get(), range("k", "l"))
    });

    assert_eq!(take_all(&mut stream, 16 << 10), KEYS);
    let reads = history.pairs.lock().unwrap().len();
    assert!(reads < KEYS / 10, "{reads} reads");
}
