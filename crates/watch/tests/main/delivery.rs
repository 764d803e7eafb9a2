//! Examples of delivery: sizes, fairness, progress notifications, cancellation and failures.

use std::future::ready;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use prost::Message;
use stentor_checks::ledger::revision_of;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{ChangeId, Commit, Error, Observer as _, Record, Store};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_proto::mvccpb::KeyValue;
use stentor_watch::engine::{
    FillOutcome, HistoryProvider, HistoryRead, HistoryView, Hub, HubOptions, Outbox,
    StoreRevisions, StreamOptions, WatchStream,
};

use crate::connection::Connection;
use crate::model::{Write, txn_of};
use crate::requests::{from, key, range};
use crate::run::{Run, header_of, open};

fn all(run: &mut Run, client: usize) -> Vec<WatchResponse> {
    std::iter::from_fn(|| run.response(client)).collect()
}

#[test]
fn catching_up_packs_revisions_into_responses() {
    let mut run = Run::forgetful();
    let client = run.client();
    let value = "v".repeat(9_500);
    for _ in 0..10 {
        run.put("a", &value);
    }
    run.create(client, from(1, key("a")));
    let responses = all(&mut run, client);
    let counts: Vec<usize> = responses.iter().map(|r| r.events.len()).collect();
    assert_eq!(counts, [0, 3, 3, 3, 1]);
    // The revision in a header is below the next event, and equals the store's revision after the last event.
    let headers: Vec<i64> = responses.iter().map(header_of).collect();
    assert_eq!(headers, [11, 4, 7, 10, 11]);
}

/// An outbox that takes many responses at once. Only then do watchers share their encoded events.
#[derive(Default)]
struct Unlimited(Vec<Vec<u8>>);

impl Outbox for Unlimited {
    fn room(&self) -> usize {
        usize::MAX
    }

    fn begin(&mut self, len: usize) {
        self.0.push(Vec::with_capacity(len));
    }

    fn put(&mut self, bytes: &[u8]) {
        self.0.last_mut().unwrap().extend_from_slice(bytes);
    }
}

#[test]
fn watchers_of_the_same_key_get_previous_values_only_if_they_asked() {
    let mut run = Run::plain();
    let client = run.client();
    run.put("a", "old");
    let asked = [false, true, false];
    for prev_kv in asked {
        run.create(
            client,
            WatchCreateRequest {
                prev_kv,
                ..key("a")
            },
        );
    }
    run.drain_all();

    run.put("a", "new");
    let mut out = Unlimited::default();
    let next = run.clients[client].stream.fill(&mut out);
    assert!(matches!(next, FillOutcome::Idle));

    let mut responses: Vec<_> = out
        .0
        .iter()
        .map(|bytes| WatchResponse::decode(&bytes[..]).unwrap())
        .collect();
    responses.sort_by_key(|r| r.watch_id);
    let received: Vec<bool> = responses
        .iter()
        .map(|r| r.events[0].prev_kv.is_some())
        .collect();
    assert_eq!(received, asked);
}

#[test]
fn previous_values_count_towards_response_size() {
    let mut run = Run::forgetful();
    let client = run.client();
    let value = "v".repeat(9_500);
    for _ in 0..6 {
        run.put("a", &value);
    }
    run.create(
        client,
        WatchCreateRequest {
            prev_kv: true,
            ..from(1, key("a"))
        },
    );
    let counts: Vec<usize> = all(&mut run, client)
        .iter()
        .map(|r| r.events.len())
        .collect();
    assert_eq!(counts, [0, 2, 1, 1, 1, 1]);
}

