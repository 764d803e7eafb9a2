use std::pin::{Pin, pin};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Barrier};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use futures_core::{FusedStream, Stream};
use stentor_mvcc::ChangeId;
use stentor_mvcc::engine::Family;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_proto::kv::LeaseId;

use crate::txn::{OpResult, delete, get, key, list, nested, put};
use crate::{Error, KeyRange, Prev, Result, Revision, Watch, WatchEvent, WatchableStore};

const TIMEOUT: Duration = Duration::from_secs(60);

fn store() -> WatchableStore {
    WatchableStore::in_memory().unwrap()
}

/// Opens a store without a cache of pairs, so that its reads reach the disk.
fn open(disk: &Disk) -> WatchableStore {
    let mut options = stentor_mvcc::Options::default();
    options.cache_bytes = 0;
    WatchableStore::on(MemoryEngine::open(disk).unwrap(), options).unwrap()
}

/// Damages the first change of a revision.
fn damage(disk: &Disk, revision: Revision) {
    disk.damage(Family::History, &ChangeId::from(revision).to_bytes());
}

struct Wakes(Sender<()>);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}

/// Polls a watch once. The receiver gets a message when the task is woken.
fn poll(watch: &mut Watch) -> (Poll<Option<Result<WatchEvent>>>, Receiver<()>) {
    let (sender, wakes) = mpsc::channel();
    let waker = Waker::from(Arc::new(Wakes(sender)));
    let polled = Pin::new(watch).poll_next(&mut Context::from_waker(&waker));
    (polled, wakes)
}

fn next(watch: &mut Watch) -> Result<WatchEvent> {
    watch.blocking_next_timeout(TIMEOUT).unwrap()
}

#[test]
fn keys_are_read_now_and_earlier() {
    let store = store();
    let first = store.put("a", "1").unwrap();
    let second = store.put("a", "2").unwrap();
    assert_eq!(store.get("a").unwrap().unwrap().value_str(), Some("2"));
    assert_eq!(
        store.get_at("a", first).unwrap().unwrap().value_str(),
        Some("1")
    );
    assert_eq!(store.get_at("a", Revision::ZERO).unwrap(), None);
    assert!(
        matches!(store.get_at("a", second.next()), Err(Error::FutureRevision { current }) if current == second)
    );

    store
        .txn()
        .then_all((0..1000).map(|n| put(format!("b/{n}"), "")))
        .commit()
        .unwrap();
    let range = || KeyRange::prefix("b/");
    let listed = store.list(range()).unwrap();
    let scan = store.scan(range());
    assert_eq!(
        (
            store.count(range()).unwrap(),
            store.delete_range(range()).unwrap().count
        ),
        (1000, 1000)
    );
    assert_eq!(
        scan.collect::<Result<Vec<_>>>().unwrap(),
        listed.into_pairs()
    );

    assert!(matches!(store.put("", ""), Err(Error::InvalidArgument(_))));
    assert!(matches!(
        store.delete_range(KeyRange::interval("b", "")),
        Err(Error::InvalidArgument(_))
    ));
    assert!(matches!(
        next(&mut store.watch(KeyRange::key(""))),
        Err(Error::InvalidArgument(_))
    ));
}

#[test]
fn a_scan_of_more_keys_needs_no_more_memory() {
    let peak_bytes = |keys: usize| {
        let store = store();
        store
            .txn()
            .then_all((0..keys).map(|n| put(format!("{n:04}"), "")))
            .commit()
            .unwrap();
        let scan = || assert_eq!(store.scan(KeyRange::all()).count(), keys);
        // The engine in memory allocates a reference count for each value when it is first shared.
        scan();
        allocation_counter::measure(scan).bytes_max
    };
    let few = peak_bytes(1_000);
    let many = peak_bytes(8_000);
    assert!(many < 2 * few, "{many} bytes for many keys, {few} for few");
}

