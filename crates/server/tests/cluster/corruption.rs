//! Tests that exactly the members with corrupt data are identified.

use std::time::Duration;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_state::{Alarm, AlarmKind};

use stentor_node::InitialCheckError;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, MemberRemoveRequest};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use tokio::time::sleep;

use crate::harness::{put, quick_or_full, refused, until};

const PERIOD: Duration = Duration::from_secs(5);
const NEWEST: &str = "--corrupt-check-time=5s";
const COMPACTED: [&str; 2] = ["--experimental-compact-hash-check-enabled", "--compact-hash-check-time=5s"];

/// Returns the members with an active CORRUPT alarm, according to one member.
fn alarms(cluster: &TestCluster, number: usize) -> Vec<u64> {
    let view = cluster.member(number).node.view();
    let corrupt = view.all_alarms().filter(|alarm| alarm.kind == AlarmKind::Corrupt);
    corrupt.map(|Alarm { member_id, .. }| member_id).collect()
}

/// Returns the numbers of comparisons by result: all equal, incomplete, and different.
fn compared(cluster: &TestCluster, number: usize) -> [u64; 3] {
    let metrics = &cluster.metrics(number).node.corruption;
    [metrics.equal.get(), metrics.incomplete.get(), metrics.different.get()]
}

async fn compact(cluster: &TestCluster, number: usize, revision: i64) {
    cluster.kv(number).compact(CompactionRequest { revision, physical: true }).await.unwrap();
}

async fn disarm(cluster: &TestCluster, number: usize, member_id: u64) {
    let (action, alarm) = (AlarmAction::Deactivate.into(), AlarmType::Corrupt.into());
    let request = AlarmRequest { action, member_id, alarm };
    MaintenanceClient::new(cluster.channel(number)).alarm(request).await.unwrap();
}