/// A delete takes a few bytes, but the pairs it removed may take a gigabyte.
#[test]
fn large_previous_values_are_delivered_complete() {
    for (fragment, mut run) in [
        (false, Run::forgetful()),
        (true, Run::forgetful()),
        (false, Run::plain()),
    ] {
        let clients = [run.client(), run.client()];
        for n in 0..60 {
            run.put(&format!("a{n:02}"), &"v".repeat(30_000));
            run.put(
                &format!("b{n:02}"),
                &"w".repeat(if n < 30 { 100 } else { 90_000 }),
            );
        }

        run.create(
            clients[0],
            WatchCreateRequest {
                prev_kv: true,
                fragment,
                ..range("a", "c")
            },
        );
        run.drain_all();

        for n in 0..60 {
            run.delete(&format!("a{n:02}"));
        }
        // Deleted in a single revision.
        run.write(&[Write::Delete("b".into(), "c".into())]);
        run.put("b00", "again");

        // Deleted one by one. The watchers match one of the deletes, or all of them.
        for request in [range("b50", "b55"), key("b59"), range("a", "c")] {
            run.create(
                clients[1],
                WatchCreateRequest {
                    prev_kv: true,
                    fragment,
                    ..from(121, request)
                },
            );
        }

        run.drain_all();
        run.check(true).unwrap();
        assert_eq!(run.reached.previous, 2 * 120 + 5 + 1);
        assert_eq!(run.reached.fragments, if fragment { 2 } else { 0 });
    }
}

#[test]
fn large_revisions_are_sent_whole_or_in_fragments() {
    let big: Vec<Write> = (0..30)
        .map(|n| Write::Put(format!("k{n:02}"), "v".repeat(100_000)))
        .collect();
    for fragment in [false, true] {
        let mut run = Run::plain();
        let client = run.client();
        run.create(
            client,
            WatchCreateRequest {
                fragment,
                ..range("k", "l")
            },
        );
        run.create(
            client,
            WatchCreateRequest {
                fragment,
                ..key("k29")
            },
        );
        run.drain(client);

        run.write(&big);
        // Responses to requests wait until a started response is complete.
        let first = run.response(client).unwrap();
        run.create(client, key("new"));
        run.clients[client].stream.cancel(1);
        let rest = all(&mut run, client);

        assert_eq!(first.fragment, fragment);
        let parts = usize::from(fragment);
        assert!(
            rest[..parts]
                .iter()
                .all(|r| r.watch_id == first.watch_id && !r.fragment)
        );
        let events: usize = rest[..parts].iter().map(|r| r.events.len()).sum();
        assert_eq!(first.events.len() + events, 30);
        assert_eq!(
            rest[..parts].first().map_or(30, |_| first.events.len()),
            if fragment { 20 } else { 30 }
        );

        let headers: Vec<i64> = rest[..parts].iter().map(header_of).collect();
        assert!(headers.iter().all(|h| *h == header_of(&first)));
        assert!(rest[parts].created && rest[parts + 1].canceled);
        assert_eq!(rest.len(), parts + 2, "the cancelled one gets nothing");
    }
}

#[test]
fn unsynced_watchers_take_turns() {
    let mut run = Run::forgetful();
    let client = run.client();
    let value = "v".repeat(13_000);
    for _ in 0..12 {
        run.put("a", &value);
    }
    for _ in 0..3 {
        run.create(client, from(1, key("a")));
    }
    let turns: Vec<i64> = all(&mut run, client)
        .iter()
        .filter(|r| !r.events.is_empty())
        .map(|r| r.watch_id)
        .collect();
    assert_eq!(turns.len(), 18);
    assert!(turns.chunks(3).all(|turn| turn == [0, 1, 2]), "{turns:?}");
}

#[test]
fn unsynced_watchers_get_equal_shares_of_bytes() {
    let mut run = Run::forgetful();
    let client = run.client();
    for _ in 0..12 {
        for _ in 0..50 {
            run.put("small", &"v".repeat(10_000));
        }
        run.put("large", &"v".repeat(500_000));
    }
    run.create(client, from(1, key("small")));
    run.create(client, from(1, key("large")));

    let mut bytes = [0, 0];
    let mut other_at_end = None;
    while let Some(response) = run.response(client) {
        let values = response
            .events
            .iter()
            .filter_map(|event| event.kv.as_ref())
            .map(|kv| kv.value.len());
        bytes[response.watch_id as usize] += values.sum::<usize>();
        if bytes.contains(&6_000_000) {
            other_at_end.get_or_insert(bytes[0].min(bytes[1]));
        }
    }

    assert!(
        other_at_end.is_some_and(|bytes| bytes > 3_000_000),
        "{other_at_end:?} of 6,000,000 bytes"
    );
    // A watcher that has received everything doesn't slow down the others.
    assert_eq!(bytes, [6_000_000; 2]);
}

