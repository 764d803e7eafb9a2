//! The service Lock in a cluster: callers keep waiting while there is no leader, and a lost response leaves no lock
//! behind.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::LeaseGrantRequest;
use stentor_proto::v3lockpb::lock_client::LockClient;
use stentor_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tokio::time::sleep;
use tonic::{Response, Status};

use super::leases::leases;
use crate::harness::{refused, until};

const MEMBERS: [usize; 3] = [1, 2, 3];

fn lock(
    cluster: &TestCluster,
    number: usize,
    lease: i64,
) -> impl Future<Output = Result<Response<LockResponse>, Status>> + Send + use<> {
    let mut client = LockClient::new(cluster.channel(number));
    async move {
        client
            .lock(LockRequest {
                name: "k".into(),
                lease,
            })
            .await
    }
}

/// Returns the keys of the queue that a member has.
fn queue(cluster: &TestCluster, number: usize) -> Vec<String> {
    let pairs = cluster
        .member(number)
        .node
        .view()
        .range(&crate::harness::prefixed("k/"))
        .unwrap()
        .kvs;
    pairs
        .iter()
        .map(|pair| String::from_utf8(pair.key.to_vec()).unwrap())
        .collect()
}

async fn start() -> (TestCluster, usize) {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&MEMBERS).await;
    for id in 1..=2 {
        leases(&cluster, leader)
            .lease_grant(LeaseGrantRequest { id, ttl: 3600 })
            .await
            .unwrap();
    }
    (cluster, leader)
}

#[tokio::test(start_paused = true)]
async fn callers_keep_waiting_while_there_is_no_leader() {
    let (cluster, leader) = start().await;
    let followers = cluster.others(leader);
    lock(&cluster, leader, 1).await.unwrap();
    let waiting = tokio::spawn(lock(&cluster, followers[0], 2));
    until(|| queue(&cluster, followers[0]).len() == 2).await;

    cluster.network.set_reachable(leader, &followers, false);
    cluster
        .network
        .set_reachable(followers[0], &followers[1..], false);
    sleep(Duration::from_secs(30)).await;

    cluster.network.set_reachable(leader, &followers, true);
    cluster
        .network
        .set_reachable(followers[0], &followers[1..], true);
    cluster.until_leader(&MEMBERS).await;
    assert!(!waiting.is_finished());

    let unlocked = LockClient::new(cluster.channel(followers[1]))
        .unlock(UnlockRequest { key: "k/1".into() })
        .await;
    unlocked.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().into_inner().key, "k/2");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_stops_removes_its_callers() {
    let (mut cluster, leader) = start().await;
    lock(&cluster, leader, 1).await.unwrap();
    for stopping in [leader % 3 + 1, leader] {
        let waiting = tokio::spawn(lock(&cluster, stopping, 2));
        until(|| queue(&cluster, stopping).len() == 2).await;
        cluster.stop(stopping).await;
        refused(waiting.await.unwrap(), EtcdError::Stopped);
        cluster.restart(stopping).await;
        cluster.until_leader(&MEMBERS).await;
        // A linearizable read.
        assert_eq!(cluster.list(stopping, false).await.count, 1);
    }
}

/// The leader can't hear the others, but they hear it. So they elect another leader, which has the key in its log,
/// while the call fails.
#[tokio::test(start_paused = true)]
async fn a_key_that_is_created_after_its_call_has_failed_is_deleted() {
    for calls_again in [false, true] {
        let (cluster, leader) = start().await;
        let others = cluster.others(leader);
        cluster.network.set_receives(leader, &others, false);
        refused(lock(&cluster, leader, 1).await, EtcdError::Timeout);
        let next = cluster.until_leader(&others).await;
        until(|| queue(&cluster, next) == ["k/1"]).await;
        if calls_again {
            // The lock is held by this call now.
            lock(&cluster, next, 1).await.unwrap();
        }
        cluster.network.set_receives(leader, &others, true);
        cluster.until_caught_up(leader, next).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(queue(&cluster, next).len(), usize::from(calls_again));
    }
}