#[test]
fn a_segment_excludes_the_keys_between_its_parts() {
    let store = store();
    let segment = || KeyRange::segment("a");
    let watch = store.watch(segment());

    // Enough for a page of the scan to have no key of the segment.
    let others = (0..600).map(|n| put(format!("a-{n}"), ""));
    store
        .txn()
        .then(put("a", ""))
        .then_all(others)
        .then(put("a/b", ""))
        .commit()
        .unwrap();

    let pairs = ["a", "a/b"].map(|key| store.get(key).unwrap().unwrap());
    assert_eq!(store.list(segment()).unwrap().pairs(), pairs);
    assert_eq!(
        store.scan(segment()).collect::<Result<Vec<_>>>().unwrap(),
        pairs
    );

    let mut watch = watch.until_now();
    let watched: Vec<_> = std::iter::from_fn(|| watch.blocking_next())
        .map(|event| event.unwrap().into_kv())
        .collect();
    assert_eq!(watched, pairs);

    assert_eq!(store.count(segment()).unwrap(), 2);
    assert_eq!(store.delete_range(segment()).unwrap().count, 2);
    assert_eq!(store.count(KeyRange::all()).unwrap(), 600);
}

#[test]
fn a_lease_is_refused_in_any_branch() {
    let store = store();
    let leased = || put("a", "").lease(LeaseId::new(7).unwrap());
    let txn = || store.txn().when(key("b").is_missing()).then(put("b", ""));
    for txn in [
        txn().then(leased()),
        txn().or_else(leased()),
        txn().then(nested().then(leased())),
    ] {
        assert!(
            matches!(txn.commit(), Err(Error::InvalidArgument(why)) if why.contains("no leases"))
        );
    }
    assert_eq!(store.count(KeyRange::all()).unwrap(), 0);
}

#[test]
fn transactions_take_one_branch() {
    let store = store();
    let seen = store.put("a", "1").unwrap();
    let txn = store
        .txn()
        .when(key("a").mod_revision().eq(seen))
        .when(key("a").value().lt("2"));
    let txn = txn
        .when(key("b").is_missing())
        .then(delete("a"))
        .then(put("b", "1"))
        .or_else(get("b"));

    let moved = txn.clone().commit().unwrap().done().unwrap();
    assert_eq!(moved.revision, seen.next());
    assert!(matches!(
        &moved.results[..],
        [OpResult::Delete { count: 1, prev, .. }, OpResult::Put(None)] if prev.is_empty()
    ));

    let again = txn.or_else(list(KeyRange::all())).commit().unwrap();
    assert!(!again.is_done());
    let again = again.into_inner();
    assert!(matches!(
        again.results[1],
        OpResult::List { more: false, .. }
    ));
    assert_eq!(again.results[1].pairs(), [again.pair(0).unwrap().clone()]);

    assert!(matches!(
        store.txn().then(put("a", "")).then(put("a", "")).commit(),
        Err(Error::InvalidArgument(_))
    ));
}

#[test]
fn the_position_passes_only_complete_revisions() {
    let store = store();
    let before = store.put("a", "old").unwrap();
    let mut watch = store.watch(KeyRange::interval("a", "c")).prev_kv();
    let both = store
        .txn()
        .then(delete("a"))
        .then(put("b", ""))
        .commit()
        .unwrap()
        .revision;

    let deleted = next(&mut watch).unwrap();
    assert!(
        deleted.is_delete() && matches!(deleted.prev(), Prev::Value(pair) if pair.value() == "old")
    );
    assert_eq!(watch.position(), before);
    assert!(next(&mut watch).unwrap().is_put());
    assert_eq!(watch.position(), both);

    // A compaction of other keys' changes ends neither this watch nor one that has never been polled.
    let mut unpolled = store.watch(KeyRange::key("a"));
    store.put("z", "").unwrap();
    let last = store.put("z", "").unwrap();
    store.compact(last).unwrap();
    assert!(matches!(
        watch.blocking_next_timeout(Duration::ZERO),
        Some(Err(Error::DeadlineExceeded))
    ));
    assert_eq!(watch.position(), last);

    let later = store.put("a", "").unwrap();
    assert_eq!(
        (
            next(&mut watch).unwrap().revision(),
            next(&mut unpolled).unwrap().revision()
        ),
        (later, later)
    );
}

