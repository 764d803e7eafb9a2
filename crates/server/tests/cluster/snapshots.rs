//! Scheduled snapshots. `processes/several/restored.rs` restores one.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::{TestCluster, until_within};
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmType};
use tempfile::TempDir;
use tokio::time::sleep;

use super::corruption::diverge;
use crate::harness::{Setup, TIMEOUT, TestMember, until};

/// The wall clock of the harness starts at a multiple of this.
const INTERVAL: Duration = Duration::from_secs(10);
const START: i64 = 1_700_000_000;

/// A directory that keeps two snapshots of each member.
struct Backups {
    path: PathBuf,
    flag: String,
    _parent: TempDir,
}

impl Backups {
    fn new() -> Backups {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("backups");
        Backups {
            flag: format!("--snapshot-dir={}", path.display()),
            path,
            _parent: parent,
        }
    }

    fn flags(&self) -> [&str; 3] {
        [
            &self.flag,
            "--snapshot-interval=10s",
            "--snapshot-retention=2",
        ]
    }

    /// Returns the sorted file names that start with `prefix`, without their lineage.
    fn names(&self, prefix: &str) -> Vec<String> {
        let names = fs::read_dir(&self.path)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<_> = names.filter(|name| name.starts_with(prefix)).collect();
        names.sort();
        names
            .iter()
            .map(|name| name.rsplit_once('-').unwrap().0.to_owned())
            .collect()
    }
}

/// Returns the seconds between the start and the last snapshot.
fn last_success(member: &TestMember) -> i64 {
    member.metrics.snapshots.last_success.get() - START
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn first_file(backups: &Backups) -> fs::DirEntry {
    let mut files = fs::read_dir(&backups.path).unwrap();
    files.next().unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_period_has_one_snapshot_despite_restarts() {
    let backups = Backups::new();
    let mut member = TestMember::start(&backups.flags()).await;
    until(|| last_success(&member) == 0).await;
    member.put("k", "v").await;

    for _ in 0..3 {
        member = member.restart().await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(
            (
                last_success(&member),
                member.metrics.snapshots.interval.get()
            ),
            (0, 10)
        );
        assert_eq!(backups.names(""), ["default-2023-11-14T22-13-20Z-r1"]);
    }

    sleep(INTERVAL + Duration::from_secs(3)).await;
    assert_eq!(
        backups.names(""),
        [
            "default-2023-11-14T22-13-30Z-r2",
            "default-2023-11-14T22-13-40Z-r2"
        ]
    );
    assert_eq!(
        (
            last_success(&member),
            member.metrics.snapshots.failures.get()
        ),
        (20, 0)
    );

    let file = first_file(&backups).path();
    assert_eq!((mode(&backups.path), mode(&file)), (0o700, 0o600));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_starts_empty_keeps_the_snapshots_of_its_lost_data() {
    let backups = Backups::new();
    for seed in [1, 2] {
        let member =
            Setup::new(&[&backups.flags()[..], &["--member-id=1"]].concat()).with_seed(seed);
        let member = member.start().await;
        until(|| last_success(&member) >= 30).await;
        member.stop().await;
    }
    assert_eq!(backups.names("").len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_from_the_future_does_not_suspend_the_schedule() {
    let backups = Backups::new();
    let member = TestMember::start(&backups.flags()).await;
    until(|| last_success(&member) == 0).await;

    let name = first_file(&backups).file_name().into_string().unwrap();
    fs::rename(
        backups.path.join(&name),
        backups.path.join(name.replace("-2023-", "-2099-")),
    )
    .unwrap();

    member.put("k", "v").await;
    let member = member.restart().await;
    until(|| last_success(&member) == 0).await;
    assert_eq!(
        backups.names(""),
        [
            "default-2023-11-14T22-13-20Z-r2",
            "default-2099-11-14T22-13-20Z-r1"
        ]
    );

    sleep(INTERVAL + Duration::from_secs(1)).await;
    assert_eq!(
        backups.names(""),
        [
            "default-2023-11-14T22-13-20Z-r2",
            "default-2023-11-14T22-13-30Z-r2"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn a_failed_snapshot_is_retried_before_the_next_is_due() {
    let backups = Backups::new();
    fs::write(&backups.path, "not a directory").unwrap();
    let member = TestMember::start(&[&backups.flag]).await;
    until(|| member.metrics.snapshots.failures.get() == 2).await;
    assert_eq!(member.metrics.snapshots.last_success.get(), 0);
    member.put("k", "v").await;
    fs::remove_file(&backups.path).unwrap();
    until(|| last_success(&member) > 0).await;
    assert_eq!(backups.names("").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_taken_during_a_corrupt_alarm() {
    let backups = Backups::new();
    let member = TestMember::start(&backups.flags()).await;
    until(|| last_success(&member) == 0).await;
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 0,
        alarm: AlarmType::Corrupt.into(),
    };
    member.maintenance().alarm(alarm).await.unwrap();
    until(|| member.metrics.snapshots.failures.get() > 0).await;
    assert_eq!(backups.names("").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_cut_off_keeps_its_snapshots_in_a_shared_directory() {
    let backups = Backups::new();
    let cluster = TestCluster::start(3, &backups.flags()).await;
    let metrics = |number| &cluster.metrics(number).snapshots;
    until(|| (1..=3).all(|number| metrics(number).last_success.get() > 0)).await;
    cluster.network.set_reachable(1, &[2, 3], false);
    let before = backups.names("m1");
    until_within(2 * TIMEOUT, || metrics(1).failures.get() > 0).await;
    assert_eq!(
        (
            backups.names("m1"),
            backups.names("m2").len(),
            backups.names("m3").len()
        ),
        (before, 2, 2)
    );

    cluster.put(2, "k", "v").await.unwrap();
    cluster.network.set_reachable(1, &[2, 3], true);
    until(|| backups.names("m1").len() > 1).await;
    assert!(
        backups.names("m1")[1].ends_with("-r2"),
        "{:?}",
        backups.names("")
    );
}

#[tokio::test(start_paused = true)]
async fn members_with_different_data_take_no_snapshots() {
    for members in [2, 3] {
        let backups = Backups::new();
        let cluster = TestCluster::start(members, &backups.flags()).await;
        let metrics = &cluster.metrics(1).snapshots;
        until(|| metrics.last_success.get() > 0).await;
        let before = backups.names("m1");
        diverge(&cluster, 1).await;
        until_within(2 * TIMEOUT, || metrics.failures.get() > 0).await;
        assert_eq!(backups.names("m1"), before);
    }
}