#[test]
fn live_events_do_not_wait_for_a_long_replay() {
    let mut run = Run::forgetful();
    let client = run.client();
    let value = "v".repeat(13_000);
    for _ in 0..40 {
        run.put("a", &value);
    }
    run.create(client, key("live"));
    run.create(client, from(1, key("a")));
    for _ in 0..3 {
        run.response(client);
    }
    run.put("live", "now");
    let soon: Vec<i64> = (0..2)
        .filter_map(|_| run.response(client))
        .map(|r| r.watch_id)
        .collect();
    assert!(soon.contains(&0), "{soon:?}");
}

#[test]
fn live_events_do_not_wait_for_the_backlog_of_a_busy_watcher() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(client, key("busy"));
    run.create(client, key("live"));
    run.drain(client);

    let value = "v".repeat(1_000);
    for _ in 0..3_000 {
        run.put("busy", &value);
    }
    let mut events = run.response(client).unwrap().events.len();
    run.put("live", "now");

    let mut bytes = 0;
    while let Some(response) = run
        .response(client)
        .filter(|response| response.watch_id == 0)
    {
        bytes += prost::Message::encoded_len(&response);
        events += response.events.len();
    }
    assert!(bytes <= 160 << 10, "{bytes} bytes of 3,000,000 came first");

    events += all(&mut run, client)
        .iter()
        .map(|response| response.events.len())
        .sum::<usize>();
    assert_eq!(events, 3_000);
    // The watcher is synced again.
    assert_eq!(run.hub.gauges().synced, 2);
}

/// A watcher that catches up must not wait for the undelivered events of other watchers.
#[test]
fn a_replay_does_not_wait_for_a_long_backlog() {
    let mut run = Run::plain();
    let client = run.client();
    run.put("a", "1");
    for _ in 0..100 {
        run.create(client, key("live"));
        assert!(run.response(client).unwrap().created);
    }

    let value = "v".repeat(1_000);
    for _ in 0..200 {
        run.put("live", &value);
    }
    run.create(client, from(1, key("a")));
    let soon: Vec<i64> = (0..6)
        .filter_map(|_| run.response(client))
        .map(|r| r.watch_id)
        .collect();
    assert_eq!(
        soon.iter().filter(|id| **id == 100).count(),
        2,
        "created, and its event: {soon:?}"
    );
}

#[test]
fn progress_requests_are_served_once_all_watchers_are_synced() {
    let mut run = Run::forgetful();
    let client = run.client();
    run.clients[client].stream.request_progress();
    assert!(run.response(client).is_none(), "there are no watchers");

    run.put("a", "1");
    run.create(client, from(1, key("a")));
    run.create(client, key("b"));
    for _ in 0..2 {
        run.response(client);
    }

    // Several requests while a watcher catches up get a single notification, after it has caught up.
    for _ in 0..3 {
        run.clients[client].stream.request_progress();
    }
    let responses = all(&mut run, client);
    assert_eq!(
        responses.iter().map(|r| r.watch_id).collect::<Vec<_>>(),
        [0, -1]
    );
    assert_eq!(header_of(&responses[1]), 2);
}

#[test]
fn progress_requests_wait_for_future_starts() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(client, from(4, key("a")));
    run.drain(client);
    run.clients[client].stream.request_progress();
    run.put("b", "at 2");
    assert!(run.response(client).is_none());
    run.put("b", "at 3");
    let progress = run.response(client).unwrap();
    assert_eq!((progress.watch_id, header_of(&progress)), (-1, 3));
    assert!(run.response(client).is_none());
}

#[test]
fn progress_requests_are_served_during_writes() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(client, key("a"));
    run.drain(client);
    run.put("a", "1");
    run.clients[client].stream.request_progress();
    let mut responses = Vec::new();
    while responses
        .last()
        .is_none_or(|r: &WatchResponse| r.watch_id != -1)
    {
        assert!(responses.len() < 10, "no progress notification");
        responses.extend(run.response(client));
        run.put("a", "more");
    }
    assert!(header_of(responses.last().unwrap()) >= 2);
}