#[test]
fn watches_that_are_cancelled_while_they_read_history_lose_nothing() {
    let disk = Disk::new();
    let store = open(&disk);
    // Each revision is sent in several pieces.
    for _ in 0..20 {
        store
            .txn()
            .then_all((0..10).map(|n| put(n.to_string(), [0; 20_000])))
            .commit()
            .unwrap();
    }

    drop(store);
    let store = open(&disk);
    let mut watch = store
        .watch(KeyRange::all())
        .from(Revision::ZERO)
        .prev_kv()
        .until_now();
    store.put("too late", "").unwrap();

    let mut seen = Vec::new();
    let begun = Instant::now();
    loop {
        // Each future is polled once and dropped.
        match pin!(watch.next()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(event)) => {
                seen.push(event.map(|event| (event.revision().get(), event.kv().key().clone())))
            }
            Poll::Ready(None) => break,
            Poll::Pending => thread::yield_now(),
        }
        assert!(begun.elapsed() < TIMEOUT);
    }

    let expected =
        (2..22).flat_map(|revision| (0..10).map(move |n| (revision, n.to_string().into())));
    assert_eq!(
        seen.into_iter().collect::<Result<Vec<_>>>().unwrap(),
        expected.collect::<Vec<(i64, bytes::Bytes)>>()
    );
}

#[test]
fn slow_and_fast_watches_see_all_concurrent_writes() {
    let store = store();
    let slow = store.watch(KeyRange::all());
    let fast = store.watch(KeyRange::all());

    thread::scope(|scope| {
        scope.spawn(|| expect_revisions(fast, 2..2002));
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..500 {
                    store.put("k", "v").unwrap();
                }
            });
        }
    });
    expect_revisions(slow, 2..2002);
}

fn expect_revisions(mut watch: Watch, revisions: std::ops::Range<i64>) {
    for revision in revisions {
        assert_eq!(next(&mut watch).unwrap().revision().get(), revision);
    }
}

#[test]
fn compaction_ends_older_watches_and_reclaims_space() {
    let store = store();
    let first = store.put("k", [0; 1000]).unwrap();
    store.put("k", "").unwrap();
    let last = store.put("k", "").unwrap();
    store.compact(last).unwrap();

    let mut watch = store.watch(KeyRange::all()).from(first);
    assert!(
        matches!(next(&mut watch), Err(Error::Compacted { compact_revision }) if compact_revision == last)
    );
    assert!(watch.blocking_next().is_none());

    assert!(
        matches!(store.get_at("k", first), Err(Error::Compacted { compact_revision }) if compact_revision == last)
    );
    assert!(matches!(
        next(&mut store.watch(KeyRange::all()).after(last.next())),
        Err(Error::FutureRevision { .. })
    ));

    let begun = Instant::now();
    while store.0.store.view().logical_bytes() >= 1000 {
        assert!(begun.elapsed() < TIMEOUT);
        thread::yield_now();
    }
}

#[test]
fn closing_ends_watches_and_threads() {
    let store = store();
    let core = Arc::downgrade(&store.0.store);
    let mut watch = store.watch(KeyRange::all());
    let _unpolled = store.watch(KeyRange::all());
    let waiting = thread::spawn(move || (next(&mut watch), watch));
    drop(store);
    assert_eq!(core.strong_count(), 0);
    assert!(matches!(waiting.join().unwrap().0, Err(Error::Closed)));
}

#[test]
fn closing_wakes_a_waiting_task() {
    let store = store();
    let mut watch = store.watch(KeyRange::all());
    let (polled, wakes) = poll(&mut watch);
    assert!(polled.is_pending() && !watch.is_terminated());
    assert!(wakes.try_recv().is_err());

    drop(store);
    assert!(wakes.try_recv().is_ok());
    assert!(matches!(next(&mut watch), Err(Error::Closed)));
    assert!(watch.is_terminated());
}

/// Holds up the thread that wakes it, until the test arrives at the barrier too.
struct BlockingWake(Barrier);

impl Wake for BlockingWake {
    fn wake(self: Arc<Self>) {
        self.0.wait();
    }
}

