//! Leases in a cluster: only the leader revokes them, and they survive leader changes.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_harness::network::Mode;
use stentor_mvcc::LeaseId;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest,
};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::harness::{put, put_with_lease, until};

const TTL: i64 = 5;

pub(super) fn leases(cluster: &TestCluster, number: usize) -> LeaseClient<Channel> {
    LeaseClient::new(cluster.channel(number))
}

pub(super) async fn keep_alive(cluster: &TestCluster, number: usize, id: i64) -> i64 {
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut responses = leases(cluster, number)
        .lease_keep_alive(requests)
        .await
        .unwrap()
        .into_inner();
    responses.message().await.unwrap().unwrap().ttl
}

pub(super) async fn time_to_live(cluster: &TestCluster, number: usize, id: i64) -> i64 {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    leases(cluster, number)
        .lease_time_to_live(request)
        .await
        .unwrap()
        .into_inner()
        .ttl
}

pub(super) async fn with_key(cluster: &TestCluster, number: usize, id: i64) {
    leases(cluster, number)
        .lease_grant(LeaseGrantRequest { id, ttl: TTL })
        .await
        .unwrap();
    cluster
        .kv(number)
        .put(put_with_lease("k", "v", id))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn any_member_renews_a_lease() {
    let cluster = TestCluster::start(3, &[]).await;
    for number in [1, 2, 3] {
        let id = number as i64;
        leases(&cluster, number)
            .lease_grant(LeaseGrantRequest { id, ttl: TTL })
            .await
            .unwrap();
        for by in [1, 2, 3] {
            assert_eq!(keep_alive(&cluster, by, id).await, TTL);
            assert_eq!(time_to_live(&cluster, by, id).await, TTL);
        }

        // No lease has this id.
        assert_eq!(keep_alive(&cluster, number, 99).await, 0);
        assert_eq!(time_to_live(&cluster, number, 99).await, -1);
    }
}

/// Grants every 100th lease up to 50,000, with a TTL that tells its id. The others cost a stream as many round trips.
pub(crate) async fn grant_many(client: LeaseClient<Channel>) {
    let grant = async |n: i64| {
        drop(
            client
                .clone()
                .lease_grant(LeaseGrantRequest {
                    id: n * 100,
                    ttl: 1_000 + n,
                })
                .await
                .unwrap(),
        )
    };
    stream::iter(1..=500).for_each_concurrent(None, grant).await;
}

/// Checks that one stream renews 50,000 leases in order, and as often as a TTL of 10 s requires. Needs a paused clock.
pub(crate) async fn renew_many(mut client: LeaseClient<Channel>) {
    let begun = Instant::now();
    let requests = stream::iter(1..=50_000).map(|id| LeaseKeepAliveRequest { id });
    let mut responses = client
        .lease_keep_alive(requests)
        .await
        .unwrap()
        .into_inner();
    for id in 1..=50_000 {
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!(
            (response.id, response.ttl),
            (id, if id % 100 == 0 { 1_000 + id / 100 } else { 0 })
        );
        assert!(
            begun.elapsed() < Duration::from_secs(10) / 3,
            "only {id} were renewed in time"
        );
    }
}

/// Counts the leases whose remaining time member 1 has stored.
fn checkpointed_leases(cluster: &TestCluster) -> usize {
    let view = cluster.member(1).node.view();
    view.leases()
        .iter()
        .filter(|(_, lease)| lease.remaining_seconds.is_some())
        .count()
}

#[tokio::test(start_paused = true)]
async fn renewals_share_their_round_trips_and_the_reset_of_their_checkpoints() {
    let cluster = TestCluster::start(3, &["--max-request-bytes=1000"]).await;
    grant_many(leases(&cluster, 1)).await;
    sleep(Duration::from_secs(70)).await;
    assert_eq!(checkpointed_leases(&cluster), 500);
    cluster
        .network
        .set_all(&[1, 2, 3], Mode::Slow(Duration::from_millis(100)));
    for number in [1, 2, 3] {
        renew_many(leases(&cluster, number)).await;
    }
    assert_eq!(checkpointed_leases(&cluster), 0);
}

/// etcd 13932: right after the grant a keep-alive through another member said that there is no such lease. That member
/// has not heard of it here.
#[tokio::test(start_paused = true)]
async fn a_new_lease_is_found_through_a_lagging_member() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let deaf = leader % 3 + 1;
    let others = cluster.others(deaf);
    cluster.network.set_receives(deaf, &others, false);

    leases(&cluster, leader)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: TTL })
        .await
        .unwrap();
    assert!(
        cluster
            .member(deaf)
            .node
            .view()
            .leases()
            .get(LeaseId::new(7).unwrap())
            .is_none()
    );

    assert_eq!(keep_alive(&cluster, deaf, 7).await, TTL);
}