#[test]
fn ticks_notify_idle_watchers() {
    let mut run = Run::plain();
    let client = run.client();
    let notified = |request| WatchCreateRequest {
        progress_notify: true,
        ..request
    };
    for request in [
        notified(key("busy")),
        notified(key("idle")),
        key("mute"),
        notified(from(9, key("future"))),
    ] {
        run.create(client, request);
    }
    run.drain(client);

    run.put("busy", "1");
    run.drain(client);
    run.clients[client].stream.tick();
    let progress = all(&mut run, client);
    assert_eq!(
        progress
            .iter()
            .map(|r| (r.watch_id, header_of(r)))
            .collect::<Vec<_>>(),
        [(1, 2)]
    );

    run.clients[client].stream.tick();
    let progress = all(&mut run, client);
    assert_eq!(
        progress
            .iter()
            .map(|r| (r.watch_id, header_of(r)))
            .collect::<Vec<_>>(),
        [(0, 2), (1, 2)]
    );

    // Several ticks while the client reads nothing cause a single notification.
    for _ in 0..5 {
        run.clients[client].stream.tick();
    }
    assert_eq!(all(&mut run, client).len(), 2);
}

#[test]
fn compaction_and_shutdown_notify_idle_watchers() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(
        client,
        WatchCreateRequest {
            progress_notify: true,
            ..key("idle")
        },
    );
    run.drain(client);

    for _ in 0..5 {
        run.put("other", "x");
    }
    run.compact(5);
    let progress = run.response(client).unwrap();
    assert_eq!((progress.watch_id, header_of(&progress)), (0, 6));
    assert!(run.response(client).is_none());

    run.clients[client].stream.stop();
    assert_eq!(all(&mut run, client).len(), 1);
}

#[test]
fn cancelled_watchers_get_nothing_more() {
    let mut run = Run::forgetful();
    let client = run.client();
    run.put("a", "1");
    // An unsynced watcher, and a watcher with events due.
    run.create(client, from(1, key("a")));
    run.create(client, key("a"));
    for _ in 0..2 {
        run.response(client);
    }

    run.put("a", "2");
    run.create(client, key("a"));
    run.clients[client].stream.cancel(0);
    run.clients[client].stream.cancel(1);
    run.clients[client].stream.cancel(1);

    let responses = all(&mut run, client);
    let seen: Vec<(i64, bool, i64)> = responses
        .iter()
        .map(|r| (r.watch_id, r.canceled, header_of(r)))
        .collect();
    assert_eq!(seen, [(2, false, 3), (0, true, 3), (1, true, 3)]);
    assert!(
        responses
            .iter()
            .all(|r| r.events.is_empty() && r.cancel_reason.is_empty())
    );
    assert!(run.clients[client].stream.len() == 1);
}

#[test]
fn unsent_replies_stop_further_requests() {
    let mut run = Run::plain();
    let client = run.client();
    let mut taken = 0;
    while run.clients[client].stream.accepts_requests() {
        run.create(client, key("a"));
        taken += 1;
        assert!(taken < 100);
    }
    run.drain(client);
    assert!(run.clients[client].stream.accepts_requests());
}

#[test]
fn watchers_that_filter_everything_are_not_woken() {
    let mut run = Run::forgetful();
    let client = run.client();
    run.put("a", "1");
    run.create(
        client,
        WatchCreateRequest {
            filters: vec![0, 1],
            ..from(1, key("a"))
        },
    );
    let cx = &mut Context::from_waker(Waker::noop());
    while run.clients[client].stream.poll_changed(cx).is_ready() {
        run.drain(client);
    }

    run.put("a", "2");
    assert!(run.clients[client].stream.poll_changed(cx).is_pending());
    run.clients[client].stream.request_progress();
    run.drain(client);
    assert_eq!((run.reached.stream_progress, run.reached.reads), (1, 0));

    run.compact(3);
    run.drain(client);
    run.check(true).unwrap();
    assert_eq!(run.clients[client].stream.len(), 1);
}