#[test]
fn the_reads_of_other_watches_go_on_after_one_is_dropped_with_its_read_in_the_queue() {
    let disk = Disk::new();
    let store = open(&disk);
    let revisions = ["a", "b", "c"].map(|key| store.put(key, "").unwrap());
    drop(store);

    let store = open(&disk);
    let [mut first, mut dropped, mut last] =
        revisions.map(|revision| store.watch(KeyRange::all()).from(revision));

    // The thread that reads stays in the waker of this watch, so the next read waits in the queue.
    let blocking = Arc::new(BlockingWake(Barrier::new(2)));
    let waker = Waker::from(blocking.clone());
    let polled = Pin::new(&mut last).poll_next(&mut Context::from_waker(&waker));
    assert!(polled.is_pending());

    let (polled, wakes) = poll(&mut dropped);
    drop(dropped);
    blocking.0.wait();
    assert!(polled.is_pending());

    assert_eq!(next(&mut first).unwrap().revision(), revisions[0]);
    assert_eq!(next(&mut last).unwrap().revision(), revisions[2]);
    assert!(wakes.try_recv().is_err());
}

#[test]
fn a_watch_yields_to_other_tasks_during_a_huge_response() {
    const BYTES: usize = 42 << 20;
    let store = store();
    let mut watch = store.watch(KeyRange::all());
    assert!(poll(&mut watch).0.is_pending());
    store.put("k", vec![0; BYTES]).unwrap();

    let (polled, wakes) = poll(&mut watch);
    assert!(polled.is_pending());
    assert!(wakes.try_recv().is_ok());
    assert_eq!(next(&mut watch).unwrap().kv().value().len(), BYTES);
}

#[test]
fn a_watch_continues_where_its_list_ends() {
    let store = store();
    let listed = store.put("a", "").unwrap();
    let (listing, mut watch) = store.list_then_watch(KeyRange::all()).unwrap();
    assert_eq!(listing.pairs(), [store.get("a").unwrap().unwrap()]);

    assert_eq!(store.delete("missing").unwrap().count, 0);
    assert_eq!(store.delete("a").unwrap().count, 1);

    let event = next(&mut watch).unwrap();
    assert!(event.is_delete());
    assert_eq!(event.revision(), listed.next());
}

#[test]
fn all_conditions_of_a_transaction_must_hold() {
    let store = store();
    store.put("taken", "").unwrap();

    for (names, is_done, count) in [(["b", "taken"], false, 1), (["b", "c"], true, 3)] {
        let outcome = store
            .txn()
            .when(key("a").is_missing())
            .when_all(names.map(|name| key(name).is_missing()))
            .then_all(names.map(|name| put(name, "")))
            .commit()
            .unwrap();
        assert_eq!(outcome.is_done(), is_done);
        assert_eq!(store.count(KeyRange::all()).unwrap(), count);
    }
}

#[test]
fn invalid_requests_are_refused_with_the_reason() {
    let store = store();
    let too_many = store.txn().then_all((0..10_001).map(|_| get("a")));
    let without_value = store.txn().then(put("a", "").ignore_value());
    let sorted_segment = store
        .txn()
        .then(list(KeyRange::segment("a")).oldest_first());
    let mut empty = store.watch(KeyRange::interval("b", "b"));
    let mut inverted = store.scan(KeyRange::interval("b", "a"));

    for (error, reason) in [
        (too_many.commit().err(), "too many operations"),
        (without_value.commit().err(), "a missing key"),
        (sorted_segment.commit().err(), "a segment is two ranges"),
        (next(&mut empty).err(), "the range is empty"),
        (inverted.next().unwrap().err(), "ends before it begins"),
    ] {
        assert!(
            matches!(error, Some(Error::InvalidArgument(why)) if why.contains(reason)),
            "{error:?}"
        );
    }
    assert!(inverted.next().is_none());
}

#[test]
fn only_revisions_that_the_store_has_can_be_compacted() {
    let store = store();
    let last = store.put("k", "").unwrap();
    store.compact(last).unwrap();

    assert!(matches!(store.compact(last), Err(Error::Compacted { .. })));
    assert!(matches!(
        store.compact(last.next()),
        Err(Error::FutureRevision { .. })
    ));
}

#[test]
fn damage_ends_scans_and_watches_with_an_error() {
    let disk = Disk::new();
    let revision = open(&disk).put("k", "").unwrap();
    let store = open(&disk);
    damage(&disk, revision);

    let scanned: Vec<_> = store.scan(KeyRange::all()).collect();
    assert!(matches!(scanned[..], [Err(Error::Storage(_))]));

    let mut watch = store.watch(KeyRange::all()).from(revision);
    assert!(matches!(next(&mut watch), Err(Error::Storage(_))));
    assert_eq!(watch.position(), revision.previous());
}