#[tokio::test(start_paused = true)]
async fn leases_keep_their_full_time_across_a_leader_change() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    with_key(&cluster, leader, 7).await;
    let granted = Instant::now();
    // Afterwards the lease has little time left.
    sleep(Duration::from_millis(4_500)).await;
    cluster.kill(leader).await;
    let left = cluster.others(leader);
    cluster.until_leader(&left).await;
    let led = Instant::now();
    let has_key = |number: usize| cluster.member(number).node.view().keys() == 1;
    until(|| !has_key(left[0])).await;
    let life = granted.elapsed();
    let since_led = led.elapsed();
    assert!(life >= Duration::from_secs(5), "{life:?}");
    assert!(since_led < Duration::from_secs(7), "{since_led:?}");
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_continues_with_the_remaining_lease_time() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    leases(&cluster, leader)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 60 })
        .await
        .unwrap();
    sleep(Duration::from_secs(40)).await;
    cluster.kill(leader).await;
    let left = cluster.others(leader);
    cluster.until_leader(&left).await;
    let ttl = time_to_live(&cluster, left[0], 7).await;
    assert!((20..=31).contains(&ttl), "{ttl} s");
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_expires_no_leases() {
    let cluster = TestCluster::start(3, &[]).await;
    let old = cluster.until_leader(&[1, 2, 3]).await;
    let others = cluster.others(old);
    with_key(&cluster, old, 7).await;
    sleep(Duration::from_secs(4)).await;

    cluster.network.set_reachable(old, &others, false);
    // The lease has expired by the clock of the old leader, but the new leader has renewed it.
    let new = cluster.until_leader(&others).await;
    for _ in 0..4 {
        assert_eq!(keep_alive(&cluster, others[0], 7).await, TTL);
        sleep(Duration::from_secs(2)).await;
    }

    cluster.network.set_reachable(old, &others, true);
    cluster.until_leader(&[1, 2, 3]).await;
    cluster.put(old, "k2", "v").await.unwrap();
    cluster.until_caught_up(old, new).await;
    assert_eq!(
        cluster.get(old, "k").await.unwrap().as_deref(),
        Some("v"),
        "the key must still exist"
    );

    // The lease is no longer renewed.
    until(|| cluster.member(new).node.view().keys() == 1).await;
}

/// etcd 15247: a leader stuck on its disk, already replaced, ended leases that others had kept alive. Its lessor runs
/// on while its log does not, and by its clock the lease is over.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_with_a_stalled_disk_expires_no_leases() {
    let cluster = TestCluster::start(3, &[]).await;
    let old = cluster.until_leader(&[1, 2, 3]).await;
    let others = cluster.others(old);
    with_key(&cluster, old, 7).await;
    let granted = Instant::now();

    cluster.stall(old).set(true);
    let mut kv = cluster.kv(old);
    let stuck = tokio::spawn(async move { kv.put(put("k-stuck", "v")).await });
    until(|| cluster.stall(old).is_blocking()).await;

    // This request goes to the old leader, which may be unable to respond.
    let early = keep_alive(&cluster, others[0], 7);
    let (new, early) = tokio::join!(cluster.until_leader(&others), early);
    assert_eq!(early, TTL);
    while granted.elapsed() < Duration::from_secs(TTL as u64 + 2) {
        assert_eq!(keep_alive(&cluster, others[0], 7).await, TTL);
        sleep(Duration::from_millis(100)).await;
    }

    cluster.stall(old).set(false);
    // The outcome of this write is unspecified.
    let _ = stuck.await.unwrap();
    cluster.until_leader(&[1, 2, 3]).await;
    cluster.put(old, "k2", "v").await.unwrap();
    cluster.until_caught_up(new, old).await;

    assert_eq!(cluster.get(old, "k").await.unwrap().as_deref(), Some("v"));
    assert!(time_to_live(&cluster, new, 7).await >= 0);
}
