//! Watchers that compaction overtakes get their events, or else net changes, or else are cancelled.

use stentor_mvcc::ChangeId;
use stentor_mvcc::engine::Family;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_watch::engine::{ChangesRead, CompactedStart, HubOptions, StreamOptions};

use crate::model::Write;
use crate::requests::{from, key, net, range};
use crate::run::{Keeps, Run};

fn compact_everything(run: &mut Run) {
    run.put("elsewhere", "");
    run.compact(run.log.revision);
    while run.step_archive() {}
    run.store.finish_compactions().unwrap();
}

/// Reads a stream to its end, and returns the ids of its remaining watchers.
fn survivors(run: &mut Run, client: usize) -> Vec<i64> {
    run.drain(client);
    run.check(true).unwrap();
    run.clients[client]
        .ledger
        .live()
        .map(|(id, _)| id)
        .collect()
}

#[test]
fn a_watcher_starts_below_the_compacted_revision_if_it_has_missed_nothing() {
    let mut run = Run::plain();
    run.put("put", "");
    run.put("deleted", "");
    run.delete("deleted");
    run.put("elsewhere", "");
    compact_everything(&mut run);

    let client = run.client();
    for (start, name) in [
        (1, "quiet"),
        (2, "quiet"),
        (3, "put"),
        (4, "deleted"),
        (5, "deleted"),
    ] {
        run.create(client, from(start, key(name)));
    }
    assert_eq!(survivors(&mut run, client), [1, 2, 4]);
    assert_eq!(
        (
            run.hub.survived_compaction().quiet,
            run.hub.canceled().by_compaction
        ),
        (3, 2)
    );

    run.reopen();
    assert_eq!(survivors(&mut run, client).len(), 3);
    assert_eq!(run.hub.changes_read(), ChangesRead::default());
}

#[test]
fn an_option_cancels_every_start_below_the_compacted_revision() {
    let options = HubOptions {
        compacted_start: CompactedStart::Cancel,
        ..HubOptions::default()
    };
    let mut run = Run::new(options, StreamOptions::default());
    run.put("busy", "");
    compact_everything(&mut run);

    let client = run.client();
    run.create(client, from(2, key("quiet")));
    assert!(run.response(client).unwrap().created);
    assert_eq!(run.response(client).unwrap().compact_revision, 3);
    run.create(client, from(3, key("quiet")));
    assert!(run.response(client).unwrap().created && run.response(client).is_none());
}

#[test]
fn a_stalled_stream_loses_only_the_watchers_whose_events_are_gone() {
    for (mut run, expected) in [(Run::forgetful(), &[1][..]), (Run::plain(), &[0, 1, 2])] {
        let client = run.client();
        run.put("busy", "");
        for request in [key("busy"), key("idle"), from(2, key("busy"))] {
            run.create(client, request);
        }

        for _ in 0..100 {
            run.put("busy", "");
        }
        compact_everything(&mut run);
        assert_eq!(survivors(&mut run, client), expected);
        assert_eq!(run.hub.changes_read(), ChangesRead::default());

        run.put("idle", "");
        assert_eq!(survivors(&mut run, client), expected);
    }
}

#[test]
fn a_range_with_many_later_changes_is_checked_to_its_end() {
    let mut run = Run::forgetful();
    run.put("z", "");
    run.put("z", "");
    compact_everything(&mut run);
    for n in 0..1_000 {
        run.put(&format!("k{n}"), "");
    }

    let client = run.client();
    run.create(client, from(2, range("k", "z")));
    run.create(client, from(2, range("k", "zz")));
    assert_eq!(survivors(&mut run, client), [0]);
    assert_eq!(run.seen(client, 0).events.len(), 1_000);
}

/// The revision is too large for memory, so the watcher searches it with several reads.
#[test]
fn a_compaction_during_any_read_spares_a_watcher_without_events() {
    for steps in 0..12 {
        let options = HubOptions {
            recent_bytes: 0,
            cache_bytes: 0,
            chunk_bytes: 1,
            ..HubOptions::default()
        };
        let mut run = Run::new(options, StreamOptions::default());
        run.write(&["a", "b", "y", "z"].map(|key| Write::Put(key.into(), String::new())));
        run.put("m", "");

        let client = run.client();
        run.create(client, from(2, key("m")));
        for _ in 0..steps {
            run.step(client);
        }
        run.compact(3);
        assert_eq!(survivors(&mut run, client), [0], "after {steps} steps");
    }
}

/// A relay that continued would take the skipped revisions for ones without changes, and tell its own watchers so.
#[test]
fn no_watcher_continues_across_a_break_in_history() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(client, key("quiet"));
    run.create(client, from(50, key("quiet")));
    run.drain(client);

    let bumped = Revision::new(100).unwrap();
    let bump = run.store.write(|group| {
        group.copy_changes(&[], bumped)?;
        group.break_history(bumped);
        group.compact(bumped)
    });
    bump.unwrap();

    run.create(client, from(99, key("quiet")));
    let responses = std::iter::from_fn(|| run.response(client));
    assert_eq!(
        responses
            .filter(|response| response.compact_revision == 100)
            .count(),
        3
    );
}

#[test]
fn an_agent_receives_the_task_that_it_got_while_it_was_away() {
    let mut run = Run::forgetful();
    run.put("task/1", "new");
    compact_everything(&mut run);

    let client = run.client();
    run.create(
        client,
        WatchCreateRequest {
            prev_kv: true,
            ..from(2, range("task/", "task0"))
        },
    );
    assert_eq!(survivors(&mut run, client), [0]);
    assert_eq!(run.seen(client, 0).revisions(), [2]);
}