/// Creates a revision that only this member has.
fn write_alone(cluster: &TestCluster, number: usize) {
    let store = &cluster.member(number).node.store();
    let entry = LogEntry { op: Some(Op::Put(put("k-alone", "v"))), ..LogEntry::default() };
    assert!(store.apply(&[entry], store.view().applied()).unwrap()[0].is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_member_is_identified_and_can_be_replaced() {
    for corrupts_leader in [false, true] {
        let mut cluster = TestCluster::start(3, &[NEWEST]).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let victim = if corrupts_leader { leader } else { leader % 3 + 1 };
        let others = cluster.others(victim);
        for n in 0..5 {
            cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
        }
        sleep(2 * PERIOD).await;
        assert_eq!((alarms(&cluster, leader), compared(&cluster, leader)[2]), (vec![], 0));
        let id = cluster.id(victim);
        cluster.corrupt(victim, 3);
        for number in [1, 2, 3] {
            until(|| alarms(&cluster, number) == [id]).await;
        }
        // The alarm makes all members reject writes, but they still serve reads.
        for number in [1, 2, 3] {
            refused(cluster.kv(number).put(put("k", "v")).await, EtcdError::Corrupt);
            assert_eq!(cluster.list(number, false).await.kvs.len(), 5);
        }
        sleep(2 * PERIOD).await;
        assert_eq!(alarms(&cluster, others[0]), [id], "once");

        cluster.membership(others[0]).member_remove(MemberRemoveRequest { id }).await.unwrap();
        cluster.member(victim).node.membership.removed().await;
        cluster.stop(victim).await;
        cluster.until_leader(&others).await;
        disarm(&cluster, others[1], id).await;
        cluster.put(others[0], "k5", "v").await.unwrap();
        let new = cluster.add_and_join(false).await.unwrap();
        cluster.until_caught_up(new, others[0]).await;
        let leader = cluster.until_leader(&[others[0], others[1], new]).await;
        let before = compared(&cluster, leader)[0];
        until(|| compared(&cluster, leader)[0] > before).await;
        assert_eq!(alarms(&cluster, new), [0; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn additional_and_missing_writes_are_detected() {
    for victims in [1, 2] {
        let cluster = TestCluster::start(3, &[NEWEST]).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        cluster.put(leader, "k", "v").await.unwrap();
        let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
        for follower in followers {
            cluster.until_caught_up(follower, leader).await;
        }
        followers[..victims].iter().for_each(|follower| write_alone(&cluster, *follower));
        // Two members with an additional revision are right, and the one without it is wrong.
        let wrong = cluster.id(if victims == 1 { followers[0] } else { leader });
        until(|| alarms(&cluster, leader) == [wrong]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_no_member_is_identified_as_corrupt() {
    let mut cluster = TestCluster::start(3, &[NEWEST]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let (absent, victim) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.until_caught_up(victim, leader).await;
    cluster.kill(absent).await;
    cluster.corrupt(victim, 2);
    for number in [leader, victim] {
        until(|| alarms(&cluster, number) == [0]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn equal_members_never_raise_the_corrupt_alarm() {
    let mut cluster = TestCluster::start(3, &[&[NEWEST][..], &COMPACTED].concat()).await;
    let (mut equal, mut revision) = (0, 0);
    let (rounds, pause_ms) = quick_or_full((4, 250), (12, 10));
    for round in 0..rounds {
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let [before, ..] = compared(&cluster, leader);
        let begun = tokio::time::Instant::now();
        // Comparisons run concurrently with writes and compactions. Some of them are lost with a leader.
        while begun.elapsed() < 3 * PERIOD {
            for number in [1, 2, 3] {
                revision = cluster.put(number, &format!("k{}", revision % 7), "v").await.unwrap_or(revision);
            }
            let compact = CompactionRequest { revision: revision - 2, physical: false };
            let _ = cluster.kv(leader % 3 + 1).compact(compact).await;
            sleep(Duration::from_millis(pause_ms)).await;
        }
        equal += compared(&cluster, leader)[0] - before;
        assert_eq!(compared(&cluster, leader)[2], 0, "in round {round}");
        if round % 3 == 2 {
            cluster.kill(leader).await;
            cluster.restart(leader).await;
        }
    }
    assert!(equal >= rounds, "{equal} comparisons");
    for number in [1, 2, 3] {
        assert_eq!(alarms(&cluster, number), [0; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn lagging_members_are_not_considered_corrupt() {
    let mut cluster = TestCluster::start(
        3,
        &[&[NEWEST, "--snapshot-count=10", "--snapshot-catchup-entries=10"][..], &COMPACTED].concat(),
    )
    .await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let behind = leader % 3 + 1;
    let others = cluster.others(behind);
    cluster.network.set_reachable(behind, &others, false);
    let mut last = 0;
    for n in 0..100 {
        last = cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    let [equal, ..] = compared(&cluster, leader);
    compact(&cluster, leader, last).await;
    until(|| compared(&cluster, leader)[1] >= 2).await;
    assert_eq!(compared(&cluster, leader)[0], equal, "a comparison without one member is incomplete");
    cluster.network.set_reachable(behind, &others, true);
    // Two comparisons are made: one at the latest revision, and one at the compacted revision.
    until(|| compared(&cluster, leader)[0] >= equal + 2).await;
    // A member that can't write still answers, but makes no progress.
    let [equal, in_part, _] = compared(&cluster, leader);
    cluster.disks(behind).log.fail_sync(0, std::io::ErrorKind::Other);
    cluster.put(leader, "k", "v").await.unwrap();
    until(|| compared(&cluster, leader)[1] >= in_part + 2).await;
    assert_eq!((compared(&cluster, leader)[2], alarms(&cluster, leader)), (0, vec![]));
    cluster.kill(behind).await;
    cluster.restart(behind).await;
    until(|| compared(&cluster, leader)[0] > equal).await;
    // A new learner has no data yet.
    let learner = cluster.add_and_join(true).await.unwrap();
    let [equal, ..] = compared(&cluster, leader);
    until(|| compared(&cluster, leader)[0] > equal).await;
    assert_eq!((compared(&cluster, leader)[2], alarms(&cluster, learner)), (0, vec![]));
}

#[tokio::test(start_paused = true)]
async fn members_are_compared_once_for_each_compaction() {
    let cluster = TestCluster::start(3, &COMPACTED).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    for n in 0..5 {
        cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    sleep(3 * PERIOD).await;
    assert_eq!(compared(&cluster, leader), [0, 0, 0], "nothing is compacted");
    for (revision, times) in [(3, 1), (5, 2)] {
        compact(&cluster, leader, revision).await;
        sleep(4 * PERIOD).await;
        assert_eq!(compared(&cluster, leader), [times, 0, 0]);
    }
    let victim = leader % 3 + 1;
    cluster.corrupt(victim, 4);
    sleep(2 * PERIOD).await;
    assert_eq!(alarms(&cluster, leader), [0; 0], "the damage is found only after the next compaction");
    compact(&cluster, leader, 6).await;
    until(|| alarms(&cluster, leader) == [cluster.id(victim)]).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_with_different_data_does_not_serve_clients() {
    let mut cluster = TestCluster::start(3, &["--experimental-initial-corrupt-check=true"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let victim = leader % 3 + 1;
    let others = cluster.others(victim);
    cluster.put(leader, "k1", "v").await.unwrap();
    let last = cluster.put(leader, "k2", "v").await.unwrap();
    // A member that was offline during a compaction is accepted.
    cluster.until_caught_up(victim, leader).await;
    cluster.stop(victim).await;
    cluster.restart(victim).await;
    cluster.kill(victim).await;
    let led = cluster.until_leader(&others).await;
    cluster.put(led, "k3", "v").await.unwrap();
    compact(&cluster, led, last).await;
    cluster.restart(victim).await;
    cluster.until_caught_up(victim, led).await;

    let ids: Vec<_> = others.iter().map(|number| format!("{:x}", cluster.id(*number))).collect();
    cluster.corrupt(victim, 3);
    cluster.stop(victim).await;
    for _ in 0..2 {
        let Err(refusal) = cluster.try_restart(victim).await else { panic!("it serves") };
        assert!(refusal.to_string().starts_with("found data inconsistency with peers: "), "{refusal}");
        let InitialCheckError::Differs { members, .. } = refusal else { panic!("{refusal}") };
        assert!(ids.iter().all(|id| members.contains(id)) && members.len() == 2, "{members:?}");
    }
    // No member is available for the comparison.
    for number in others {
        cluster.kill(number).await;
    }
    cluster.restart(victim).await;
}
