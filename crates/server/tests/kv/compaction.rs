//! Compaction and HashKV.

use std::time::Duration;

use stentor_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, HashKvRequest, HashKvResponse,
};

use crate::harness::{TestMember, compact, compact_at, delete, put, status, until};

const HOUR: Duration = Duration::from_secs(3600);

async fn hash(server: &TestMember, revision: i64) -> HashKvResponse {
    server
        .maintenance()
        .hash_kv(HashKvRequest { revision })
        .await
        .unwrap()
        .into_inner()
}

async fn in_use(server: &TestMember) -> i64 {
    status(server.channel()).await.db_size_in_use
}

#[tokio::test(start_paused = true)]
async fn a_physical_compaction_returns_after_freeing_the_space() {
    let server = TestMember::start(&["--compaction-batch-limit=10"]).await;
    for _ in 0..50 {
        for n in 0..10 {
            server.put(&format!("k{n}"), vec![b'v'; 1000]).await;
        }
    }
    let before = in_use(&server).await;
    assert!(before > 500 * 1000);

    let mut kv = server.kv();
    let half = server.revision() / 2;
    kv.compact(compact_at(half)).await.unwrap();
    let finished = server.node.store().compaction_finished().get();
    assert!(
        finished < half,
        "returned before the space work: {finished}"
    );

    let all = server.revision();
    let physical = CompactionRequest {
        revision: all,
        physical: true,
    };
    let response = kv.compact(physical).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, all);
    assert_eq!(server.node.store().compaction_finished().get(), all);
    let after = in_use(&server).await;
    assert!(after < 12 * 1100, "{after} bytes left of {before}");
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_compaction_continues_after_a_crash() {
    let server = TestMember::start(&["--compaction-batch-limit=10"]).await;
    for _ in 0..200 {
        server.put("k", vec![b'v'; 1000]).await;
    }

    let now = server.revision();
    server.kv().compact(compact_at(now)).await.unwrap();
    assert!(server.node.store().compaction_finished().get() < now);

    let server = server.crash().await;
    assert_eq!(server.revision(), now);
    until(|| server.node.store().compaction_finished().get() == now).await;
    let left = in_use(&server).await;
    // The previous pair for a watch from the compacted revision is kept.
    assert!(left < 2100, "{left} bytes left");
}

#[tokio::test(start_paused = true)]
async fn hashes_at_a_revision_are_the_same_before_and_after_compaction() {
    let server = TestMember::start(&["--compaction-batch-limit=10"]).await;
    assert_eq!(hash(&server, 0).await.compact_revision, -1);
    for n in 0..100 {
        server.put(&format!("k{}", n % 7), format!("{n}")).await;
    }
    server.kv().delete_range(delete("k3")).await.unwrap();
    let at = server.revision();
    server.put("k4", "after").await;

    let before = hash(&server, at).await;
    assert_eq!(
        (before.hash_revision, before.header.unwrap().revision),
        (at, at)
    );
    assert_ne!(hash(&server, 0).await.hash, before.hash);
    assert_ne!(hash(&server, at - 1).await.hash, before.hash);

    // The hash is the same before and after space is reclaimed, and after a defragmentation.
    server.kv().compact(compact_at(at)).await.unwrap();
    let compacted = hash(&server, at).await;
    assert_eq!(
        (compacted.hash, compacted.compact_revision),
        (before.hash, at)
    );
    assert!(server.node.store().compaction_finished().get() < at);
    until(|| server.node.store().compaction_finished().get() == at).await;
    assert_eq!(hash(&server, at).await, compacted);
    server
        .maintenance()
        .defragment(DefragmentRequest {})
        .await
        .unwrap();
    assert_eq!(hash(&server, at).await, compacted);
    let server = server.crash().await;
    assert_eq!(hash(&server, at).await.hash, compacted.hash);

    // The hash depends only on the history, so another member with the same history has the same hash.
    let other = TestMember::start(&[]).await;
    for n in 0..100 {
        other.put(&format!("k{}", n % 7), format!("{n}")).await;
    }
    other.kv().delete_range(delete("k3")).await.unwrap();
    other.kv().put(put("k4", "after")).await.unwrap();
    assert_eq!(hash(&other, at).await.hash, before.hash);
    compact(other.channel(), at).await;
    assert_eq!(hash(&other, at).await.hash, before.hash);
}

#[tokio::test(start_paused = true)]
async fn compaction_steps_respect_the_configured_interval() {
    let server = TestMember::start(&[
        "--compaction-batch-limit=10",
        "--compaction-sleep-interval=1h",
    ])
    .await;
    for _ in 0..101 {
        server.put("k", "v").await;
    }

    let begun = tokio::time::Instant::now();
    let all = server.revision();
    server.kv().compact(compact_at(all)).await.unwrap();
    while server.node.store().compaction_finished().get() < all {
        assert!(begun.elapsed() < HOUR * 100);
        tokio::time::sleep(HOUR / 10).await;
    }

    let took = begun.elapsed();
    assert!(
        (HOUR * 9..HOUR * 13).contains(&took),
        "{took:?} for a hundred records"
    );
}

#[tokio::test(start_paused = true)]
async fn compaction_does_not_pause_where_it_deletes_nothing() {
    let server = TestMember::start(&[
        "--compaction-batch-limit=10",
        "--compaction-sleep-interval=1h",
    ])
    .await;
    for n in 0..100 {
        server.put(&format!("k{n}"), "v").await;
    }
    let begun = tokio::time::Instant::now();
    let all = server.revision();
    compact(server.channel(), all).await;
    assert!(begun.elapsed() < HOUR);
}

#[tokio::test(start_paused = true)]
async fn periodic_compaction_keeps_the_configured_history() {
    let server = TestMember::start(&["--auto-compaction-retention=2h"]).await;
    let begun = tokio::time::Instant::now();
    for minute in 0..300 {
        assert_eq!(
            server.put("k", "v").await,
            i64::from(minute) + 2,
            "one a minute"
        );

        let compacted = hash(&server, 0).await.compact_revision;
        if minute < 120 {
            assert_eq!(compacted, -1, "minute {minute}");
        } else if minute > 126 {
            // History older than two hours is compacted every hour, with a delay of up to six minutes.
            let age = i64::from(minute) + 2 - compacted;
            assert!(
                (120..=192).contains(&age),
                "minute {minute}: {age} minutes are kept"
            );
        }

        tokio::time::sleep_until(begun + Duration::from_secs(60) * (minute + 1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn revision_compaction_keeps_the_configured_history() {
    let server = TestMember::start(&[
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=100",
    ])
    .await;
    for _ in 0..250 {
        server.put("k", "v").await;
    }
    assert_eq!(hash(&server, 0).await.compact_revision, -1);
    tokio::time::sleep(Duration::from_secs(301)).await;
    assert_eq!(
        hash(&server, 0).await.compact_revision,
        server.revision() - 100
    );
}

#[tokio::test(start_paused = true)]
async fn an_empty_store_has_the_hash_of_etcd() {
    assert_eq!(
        hash(&TestMember::start(&[]).await, 0).await.hash,
        1_084_519_789
    );
}
