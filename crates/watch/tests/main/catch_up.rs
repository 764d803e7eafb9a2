//! What catching up costs, in records that are read.

use std::sync::Barrier;

use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_watch::engine::{ChangesRead, HubOptions, StreamOptions, WatchStream};

use crate::model::Write;
use crate::requests::{from, key, range};
use crate::run::{Run, header_of};

const AGENTS: u64 = 300;

fn agent(n: u64) -> WatchCreateRequest {
    range(&format!("task/{n}/"), &format!("task/{n}0"))
}

/// Returns 5,000 changes of keys that lie between the ranges of the agents.
fn unrelated() -> Vec<Vec<Write>> {
    vec![
        (0..100)
            .map(|n| Write::Put(format!("task/{n}-other"), "v".into()))
            .collect();
        50
    ]
}

fn write_unrelated(run: &mut Run) {
    for writes in &unrelated() {
        run.write(writes);
    }
}

fn connect(run: &mut Run, request: WatchCreateRequest) -> usize {
    let client = run.client();
    run.create(client, request);
    client
}

/// Lets all watchers catch up, and checks their events.
fn changes_read(run: &mut Run) -> ChangesRead {
    run.drain_all();
    run.check(true).unwrap();
    assert_eq!((run.hub.gauges().unsynced, run.reached.compacted), (0, 0));
    run.hub.changes_read()
}

#[test]
fn quiet_watchers_read_nothing() {
    let mut run = Run::forgetful();
    write_unrelated(&mut run);
    for n in 0..AGENTS {
        connect(&mut run, from(1, agent(n)));
    }
    assert_eq!(changes_read(&mut run), ChangesRead::default());
    assert_eq!(run.reached.reads, 0);
}

#[test]
fn the_response_that_completes_a_replay_names_the_newest_revision() {
    for mut run in [Run::plain(), Run::forgetful()] {
        for name in ["k", "other", "other"] {
            run.put(name, "v");
        }
        let client = connect(&mut run, from(1, key("k")));
        assert!(run.response(client).unwrap().created);

        let replay = run.response(client).unwrap();
        assert_eq!(replay.events.len(), 1);
        assert_eq!(header_of(&replay), run.log.revision);
    }
}

#[test]
fn watchers_read_only_their_own_changes() {
    let mut run = Run::forgetful();
    for n in 0..AGENTS {
        run.put(&format!("task/{n}/job"), "v");
    }
    write_unrelated(&mut run);
    run.write(&[Write::Delete("task/".into(), "task0".into())]);
    for n in 0..AGENTS {
        connect(&mut run, from(1, agent(n)));
    }
    assert_eq!(
        changes_read(&mut run),
        ChangesRead {
            looked_up: 2 * AGENTS,
            scanned: 0
        }
    );
}

#[test]
fn watchers_read_only_their_own_changes_after_a_snapshot() {
    let mut run = Run::plain();
    for n in 0..AGENTS {
        connect(&mut run, agent(n));
    }

    run.drain_all();
    let mut writes = unrelated();
    writes[20].push(Write::Put("task/7/job".into(), "v".into()));
    run.replace(&writes, None);
    assert_eq!(
        changes_read(&mut run),
        ChangesRead {
            looked_up: 1,
            scanned: 0
        }
    );
}

#[test]
fn streams_that_were_blocked_read_only_their_own_changes() {
    let mut run = Run::new(
        HubOptions {
            recent_bytes: 200_000,
            ..HubOptions::default()
        },
        StreamOptions::default(),
    );
    let client = run.client();
    for n in 0..AGENTS {
        run.create(client, agent(n));
    }
    run.drain_all();

    for n in 0..AGENTS {
        run.put(&format!("task/{n}/job"), "v");
    }
    // One watcher gets its event, and the others stay victims.
    run.step(client);
    for n in 0..AGENTS {
        run.put(&format!("task/{n}/job"), "w");
    }
    write_unrelated(&mut run);

    let read = changes_read(&mut run);
    assert!(
        read.scanned == 0 && (AGENTS..2 * AGENTS).contains(&read.looked_up),
        "{read:?}"
    );
}

#[test]
fn watchers_stop_scanning_after_a_burst() {
    let options = HubOptions {
        recent_bytes: 0,
        chunk_bytes: 1_000,
        ..HubOptions::default()
    };
    let mut run = Run::new(options, StreamOptions::default());
    for _ in 0..100 {
        run.put("busy", "v");
    }
    for _ in 0..100 {
        run.put("other", "v");
    }
    write_unrelated(&mut run);
    connect(&mut run, from(1, key("busy")));
    let read = changes_read(&mut run);
    assert!((100..200).contains(&read.scanned), "{read:?}");
}

