//! Lineages of new, forced and salvaged clusters. `processes/several/restored.rs` tests restores.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{Empty, Lineage, MessagesRequest, PeerCall, Sender, peer_call};
use stentor_state::StateStore;
use tonic::Code;

use crate::harness::{refused, serializable, until};

/// The revision that the wall clock of the harness stands for at the start of a cluster.
const START_BY_TIME: i64 = 12_216_320_000_000;

async fn lineage(cluster: &TestCluster, number: usize) -> u64 {
    let node = &cluster.member(number).node;
    node.leadership.caught_up().await.unwrap();
    node.view().lineage().id
}

/// Returns the newest and the compacted revision.
fn revisions(cluster: &TestCluster, number: usize) -> (i64, Option<i64>) {
    let view = cluster.member(number).node.view();
    (
        view.revision().get(),
        view.compacted().map(|compacted| compacted.get()),
    )
}

#[tokio::test(start_paused = true)]
async fn all_members_have_the_same_lineage() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let first = lineage(&cluster, 1).await;
    assert_ne!(first, 0);
    cluster.add_and_join(true).await.unwrap();
    cluster.kill(2).await;
    cluster.restart(2).await;
    for number in 1..=4 {
        assert_eq!(
            (lineage(&cluster, number).await, revisions(&cluster, number)),
            (first, (1, None))
        );
    }
}

/// Returns the sender of a message from member 2 to member 1 that claims the lineage with this id.
fn sender_with_lineage(cluster: &TestCluster, id: u64) -> Option<Sender> {
    Some(Sender {
        cluster_id: cluster.member(1).node.identity().cluster_id,
        member_id: cluster.id(2),
        to: cluster.id(1),
        lineage: Some(Lineage {
            id,
            ..Lineage::default()
        }),
    })
}

#[tokio::test(start_paused = true)]
async fn calls_and_open_streams_of_another_lineage_are_refused() {
    let cluster = TestCluster::start(3, &[]).await;
    let own = lineage(&cluster, 1).await;

    let mut peer = PeerClient::new(cluster.peer_channel(9, 1));
    let call = peer
        .call(PeerCall {
            witness_term: 0,
            sender: sender_with_lineage(&cluster, own ^ 1),
            request: Some(peer_call::Request::Progress(Empty {})),
        })
        .await
        .unwrap_err();

    let requests = [0, own ^ 1].map(|id| MessagesRequest {
        sender: sender_with_lineage(&cluster, id),
        ..MessagesRequest::default()
    });
    let mut opened = peer
        .messages(tokio_stream::iter(requests))
        .await
        .unwrap()
        .into_inner();

    for status in [call, opened.message().await.unwrap_err()] {
        assert!(
            status.code() == Code::FailedPrecondition && status.message().contains("lineage"),
            "{status}"
        );
    }

    // Anybody can claim another lineage, so that must not keep the member from serving.
    cluster.put(1, "k", "v").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_members_that_a_forced_one_has_left_stop_serving() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let old = lineage(&cluster, 1).await;
    cluster.stop(1).await;
    cluster.until_leader(&[2, 3]).await;
    let lost = cluster.put(2, "k", "lost").await.unwrap();

    // The jump of revisions follows from the age of the cluster, and no time has passed so far.
    tokio::time::advance(Duration::from_secs(1)).await;
    cluster.restart_with(1, "--force-new-cluster").await;
    assert_ne!(lineage(&cluster, 1).await, old);
    let (revision, compacted) = revisions(&cluster, 1);
    assert!(revision > lost, "{revision}");
    assert_eq!(compacted, Some(revision));

    for number in [2, 3] {
        let leadership = &cluster.member(number).node.leadership;
        until(|| !leadership.watch().has_current_lineage()).await;
        let read = serializable("k");
        refused(cluster.kv(number).range(read).await, EtcdError::NoLeader);
    }

    // They remember that while the forced member is down.
    cluster.stop(1).await;
    for number in [2, 3] {
        cluster.stop(number).await;
        cluster.restart(number).await;
    }
    cluster.until_leader(&[2, 3]).await;
    let read = serializable("k");
    refused(cluster.kv(3).range(read).await, EtcdError::NoLeader);

    // They have lost nothing, and continue if the operator chooses one of them.
    cluster.stop(2).await;
    cluster.stop(3).await;
    cluster.restart_with(3, "--force-new-cluster").await;
    assert_eq!(cluster.get(3, "k").await.unwrap().as_deref(), Some("lost"));
}

#[tokio::test(start_paused = true)]
async fn a_member_serves_again_when_the_forced_one_has_returned_out_of_its_reach() {
    let mut cluster = TestCluster::start(5, &[]).await;
    cluster.stop(1).await;
    let others = [2, 3, 4, 5];
    let leader = cluster.until_leader(&others).await;
    let cut_off = if leader == 2 { 3 } else { 2 };

    cluster.restart_with(1, "--force-new-cluster").await;
    let leadership = cluster.member(cut_off).node.leadership.clone();
    until(|| !leadership.watch().has_current_lineage()).await;

    cluster.stop(1).await;
    cluster.network().set_reachable(1, &[cut_off], false);
    cluster.set_disks(1, Default::default());
    cluster.restart(1).await;
    until(|| leadership.watch().has_current_lineage()).await;
    cluster.put(cut_off, "k", "v").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_flag_to_force_compacts_nothing() {
    let mut cluster = TestCluster::start(1, &[]).await;
    let old = lineage(&cluster, 1).await;
    cluster.put(1, "k", "v").await.unwrap();
    for _ in 0..2 {
        cluster.kill(1).await;
        cluster.restart_with(1, "--force-new-cluster").await;
        assert_ne!(lineage(&cluster, 1).await, old);
        assert_eq!(revisions(&cluster, 1), (2, None));
    }
}

/// A crash during a forced start leaves the same record as a salvage.
#[tokio::test(start_paused = true)]
async fn an_unfinished_fork_is_completed_once() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let old = lineage(&cluster, 1).await;
    cluster.put(1, "k", "only in the log").await.unwrap();
    for number in [1, 2, 3] {
        cluster.kill(number).await;
    }

    let engine = cluster.disks(1).storage().unwrap().engine;
    StateStore::open_shared(engine, Default::default())
        .unwrap()
        .require_new_lineage()
        .unwrap();
    cluster.disks(1).close();

    cluster.restart(1).await;
    let new = lineage(&cluster, 1).await;
    let (revision, compacted) = revisions(&cluster, 1);
    assert!(new != old && revision >= START_BY_TIME && compacted == Some(revision));

    cluster.add(true).await.unwrap();
    cluster.kill(1).await;
    cluster.restart(1).await;
    assert_eq!(lineage(&cluster, 1).await, new);
    assert_eq!(revisions(&cluster, 1), (revision, compacted));
    assert_eq!(cluster.member(1).node.view().members().iter().count(), 2);
    assert_eq!(
        cluster.get(1, "k").await.unwrap().as_deref(),
        Some("only in the log")
    );
}
