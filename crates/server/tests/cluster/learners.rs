//! Learners: what they serve, their progress, and their promotion.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberUpdateRequest, RangeRequest,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::knows_all_client_urls;
use crate::harness::{TIMEOUT, get, prefixed, put, refused, serializable, status, until};
use crate::watch::client::{self, Watching};

/// Promotes a learner as soon as it has caught up.
async fn promote(cluster: &TestCluster, learner: usize) {
    let promote = MemberPromoteRequest {
        id: cluster.id(learner),
    };
    let due = Instant::now() + TIMEOUT;
    while let Err(not_yet) = cluster.membership(1).member_promote(promote).await {
        assert_eq!(not_yet.message(), EtcdError::LearnerNotReady.text());
        assert!(Instant::now() < due, "it does not catch up");
        sleep(Duration::from_millis(1)).await;
    }

    until(|| {
        cluster
            .member(learner)
            .node
            .view()
            .members()
            .voters()
            .any(|id| id == promote.id)
    })
    .await;
}

/// Writes until it is stopped. Returns the longest time between two responses, and their number.
async fn write(mut kv: KvClient<Channel>, stop: CancellationToken) -> (Duration, usize) {
    let mut longest = Duration::ZERO;
    let mut last = Instant::now();
    let mut count = 0;
    while !stop.is_cancelled() {
        kv.put(put(&format!("k{count:05}"), "v")).await.unwrap();
        (longest, last, count) = (longest.max(last.elapsed()), Instant::now(), count + 1);
        // Paused time advances only when all tasks are idle.
        sleep(Duration::from_millis(1)).await;
    }
    (longest, count)
}

#[tokio::test(start_paused = true)]
async fn growing_by_learners_never_blocks_writes() {
    let mut cluster = TestCluster::start(1, &[]).await;
    let stop = CancellationToken::new();
    let writing = tokio::spawn(write(cluster.kv(1), stop.clone()));

    for _ in 0..2 {
        let learner = cluster.add_and_join(true).await.unwrap();
        promote(&cluster, learner).await;
    }

    stop.cancel();
    let (longest, count) = writing.await.unwrap();
    // The heartbeat interval is 29 ms, and the election timeout is 271 ms.
    assert!(
        longest < Duration::from_millis(60),
        "{longest:?} without a response"
    );
    for number in [1, 2, 3] {
        assert_eq!(cluster.list(number, false).await.kvs.len(), count);
    }

    // Any two members continue without the third.
    cluster.kill(1).await;
    cluster.until_leader(&[2, 3]).await;
    cluster.put(2, "k-without", "v").await.unwrap();
}

