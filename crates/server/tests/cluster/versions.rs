//! The cluster version during rolling upgrades.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::database::Service;
use stentor_harness::in_process::{Disks, Setup, TestCluster, until_within};
use stentor_mvcc::Error;
use stentor_mvcc::engine::{Batch, Durability, Family};
use stentor_node::{Halt, StartError};
use stentor_server::config::Config;
use stentor_server::member::Member;
use stentor_state::version::SUPPORTED;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::harness::{TIMEOUT, put, until};

const NEXT: u32 = SUPPORTED + 1;

/// Restarts a member as a program that supports `version`, and waits until it has said so.
async fn install(cluster: &mut TestCluster, number: usize, version: u32) {
    cluster.stop(number).await;
    cluster.supported_versions.insert(number, version);
    cluster.restart(number).await;
    let node = &cluster.member(number).node;
    let id = cluster.id(number);
    until(|| {
        node.view()
            .members()
            .get(id)
            .is_some_and(|member| member.version == version)
    })
    .await;
}

/// Asserts that this program refuses the disks as too new, which is no damage.
fn assert_too_new(disks: &Disks, detail: &str) {
    let config = Config::from_flags(&[]).unwrap();
    let refusal = Member::new(
        disks.storage().unwrap(),
        &config,
        Setup::new(&[]).environment(),
    )
    .err()
    .unwrap();
    disks.close();
    let (StartError::Store(error) | StartError::Halted(Halt::Store(error))) = &refusal else {
        panic!("{refusal}");
    };
    assert!(
        matches!(error, Error::TooNew { .. }) && error.to_string().contains(detail),
        "{error}"
    );
    assert!(!error.is_damage());
}

fn write_record(disks: &Disks, key: &'static str, value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(Family::Meta, key, value);
    disks
        .storage()
        .unwrap()
        .engine
        .write(batch, Durability::Synced)
        .unwrap();
    disks.close();
}

#[tokio::test(start_paused = true)]
async fn the_version_rises_when_all_members_support_it() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let learner = cluster.add_and_join(true).await.unwrap();
    cluster.until_caught_up(learner, 1).await;

    // Until the last member is upgraded, each one can go back.
    for (number, version) in [
        (1, NEXT),
        (2, NEXT),
        (3, NEXT),
        (1, SUPPORTED),
        (learner, NEXT),
    ] {
        install(&mut cluster, number, version).await;
        assert_eq!(cluster.member(number).node.view().version(), SUPPORTED);
    }

    install(&mut cluster, 1, NEXT).await;
    until(|| {
        cluster
            .members()
            .iter()
            .all(|number| cluster.member(*number).node.view().version() == NEXT)
    })
    .await;
    cluster.put(1, "k", "v").await.unwrap();
    cluster.until_caught_up(2, 1).await;

    // After a crash, only the log has the new version.
    cluster.kill(2).await;
    assert_too_new(cluster.disks(2), "the cluster has version");
    cluster.restart(2).await;
    cluster.stop(2).await;
    assert_too_new(cluster.disks(2), "the cluster has version");
    cluster.restart(2).await;
    cluster.until_leader(&[1, 2, 3]).await;
    assert_eq!(cluster.get(2, "k").await.unwrap().as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn a_single_member_raises_the_version_by_itself() {
    let mut cluster = TestCluster::start(1, &[]).await;
    install(&mut cluster, 1, NEXT).await;
    assert_eq!(cluster.member(1).node.view().version(), NEXT);
}

#[tokio::test(start_paused = true)]
async fn an_old_member_that_has_missed_the_rise_stops_instead_of_rejecting_snapshots() {
    let mut cluster =
        TestCluster::start(3, &["--snapshot-count=1", "--snapshot-catchup-entries=1"]).await;
    install(&mut cluster, 1, NEXT).await;
    install(&mut cluster, 2, NEXT).await;
    cluster.stop(1).await;
    install(&mut cluster, 3, NEXT).await;
    for _ in 0..10 {
        cluster.put(2, "k", "v").await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    cluster.supported_versions.insert(1, SUPPORTED);
    cluster.restart(1).await;
    let halt = timeout(TIMEOUT, cluster.member(1).node.writes.failed())
        .await
        .unwrap();
    assert!(halt.is_too_new(), "{halt}");
    install(&mut cluster, 1, NEXT).await;
    assert_eq!(cluster.get(1, "k").await.unwrap().as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn the_last_old_member_on_a_journal_can_restart_but_does_not_hold_the_version_back_forever() {
    let mut cluster = TestCluster::start_on_journal(&Service::with_journal(), 2, &[]).await;
    install(&mut cluster, 1, NEXT).await;
    install(&mut cluster, 2, SUPPORTED).await;
    cluster.stop(2).await;
    let node = &cluster.member(1).node;
    until(|| node.view().members().iter().count() == 1).await;
    assert_eq!(node.view().version(), SUPPORTED);
    until_within(Duration::from_secs(600), || node.view().version() == NEXT).await;
    assert_eq!(
        cluster.scrape(1, "stentor_cluster_version").await,
        Some(NEXT.into())
    );
}

#[tokio::test(start_paused = true)]
async fn an_old_member_on_a_journal_stops_without_loading_a_newer_snapshot() {
    let database = Service::with_journal();
    let mut cluster = TestCluster::start_on_journal(&database, 1, &["--snapshot-count=10"]).await;
    install(&mut cluster, 1, NEXT).await;
    while database.with_tables(|tables| tables.rows.contains_key(&1)) {
        assert!(
            cluster.put(1, "k", &"v".repeat(1_000)).await.unwrap() < 1_000,
            "the journal is never trimmed"
        );
        sleep(Duration::from_millis(200)).await;
    }

    let mut config = Config::from_flags(&[]).unwrap();
    config.use_database(database.connect());
    let environment = Setup::new(&[]).with_seed(100).environment();
    let old = Member::start(&Disks::new(), &config, environment, None, &|it| it)
        .await
        .unwrap();

    let halt = timeout(TIMEOUT, old.node.writes.failed()).await.unwrap();
    assert!(halt.is_too_new(), "{halt}");
    assert_eq!(old.node.view().applied().index, 0);
}

#[tokio::test(start_paused = true)]
async fn writes_above_the_cluster_version_are_refused() {
    let mut cluster = TestCluster::start(1, &[]).await;
    cluster.stop(1).await;
    // All writes of clients have the first version so far, so the cluster needs an even lower one.
    cluster.supported_versions.insert(1, 0);
    write_record(cluster.disks(1), "version", &0_u32.to_be_bytes());
    cluster.restart(1).await;
    let status = cluster.kv(1).put(put("k", "v")).await.unwrap_err();
    assert!(
        status.code() == Code::FailedPrecondition
            && status.message().contains("needs cluster version 1"),
        "{status}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_store_with_an_unknown_record_is_refused() {
    for key in ["quota/alice", "auth/certificate/alice"] {
        let mut cluster = TestCluster::start(1, &[]).await;
        cluster.stop(1).await;
        write_record(cluster.disks(1), key, b"");
        assert_too_new(cluster.disks(1), key);
    }
}
