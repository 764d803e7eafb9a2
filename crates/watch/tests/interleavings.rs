//! Explores thread interleavings of a writer, streams and the task that wakes them, using shuttle. No change may be
//! missed or delivered early, and no stream may sleep forever, which shuttle reports as a deadlock. Watchers overtaken
//! by compaction are cancelled, and replacing the store by a newer one leaves no gap.
//!
//! `cargo xtask test --ci` builds this file with `--cfg shuttle`. `STENTOR_SCHEDULES` sets the number of schedules,
//! `STENTOR_SEED` the first seed. A failing schedule is printed and can be repeated with `shuttle::replay`.
#![cfg(shuttle)]
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use shuttle::Runner;
use shuttle::future::block_on;
use shuttle::scheduler::RandomScheduler;
use shuttle::sync::atomic::AtomicI64;
use shuttle::thread;
use stentor_harness::settings;
use stentor_mvcc::{ChangeId, Commit, Error, Observer as _, Record};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::mvccpb::KeyValue;
use stentor_watch::engine::{
    HistoryProvider, HistoryView, Hub, HubOptions, StoreRevisions, StreamOptions, WatchStream,
};

/// The keys written by each commit. The first one gets revision 2.
const COMMITS: [&[&str]; 3] = [&["a"], &["b", "a"], &["a"]];
const NEWEST: i64 = 5;

/// Revision at which history is compacted: the revision of the second commit.
const COMPACTED: i64 = 4;

fn at(revision: i64) -> Revision {
    Revision::new(revision).unwrap()
}

fn record(revision: i64, key: &str) -> Record {
    let pair = KeyValue {
        key: key.to_owned().into(),
        create_revision: 1,
        mod_revision: revision,
        ..KeyValue::default()
    };
    Record::put(
        ChangeId {
            revision: at(revision),
            sub: 0,
        },
        0,
        None,
        &pair,
    )
}

fn commits() -> Vec<Commit> {
    let mut revision = 1;
    let mut commits = Vec::new();
    for keys in COMMITS {
        let mut records = Vec::new();
        for key in keys {
            revision += 1;
            records.push(record(revision, key));
        }

        commits.push(Commit {
            records: records.into(),
            revision: at(revision),
            compacted: None,
            skipped_to: Revision::ZERO,
            oldest_known_revision: Revision::ZERO,
            is_replacement: false,
            is_rewrite: false,
            large_deletes: Vec::new(),
        });
    }
    commits
}

/// The history that late watchers read, with its compacted revision (0 for none).
#[derive(Default)]
struct Written {
    compacted: AtomicI64,
}

impl HistoryProvider for Written {
    fn view(&self) -> Box<dyn HistoryView> {
        Box::new(Now {
            compacted: self.compacted.load(Ordering::SeqCst),
        })
    }
}

struct Now {
    compacted: i64,
}

impl HistoryView for Now {
    fn revision(&self) -> Revision {
        at(NEWEST)
    }