/// Go's client resumes at the revision of the response that has created its watcher, not after it.
#[test]
fn an_agent_resumes_at_the_revision_of_its_own_put() {
    let mut run = Run::forgetful();
    run.put("a/me", "earlier process");
    run.put("a/me", "this process");
    compact_everything(&mut run);

    let client = run.client();
    let resumed = from(3, range("a/", "a0"));
    run.create(client, resumed.clone());
    run.create(
        client,
        WatchCreateRequest {
            prev_kv: true,
            ..resumed
        },
    );
    assert_eq!(survivors(&mut run, client), [0]);
    assert_eq!(run.seen(client, 0).revisions(), [3]);
}

#[test]
fn a_key_that_looks_new_may_have_been_deleted_before() {
    let mut run = Run::forgetful();
    run.put("k", "");
    run.delete("k");
    compact_everything(&mut run);
    run.put("k", "");
    compact_everything(&mut run);

    let client = run.client();
    run.create(client, from(3, key("k")));
    run.create(client, from(4, key("k")));
    assert_eq!(survivors(&mut run, client), [1]);
}

/// Returns a run with small responses, in which `a` to `c` were overwritten, and `d` has come and gone.
fn with_lost_events() -> Run {
    let options = StreamOptions {
        response_bytes: 1,
        ..StreamOptions::default()
    };
    let mut run = Run::new(HubOptions::default(), options);
    for key in ["a", "b", "c", "d", "a", "b", "c"] {
        run.put(key, "");
    }
    run.delete("d");
    compact_everything(&mut run);
    run
}

#[test]
fn net_changes_are_marked_and_precede_events_and_progress() {
    let mut run = with_lost_events();
    run.put("a", "");
    let client = run.client();
    run.create(client, net(from(2, range("a", "e"))));
    run.clients[client].stream.request_progress();
    assert!(run.response(client).unwrap().created);

    let responses: Vec<_> = std::iter::from_fn(|| run.response(client))
        .map(|response| {
            (
                response.gap(),
                response.header.unwrap().revision,
                response.events.len(),
            )
        })
        .collect();

    assert_eq!(responses[0], (GapPart::Begin, 1, 0));
    assert_eq!(responses[1..5], [(GapPart::Changes, 1, 1); 4]);
    assert_eq!(
        responses[5..],
        [
            (GapPart::End, 9, 0),
            (GapPart::None, 11, 1),
            (GapPart::None, 11, 0)
        ]
    );
}

#[test]
fn a_gap_is_cancelled_without_its_end_only_if_its_records_vanish() {
    for (changed, gaps) in [("c", 0), ("z", 1)] {
        let mut run = with_lost_events();
        let client = run.client();
        run.create(client, net(from(2, range("a", "e"))));
        while run.clients[client]
            .ledger
            .live()
            .all(|(_, seen)| seen.open_gap.is_none())
        {
            assert!(run.step(client));
        }

        run.put(changed, "");
        compact_everything(&mut run);
        assert_eq!(survivors(&mut run, client).len(), gaps);
        assert_eq!(run.seen(client, 0).gaps.len(), gaps);

        run.create(client, net(from(2, range("a", "e"))));
        assert!(survivors(&mut run, client).contains(&1));
    }
}

fn with_archive() -> Run {
    let options = HubOptions {
        recent_bytes: 0,
        ..HubOptions::default()
    };
    let mut run = Run::keeping(Keeps::EVERYTHING, options, StreamOptions::default());
    run.put("k", "first");
    run.put("k", "second");
    run.delete("k");
    run
}

#[test]
fn a_watcher_waits_for_the_archive_without_holding_up_others() {
    let mut run = with_archive();
    run.compact(4);
    let client = run.client();
    run.create(client, from(2, key("k")));
    run.create(client, key("live"));
    run.put("live", "");
    while run.step(client) {}
    assert!(run.seen(client, 0).events.is_empty());
    assert_eq!(run.seen(client, 1).revisions(), [5]);

    // The harness checks that this wakes the stream.
    run.step_archive();
    assert_eq!(survivors(&mut run, client), [0, 1]);
}

#[test]
fn a_narrow_range_is_looked_up_in_the_archive() {
    let mut run = with_archive();
    for _ in 0..100 {
        run.put("busy", "");
    }
    compact_everything(&mut run);

    let client = run.client();
    run.create(client, from(2, key("k")));
    assert_eq!(survivors(&mut run, client), [0]);
    assert_eq!(
        run.hub.changes_read(),
        ChangesRead {
            looked_up: 3,
            scanned: 0
        }
    );
}

#[test]
fn a_damaged_archive_is_like_none() {
    let mut run = with_archive();
    compact_everything(&mut run);
    let damaged = ChangeId::from(Revision::new(2).unwrap());
    run.archive_disk
        .disk()
        .damage(Family::History, &damaged.to_bytes());

    let client = run.client();
    run.create(client, from(2, key("k")));
    assert!(run.response(client).unwrap().created);
    assert_eq!(run.response(client).unwrap().compact_revision, 5);

    run.create(client, net(from(2, key("k"))));
    assert!(run.response(client).unwrap().created);
    assert_eq!(run.response(client).unwrap().gap(), GapPart::Begin);
}
