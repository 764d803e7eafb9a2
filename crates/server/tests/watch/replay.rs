//! Replay of history, before live events are delivered.

use bytes::Bytes;
use stentor_checks::ledger::{NOBODY, is_put, revision_of};
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::request_op::Request;

use super::client::{
    HISTORY_READS, Watching, everything, from, history, key, metric, range, with_prev_kv,
};
use super::raw::Connection;
use super::writes::{BEYOND_MEMORY, Writer, put_of};
use super::{cancelled_watchers, last_revision};
use crate::harness::{TestMember, quick_or_full};

#[tokio::test(start_paused = true)]
async fn replay_includes_deletes_and_recreations() {
    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    for round in 0..3 {
        writer.put("a", format!("{round}")).await;
        writer.put("b", format!("{round}")).await;
        writer.delete("a", "").await;
    }

    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(with_prev_kv(from(1, key("a")))).await;
    watching.settle().await;
    let seen = watching.seen(id);
    assert_eq!(seen.revisions(), [2, 4, 5, 7, 8, 10]);

    let versions: Vec<i64> = seen
        .events
        .iter()
        .map(|event| event.kv.as_ref().unwrap().version)
        .collect();
    assert_eq!(versions, [1, 0, 1, 0, 1, 0]);

    let created: Vec<i64> = seen
        .events
        .iter()
        .map(|event| event.kv.as_ref().unwrap().create_revision)
        .collect();
    assert_eq!(created, [2, 0, 5, 0, 8, 0]);

    let before: Vec<_> = seen
        .events
        .iter()
        .map(|event| event.prev_kv.as_ref().map(|kv| kv.value.clone()))
        .collect();
    let expected = [None, Some("0"), None, Some("1"), None, Some("2")];
    assert_eq!(before, expected.map(|value| value.map(Bytes::from)));
}

/// Events are encoded once, when they are written. Data read from history is shared, so the second replay only copies
/// it.
#[tokio::test(start_paused = true)]
async fn concurrent_replays_share_reads() {
    let server = TestMember::start(&[]).await;
    let newest = Writer::new(&server).bulk("a", 400, 10_000).await;
    let server = server.restart().await;

    let mut connection = Connection::open(&server, 1 << 20).await;
    let mut replays = Vec::new();
    for _ in 0..2 {
        let mut stream = connection.watch().await;
        stream.create(from(1, key("a")));
        let mut responses = Vec::new();
        while last_revision(&stream.ledger, 0) < Some(newest) {
            responses.push(stream.response().await);
        }
        replays.push((responses, stream.taken, metric(&server, HISTORY_READS)));
    }

    let (_, _, history_reads) = replays[0];
    assert!(history_reads > 0);
    assert!(replays[0] == replays[1]);
}