    fn compacted(&self) -> Option<Revision> {
        (self.compacted > 0).then(|| at(self.compacted))
    }

    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        for record in commits().iter().flat_map(|commit| commit.records.iter()) {
            if from <= record.id && record.id.revision <= to && take(record.clone()).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn pair_before(&self, _: &Record) -> Result<Option<KeyValue>, Error> {
        Ok(None)
    }
}

fn hub(recent_bytes: usize) -> Arc<Hub> {
    hub_over(Arc::default(), recent_bytes)
}

fn hub_over(history: Arc<Written>, recent_bytes: usize) -> Arc<Hub> {
    let tip = StoreRevisions {
        revision: at(1),
        compacted: None,
    };
    Hub::with_history(
        history,
        tip,
        HubOptions {
            recent_bytes,
            ..HubOptions::default()
        },
    )
}

fn report(hub: &Hub, commit: &Commit) {
    hub.committed(commit);
    hub.responded();
}

fn write(hub: &Hub) {
    for commit in &commits() {
        report(hub, commit);
    }
}

/// Moves the store to a revision without reporting a commit, as compaction or a received snapshot does.
fn move_to(hub: &Hub, history: &Written, revision: i64, compacted: Option<i64>) {
    history
        .compacted
        .store(compacted.unwrap_or(0), Ordering::SeqCst);
    report(
        hub,
        &Commit {
            records: Arc::new([]),
            revision: at(revision),
            compacted: compacted.map(at),
            skipped_to: Revision::ZERO,
            oldest_known_revision: Revision::ZERO,
            is_replacement: true,
            is_rewrite: false,
            large_deletes: Vec::new(),
        },
    );
}

fn request(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// Reads until the event of revision `until`. Returns the revisions of the created response and of the events.
async fn read_until(stream: &mut WatchStream, until: i64) -> (i64, Vec<i64>) {
    let mut created = 0;
    let mut events = Vec::new();
    while events.last() != Some(&until) {
        let Some(response) = stream.next_response() else {
            stream.changed().await;
            continue;
        };
        if response.created {
            created = response.header.unwrap().revision;
        }
        events.extend(
            response
                .events
                .iter()
                .map(|event| event.kv.as_ref().unwrap().mod_revision),
        );
    }
    (created, events)
}

/// Returns the revisions from `from` on that change the key `a`.
fn changes_of_a(from: i64) -> Vec<i64> {
    [2, 4, 5]
        .into_iter()
        .filter(|revision| *revision >= from)
        .collect()
}

/// Watches `a` from `start` (0 for now) and checks that each change arrives exactly once.
async fn watch_a(hub: Arc<Hub>, start: i64) {
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(request("a", start));
    let from = if start == 0 {
        let created = stream.next_response().unwrap();
        created.header.unwrap().revision + 1
    } else {
        start
    };

    let expected = changes_of_a(from);
    if let Some(last) = expected.last() {
        let (_, events) = read_until(&mut stream, *last).await;
        assert_eq!(events, expected, "from {from} on");
    }
    assert!(stream.next_response().is_none());
}

fn schedules() -> usize {
    settings::count("STENTOR_SCHEDULES", 1_000)
}

fn explore(scenario: impl Fn() + Send + Sync + 'static) {
    let scheduler = RandomScheduler::new_from_seed(settings::seed(1), schedules());
    Runner::new(scheduler, shuttle::Config::default()).run(scenario);
}

/// Result of a watch on `a`.
struct Seen {
    created: i64,
    events: Vec<i64>,
    /// The compacted revision with which the watcher was cancelled.
    compacted: Option<i64>,
}

/// Watches `a` from `start` (0 for now) and checks that each change arrives exactly once, or that the watcher is
/// cancelled because its next revision is below [`COMPACTED`].
async fn watch_beside_compaction(hub: Arc<Hub>, start: i64) -> Seen {
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(request("a", start));
    let created = stream.next_response().unwrap().header.unwrap().revision;
    let from = if start == 0 { created + 1 } else { start };
    let expected = changes_of_a(from);

    let mut seen = Seen {
        created,
        events: Vec::new(),
        compacted: None,
    };
    while seen.compacted.is_none() && seen.events.len() < expected.len() {
        let Some(response) = stream.next_response() else {
            stream.changed().await;
            continue;
        };
        seen.events.extend(
            response
                .events
                .iter()
                .map(|event| event.kv.as_ref().unwrap().mod_revision),
        );
        seen.compacted = response.canceled.then_some(response.compact_revision);
    }

    assert!(
        expected.starts_with(&seen.events),
        "{:?} from {from} on",
        seen.events
    );
    if let Some(compacted) = seen.compacted {
        assert_eq!(compacted, COMPACTED);
        let next = seen.events.last().map_or(from, |last| last + 1);
        assert!(
            next < COMPACTED,
            "cancelled after {:?} from {from} on",
            seen.events
        );
    }

    assert!(stream.next_response().is_none());
    assert_eq!(stream.is_empty(), seen.compacted.is_some());
    seen
}

/// Counts how many schedules reached a certain case.
#[derive(Clone, Default)]
struct Reached(Arc<AtomicUsize>);

impl Reached {
    fn count(&self, is_reached: bool) {
        self.0.fetch_add(usize::from(is_reached), Ordering::Relaxed);
    }

    /// Fails if no schedule reached the case, unless only few were run.
    fn assert(&self, what: &str) {
        assert!(
            schedules() < 10_000 || self.0.load(Ordering::Relaxed) > 0,
            "no schedule had {what}"
        );
    }
}

#[test]
fn only_watchers_overtaken_by_compaction_are_cancelled() {
    // Compaction can overtake a synced watcher only if its events are not in memory.
    for (recent_bytes, start) in [(0, 0), (0, 1), (1 << 20, 1)] {
        let (canceled, complete) = (Reached::default(), Reached::default());
        let counted = (canceled.clone(), complete.clone());

        explore(move || {
            let history = Arc::<Written>::default();
            let hub = hub_over(history.clone(), recent_bytes);
            let writer = thread::spawn({
                let hub = hub.clone();
                move || {
                    let [first, second, third] = &commits()[..] else {
                        panic!("other commits")
                    };
                    report(&hub, first);
                    report(&hub, second);
                    move_to(&hub, &history, COMPACTED, Some(COMPACTED));
                    report(
                        &hub,
                        &Commit {
                            compacted: Some(at(COMPACTED)),
                            ..third.clone()
                        },
                    );
                }
            });

            let seen = block_on(watch_beside_compaction(hub, start));
            writer.join().unwrap();

            counted.0.count(seen.compacted.is_some());
            counted
                .1
                .count(seen.created < COMPACTED && seen.compacted.is_none());
        });

        let options = format!("with {recent_bytes} bytes in memory, from {start} on");
        canceled.assert(&format!("a watcher that compaction overtook, {options}"));
        complete.assert(&format!("a watcher that was ahead of it, {options}"));
    }
}

#[test]
fn replacing_the_store_leaves_no_gap() {
    for (compacted, start) in [(None, 0), (None, 1), (Some(COMPACTED), 0)] {
        let reached = Reached::default();
        let counted = reached.clone();

        explore(move || {
            let history = Arc::<Written>::default();
            let hub = hub_over(history.clone(), 1 << 20);
            let writer = thread::spawn({
                let hub = hub.clone();
                move || {
                    let [first, _, third] = &commits()[..] else {
                        panic!("other commits")
                    };
                    report(&hub, first);
                    // Includes the second commit, which the hub was not notified of.
                    move_to(&hub, &history, COMPACTED, compacted);
                    report(
                        &hub,
                        &Commit {
                            compacted: compacted.map(at),
                            ..third.clone()
                        },
                    );
                }
            });

            let seen = block_on(watch_beside_compaction(hub, start));
            writer.join().unwrap();

            if compacted.is_some() {
                counted.count(seen.compacted.is_some());
            } else {
                assert_eq!(seen.compacted, None);
                counted.count(seen.created < COMPACTED && seen.events.contains(&COMPACTED));
            }
        });

        reached.assert(
            "a watcher that had to read the changes in between, or was cancelled because of them",
        );
    }
}

#[test]
fn watchers_created_during_writes_miss_nothing() {
    for start in [0, 1, 4, 5] {
        explore(move || {
            let hub = hub(1 << 20);
            let writer = spawn_writer(&hub);
            block_on(watch_a(hub, start));
            writer.join().unwrap();
        });
    }
}

#[test]
fn watchers_created_during_writes_miss_nothing_without_recent_commits() {
    explore(|| {
        let hub = hub(0);
        let writer = spawn_writer(&hub);
        block_on(watch_a(hub, 0));
        writer.join().unwrap();
    });
}

#[test]
fn closing_streams_does_not_disturb_wake_ups() {
    explore(|| {
        let hub = hub(1 << 20);
        let waking = shuttle::future::spawn(hub.clone().wake_streams());
        let readers: Vec<_> = (0..3)
            .map(|_| {
                let hub = hub.clone();
                thread::spawn(move || block_on(watch_a(hub, 0)))
            })
            .collect();
        let leaver = thread::spawn({
            let hub = hub.clone();
            move || {
                let mut stream = WatchStream::open(&hub, StreamOptions::default());
                stream.create(request("a", 0));
                stream.cancel(0);
                stream.create(request("b", 0));
            }
        });

        write(&hub);
        for reader in readers {
            reader.join().unwrap();
        }

        leaver.join().unwrap();
        waking.abort();
        assert_eq!(hub.gauges().streams, 0);
    });
}

#[test]
fn progress_at_a_future_revision_wakes_the_stream() {
    explore(|| {
        let hub = hub(1 << 20);
        let writer = spawn_writer(&hub);

        block_on(async {
            let mut stream = WatchStream::open(&hub, StreamOptions::default());
            stream.create(request("never written", NEWEST + 1));
            stream.request_progress();
            let mut progress = None;
            while progress.is_none() {
                match stream.next_response() {
                    Some(response) if response.watch_id == -1 => progress = response.header,
                    Some(_) => {}
                    None => stream.changed().await,
                }
            }
            assert_eq!(progress.unwrap().revision, NEWEST);
        });
        writer.join().unwrap();
    });
}

/// Opens streams that watch a range and never run, so that the range has a broadcast.
fn crowd(hub: &Arc<Hub>, request: &WatchCreateRequest, streams: usize) -> Vec<WatchStream> {
    let mut crowd = Vec::new();
    for _ in 0..streams {
        let mut stream = WatchStream::open(hub, StreamOptions::default());
        stream.create(request.clone());
        crowd.push(stream);
    }
    crowd
}

fn spawn_writer(hub: &Arc<Hub>) -> thread::JoinHandle<()> {
    let hub = hub.clone();
    thread::spawn(move || write(&hub))
}

#[test]
fn streams_that_share_a_broadcast_miss_nothing() {
    // With three others, the new watcher begins the broadcast.
    for (others, start) in [(3, 0), (4, 0), (4, 1)] {
        explore(move || {
            let hub = hub(1 << 20);
            let mut crowd = crowd(&hub, &request("a", 0), others);
            let writer = spawn_writer(&hub);
            let mut early = crowd.remove(0);
            let reader = thread::spawn(move || block_on(read_until(&mut early, NEWEST)).1);

            block_on(watch_a(hub, start));
            assert_eq!(reader.join().unwrap(), [2, 4, 5]);
            writer.join().unwrap();
            assert_eq!(block_on(read_until(&mut crowd[0], NEWEST)).1, [2, 4, 5]);
        });
    }
}

#[test]
fn the_last_stream_of_a_broadcast_misses_nothing() {
    explore(|| {
        let hub = hub(1 << 20);
        let mut crowd = crowd(&hub, &request("a", 0), 4);
        let mut last = crowd.remove(2);
        let writer = spawn_writer(&hub);
        drop(crowd);
        assert_eq!(block_on(read_until(&mut last, NEWEST)).1, [2, 4, 5]);
        writer.join().unwrap();
    });
}

/// The filter replaces a stream's intervals by a single one when they become too many.
#[test]
fn a_stream_that_moves_from_a_broadcast_to_a_wider_interval_misses_nothing() {
    fn interval(key: &str, end: &'static str) -> WatchCreateRequest {
        WatchCreateRequest {
            range_end: end.into(),
            ..request(key, 0)
        }
    }

    explore(|| {
        let hub = hub(1 << 20);
        let mut crowd = crowd(&hub, &interval("a", "az"), 4);
        for n in 1..64 {
            crowd[0].create(interval(&format!("x{n}"), "z"));
        }
        let writer = spawn_writer(&hub);
        // Give the writer a head start, since it has more steps to take.
        for _ in 0..16 {
            thread::yield_now();
        }
        crowd[0].create(interval("x", "z"));
        writer.join().unwrap();
        assert_eq!(block_on(read_until(&mut crowd[0], NEWEST)).1, [2, 4, 5]);
    });
}
