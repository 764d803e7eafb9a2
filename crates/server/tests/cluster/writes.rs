//! Writes have the same result on every member.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_mvcc::Hashed;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::harness::{compact_at, get_at, put, quick_or_full, refused, revision, until};

/// Waits until these members have applied the same entries, and checks that they have the same data.
async fn are_one(cluster: &TestCluster, members: &[usize]) {
    let view = |number: usize| cluster.member(number).node.view();
    until(|| {
        members
            .iter()
            .all(|number| view(*number).applied() == view(members[0]).applied())
    })
    .await;
    let hashes: Vec<_> = members
        .iter()
        .map(|number| view(*number).hash(Hashed::History(None)).unwrap())
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// Creates a transaction with a put and a read at an old revision.
fn put_and_look_back(key: &str, revision: i64) -> TxnRequest {
    let ops = [
        Op::RequestPut(put(key, "v")),
        Op::RequestRange(get_at("k1", revision)),
    ];
    let success = ops
        .into_iter()
        .map(|op| RequestOp { request: Some(op) })
        .collect();
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

/// etcd 18667: a transaction that reads a compacted revision was done in part, and not by all members alike.
#[tokio::test(start_paused = true)]
async fn a_transaction_at_a_compacted_revision_has_no_effect_on_any_member() {
    let cluster = TestCluster::start(3, &[]).await;
    for n in 0..10 {
        cluster.put(1, &format!("k{n}"), "v").await.unwrap();
    }
    cluster.kv(2).compact(compact_at(5)).await.unwrap();

    for number in [1, 2, 3] {
        let key = format!("k-refused-{number}");
        refused(
            cluster.kv(number).txn(put_and_look_back(&key, 4)).await,
            EtcdError::Compacted,
        );
        assert_eq!(cluster.get(number, &key).await.unwrap(), None);
        assert_eq!(cluster.list(number, false).await.kvs.len(), 10);
    }

    // While history is compacted, each transaction is applied completely or not at all, and equally on all members.
    let mut done = 0;
    let mut refusals = 0;
    for round in 0..20 {
        let newest = cluster.put(1, "k1", "v").await.unwrap();
        let mut calls = JoinSet::new();
        for number in [1, 2, 3] {
            let key = format!("k-{round}-{number}");
            let mut kv = cluster.kv(number);
            calls.spawn(async move {
                (
                    number,
                    kv.txn(put_and_look_back(&key, newest - 1)).await.is_ok(),
                )
            });
        }

        let mut kv = cluster.kv(round % 3 + 1);
        kv.compact(compact_at(newest)).await.unwrap();

        while let Some(call) = calls.join_next().await {
            let (number, is_done) = call.unwrap();
            if is_done {
                done += 1;
            } else {
                refusals += 1;
            }
            let found = cluster
                .get(number % 3 + 1, &format!("k-{round}-{number}"))
                .await
                .unwrap();
            assert_eq!(found.is_some(), is_done);
        }
    }

    assert!(done > 0 && refusals > 0, "{done} done, {refusals} refused");
    are_one(&cluster, &[1, 2, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_abandoned_without_a_leader_is_never_applied() {
    let mut cluster = TestCluster::start(3, &[]).await;
    cluster.kill(2).await;
    cluster.kill(3).await;
    until(|| cluster.metric(1, "etcd_server_has_leader") == Some(0.0)).await;
    refused(cluster.kv(1).put(put("k", "old")).await, EtcdError::Timeout);
    cluster.restart(2).await;
    cluster.restart(3).await;
    cluster.until_leader(&[1, 2, 3]).await;
    // A new proposal of member 1 would follow the old one.
    cluster.put(1, "other", "v").await.unwrap();
    assert_eq!(cluster.get(1, "k").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_single_put_needs_one_log_sync_per_member() {
    for members in [1, 3] {
        let cluster = TestCluster::start(members, &[]).await;
        let all: Vec<_> = (1..=members).collect();
        let leader = cluster.until_leader(&all).await;
        let syncs = || {
            all.iter()
                .map(|number| cluster.disks(*number).log.syncs())
                .collect::<Vec<_>>()
        };
        for _ in 0..3 {
            // Paused time advances only when all tasks are idle.
            sleep(Duration::from_secs(1)).await;
            let one_more: Vec<_> = syncs().iter().map(|syncs| syncs + 1).collect();
            cluster.put(leader, "k", "v").await.unwrap();
            are_one(&cluster, &all).await;
            assert_eq!(syncs(), one_more);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_puts_share_a_log_sync() {
    const PUTS: i64 = 100;

    let cluster = TestCluster::start(1, &[]).await;
    let log = &cluster.disks(1).log;
    let before = log.syncs();

    cluster.stall(1).set(true);
    let mut puts = JoinSet::new();
    let kv = cluster.kv(1);
    for n in 0..PUTS {
        let mut kv = kv.clone();
        puts.spawn(async move { kv.put(put(&format!("k{n}"), "v")).await });
    }
    until(|| cluster.metrics(1).node.server.proposals_pending.get() >= PUTS).await;

    cluster.stall(1).set(false);
    while let Some(done) = puts.join_next().await {
        done.unwrap().unwrap();
    }

    // There is one sync for the delayed write, one for the next group, and possibly one left over from the start.
    let syncs = log.syncs() - before;
    assert!(syncs <= 8, "{syncs} syncs for {PUTS} puts");
}

/// A cancelled write no longer counts towards the memory of its client, so it must not stay in memory without limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn cancelled_writes_do_not_pile_up_before_a_slow_log() {
    const PUTS: usize = 48;
    const REQUEST_BYTES: &str = "stentor_unfinished_request_bytes";

    let cluster = TestCluster::start(1, &[]).await;

    cluster.stall(1).set(true);
    let mut puts = JoinSet::new();
    for n in 0..PUTS {
        let mut kv = cluster.kv(1);
        puts.spawn(async move { kv.put(put(&format!("k{n}"), vec![0; 1 << 20])).await });
    }
    cluster
        .until_metric(1, REQUEST_BYTES, |bytes| bytes >= Some((PUTS << 20) as f64))
        .await;

    puts.shutdown().await;
    cluster
        .until_metric(1, REQUEST_BYTES, |bytes| bytes == Some(0.0))
        .await;

    cluster.stall(1).set(false);
    let response = cluster.kv(1).put(put("last", "v")).await.unwrap();
    let last = revision(response.into_inner().header);
    assert!(last < 40, "the store has reached revision {last}");
}

/// Writes random operations until it is stopped or its member has ended.
async fn write(mut kv: KvClient<Channel>, mut random: StdRng, acknowledged: Arc<AtomicU64>) {
    loop {
        let key = format!("k{}", random.random_range(0..20));
        let is_done = match random.random_range(0..4) {
            0 => {
                let delete = DeleteRangeRequest {
                    key: key.into(),
                    ..DeleteRangeRequest::default()
                };
                kv.delete_range(delete).await.is_ok()
            }
            1 => kv.txn(put_and_look_back(&key, 0)).await.is_ok(),
            _ => kv
                .put(put(&key, vec![b'v'; random.random_range(0..2_000)]))
                .await
                .is_ok(),
        };
        acknowledged.fetch_add(is_done.into(), Ordering::Relaxed);

        // Paused time advances only when all tasks are idle.
        sleep(Duration::from_millis(1)).await;
    }
}

/// etcd 13766: after a crash under load a member's position and its data disagreed, so that it did again, or not at
/// all, what the others had done once.
#[tokio::test(start_paused = true)]
async fn members_killed_under_load_have_equal_histories() {
    let mut cluster = TestCluster::start(
        3,
        &["--snapshot-count=30", "--snapshot-catchup-entries=200"],
    )
    .await;
    let mut random = StdRng::seed_from_u64(13766);
    let acknowledged = Arc::new(AtomicU64::new(0));

    let rounds = quick_or_full(3, 25);
    for _ in 0..rounds {
        let mut writers = JoinSet::new();
        for number in [1, 2, 3] {
            for _ in 0..3 {
                let seed = StdRng::seed_from_u64(random.random());
                writers.spawn(write(cluster.kv(number), seed, acknowledged.clone()));
            }
        }
        sleep(Duration::from_millis(random.random_range(20..300))).await;

        let mut victims = vec![1, 2, 3];
        victims.retain(|_| random.random_bool(0.5));
        for victim in &victims {
            // Some unsynced data may nevertheless be on the disk.
            if random.random_bool(0.5) {
                cluster.disks(*victim).engine().write_back();
            }
            cluster.kill(*victim).await;
            sleep(Duration::from_millis(random.random_range(0..50))).await;
        }

        for victim in &victims {
            cluster.restart(*victim).await;
        }
        cluster.until_leader(&[1, 2, 3]).await;
        writers.shutdown().await;
        are_one(&cluster, &[1, 2, 3]).await;
    }

    let acknowledged = acknowledged.load(Ordering::Relaxed);
    assert!(acknowledged > 20 * rounds, "{acknowledged} writes");
}