#[test]
fn installing_a_snapshot_leaves_no_gap() {
    let mut run = Run::plain();
    let client = run.client();
    run.put("a", "1");
    run.create(client, key("a"));
    run.create(client, from(6, key("a")));
    run.drain(client);

    // Meanwhile, a different member has continued.
    let other = Disk::new();
    let ahead = open(&other);
    for value in ["1", "2", "3", "4"] {
        let put = stentor_proto::etcdserverpb::PutRequest {
            key: "a".into(),
            value: value.into(),
            ..Default::default()
        };
        ahead.put(put).unwrap();
    }
    ahead.flush().unwrap();
    drop(ahead);

    run.store
        .replace(Arc::new(MemoryEngine::open(&other).unwrap()))
        .unwrap();

    let responses = all(&mut run, client);
    let revisions: Vec<i64> = responses
        .iter()
        .flat_map(|r| r.events.iter().map(revision_of))
        .collect();
    assert_eq!(revisions, [3, 4, 5]);
    assert!(
        responses.iter().all(|r| r.watch_id == 0),
        "the watcher of a future revision gets nothing"
    );
}

/// Puts the key `a`, without the model of a run.
fn put_a(store: &Store) {
    let put = Write::Put("a".into(), String::new());
    store.txn(txn_of(&[put])).unwrap();
}

/// Replaces a store by one in which `a` was put this many times.
fn replace(store: &Store, puts: usize) {
    let disk = Disk::new();
    let other = open(&disk);
    for _ in 0..puts {
        put_a(&other);
    }
    other.flush().unwrap();
    drop(other);

    let engine = MemoryEngine::open(&disk).unwrap();
    store.replace(Arc::new(engine)).unwrap();
}

/// Reads all responses, none of which may be a cancellation. Returns the revisions of their events.
fn event_revisions(stream: &mut WatchStream) -> Vec<i64> {
    let mut revisions = Vec::new();
    while let Some(response) = stream.next_response() {
        assert!(!response.canceled, "{response:?}");
        revisions.extend(response.events.iter().map(revision_of));
    }
    assert_eq!(stream.error(), None);
    revisions
}

/// Opens a stream with a watcher of `a` from revision 2 on, and returns it with its first read.
fn reading_stream(hub: &Arc<Hub>) -> (WatchStream, HistoryRead) {
    let mut stream = WatchStream::open(hub, StreamOptions::default());
    stream.create(from(2, key("a")));
    assert!(stream.next_response().unwrap().created);

    let FillOutcome::Read(read) = stream.fill(Connection::default().open()) else {
        panic!("the watcher needs no history");
    };
    (stream, read)
}

#[test]
fn an_older_store_repeats_no_revision_to_a_synced_watcher() {
    let mut run = Run::plain();
    let mut stream = WatchStream::open(&run.hub, StreamOptions::default());
    stream.create(key("a"));
    run.put("a", "");
    run.put("a", "");
    assert_eq!(event_revisions(&mut stream), [2, 3]);

    replace(&run.store, 0);
    for expected in [vec![], vec![], vec![4]] {
        put_a(&run.store);
        assert_eq!(event_revisions(&mut stream), expected);
    }
}

#[test]
fn a_synced_watcher_passes_revisions_without_changes_after_an_older_store() {
    let mut run = Run::plain();
    let mut stream = WatchStream::open(&run.hub, StreamOptions::default());
    stream.create(key("a"));
    run.put("a", "");
    run.put("a", "");
    assert_eq!(event_revisions(&mut stream), [2, 3]);

    // The put notifies the stream, but only the empty revisions are new to it.
    replace(&run.store, 0);
    put_a(&run.store);
    run.hub.committed(&Commit {
        records: Arc::new([]),
        revision: Revision::new(5).unwrap(),
        compacted: None,
        skipped_to: Revision::ZERO,
        oldest_known_revision: Revision::ZERO,
        is_replacement: false,
        is_rewrite: false,
        large_deletes: Vec::new(),
    });
    assert!(event_revisions(&mut stream).is_empty());

    stream.request_progress();
    assert_eq!(header_of(&stream.next_response().unwrap()), 5);
}