#[test]
fn a_sparse_chunk_serves_no_other_range() {
    let mut run = Run::plain();
    for key in ["task/1/a", "task/1/b", "task/2/a"].repeat(50) {
        run.put(key, &"v".repeat(1_000));
    }
    write_unrelated(&mut run);
    run.reopen();

    let without_puts = WatchCreateRequest {
        filters: vec![0],
        ..key("task/1/a")
    };
    for request in [without_puts, key("task/1/a"), agent(1), agent(2)] {
        connect(&mut run, from(1, request));
    }
    assert_eq!(
        changes_read(&mut run),
        ChangesRead {
            looked_up: 50 + 100 + 50,
            scanned: 0
        }
    );
}

#[test]
fn streams_that_ask_at_the_same_moment_share_one_read() {
    const STREAMS: usize = 8;
    for (request, expected) in [
        (
            range("a", "z"),
            ChangesRead {
                looked_up: 0,
                scanned: 5_000,
            },
        ),
        (
            key("task/1-other"),
            ChangesRead {
                looked_up: 50,
                scanned: 0,
            },
        ),
    ] {
        let mut run = Run::plain();
        write_unrelated(&mut run);
        run.reopen();

        let mut stalled = WatchStream::open(&run.hub, StreamOptions::default());
        stalled.create(from(1, request.clone()));

        let start = Barrier::new(STREAMS);
        std::thread::scope(|scope| {
            for _ in 0..STREAMS {
                scope.spawn(|| {
                    let mut stream = WatchStream::open(&run.hub, StreamOptions::default());
                    stream.create(from(1, request.clone()));
                    start.wait();
                    let events: usize = std::iter::from_fn(|| stream.next_response())
                        .map(|r| r.events.len())
                        .sum();
                    assert_eq!(events as u64, expected.looked_up + expected.scanned);
                });
            }
        });
        assert_eq!(run.hub.changes_read(), expected);
    }
}

#[test]
fn reads_that_were_requested_together_find_the_chunk_of_the_first() {
    for (request, count) in [(range("a", "z"), 5_000), (key("task/1-other"), 50)] {
        let mut run = Run::plain();
        write_unrelated(&mut run);
        run.reopen();

        for requested_reads in 1..=8 {
            let client = connect(&mut run, from(1, request.clone()));
            while run.reached.reads < requested_reads {
                assert!(run.step(client));
            }
        }

        let read = changes_read(&mut run);
        assert_eq!(read.looked_up + read.scanned, count);
    }
}

#[test]
fn long_lookups_continue_from_chunk_to_chunk() {
    let mut run = Run::new(
        HubOptions {
            chunk_bytes: 10_000,
            ..HubOptions::default()
        },
        StreamOptions::default(),
    );
    for _ in 0..200 {
        run.write(
            &["task/1/a", "other", "task/1/b"].map(|key| Write::Put(key.into(), "v".repeat(700))),
        );
    }
    write_unrelated(&mut run);
    run.reopen();

    connect(&mut run, from(100, agent(1)));
    connect(&mut run, from(1, agent(1)));
    let read = changes_read(&mut run);
    assert!(
        read.scanned == 0 && (400..500).contains(&read.looked_up),
        "{read:?}"
    );
}

#[test]
fn the_watchers_of_a_stream_do_not_evict_each_others_chunks() {
    const WATCHERS: u64 = 8;
    const CHANGES: u64 = 30;
    let options = HubOptions {
        recent_bytes: 0,
        cache_bytes: 1 << 20,
        ..HubOptions::default()
    };
    let mut run = Run::new(options, StreamOptions::default());

    // The cache has room for the changes of one watcher, but not for the changes of all watchers.
    let put = |n| Write::Put(format!("task/{n}/job"), "v".repeat(10_000));
    for _ in 0..CHANGES {
        run.write(&Vec::from_iter((0..WATCHERS).map(put)));
    }
    write_unrelated(&mut run);

    let client = run.client();
    for n in 0..WATCHERS {
        run.create(client, from(1, agent(n)));
    }
    let read = changes_read(&mut run);
    assert!(
        read.scanned == 0 && read.looked_up < 2 * WATCHERS * CHANGES,
        "{read:?}"
    );
}

#[test]
fn large_previous_values_are_read_once() {
    let mut run = Run::plain();
    run.put("large", &"v".repeat(900_000));
    run.delete("large");
    write_unrelated(&mut run);
    run.reopen();
    let client = connect(
        &mut run,
        WatchCreateRequest {
            prev_kv: true,
            ..from(3, key("large"))
        },
    );
    run.clients[client].connection.room = 16_000;
    changes_read(&mut run);
    assert_eq!(run.reached.reads, 2);
}
