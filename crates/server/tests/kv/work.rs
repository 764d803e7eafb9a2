//! Tests that expensive requests delay only their own client.

use futures::future::join_all;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::etcdserverpb::compare::CompareResult;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use tonic::transport::Channel;

use super::{always, version_is};
use crate::harness::{TestMember, delete, get, prefixed, put, revision, until};

const KEYS: usize = 2_048;

/// Number of expensive transactions that are sent at once.
const SENT: usize = 40;

/// Puts the keys, and returns the revision afterwards.
async fn fill(mut kv: KvClient<Channel>) -> i64 {
    let puts: Vec<_> = (0..KEYS)
        .map(|n| Request::RequestPut(put(&format!("k{n:04}"), "")))
        .collect();
    let mut last = 0;
    for some in puts.chunks(128) {
        last = revision(
            kv.txn(always(some.to_vec()))
                .await
                .unwrap()
                .into_inner()
                .header,
        );
    }
    last
}

/// Returns a small transaction that visits all keys 127 times, and writes one.
fn expensive() -> TxnRequest {
    let exist = Compare {
        range_end: "l".into(),
        result: CompareResult::Greater.into(),
        ..version_is("k", 0)
    };
    TxnRequest {
        compare: vec![exist; 127],
        ..always(vec![Request::RequestPut(put("expensive", ""))])
    }
}

/// Sends expensive transactions through `greedy`, and checks that a write of `value` overtakes most of them.
async fn is_overtaken(
    greedy: Vec<KvClient<Channel>>,
    mut other: KvClient<Channel>,
    value: Vec<u8>,
) {
    let before = fill(other.clone()).await;
    let mut calls: Vec<_> = greedy
        .into_iter()
        .cycle()
        .take(SENT)
        .map(|mut kv| tokio::spawn(async move { kv.txn(expensive()).await }))
        .collect();
    until(|| calls.iter().any(|call| call.is_finished())).await;

    let response = other.put(put("other", value)).await.unwrap();
    let ahead = revision(response.into_inner().header) - before - 1;
    assert!(
        ahead <= 5,
        "{ahead} of {SENT} expensive transactions were applied first"
    );

    for response in join_all(&mut calls).await {
        assert!(
            response.unwrap().unwrap().into_inner().succeeded,
            "expensive transactions are only delayed"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_put_overtakes_expensive_transactions() {
    let server = TestMember::start(&[]).await;
    is_overtaken(vec![server.kv()], server.kv(), Vec::new()).await;
}

#[tokio::test(start_paused = true)]
async fn a_large_put_overtakes_expensive_transactions_of_many_connections() {
    let server = TestMember::start(&[]).await;
    is_overtaken(
        (0..SENT).map(|_| server.kv()).collect(),
        server.kv(),
        vec![0; 200_000],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_put_at_the_leader_overtakes_expensive_transactions_at_a_follower() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    is_overtaken(
        vec![cluster.kv(cluster.others(leader)[0])],
        cluster.kv(leader),
        Vec::new(),
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_transaction_keeps_its_permit_if_its_caller_goes_away() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let before = fill(cluster.kv(leader)).await;
    let others = cluster.others(leader);

    // Nothing can be committed, so each caller gives up before its transaction is applied.
    cluster.network.set_reachable(leader, &others, false);
    for _ in 0..SENT {
        let mut kv = cluster.kv(leader);
        assert!(
            tokio::time::timeout(std::time::Duration::from_millis(2), kv.txn(expensive()))
                .await
                .is_err()
        );
    }
    cluster.network.set_reachable(leader, &others, true);

    let response = cluster.kv(leader).put(put("other", "")).await.unwrap();
    let ahead = revision(response.into_inner().header) - before - 1;
    // The lane for heavy writes holds three of these transactions.
    assert!(
        ahead <= 3,
        "{ahead} of {SENT} abandoned transactions were applied"
    );
}

#[tokio::test(start_paused = true)]
async fn small_guarded_writes_do_not_wait_for_the_round_trips_of_others() {
    const WRITES: usize = 600;

    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let mut kv = cluster.kv(leader);
    kv.put(put("k", "v")).await.unwrap();

    let guarded = TxnRequest {
        compare: expensive().compare[..1].to_vec(),
        ..expensive()
    };
    let keeping = always(vec![Request::RequestPut(PutRequest {
        ignore_value: true,
        ..put("k", "")
    })]);

    cluster
        .network
        .set_reachable(leader, &cluster.others(leader), false);
    let writes = [guarded, keeping]
        .into_iter()
        .cycle()
        .take(WRITES)
        .map(async |txn| kv.clone().txn(txn).await);
    let mut writes = Box::pin(join_all(writes));

    assert!(
        tokio::time::timeout(std::time::Duration::from_millis(50), &mut writes)
            .await
            .is_err()
    );
    assert_eq!(
        cluster.metric(leader, "etcd_server_proposals_pending"),
        Some(WRITES as f64)
    );
}

/// These reads look cheap at the newest revision. They give up on the async thread, and are repeated on another.
#[tokio::test(start_paused = true)]
async fn reads_of_deleted_keys_are_served() {
    let server = TestMember::start(&[]).await;
    let mut kv = server.kv();
    let revision = fill(kv.clone()).await;
    kv.delete_range(DeleteRangeRequest {
        range_end: "l".into(),
        ..delete("k")
    })
    .await
    .unwrap();

    let old = RangeRequest {
        revision,
        ..prefixed("k")
    };
    let sorted = RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Descend.into(),
        ..old.clone()
    };

    let reads = [old, sorted].into_iter().cycle().take(10).map(|request| {
        let mut kv = kv.clone();
        async move { kv.range(request).await.unwrap().into_inner().kvs.len() }
    });
    assert_eq!(join_all(reads).await, [KEYS; 10]);
    assert_eq!(kv.range(get("k0000")).await.unwrap().into_inner().count, 0);
}

#[tokio::test(start_paused = true)]
async fn a_returning_member_applies_small_entries_with_large_effects_in_small_groups() {
    const PUTS: usize = 40;

    let database = stentor_harness::database::Service::with_journal();
    let on_journal = TestCluster::start_on_journal(&database, 3, &[]).await;
    for mut cluster in [TestCluster::start(3, &[]).await, on_journal] {
        cluster.put(1, "k", &"v".repeat(1 << 20)).await.unwrap();
        cluster.stop(3).await;
        cluster.until_leader(&[1, 2]).await;
        for _ in 0..PUTS {
            let keeping = PutRequest {
                ignore_value: true,
                ..put("k", "")
            };
            cluster.kv(1).put(keeping).await.unwrap();
        }

        cluster.restart(3).await;
        cluster.until_caught_up(3, 1).await;
        let groups = cluster.metric(3, "etcd_disk_backend_commit_duration_seconds_count");
        assert!(groups >= Some(PUTS as f64), "{groups:?}");
    }
}
