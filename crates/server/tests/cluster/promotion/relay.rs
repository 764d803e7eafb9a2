//! A relay with several members: leader changes, and the status of its members.

use std::sync::Arc;
use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::network::Network;
use stentor_mvcc::{Commit, Observer};
use stentor_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use stentor_proto::relaypb::status_response::State;
use tokio::time::sleep;

use super::{FLAGS, Options, PROMOTE, Standby};
use crate::harness::{TestMember, until};
use crate::watch::client::{Watching, everything, from};

#[tokio::test(start_paused = true)]
async fn each_new_leader_continues_the_copy() {
    let source = TestMember::start(&FLAGS).await;
    let mut standby = Standby::start(&source, 3, Options::default()).await;
    for round in 0..4 {
        let leader = standby.cluster.until_leader(&[1, 2, 3]).await;
        source.put("before", format!("{round}")).await;
        standby.cluster.kill(leader).await;
        source.put("between", format!("{round}")).await;
        standby.cluster.put(leader % 3 + 1, "after", "").await.unwrap();
        standby.cluster.restart(leader).await;
    }
    for member in 1..=3 {
        let mut watching = Watching::open(standby.cluster.channel(member)).await;
        let id = watching.watch(from(2, everything())).await;
        watching.until_revision(id, 13).await;
        assert_eq!(watching.revisions(id), Vec::from_iter(2..=13));
    }
    standby.promote(1, PROMOTE).await.unwrap();
    // Membership changes need members that have been connected for some time.
    sleep(Duration::from_secs(6)).await;
    let added = standby.cluster.add_and_join(false).await.unwrap();
    standby.until_state(added, State::Promoted).await;
    assert_eq!(standby.cluster.put(added, "own", "").await.unwrap(), 14);
}

/// Disconnects a member from the others when it applies a change.
struct Isolate(Network, usize);

impl Observer for Isolate {
    fn committed(&self, _: &Commit) {
        self.0.set_reachable(self.1, &[1, 2, 3], false);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_completes_the_first_copy() {
    let source = TestMember::start(&FLAGS).await;
    for n in 0..6 {
        source.put(&format!("/{n}"), vec![n; 400 << 10]).await;
    }
    source.kv().compact(CompactionRequest { revision: source.revision(), physical: false }).await.unwrap();
    let mut standby = Standby::launch(&source, 3, Options::default()).await;
    let leader = standby.cluster.until_leader(&[1, 2, 3]).await;
    let (node, isolate) =
        (&standby.cluster.member(leader).node, Arc::new(Isolate(standby.cluster.network.clone(), leader)));
    node.store().observe(&isolate);
    standby.set_linked(true);
    until(|| node.view().keys() > 0).await;
    assert_eq!(node.view().keys(), 3);
    standby.cluster.kill(leader).await;
    source.kv().delete_range(DeleteRangeRequest { key: "/0".into(), ..Default::default() }).await.unwrap();
    source.put("/1", "changed").await;
    standby.until_state(leader % 3 + 1, State::Relaying).await;
    // This compares all pairs.
    assert_eq!(standby.promote(leader % 3 + 1, PROMOTE).await.unwrap().keys, 5);
}

#[tokio::test(start_paused = true)]
async fn the_status_shows_the_lag_and_the_watchers_of_each_member() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 3, Options::default()).await;
    let member = standby.cluster.until_leader(&[1, 2, 3]).await % 3 + 1;
    let mut watching = Watching::open(standby.cluster.channel(member)).await;
    for _ in 0..5 {
        watching.watch(everything()).await;
    }
    source.put("k", vec![0; 10_000]).await;
    watching.events(5).await;
    let status = standby.status(member).await;
    assert_eq!((status.watchers, status.source_revision, status.lag_revisions, status.lag_ms), (5, 2, 0, 0));
    assert_eq!((status.copied_bytes / 1000, status.sent_bytes / 1000), (10, 50));

    let others = [member % 3 + 1, (member + 1) % 3 + 1];
    standby.cluster.network.set_reachable(member, &others, false);
    source.put("k", "1").await;
    source.put("k", "2").await;
    sleep(Duration::from_secs(10)).await;
    let status = standby.status(member).await;
    assert_eq!((status.state(), status.lag_revisions), (State::Disconnected, 2));
    assert!((8_900..=10_000).contains(&status.lag_ms), "{status:?}");
    assert_eq!(standby.cluster.metric(member, "stentor_relay_lag_revisions"), Some(2.0));
    standby.cluster.network.set_reachable(member, &others, true);
    standby.cluster.until_metric(member, "stentor_relay_lag_seconds", |lag| lag == Some(0.0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_the_source_lets_another_member_try() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 3, Options::default()).await;
    let leader = standby.cluster.until_leader(&[1, 2, 3]).await;
    standby.set_linked(false);
    until(|| standby.cluster.member(leader).node.leadership.leader_term().is_none()).await;
    standby.set_linked(true);
    standby.until_state(leader, State::Relaying).await;
    assert_eq!(standby.cluster.put(leader, "k", "v").await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_listed_revision_is_compacted_by_a_promotion_even_if_it_is_the_newest() {
    let source = TestMember::start(&FLAGS).await;
    source.put("k", "v").await;
    source.kv().delete_range(DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    source.kv().compact(CompactionRequest { revision: 3, physical: false }).await.unwrap();
    let standby = Standby::start(&source, 1, Options::default()).await;
    assert_eq!(standby.promote(1, PROMOTE).await.unwrap().revision, 3);
    // A watch from revision 3 would miss the deletion.
    assert_eq!(standby.cluster.member(1).node.view().compacted().unwrap().get(), 4);
    assert_eq!(standby.cluster.put(1, "k", "v").await.unwrap(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_fenced_source_is_not_copied() {
    let source = TestMember::start(&FLAGS).await;
    source.put("k", "outdated").await;
    let promoted = Standby::start(&source, 1, Options::default()).await;
    promoted.promote(1, PROMOTE).await.unwrap();
    let late = Standby::launch(&source, 1, Options::default()).await;
    late.set_linked(true);
    sleep(Duration::from_secs(20)).await;
    assert_eq!(late.cluster.member(1).node.view().keys(), 0);
}