/// Shows why new members should join as learners.
#[tokio::test(start_paused = true)]
async fn adding_a_second_voter_blocks_writes_until_it_starts() {
    let mut cluster = TestCluster::start(1, &[]).await;
    cluster.add(false).await.unwrap();
    refused(cluster.kv(1).put(put("k", "v")).await, EtcdError::Timeout);
    let second = cluster.join(&[]).await;
    cluster.until_leader(&[1, second]).await;
    cluster.put(1, "k", "w").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn learners_serve_few_calls() {
    let mut cluster = TestCluster::start(1, &[]).await;
    cluster.put(1, "k", "v").await.unwrap();
    let learner = cluster.add_and_join(true).await.unwrap();
    cluster.until_caught_up(learner, 1).await;

    let unsupported = EtcdError::NotSupportedForLearner;
    assert_eq!(
        unsupported.text(),
        "etcdserver: rpc not supported for learner"
    );
    refused(cluster.kv(learner).put(put("k", "w")).await, unsupported);
    refused(cluster.kv(learner).range(get("k")).await, unsupported);
    refused(
        cluster.kv(learner).range_stream(serializable("k")).await,
        unsupported,
    );
    let list = MemberListRequest {
        linearizable: false,
    };
    refused(
        cluster.membership(learner).member_list(list).await,
        unsupported,
    );

    let watch = Watching::open_with(cluster.channel(learner), |_| ())
        .await
        .map(|_| ())
        .unwrap_err();
    assert_eq!(
        (watch.code() as i32, watch.message()),
        (unsupported.code() as i32, unsupported.text())
    );
    assert_eq!(cluster.list(learner, true).await.kvs.len(), 1);
    let for_reads = cluster.http(learner, "/readyz?exclude=non_learner").await;
    assert!(for_reads.contains("[-]linearizable_read"), "{for_reads}");

    // Operators find the learner through the other members, and can see its progress.
    until(|| knows_all_client_urls(&cluster, 1)).await;
    let status = status(cluster.channel(learner)).await;
    assert!(
        status.is_learner && status.raft_applied_index >= 2,
        "{status:?}"
    );

    cluster.put(1, "k2", "v").await.unwrap();
    promote(&cluster, learner).await;
    assert_eq!(cluster.list(learner, false).await.kvs.len(), 2);
    assert!(
        Watching::open_with(cluster.channel(learner), |_| ())
            .await
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn learners_can_serve_watches_and_ranges() {
    let mut cluster = TestCluster::start(1, &["--learner-serves"]).await;
    cluster.put(1, "k1", "v").await.unwrap();
    let learner = cluster.add_and_join(true).await.unwrap();
    cluster.until_caught_up(learner, 1).await;

    let mut watching = Watching::open(cluster.channel(learner)).await;
    let id = watching
        .watch(client::from(2, client::range("k", "l")))
        .await;
    cluster.put(1, "k2", "v").await.unwrap();
    watching.until_revision(id, 3).await;
    assert_eq!(watching.revisions(id), [2, 3]);

    let serializable = RangeRequest {
        serializable: true,
        ..prefixed("k")
    };
    let mut stream = cluster
        .kv(learner)
        .range_stream(serializable)
        .await
        .unwrap()
        .into_inner();
    let first = stream
        .message()
        .await
        .unwrap()
        .unwrap()
        .range_response
        .unwrap();
    assert_eq!(first.kvs.len(), 2);

    refused(
        cluster.kv(learner).put(put("k", "v")).await,
        EtcdError::NotSupportedForLearner,
    );

    // A load balancer would send writes too, so it has to opt in to learners.
    let for_all_calls = cluster.http(learner, "/readyz").await;
    assert!(for_all_calls.contains("[-]non_learner"), "{for_all_calls}");
    let for_reads = cluster.http(learner, "/readyz?exclude=non_learner").await;
    assert!(for_reads.starts_with("HTTP/1.1 200"), "{for_reads}");

    // A write doesn't wait for the learner, but a linearizable read does.
    cluster.set_sync_time(learner, Duration::from_millis(300));
    cluster.put(1, "k3", "v").await.unwrap();
    assert_eq!(cluster.list(learner, false).await.kvs.len(), 3);

    cluster.kill(1).await;
    cluster.kv(learner).range(get("k1")).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_cluster_can_have_two_learners() {
    let mut cluster = TestCluster::start(1, &["--max-learners=2"]).await;
    cluster.put(1, "k1", "v").await.unwrap();
    let learners = [
        cluster.add_and_join(true).await.unwrap(),
        cluster.add_and_join(true).await.unwrap(),
    ];

    let third = MemberAddRequest {
        peer_ur_ls: vec!["http://m9:9".to_owned()],
        is_learner: true,
    };
    refused(
        cluster.membership(1).member_add(third).await,
        EtcdError::TooManyLearners,
    );

    cluster.put(1, "k2", "v").await.unwrap();
    for learner in learners {
        cluster.until_caught_up(learner, 1).await;
        assert_eq!(cluster.list(learner, true).await.kvs.len(), 2);
        let view = cluster.member(learner).node.view();
        assert_eq!(view.members().learners().count(), 2);
    }

    // Neither of these members is needed for a majority.
    cluster.kill(2).await;
    cluster.kill(3).await;
    cluster.put(1, "k3", "v").await.unwrap();

    cluster.restart(2).await;
    cluster.restart(3).await;
    for learner in [3, 2] {
        promote(&cluster, learner).await;
    }

    cluster.kill(1).await;
    cluster.until_leader(&learners).await;
    cluster.put(2, "k4", "v").await.unwrap();
    assert_eq!(cluster.list(3, false).await.kvs.len(), 4);
}

/// etcd 21736: other peer URLs made a learner a voter.
#[tokio::test(start_paused = true)]
async fn updating_peer_urls_keeps_a_learner_a_learner() {
    let mut cluster = TestCluster::start(1, &[]).await;
    let learner = cluster.add_and_join(true).await.unwrap();
    cluster.until_caught_up(learner, 1).await;

    let id = cluster.id(learner);
    let update = MemberUpdateRequest {
        id,
        peer_ur_ls: vec![format!("http://other:{learner}")],
    };
    let response = cluster
        .membership(1)
        .member_update(update)
        .await
        .unwrap()
        .into_inner();
    let updated = response
        .members
        .iter()
        .find(|member| member.id == id)
        .unwrap();
    assert!(
        updated.is_learner && updated.peer_ur_ls[0].contains("other"),
        "{updated:?}"
    );

    cluster.put(1, "k", "v").await.unwrap();
    for number in [1, learner] {
        cluster.until_caught_up(number, 1).await;
        let view = cluster.member(number).node.view();
        let members = view.members();
        assert_eq!(
            (
                members.voters().count(),
                members.learners().collect::<Vec<_>>()
            ),
            (1, vec![id])
        );
    }

    // The log also has a single voter, which decides without the learner.
    cluster.kill(learner).await;
    cluster.put(1, "k", "w").await.unwrap();
    cluster.restart(learner).await;
    cluster.until_caught_up(learner, 1).await;
    refused(
        cluster.kv(learner).range(get("k")).await,
        EtcdError::NotSupportedForLearner,
    );
}

/// etcd 21667: one member that is down kept a learner from being added.
#[tokio::test(start_paused = true)]
async fn a_learner_is_added_while_one_of_three_is_down() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let down = leader % 3 + 1;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.kill(down).await;
    let others = cluster.others(down);
    cluster.until_leader(&others).await;

    cluster.add(true).await.unwrap();
    let learner = cluster.join(&[down]).await;
    cluster.until_caught_up(learner, leader).await;
    assert_eq!(cluster.list(learner, true).await.kvs.len(), 1);

    // Adding a voter would change the majority, so it is refused.
    let voter = MemberAddRequest {
        peer_ur_ls: vec!["http://m9:9".to_owned()],
        is_learner: false,
    };
    refused(
        cluster.membership(leader).member_add(voter).await,
        EtcdError::Unhealthy,
    );
}
