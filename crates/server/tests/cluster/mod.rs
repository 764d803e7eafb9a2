//! Clusters of several members, tested through their public interfaces. The tests of the Raft crate and the simulation
//! cover combinations of faults; these tests cover each feature once.

mod attacks;
mod auth;
mod backlog;
mod corruption;
mod first_election;
mod freeze;
mod hand_over;
mod history;
mod introspection;
mod journal;
mod leader;
mod learners;
pub(crate) mod leases;
mod lineages;
mod links;
mod locks;
mod members;
mod metrics;
mod readiness;
mod reads;
mod repair;
mod round_trips;
mod slow_disks;
mod snapshots;
mod stores;
mod stranded;
mod versions;
mod watches;
mod writes;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::cluster::scenarios;
use stentor_harness::in_process::TestCluster;
use stentor_proto::EtcdError;

use crate::harness::{put, refused, until};
use crate::watch::client::{self, Watching};

/// Waits until the leader has dropped entries from its log that the lagging member lacks, so that only a store
/// transfer can bring that member up to date. Returns the index that the lagging member has applied.
async fn until_needs_store(cluster: &TestCluster, lagging: usize, leader: usize) -> u64 {
    let applied = cluster.member(lagging).node.view().applied().index;
    until(|| log_start(cluster, leader) > applied).await;
    applied
}

fn log_start(cluster: &TestCluster, number: usize) -> u64 {
    cluster.member(number).node.leadership.log_start()
}

/// Returns whether a member has learned the client URLs of all members.
fn knows_all_client_urls(cluster: &TestCluster, number: usize) -> bool {
    let view = cluster.member(number).node.view();
    view.members()
        .iter()
        .all(|member| !member.client_urls.is_empty())
}

#[tokio::test(start_paused = true)]
async fn members_agree_on_all_writes() {
    let cluster = TestCluster::start(3, &[]).await;
    for number in [1, 2, 3] {
        cluster
            .put(number, &format!("k{number}"), "v")
            .await
            .unwrap();
    }
    for number in [1, 2, 3] {
        let list = cluster.list(number, false).await;
        let keys: Vec<_> = list
            .kvs
            .iter()
            .map(|pair| (&pair.key[..], pair.mod_revision))
            .collect();
        assert_eq!(keys, [(&b"k1"[..], 2), (b"k2", 3), (b"k3", 4)]);
        assert_eq!(list.header.unwrap().member_id, cluster.id(number));
    }
    assert!(cluster.hash(1) == cluster.hash(2) && cluster.hash(2) == cluster.hash(3));
}

#[tokio::test(start_paused = true)]
async fn writes_survive_the_loss_of_the_leader() {
    scenarios::writes_survive_the_loss_of_the_leader(&mut TestCluster::start(3, &[]).await)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_acknowledges_nothing_and_catches_up_later() {
    let cluster = TestCluster::start(3, &[]).await;
    let old = cluster.until_leader(&[1, 2, 3]).await;
    let others = cluster.others(old);
    cluster.put(old, "k", "before").await.unwrap();
    cluster.network.set_reachable(old, &others, false);
    let lost = cluster.kv(old).put(put("k", "lost")).await;
    refused(lost, EtcdError::Timeout);
    let new = cluster.until_leader(&others).await;
    cluster.put(others[0], "k", "after").await.unwrap();
    assert_eq!(
        cluster.get(others[1], "k").await.unwrap().as_deref(),
        Some("after")
    );
    let stale = cluster.kv(old).range(crate::harness::get("k")).await;
    refused(stale, EtcdError::Timeout);
    assert!(cluster.metrics(old).node.server.slow_read_indexes.get() > 0);

    cluster.network.set_reachable(old, &others, true);
    cluster.until_caught_up(old, new).await;
    assert_eq!(
        cluster.get(old, "k").await.unwrap().as_deref(),
        Some("after")
    );
    assert!(cluster.hash(old) == cluster.hash(new));
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_power_loss() {
    let mut cluster = TestCluster::start(3, &[]).await;

    for round in 0..6 {
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let victim = if round % 2 == 0 {
            leader
        } else {
            leader % 3 + 1
        };
        cluster
            .put(victim, &format!("k{round}"), "v")
            .await
            .unwrap();

        cluster.kill(victim).await;
        let left = cluster.others(victim);
        cluster.until_leader(&left).await;
        cluster
            .put(left[0], &format!("k{round}"), "w")
            .await
            .unwrap();
        cluster.restart(victim).await;
    }

    // Finally, kill all members at once.
    for number in [1, 2, 3] {
        cluster.kill(number).await;
    }
    for number in [1, 2, 3] {
        cluster.restart(number).await;
    }

    cluster.until_leader(&[1, 2, 3]).await;
    for number in [1, 2, 3] {
        assert_eq!(cluster.list(number, false).await.kvs.len(), 6);
    }
    assert!(cluster.hash(1) == cluster.hash(2) && cluster.hash(2) == cluster.hash(3));
}

#[tokio::test(start_paused = true)]
async fn a_lagging_member_receives_the_store_and_its_watchers_miss_nothing() {
    let cluster =
        TestCluster::start(3, &["--snapshot-count=10", "--snapshot-catchup-entries=10"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let lagging = leader % 3 + 1;
    let others = cluster.others(lagging);
    let mut watching = Watching::open(cluster.channel(lagging)).await;
    let id = watching.watch(client::range("k", "l")).await;

    cluster.network.set_reachable(lagging, &others, false);
    for n in 0..100 {
        cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    until_needs_store(&cluster, lagging, leader).await;

    cluster.network.set_reachable(lagging, &others, true);
    cluster.put(leader, "k-last", "v").await.unwrap();
    watching.until_revision(id, 102).await;
    assert_eq!(watching.revisions(id), (2..=102).collect::<Vec<_>>());

    cluster.until_caught_up(lagging, leader).await;
    assert!(cluster.hash(lagging) == cluster.hash(leader));
}
