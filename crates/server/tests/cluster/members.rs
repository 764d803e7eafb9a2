//! Membership changes.

use std::collections::BTreeSet;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest,
};
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant};

use super::knows_all_client_urls;
use crate::harness::{refused, until};

/// Returns whether a member has learned the names of all members.
fn knows_all_names(cluster: &TestCluster, number: usize) -> bool {
    let view = cluster.member(number).node.view();
    view.members().iter().all(|member| !member.name.is_empty())
}

fn voter_at(url: &str) -> MemberAddRequest {
    MemberAddRequest {
        peer_ur_ls: vec![url.to_owned()],
        is_learner: false,
    }
}

fn learner_at(url: &str) -> MemberAddRequest {
    MemberAddRequest {
        is_learner: true,
        ..voter_at(url)
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_member_grows_to_three_between_writes() {
    let mut cluster = TestCluster::start(1, &[]).await;
    for n in 0..20 {
        cluster.put(1, &format!("k{n}"), "v").await.unwrap();
    }

    for _ in 0..2 {
        let number = cluster.add_and_join(false).await.unwrap();
        cluster.put(1, &format!("k-{number}"), "v").await.unwrap();
        cluster.until_caught_up(number, 1).await;
        // A member counts as started once it has published its name.
        until(|| knows_all_names(&cluster, 1)).await;
        cluster
            .put(number, &format!("k-by-{number}"), "v")
            .await
            .unwrap();
    }
    assert_eq!(cluster.list(3, false).await.kvs.len(), 24);

    let list = cluster
        .membership(2)
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner();
    let mut names: Vec<_> = list
        .members
        .iter()
        .map(|m| (&m.name[..], &m.client_ur_ls[0][..]))
        .collect();
    names.sort_unstable();
    assert_eq!(
        names,
        [
            ("m1", "http://client1:1"),
            ("m2", "http://client2:1"),
            ("m3", "http://client3:1")
        ]
    );

    // Any two members continue without the third.
    cluster.kill(1).await;
    cluster.until_leader(&[2, 3]).await;
    cluster.put(2, "k-without", "v").await.unwrap();
    cluster.restart(1).await;
    cluster.until_leader(&[1, 2, 3]).await;
    assert_eq!(cluster.list(1, false).await.kvs.len(), 25);
}

/// If the member started with its old id and an empty log, it could elect a leader that lacks entries it has
/// acknowledged.
#[tokio::test(start_paused = true)]
async fn a_member_that_lost_its_data_does_not_start_as_new() {
    let mut cluster = TestCluster::start(3, &[]).await;
    until(|| knows_all_client_urls(&cluster, 1)).await;

    cluster.kill(3).await;
    assert!(!cluster.may_start_as_new(3).await);

    cluster.kill(1).await;
    assert!(
        !cluster.may_start_as_new(3).await,
        "one member that knows this one is sufficient"
    );

    cluster.kill(2).await;
    assert!(
        cluster.may_start_as_new(3).await,
        "a new cluster may start if no other member responds"
    );
}

/// The member doesn't know the leader's address, and must respond to the leader to receive the entry that contains it.
#[tokio::test(start_paused = true)]
async fn a_returning_member_catches_up_from_an_unknown_leader() {
    let mut cluster = TestCluster::start(3, &["--strict-reconfig-check=false"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let away = leader % 3 + 1;
    cluster.kill(away).await;
    cluster.add(false).await.unwrap();
    let joined = cluster.join(&[away]).await;
    cluster.until_caught_up(joined, leader).await;
    let mut maintenance = MaintenanceClient::new(cluster.channel(leader));
    maintenance
        .move_leader(MoveLeaderRequest {
            target_id: cluster.id(joined),
        })
        .await
        .unwrap();
    cluster.put(joined, "k", "v").await.unwrap();
    cluster.restart(away).await;
    cluster.until_caught_up(away, joined).await;
    assert_eq!(cluster.until_leader(&[1, 2, 3, joined]).await, joined);
}

#[tokio::test(start_paused = true)]
async fn membership_changes_that_endanger_the_majority_are_refused() {
    let mut cluster = TestCluster::start(1, &[]).await;

    refused(
        cluster.membership(1).member_add(voter_at("no url")).await,
        EtcdError::MemberBadURLs,
    );
    refused(
        cluster
            .membership(1)
            .member_add(voter_at("http://m1:1"))
            .await,
        EtcdError::PeerURLExist,
    );

    let remove = MemberRemoveRequest { id: cluster.id(1) };
    refused(
        cluster.membership(1).member_remove(remove).await,
        EtcdError::MemberNotEnoughStarted,
    );
    refused(
        cluster
            .membership(1)
            .member_remove(MemberRemoveRequest { id: 7 })
            .await,
        EtcdError::MemberNotFound,
    );

    refused(
        cluster
            .membership(1)
            .member_promote(MemberPromoteRequest { id: 7 })
            .await,
        EtcdError::MemberNotFound,
    );
    let promote = MemberPromoteRequest { id: cluster.id(1) };
    refused(
        cluster.membership(1).member_promote(promote).await,
        EtcdError::MemberNotLearner,
    );

    cluster.add_and_join(true).await.unwrap();
    refused(
        cluster
            .membership(1)
            .member_add(learner_at("http://m9:9"))
            .await,
        EtcdError::TooManyLearners,
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_membership_changes_all_succeed() {
    let cluster = TestCluster::start(3, &["--max-learners=9"]).await;

    let begun = Instant::now();
    let mut calls = JoinSet::new();
    for n in 0..9 {
        let mut members = cluster.membership(n % 3 + 1);
        let url = format!("http://m9:{}", n + 10);
        calls.spawn(async move { members.member_add(learner_at(&url)).await });
    }
    for added in calls.join_all().await {
        added.unwrap();
    }

    // No change had to wait until another one timed out.
    assert!(
        begun.elapsed() < Duration::from_secs(1),
        "{:?}",
        begun.elapsed()
    );
    assert_eq!(
        cluster.member(1).node.view().members().learners().count(),
        9
    );
}

/// Two of the changes are safe. All together would leave three running members of six voters.
#[tokio::test(start_paused = true)]
async fn concurrent_changes_that_endanger_the_majority_are_refused() {
    let cluster = TestCluster::start(3, &[]).await;
    until(|| (1..=3).all(|number| knows_all_names(&cluster, number))).await;

    let mut calls = JoinSet::new();
    for n in 1..=3 {
        let mut members = cluster.membership(n);
        let url = format!("http://m9:{}", n + 10);
        calls.spawn(async move { members.member_add(voter_at(&url)).await });
    }

    let (added, others): (Vec<_>, Vec<_>) =
        calls.join_all().await.into_iter().partition(Result::is_ok);
    assert_eq!((added.len(), others.len()), (2, 1));
    for response in others {
        refused(response, EtcdError::MemberNotEnoughStarted);
    }
    assert_eq!(cluster.member(1).node.view().members().voters().count(), 5);
}

/// Ids depend on URLs and the current second, and this test takes less than a second.
#[tokio::test(start_paused = true)]
async fn a_removed_member_can_be_added_again_immediately() {
    let cluster = TestCluster::start(1, &[]).await;
    let mut ids = BTreeSet::new();
    for _ in 0..3 {
        let add = learner_at("http://m9:9");
        let added = cluster
            .membership(1)
            .member_add(add.clone())
            .await
            .unwrap()
            .into_inner();
        refused(
            cluster.membership(1).member_add(add).await,
            EtcdError::PeerURLExist,
        );

        let id = added.member.unwrap().id;
        cluster
            .membership(1)
            .member_remove(MemberRemoveRequest { id })
            .await
            .unwrap();
        ids.insert(id);
    }

    assert_eq!(ids.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_removed_member_stops_and_is_ignored() {
    for removes_leader in [false, true] {
        let mut cluster = TestCluster::start(3, &[]).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let victim = if removes_leader {
            leader
        } else {
            leader % 3 + 1
        };
        let others = cluster.others(victim);
        let id = cluster.id(victim);
        until(|| knows_all_client_urls(&cluster, others[0])).await;

        cluster
            .membership(others[0])
            .member_remove(MemberRemoveRequest { id })
            .await
            .unwrap();
        cluster.member(victim).node.membership.removed().await;
        cluster.stop(victim).await;

        cluster.until_leader(&others).await;
        cluster.put(others[1], "k", "v").await.unwrap();

        // The member still has its old data, but no longer belongs to the cluster. It learns this even if it was
        // offline when it was removed.
        cluster.restart(victim).await;
        cluster.member(victim).node.membership.removed().await;
        assert_eq!(cluster.list(others[0], false).await.kvs.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_missed_its_removal_learns_of_it_from_the_others() {
    let mut cluster = TestCluster::start(3, &["--strict-reconfig-check=false"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let victim = leader % 3 + 1;
    let id = cluster.id(victim);
    cluster.kill(victim).await;
    cluster
        .membership(leader)
        .member_remove(MemberRemoveRequest { id })
        .await
        .unwrap();
    cluster.restart(victim).await;
    cluster.member(victim).node.membership.removed().await;
}

#[tokio::test(start_paused = true)]
async fn updated_peer_urls_are_used() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let id = cluster.id(2);

    // This is the same address under another name.
    let update = MemberUpdateRequest {
        id,
        peer_ur_ls: vec!["http://other:2".to_owned()],
    };
    let response = cluster
        .membership(3)
        .member_update(update)
        .await
        .unwrap()
        .into_inner();
    let urls = response
        .members
        .iter()
        .find(|member| member.id == id)
        .map(|member| &member.peer_ur_ls[..]);
    assert_eq!(urls, Some(&["http://other:2".to_owned()][..]));

    let taken = MemberUpdateRequest {
        id,
        peer_ur_ls: vec!["http://m1:1".to_owned()],
    };
    refused(
        cluster.membership(1).member_update(taken).await,
        EtcdError::PeerURLExist,
    );

    cluster.stop(2).await;
    cluster.restart(2).await;
    cluster.until_leader(&[1, 2, 3]).await;
    cluster.put(2, "k", "v").await.unwrap();
    for number in [1, 2, 3] {
        assert_eq!(
            cluster.get(number, "k").await.unwrap().as_deref(),
            Some("v")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_surviving_member_can_become_a_new_cluster_with_all_data() {
    for loses_power in [false, true] {
        let mut cluster = TestCluster::start(1, &[]).await;
        cluster.put(1, "k1", "v").await.unwrap();
        for _ in 0..2 {
            let number = cluster.add_and_join(false).await.unwrap();
            cluster.until_caught_up(number, 1).await;
            until(|| knows_all_names(&cluster, 1)).await;
        }
        cluster.put(3, "k2", "v").await.unwrap();
        cluster.until_caught_up(1, 3).await;

        let id = cluster.id(1);
        cluster.kill(2).await;
        cluster.kill(3).await;
        if loses_power {
            // The log contains the changes that added the other members; the store contains none of them.
            cluster.kill(1).await;
        } else {
            cluster.stop(1).await;
        }

        cluster.restart_with(1, "--force-new-cluster").await;
        assert_eq!(cluster.until_leader(&[1]).await, 1);
        assert!(
            cluster.member(1).node.view().compacted().is_some(),
            "the others may have had more writes"
        );

        cluster.put(1, "k3", "v").await.unwrap();
        cluster.kill(1).await;
        cluster.restart(1).await;
        cluster.until_leader(&[1]).await;
        assert_eq!(
            (cluster.id(1), cluster.list(1, false).await.kvs.len()),
            (id, 3)
        );

        let list = cluster
            .membership(1)
            .member_list(MemberListRequest { linearizable: true })
            .await
            .unwrap()
            .into_inner();
        let ids: Vec<_> = list.members.iter().map(|member| member.id).collect();
        assert_eq!(ids, [id]);

        // The cluster can grow again.
        let number = cluster.add_and_join(false).await.unwrap();
        cluster.until_caught_up(number, 1).await;
        assert_eq!(cluster.list(number, false).await.kvs.len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_removes_itself_responds_although_it_misses_the_commit() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let leaving = leader % 3 + 1;
    until(|| knows_all_client_urls(&cluster, leaving)).await;
    // A slow disk keeps the entry from being applied here.
    cluster.set_sync_time(leaving, Duration::from_secs(60));

    let id = cluster.id(leaving);
    let mut membership = cluster.membership(leaving);
    let removed = membership.member_remove(MemberRemoveRequest { id }).await;
    let remaining = removed.unwrap().into_inner().members;
    assert!(remaining.len() == 2 && remaining.iter().all(|member| member.id != id));
}
