//! Conditions under which a restarted member serves clients.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::etcdserverpb::MemberPromoteRequest;
use tokio::time::timeout;

use crate::watch::client::{self, Watching};

/// A member that missed writes must not return its old state, nor deliver the missed writes to new watches.
#[tokio::test(start_paused = true)]
async fn a_restarted_member_is_ready_after_catching_up() {
    let by_log: &[&str] = &[];
    let by_store = &["--snapshot-count=10", "--snapshot-catchup-entries=10"][..];
    for flags in [by_log, by_store] {
        let mut cluster = TestCluster::start(3, flags).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let away = leader % 3 + 1;

        cluster.stop(away).await;
        let mut last = 0;
        for n in 0..200 {
            last = cluster
                .put(leader, &format!("k{n}"), &"v".repeat(1_000))
                .await
                .unwrap();
        }

        // With this rate limit, catching up takes several seconds.
        cluster.throttle(away, 50_000);
        cluster.restart(away).await;
        let node = &cluster.member(away).node;
        node.leadership.caught_up().await.unwrap();
        assert_eq!(node.view().revision().get(), last);

        let mut watching = Watching::open(cluster.channel(away)).await;
        let id = watching.watch(client::range("k", "l")).await;
        let next = cluster.put(leader, "k", "next").await.unwrap();
        watching.until_revision(id, next).await;
        assert_eq!(watching.revisions(id), [next]);
    }
}

/// etcd also waits for a majority before it serves clients.
#[tokio::test(start_paused = true)]
async fn a_member_without_a_majority_is_not_ready() {
    let mut cluster = TestCluster::start(3, &[]).await;
    cluster.put(1, "k", "v").await.unwrap();
    for number in [1, 2, 3] {
        cluster.stop(number).await;
    }

    cluster.restart(1).await;
    let waiting = timeout(
        Duration::from_secs(30),
        cluster.member(1).node.leadership.caught_up(),
    )
    .await;
    assert!(
        waiting.is_err(),
        "a member must not be ready without a majority"
    );

    cluster.restart(2).await;
    for number in [1, 2] {
        cluster
            .member(number)
            .node
            .leadership
            .caught_up()
            .await
            .unwrap();
        assert_eq!(cluster.member(number).node.view().revision().get(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_can_be_promoted_as_soon_as_it_is_ready() {
    let mut cluster = TestCluster::start(1, &[]).await;
    for n in 0..200 {
        cluster
            .put(1, &format!("k{n}"), &"v".repeat(1_000))
            .await
            .unwrap();
    }

    cluster.throttle(2, 50_000);
    let learner = cluster.add_and_join(true).await.unwrap();
    cluster
        .member(learner)
        .node
        .leadership
        .caught_up()
        .await
        .unwrap();
    assert_eq!(cluster.list(learner, true).await.kvs.len(), 200);

    cluster
        .membership(1)
        .member_promote(MemberPromoteRequest {
            id: cluster.id(learner),
        })
        .await
        .unwrap();
}
