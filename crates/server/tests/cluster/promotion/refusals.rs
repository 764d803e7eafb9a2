//! Checks before a promotion.

use stentor_proto::relaypb::PromoteRequest;
use stentor_proto::relaypb::status_response::State;

use super::{FLAGS, FORCE, Options, PROMOTE, Standby, is_fenced, refused_for};
use crate::harness::TestMember;

#[tokio::test(start_paused = true)]
async fn only_a_complete_and_durable_copy_is_promoted() {
    let source = TestMember::start(&FLAGS).await;
    let revision = source.put("k", "v").await;
    let in_memory = Standby::start(&source, 1, Options { is_in_memory: true, ..Options::default() }).await;
    refused_for(in_memory.promote(1, FORCE).await, "--data-dir");
    let partial = Standby::start(&source, 1, Options { prefix: "k", ..Options::default() }).await;
    refused_for(partial.promote(1, FORCE).await, "--prefix");

    source.put("later", "v").await;
    let mut damaged = Standby::start(&source, 1, Options::default()).await;
    damaged.cluster.corrupt(1, revision);
    // Empties the caches.
    damaged.cluster.stop(1).await;
    damaged.cluster.restart(1).await;
    refused_for(damaged.promote(1, FORCE).await, "differs from the source in the key k");
    assert!(!is_fenced(&source));
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_changes_nothing() {
    let source = TestMember::start(&FLAGS).await;
    source.put("k", "v").await;
    source.grant(1, 60).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let plan = standby.promote(1, PromoteRequest { dry_run: true, ..FORCE }).await.unwrap();
    assert_eq!((plan.revision, plan.keys, plan.leases, plan.forced), (2, 1, 1, false));
    assert_eq!(standby.cluster.member(1).node.promotion.state(), Default::default());
    assert!(!is_fenced(&source));
}

#[tokio::test(start_paused = true)]
async fn at_most_one_relay_takes_over() {
    let source = TestMember::start(&FLAGS).await;
    let one = Standby::start(&source, 1, Options::default()).await;
    let other = Standby::start(&source, 3, Options::default()).await;
    // Members with different numbers draw different fence ids.
    let (first, second) = tokio::join!(one.promote(1, PROMOTE), other.promote(2, PROMOTE));
    assert!(first.is_err() || second.is_err());
    let (first, second) = (one.promote(1, PROMOTE).await, other.promote(2, PROMOTE).await);
    assert!(first.is_ok() != second.is_ok() && is_fenced(&source));
    refused_for(first.and(second), "another relay");
}

#[tokio::test(start_paused = true)]
async fn force_is_refused_while_another_member_reaches_the_source() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::launch(&source, 3, Options { cut_off: Some("m3"), ..Options::default() }).await;
    standby.set_linked(true);
    standby.until_state(1, State::Relaying).await;
    std::fs::write(standby.directory.path().join("source-backup.db"), "").unwrap();
    refused_for(standby.promote(3, FORCE).await, "the source still answers the member m");
    source.stop().await;
    for member in [1, 2] {
        standby.until_state(member, State::Disconnected).await;
    }
    assert!(standby.promote(3, FORCE).await.unwrap().forced);
}