#[test]
fn an_unsynced_watcher_waits_until_an_older_store_reaches_its_cursor() {
    let mut run = Run::forgetful();
    run.put("a", "");
    run.put("a", "");
    let (mut stream, read) = reading_stream(&run.hub);

    replace(&run.store, 0);
    stream.read_done(read.run());
    assert!(event_revisions(&mut stream).is_empty());

    let cx = &mut Context::from_waker(Waker::noop());
    for revision in 2..6 {
        put_a(&run.store);
        assert!(stream.poll_changed(cx).is_ready());
        assert_eq!(event_revisions(&mut stream), [revision]);
    }
}

/// The hub learns of a replacement a moment after history shows it.
#[test]
fn history_that_ends_early_is_not_read_again_until_the_hub_has_a_new_revision() {
    let store = open(&Disk::new());
    let tip = StoreRevisions {
        revision: Revision::new(9).unwrap(),
        compacted: None,
    };
    let hub = Hub::with_history(store.clone(), tip, HubOptions::default());
    let (mut stream, read) = reading_stream(&hub);

    stream.read_done(read.run());
    let outcome = stream.fill(Connection::default().open());
    assert!(matches!(outcome, FillOutcome::Idle));

    put_a(&store);
    install_snapshot(&hub, 2);
    assert_eq!(event_revisions(&mut stream), [2]);
}

#[test]
fn an_overtaken_watcher_gets_its_events_from_a_snapshot_that_still_has_them() {
    let mut run = Run::forgetful();
    for _ in 0..3 {
        run.put("a", "");
    }
    run.compact(4);
    let (mut stream, survey) = reading_stream(&run.hub);

    replace(&run.store, 4);
    stream.read_done(survey.run());
    assert_eq!(event_revisions(&mut stream), [2, 3, 4, 5]);
}

#[test]
fn an_awaited_response_needs_its_read_of_history_to_run() {
    for (can_run, expected) in [(true, Some(1)), (false, None)] {
        let mut run = Run::forgetful();
        run.put("a", "");
        let (mut stream, _) = reading_stream(&run.hub);
        stream.forget_read();

        let response = stream.response(|read| ready(can_run.then(|| read.run()).ok_or(())));
        let polled = pin!(response).poll(&mut Context::from_waker(Waker::noop()));
        let events = polled.map(|response| response.map(|response| response.events.len()));
        assert_eq!(events, Poll::Ready(expected));
    }
}

#[test]
fn an_awaited_response_may_take_several_turns() {
    const BYTES: usize = 42 << 20;
    let run = Run::plain();
    let mut stream = WatchStream::open(&run.hub, StreamOptions::default());
    stream.create(key("a"));
    assert!(stream.next_response().unwrap().created);

    let put = Write::Put("a".into(), "v".repeat(BYTES));
    run.store.txn(txn_of(&[put])).unwrap();

    let response = stream.response(|read| ready(Ok::<_, ()>(read.run())));
    let polled = pin!(response).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(Some(response)) = polled else {
        panic!("the response is not complete");
    };
    assert_eq!(response.events[0].kv.as_ref().unwrap().value.len(), BYTES);
}

#[test]
fn a_victim_that_is_overtaken_by_a_compaction_still_needs_its_revision() {
    let store = open(&Disk::new());
    put_a(&store);
    let hub = Hub::new(&store, HubOptions::default());
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(WatchCreateRequest {
        prev_kv: true,
        ..key("a")
    });
    assert!(stream.next_response().unwrap().created);

    put_a(&store);
    let FillOutcome::Read(read) = stream.fill(Connection::default().open()) else {
        panic!("the previous pair is in memory");
    };
    put_a(&store);
    store.compact(store.view().revision()).unwrap();
    store.finish_compactions().unwrap();
    stream.read_done(read.run());

    assert!(stream.has_unsynced());
    assert_eq!(stream.live_cursor(), Revision::new(3));
}