/// Deletes keys whose values take several reads, and interrupts a watch of that revision after `reads` of them. Returns
/// the error of the watch. `interrupt` gets the revision of the last put.
fn error_of_interrupted_watch(
    reads: usize,
    interrupt: impl FnOnce(&WatchableStore, &Disk, Revision),
) -> Error {
    let disk = Disk::new();
    let store = open(&disk);
    for n in 0..30 {
        store.put(format!("k{n:02}"), vec![0; 100_000]).unwrap();
    }
    let last_put = store.revision();
    store.delete_range(KeyRange::prefix("k")).unwrap();
    store.put("later", "").unwrap();

    drop(store);
    let store = open(&disk);
    let mut watch = store.watch(KeyRange::prefix("k")).after(last_put).prev_kv();
    for _ in 0..reads {
        let (polled, wakes) = poll(&mut watch);
        assert!(polled.is_pending());
        wakes.recv_timeout(TIMEOUT).unwrap();
    }

    interrupt(&store, &disk, last_put);
    let error = next(&mut watch).unwrap_err();
    assert_eq!(watch.position(), last_put);
    error
}

#[test]
fn a_compaction_before_or_within_a_response_ends_the_watch() {
    for reads in [1, 3] {
        let error = error_of_interrupted_watch(reads, |store, _, _| {
            store.compact(store.revision()).unwrap();
            store.0.store.finish_compactions().unwrap();
        });
        assert!(
            matches!(error, Error::Compacted { compact_revision } if compact_revision.get() == 33),
            "{error:?} after {reads} reads"
        );
    }
}

#[test]
fn damage_before_or_within_a_response_is_not_reported_as_a_compaction() {
    for reads in [1, 3] {
        let error = error_of_interrupted_watch(reads, |_, disk, last_put| damage(disk, last_put));
        assert!(
            matches!(error, Error::Storage(_)),
            "{error:?} after {reads} reads"
        );
    }
}

#[cfg(feature = "rocksdb")]
#[path = "../../examples/resume.rs"]
mod example;

#[cfg(feature = "rocksdb")]
#[test]
fn the_example_resumes_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = &directory.path().join("new/data");
    example::order(path, &["milk", "tea"]).unwrap();
    assert_eq!(
        example::bill(path).unwrap(),
        ["/invoices/2/orders/milk", "/invoices/2/orders/tea"]
    );
    assert!(example::bill(path).unwrap().is_empty());
    example::order(path, &["tea"]).unwrap();
    example::order(path, &["tea"]).unwrap();
    assert_eq!(
        example::bill(path).unwrap(),
        ["/invoices/4/orders/tea", "/invoices/5/orders/tea"]
    );
    assert_eq!(
        WatchableStore::open(path)
            .unwrap()
            .count(KeyRange::prefix("/invoices/"))
            .unwrap(),
        4
    );
}

#[cfg(feature = "rocksdb")]
#[test]
fn directories_of_others_are_refused() {
    use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};

    let directory = tempfile::tempdir().unwrap();
    let open = |name: &str| WatchableStore::open(directory.path().join(name));
    let store = open("own").unwrap();
    let _watch = store.watch(KeyRange::all());
    assert!(matches!(open("own"), Err(Error::InUse(_))));
    drop(store);
    open("own").unwrap();

    assert!(matches!(open(""), Err(Error::NotEmpty(_))));
    drop(RocksDbEngine::open(directory.path().join("server/store"), &Options::replayed()).unwrap());
    std::fs::write(directory.path().join("server/member"), "").unwrap();
    assert!(matches!(open("server"), Err(Error::OfServer(_))));
    assert!(matches!(open("server/store"), Err(Error::OfServer(_))));
    assert!(matches!(open("server/member"), Err(Error::Io { .. })));
}

#[cfg(feature = "rocksdb")]
#[test]
fn a_directory_with_a_damaged_format_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("FORMAT"), "nonsense").unwrap();

    let opened = WatchableStore::open(directory.path());
    assert!(matches!(opened, Err(Error::Storage(_))), "{opened:?}");
}
