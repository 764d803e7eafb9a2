//! Regression tests for known bugs of etcd's watch, named by issue number.

use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_watch::engine::HubOptions;

use crate::requests::{from, key, range};
use crate::run::{Run, header_of};

#[test]
fn etcd_14296_refusals_carry_no_watch_id() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(client, key("a"));
    run.drain(client);

    for request in [
        range("b", "a"),
        from(-1, key("a")),
        WatchCreateRequest {
            watch_id: 3,
            ..key("x")
        },
    ] {
        run.clients[client].stream.create(request.clone());
        let first = run.response(client).unwrap();
        let refused = if first.canceled {
            first
        } else {
            run.clients[client].stream.create(request);
            run.response(client).unwrap()
        };
        assert!(refused.canceled);
        assert_eq!(refused.watch_id, -1);
    }

    run.put("a", "still there");
    assert_eq!(run.response(client).unwrap().watch_id, 0);
}

#[test]
fn etcd_15220_progress_does_not_overtake_events() {
    let mut run = Run::plain();
    let client = run.client();
    for _ in 0..20 {
        run.create(client, key("a"));
    }
    run.drain(client);

    for n in 0..50 {
        run.put("a", &n.to_string());
        run.clients[client].stream.request_progress();
        for _ in 0..n % 25 {
            run.step(client);
        }
    }

    run.drain(client);
    assert!(run.reached.stream_progress > 5);
    run.check(true).unwrap();
}

#[test]
fn etcd_17529_hundreds_of_prev_kv_watchers_miss_nothing() {
    let mut run = Run::new(
        HubOptions {
            recent_bytes: 10_000,
            cache_bytes: 10_000,
            ..Default::default()
        },
        Default::default(),
    );

    let client = run.client();
    for n in 0..500 {
        run.create(
            client,
            WatchCreateRequest {
                prev_kv: true,
                ..key(&format!("k{}", n % 25))
            },
        );
    }
    run.drain(client);

    for n in 0..200 {
        run.put(&format!("k{}", n % 25), &"v".repeat(100));
        for _ in 0..15 {
            run.step(client);
        }
    }

    run.drain(client);
    assert_eq!(run.reached.events, 200 * 20);
    run.check(true).unwrap();
}

#[test]
fn etcd_17555_compaction_past_a_stalled_reader_is_reported() {
    for recent_bytes in [0, 1 << 20] {
        let mut run = Run::new(
            HubOptions {
                recent_bytes,
                cache_bytes: 0,
                ..Default::default()
            },
            Default::default(),
        );

        let client = run.client();
        for n in 0..2000 {
            run.create(
                client,
                WatchCreateRequest {
                    prev_kv: n % 2 == 0,
                    ..key("a")
                },
            );
        }
        run.drain(client);

        for n in 0..50 {
            run.put("a", &n.to_string());
        }
        run.compact(40);
        run.store.finish_compactions().unwrap();

        run.drain(client);
        // Either the events or the cancellation must have arrived.
        run.check(true).unwrap();
        if recent_bytes == 0 {
            assert_eq!(run.reached.compacted, 2000);
        } else {
            assert_eq!(
                run.reached.events,
                2000 * 50,
                "all of it is in memory, previous values too"
            );
        }
    }
}

#[test]
fn etcd_17557_replays_without_matches_get_progress() {
    let mut run = Run::forgetful();
    let client = run.client();
    run.put("b", "1");
    run.create(client, from(1, key("quiet")));
    run.clients[client].stream.request_progress();
    run.drain(client);
    assert_eq!((run.reached.events, run.reached.stream_progress), (0, 1));
}

#[test]
fn etcd_18089_deletes_at_the_compacted_revision_are_delivered() {
    let mut run = Run::forgetful();
    let client = run.client();
    run.put("a", "1");
    run.delete("a");
    run.compact(3);
    run.store.finish_compactions().unwrap();
    run.create(client, from(3, key("a")));
    run.drain(client);
    assert_eq!(run.reached.events, 1);
    run.check(true).unwrap();
}

#[test]
fn etcd_19179_watching_from_the_compacted_revision_misses_no_delete() {
    let mut run = Run::forgetful();
    let client = run.client();
    for key in ["a", "b", "c"] {
        run.put(key, "1");
    }
    run.delete("a");
    run.delete("b");
    run.compact(5);
    run.store.finish_compactions().unwrap();

    run.create(
        client,
        WatchCreateRequest {
            prev_kv: true,
            ..from(5, range("a", "d"))
        },
    );
    run.drain(client);
    assert_eq!((run.reached.events, run.reached.previous), (2, 2));
    run.check(true).unwrap();
}

#[test]
fn etcd_20221_future_starts_get_nothing_earlier() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(
        client,
        WatchCreateRequest {
            progress_notify: true,
            ..from(8, range("a", "z"))
        },
    );
    run.drain(client);

    for _ in 0..5 {
        run.put("a", "early");
        run.clients[client].stream.tick();
        run.clients[client].stream.request_progress();
        run.drain(client);
    }
    assert_eq!(
        (run.seen(client, 0).events.len(), run.seen(client, 0).noted),
        (0, 0)
    );

    for _ in 0..3 {
        run.put("a", "late");
    }
    run.drain(client);
    assert_eq!(run.seen(client, 0).revisions(), [8, 9]);
    run.check(true).unwrap();
}

#[test]
fn etcd_20262_idle_watchers_can_resume_after_compaction() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(
        client,
        WatchCreateRequest {
            progress_notify: true,
            ..key("quiet")
        },
    );
    run.drain(client);

    for _ in 0..20 {
        run.put("other", "x");
    }
    run.compact(20);
    run.drain(client);
    run.store.finish_compactions().unwrap();

    run.break_stream(client);
    run.put("quiet", "at last");
    run.drain(client);
    assert!(run.seen(client, 0).cancel.is_none());
    assert_eq!(run.seen(client, 0).events.len(), 1);
}

#[test]
fn etcd_20693_negative_starts_do_not_affect_other_watchers() {
    let mut run = Run::forgetful();
    let client = run.client();
    for _ in 0..10 {
        run.put("a", "x");
    }
    run.create(client, from(1, key("a")));
    run.create(client, from(-1, key("a")));
    run.drain(client);
    assert_eq!(run.seen(client, 0).events.len(), 10);
}

#[test]
fn etcd_21174_each_overtaken_watcher_is_cancelled_once() {
    let mut run = Run::forgetful();
    let client = run.client();
    for _ in 0..20 {
        run.put("a", "x");
    }
    for _ in 0..2000 {
        run.create(client, from(2, key("a")));
    }
    for _ in 0..2000 {
        run.step(client);
    }

    run.compact(15);
    run.drain(client);
    assert_eq!(run.reached.compacted, 2000);
    assert!(run.clients[client].stream.is_empty());
    for seen in run.clients[client].ledger.all() {
        assert_eq!(
            seen.cancel.as_ref().map(|cancel| cancel.compact_revision),
            Some(15)
        );
    }
}

#[test]
fn etcd_19441_catching_up_stays_below_message_limits() {
    let mut run = Run::forgetful();
    let client = run.client();
    for _ in 0..400 {
        run.put("a", &"v".repeat(20_000));
    }
    run.create(client, from(1, key("a")));
    let mut events = 0;
    while let Some(response) = run.response(client) {
        assert!(prost::Message::encoded_len(&response) <= 1 << 21);
        assert!(header_of(&response) <= 401);
        events += response.events.len();
    }
    assert_eq!(events, 400);
}