/// etcd 18089 and 19179 lost the delete at the compacted revision.
#[tokio::test(start_paused = true)]
async fn replay_starts_at_the_compacted_revision() {
    for delete_at_it in [false, true] {
        let server = TestMember::start(&[]).await;
        let mut writer = Writer::new(&server);
        for n in 0..4 {
            writer.put("a", format!("{n}")).await;
        }
        let at = if delete_at_it {
            writer.delete("a", "").await.0
        } else {
            writer.put("a", "4").await
        };
        for n in 0..3 {
            writer.put("a", format!("later {n}")).await;
        }
        let all = history(&server, 1).await;
        writer.compact(at).await;

        let mut watching = Watching::open(server.channel()).await;
        let below = watching.watch(from(at - 2, key("a"))).await;
        assert_eq!(watching.until_compacted(below).await, at);
        assert_eq!(
            watching.revisions(below),
            [] as [i64; 0],
            "not skipped ahead"
        );

        for start in [at, at + 1] {
            for request in [key("a"), with_prev_kv(key("a"))] {
                let id = watching.watch(from(start, request)).await;
                watching.until_revision(id, at + 3).await;
                let seen = watching.seen(id);
                assert_eq!(seen.events, seen.owed(&all), "from {start}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replay_from_ten_different_revisions() {
    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    for _ in 0..100 {
        writer.put("a", "v").await;
    }
    let mut watching = Watching::open(server.channel()).await;
    for n in 0..10 {
        watching.create(from(2 + 10 * n, key("a")));
    }
    watching.until(|ledger| ledger.watchers.len() == 10).await;
    writer.put("a", "live").await;
    watching.settle().await;
    for n in 0..10 {
        assert!(watching.revisions(n).into_iter().eq(2 + 10 * n..=102));
    }
}

/// etcd 17557: such a watcher never counted as caught up.
#[tokio::test(start_paused = true)]
async fn replay_without_matches_is_fast() {
    let server = TestMember::start(&[]).await;
    let (values, bytes) = BEYOND_MEMORY;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("busy", values, bytes).await;
    let mut watching = Watching::open(server.channel()).await;
    let quiet = watching.watch(from(1, range("quiet", "quiet~"))).await;
    assert_eq!(watching.settle().await, newest);
    let deletes = WatchCreateRequest {
        filters: vec![0],
        ..from(1, key("busy"))
    };
    let deletes = watching.watch(deletes).await;
    assert_eq!(watching.settle().await, newest);
    assert!(watching.seen(quiet).events.is_empty() && watching.seen(deletes).events.is_empty());
    assert!(metric(&server, HISTORY_READS) > 0);
}

#[tokio::test(start_paused = true)]
async fn replay_of_filtered_events_reports_progress() {
    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    for n in 0..50 {
        writer.put(format!("k{n:02}"), "v").await;
    }
    let first = server.revision() + 1;
    for n in 0..50 {
        writer.delete(&format!("k{n:02}"), "").await;
    }

    let mut watching = Watching::open(server.channel()).await;
    let id = watching
        .watch(WatchCreateRequest {
            filters: vec![1],
            ..from(first, everything())
        })
        .await;
    assert_eq!(watching.settle().await, server.revision());
    assert!(watching.seen(id).events.is_empty());

    let live = writer.put("k", "v").await;
    watching.settle().await;
    assert_eq!(watching.revisions(id), [live]);
}

#[tokio::test(start_paused = true)]
async fn replay_after_a_restart_equals_live_events() {
    for crash in [false, true] {
        let server = TestMember::start(&[]).await;
        let mut watching = Watching::open(server.channel()).await;
        let id = watching.watch(with_prev_kv(everything())).await;
        let mut writer = Writer::new(&server);
        for n in 0..20 {
            let puts = (0..5).map(|k| Request::RequestPut(put_of(format!("k{k}"), format!("{n}"))));
            writer.txn(puts).await;
            writer.delete("k1", "k3").await;
        }
        watching.settle().await;
        let live = watching.ledger.watchers.remove(&id).unwrap().events;
        assert_eq!(live.len(), 20 * 7);

        let server = if crash {
            server.crash().await
        } else {
            server.restart().await
        };
        assert_eq!(history(&server, 1).await, live);

        let mut watching = Watching::open(server.channel()).await;
        let id = watching.watch(from(30, everything())).await;
        let next = server.put("after", "v").await;
        watching.settle().await;
        assert_eq!(
            watching.seen(id).events.len(),
            live.iter().filter(|e| revision_of(e) >= 30).count() + 1
        );
        assert_eq!(watching.seen(id).last(), next);
    }
}

/// The test replays 15,000 revisions, or a million with `STENTOR_TEST_FULL`.
#[tokio::test(start_paused = true)]
async fn long_replays_continue_during_writes() {
    // Both histories are far larger than what the server keeps in memory.
    let (revisions, bytes): (i64, usize) = quick_or_full((15_000, 2_000), (1_000_000, 200));

    let server = TestMember::start(&[]).await;
    let mut writer = Writer::new(&server);
    let value = Bytes::from(vec![b'v'; bytes]);
    let newest = writer
        .fill((0..revisions).map(|n| (format!("k{}", n % 100), value.clone())))
        .await;
    assert_eq!(newest, revisions + 1);

    let mut watching = Watching::open(server.channel()).await;
    let id = watching.watch(from(2, everything())).await;
    // A write follows each response until the watcher has caught up.
    let mut writes = 0;
    while watching.seen(id).events.len() as i64 != revisions + writes {
        let response = watching.response().await;
        assert!(!response.events.is_empty(), "{response:?}");
        if watching.seen(id).last() < newest {
            writer.put("k0", "amid").await;
            writes += 1;
        }
        // The events are complete, in order and without repetitions.
        assert_eq!(
            watching.seen(id).last(),
            watching.seen(id).events.len() as i64 + 1
        );
    }

    assert!(writes > 0, "the replay came in one response");
    assert!(metric(&server, HISTORY_READS) > 0);
}

/// Responses to a watcher that catches up stay far below the 4 MiB limit of most clients (etcd 18965 and 19441), and
/// their headers claim no more than was delivered. In gazette/core 337, a client that used the header's revision as its
/// position lost the events of the next response.
#[tokio::test(start_paused = true)]
async fn replay_responses_are_batched_with_safe_headers() {
    /// Bytes of events in a response.
    const MOST: usize = 32 << 10;
    const VALUES: usize = 25_000;

    let server = TestMember::start(&[]).await;
    let newest = Writer::new(&server).bulk("a", VALUES, 1_000).await;

    for request in [key("a"), with_prev_kv(key("a"))] {
        let mut watching = Watching::open(server.channel()).await;
        let id = watching.watch(from(1, request.clone())).await;
        let mut total_bytes = 0;
        while watching.seen(id).last() < newest {
            let response = watching.response().await;
            let size = prost::Message::encoded_len(&response);
            assert!(size <= MOST + 100, "{size} bytes in one response");
            total_bytes += size;
        }

        let seen = watching.seen(id);
        assert_eq!(seen.events.len(), VALUES);
        assert!(
            seen.headers.len() < total_bytes / (MOST / 2),
            "{} responses for {total_bytes} bytes",
            seen.headers.len()
        );
        // The revision in a header stays below the revisions of the events that follow.
        assert!(
            seen.headers.windows(2).all(|pair| pair[0] < pair[1]),
            "{:?}",
            seen.headers
        );
        assert_eq!(seen.headers.last(), Some(&newest));
    }

    assert!(metric(&server, HISTORY_READS) > 0);
}

/// etcd 21174: told again and again, and never off the list.
#[tokio::test(start_paused = true)]
async fn compaction_cancels_each_of_two_thousand_watchers_once() {
    const WATCHERS: i64 = 2_000;

    let server = TestMember::start(&[]).await;
    let (values, bytes) = BEYOND_MEMORY;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("a", values, bytes).await;

    let mut watching = Watching::open(server.channel()).await;
    // The client doesn't read yet, so that the watchers stay behind.
    for _ in 0..WATCHERS {
        watching.create(from(2, key("a")));
    }
    writer.compact(newest).await;

    // The ledger rejects a second cancellation of the same watcher.
    watching
        .until(|ledger| cancelled_watchers(ledger) == WATCHERS)
        .await;
    assert!(
        watching
            .ledger
            .watchers
            .values()
            .all(|s| s.cancel.as_ref().unwrap().compact_revision == newest)
    );

    let live = watching.watch(key("a")).await;
    let revision = server.put("a", "live").await;
    assert_eq!(
        watching.settle().await,
        revision,
        "cancelled watchers must not affect others"
    );
    assert_eq!(watching.revisions(live), [revision]);

    // Cancelling an old id affects no other watcher.
    watching.cancel(5);
    watching.cancel(NOBODY);
    let revision = server.put("a", "more").await;
    watching.until_revision(live, revision).await;
    assert!(is_put(watching.seen(live).events.last().unwrap()));
}
