//! Failures during a promotion: afterwards, exactly one of the two clusters accepts writes.

use stentor_harness::cluster::Cluster as _;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{AuthRoleAddRequest, LeaseKeepAliveRequest, PutRequest};
use stentor_proto::relaypb::status_response::State;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use stentor_proto::storagepb::{Relayed, Takeover};
use tokio::time::sleep;

use super::{FLAGS, FORCE, LATENCY, Options, PROMOTE, Standby, is_fenced, refused_for};
use crate::auth::{log_in, set_up};
use crate::harness::{TestMember, get, put, refused, until};
use crate::watch::client::{Watching, from, key};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    /// The leader of three members, which runs the promotion, crashes and stays down.
    LeaderLost,
    Partition,
}

/// Causes a fault after some network delays. Returns whether the promotion succeeded, and whether the fault left the
/// source fenced at first.
async fn interrupt(fault: Fault, delays: u32) -> (bool, bool) {
    let source = TestMember::start(&FLAGS).await;
    source.put("before", "1").await;
    let members: &[usize] = if matches!(fault, Fault::LeaderLost) { &[1, 2, 3] } else { &[1] };
    let mut standby = Standby::start(&source, members.len(), Options::default()).await;
    let leader = standby.cluster.until_leader(members).await;
    let promotion = tokio::spawn(standby.promote(leader, PROMOTE));
    standby.until_phase(leader, &[Phase::Promoting]).await;
    sleep(LATENCY * delays).await;
    match fault {
        Fault::Crash | Fault::LeaderLost => standby.cluster.kill(leader).await,
        Fault::Partition => standby.set_linked(false),
    }
    let is_acknowledged = promotion.await.unwrap().is_ok();
    let was_fenced = is_fenced(&source);
    standby.set_linked(true);
    if matches!(fault, Fault::Crash) {
        standby.cluster.restart(leader).await;
    }
    let survivor = leader % members.len() + 1;
    standby.cluster.member(survivor).node.leadership.caught_up().await.unwrap();
    let is_promoted = standby.until_phase(survivor, &[Phase::Relaying, Phase::Promoted]).await == Phase::Promoted;
    assert!(is_promoted == is_fenced(&source) && (is_promoted || !is_acknowledged), "{fault:?} after {delays}");
    assert_eq!(standby.cluster.put(survivor, "after", "2").await.unwrap(), 3);
    assert_eq!(source.revision(), if is_promoted { 2 } else { 3 });
    assert_eq!(standby.promote(survivor, PROMOTE).await.unwrap().already_promoted, is_promoted);
    (is_promoted, was_fenced)
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_promotion_is_completed_or_undone() {
    for fault in [Fault::Crash, Fault::LeaderLost, Fault::Partition] {
        let mut fences_undone = 0;
        for delays in 0.. {
            assert!(delays < 50, "no promotion was completed");
            match interrupt(fault, delays).await {
                (true, _) => break,
                (false, was_fenced) => fences_undone += u32::from(was_fenced),
            }
        }
        assert!(fences_undone > 0, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_promotion_outlives_its_caller_and_is_final() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let promotion = tokio::spawn(standby.promote(1, PROMOTE));
    standby.until_phase(1, &[Phase::Promoting]).await;
    promotion.abort();
    standby.until_phase(1, &[Phase::Promoted]).await;
    let node = &standby.cluster.member(1).node;
    let state = node.promotion.state();
    for late in [Step::Abort(state.fence_id), Step::Begin(1), Step::Discard(true), Step::Complete(Takeover::default())]
    {
        assert_eq!(node.promotion.advance(late).await.unwrap(), state);
    }
    node.writes.apply_relayed(Relayed { revision: 9, ..Relayed::default() }).await.unwrap_err();
    assert_eq!(standby.cluster.put(1, "k", "v").await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn aborted_attempts_and_discarded_copies_are_never_promoted() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let complete = |fence_id, revision| Step::Complete(Takeover { fence_id, revision, ..Takeover::default() });
    for (step, phase) in [
        (complete(7, 1), Phase::Relaying),
        (Step::Begin(7), Phase::Promoting),
        (Step::Discard(true), Phase::Promoting),
        (complete(8, 1), Phase::Promoting),
        (complete(7, 2), Phase::Promoting),
        (Step::Abort(7), Phase::Aborting),
        (complete(7, 1), Phase::Aborting),
        (Step::Resume(7), Phase::Relaying),
        (Step::Begin(7), Phase::Relaying),
        (Step::Discard(true), Phase::Outdated),
        (complete(0, 1), Phase::Outdated),
    ] {
        let state = standby.cluster.member(1).node.promotion.advance(step.clone()).await.unwrap();
        assert_eq!(state.phase(), phase, "{step:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn changed_roles_abort_a_promotion_and_waiting_writes_go_to_the_source() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let promotion = tokio::spawn(standby.promote(1, PROMOTE));
    until(|| is_fenced(&source)).await;
    AuthClient::new(source.channel()).role_add(AuthRoleAddRequest { name: "new".into() }).await.unwrap();
    assert_eq!((standby.cluster.put(1, "k", "v").await.unwrap(), source.revision()), (2, 2));
    refused_for(promotion.await.unwrap(), "users or roles");
    assert_eq!(standby.promote(1, PROMOTE).await.unwrap().roles, 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_missed_the_promotion_does_not_trust_the_source() {
    let source = TestMember::start(&FLAGS).await;
    let id = source.grant(1, 600).await;
    let standby = Standby::start(&source, 3, Options::default()).await;
    standby.cluster.network.set_reachable(3, &[1, 2], false);
    standby.cluster.until_leader(&[1, 2]).await;
    source.put("k", "old").await;
    standby.promote(1, PROMOTE).await.unwrap();
    standby.cluster.put(1, "k", "new").await.unwrap();

    standby.cluster.get(3, "k").await.unwrap_err();
    let mut leases = LeaseClient::new(standby.cluster.channel(3));
    let renewed = leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id })).await;
    renewed.unwrap().into_inner().message().await.unwrap_err();
    standby.cluster.network.set_reachable(3, &[1, 2], true);
    standby.until_state(3, State::Promoted).await;
    assert_eq!(standby.cluster.get(3, "k").await.unwrap().unwrap(), "new");
}

#[tokio::test(start_paused = true)]
async fn a_forced_promotion_recreates_the_leases_of_keys() {
    let source = TestMember::start(&FLAGS).await;
    source.kv().put(PutRequest { lease: source.grant(1, 600).await, ..put("k", "v") }).await.unwrap();
    let mut standby = Standby::start(&source, 1, Options::default()).await;
    standby.cluster.get(1, "k").await.unwrap();
    source.stop().await;
    refused_for(standby.promote(1, PROMOTE).await, "--force");
    assert!(standby.promote(1, FORCE).await.unwrap().forced);
    standby.cluster.stop(1).await;
    standby.cluster.restart(1).await;
    assert_eq!(standby.cluster.get(1, "k").await.unwrap().unwrap(), "v");
    until(|| standby.cluster.member(1).node.view().keys() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn no_watcher_skips_the_changes_that_a_forced_promotion_loses() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 3, Options::default()).await;
    let copied = standby.cluster.put(1, "k", "copied").await.unwrap();
    standby.set_linked(false);
    source.put("k", "lost").await;
    let seen = source.put("k", "lost too").await;
    source.stop().await;
    // One watcher has always used the relay, and the other one has come from the source.
    let mut early = Watching::open(standby.cluster.channel(2)).await;
    let ids = [early.watch(key("k")).await, early.watch(from(seen + 1, key("k"))).await];
    for member in 1..=3 {
        standby.until_state(member, State::Disconnected).await;
    }
    let lineage = |number| standby.cluster.member(number).node.view().lineage().id;
    let before = lineage(1);
    let promoted = standby.promote(1, FORCE).await.unwrap();
    let continued = promoted.lineage_revision;
    assert!(promoted.revision == copied && continued > 12_216_320_000_000, "{promoted:?}");
    for id in ids {
        assert_eq!(early.until_compacted(id).await, continued);
    }
    assert!(lineage(1) != before && lineage(2) == lineage(1));
    let mut late = Watching::open(standby.cluster.channel(1)).await;
    let id = late.watch(from(seen + 1, key("k"))).await;
    assert_eq!(late.until_compacted(id).await, continued);

    let id = early.watch(key("k")).await;
    assert_eq!(standby.cluster.put(3, "k", "new").await.unwrap(), continued + 1);
    early.until_revision(id, continued + 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_forced_promotion_takes_users_from_a_backup() {
    let source = TestMember::start(&FLAGS).await;
    set_up(source.channel()).await;
    let standby = Standby::start(&source, 1, Options { user: Some("root"), ..Options::default() }).await;
    standby.set_linked(false);
    refused_for(standby.promote(1, FORCE).await, "source-backup.db");
    let mut snapshot = source.member.node.store().snapshot("test").unwrap();
    let backup: Vec<u8> = std::iter::from_fn(|| snapshot.next_chunk(1 << 20).unwrap()).flatten().collect();
    std::fs::write(standby.directory.path().join("source-backup.db"), backup).unwrap();
    assert_eq!(standby.promote(1, FORCE).await.unwrap().users, 2);
    refused(standby.cluster.kv(1).range(get("a")).await, EtcdError::UserEmpty);
    log_in(standby.cluster.channel(1), "alice").await;
}