#[test]
fn a_new_key_behind_large_previous_values_has_none() {
    let hub_options = HubOptions {
        recent_bytes: 0,
        chunk_bytes: 10_000,
        ..HubOptions::default()
    };
    let stream_options = StreamOptions {
        response_bytes: 1_000,
        ..StreamOptions::default()
    };
    let mut run = Run::new(hub_options, stream_options);
    for key in ["a", "b", "d"] {
        run.put(key, &key.repeat(50_000));
    }
    run.write(&["a", "b", "c", "d"].map(|key| Write::Put(key.into(), String::new())));

    let client = run.client();
    let mut request = from(5, range("a", "e"));
    request.prev_kv = true;
    run.create(client, request);
    run.drain(client);

    run.check(true).unwrap();
    assert_eq!((run.reached.events, run.reached.previous), (4, 3));
}

/// A history that fails to read.
struct Unreadable;

impl HistoryProvider for Unreadable {
    fn view(&self) -> Box<dyn HistoryView> {
        Box::new(Unreadable)
    }
}

impl HistoryView for Unreadable {
    fn revision(&self) -> Revision {
        Revision::MAX
    }
    fn compacted(&self) -> Option<Revision> {
        None
    }
    fn changes(
        &self,
        _: ChangeId,
        _: Revision,
        _: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        Err(stentor_proto::EtcdError::Corrupt.into())
    }
    fn pair_before(&self, _: &Record) -> Result<Option<KeyValue>, Error> {
        Err(stentor_proto::EtcdError::Corrupt.into())
    }
}

/// Returns a hub at revision 9 whose history can't be read.
fn unreadable_hub() -> Arc<Hub> {
    let tip = StoreRevisions {
        revision: Revision::new(9).unwrap(),
        compacted: None,
    };
    Hub::with_history(Arc::new(Unreadable), tip, Default::default())
}

/// Reports that a snapshot has replaced the store. The revisions in between exist only in history.
fn install_snapshot(hub: &Hub, revision: i64) {
    hub.committed(&Commit {
        records: Arc::new([]),
        revision: Revision::new(revision).unwrap(),
        compacted: None,
        skipped_to: Revision::ZERO,
        oldest_known_revision: Revision::ZERO,
        is_replacement: true,
        is_rewrite: false,
        large_deletes: Vec::new(),
    });
}

#[test]
fn unreadable_history_cancels_with_the_reason() {
    let hub = unreadable_hub();
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(from(3, key("a")));
    stream.create(key("a"));

    let responses: Vec<WatchResponse> = std::iter::from_fn(|| stream.next_response()).collect();
    assert_eq!(responses.len(), 3);
    assert!(
        responses[2].canceled && responses[2].watch_id == 0 && responses[2].compact_revision == 0
    );
    assert_eq!(
        responses[2].cancel_reason,
        stentor_proto::EtcdError::Corrupt.text()
    );
    assert_eq!(
        stream.len(),
        1,
        "the other watcher does not need the history"
    );
}

#[test]
fn unreadable_history_cancels_only_the_watchers_that_need_it() {
    let hub = unreadable_hub();
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(key("a"));
    stream.create(from(40, key("a")));
    stream.create(from(60, key("a")));
    for _ in 0..3 {
        stream.next_response();
    }

    install_snapshot(&hub, 50);

    let canceled: Vec<(i64, String)> = std::iter::from_fn(|| stream.next_response())
        .map(|r| (r.watch_id, r.cancel_reason))
        .collect();
    let reason = stentor_proto::EtcdError::Corrupt.text().to_owned();
    assert_eq!(canceled, [(0, reason.clone()), (1, reason)]);
    assert_eq!(stream.len(), 1);
}

#[test]
fn unreadable_history_is_not_read_again_without_need() {
    let hub = unreadable_hub();
    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    stream.create(key("a"));
    assert!(stream.next_response().is_some_and(|r| r.created));

    install_snapshot(&hub, 50);
    assert!(stream.next_response().is_some_and(|r| r.canceled));
    assert!(stream.next_response().is_none() && stream.is_empty());
}

#[test]
fn created_responses_carry_the_revision_of_creation() {
    let mut run = Run::plain();
    let client = run.client();
    run.put("a", "1");
    run.create(client, from(2, key("a")));
    run.put("a", "2");
    run.drain(client);
    assert_eq!(
        (
            run.seen(client, 0).created_at,
            run.seen(client, 0).events.len()
        ),
        (2, 2)
    );
}
