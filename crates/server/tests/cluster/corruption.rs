//! Tests that exactly the members with corrupt data are taken out of service.

use std::time::Duration;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::{TestCluster, TestMember, until_within};
use stentor_harness::network::Mode;
use stentor_harness::requests::prefixed;
use stentor_mvcc::ChangeId;
use stentor_mvcc::engine::Family;
use stentor_state::{Alarm, AlarmKind, StateStore};

use stentor_node::{Damage, InitialCheckError, Integrity};
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmType, MemberRemoveRequest, RangeRequest};
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{Empty, Lineage, MessagesRequest, PeerCall, Sender, peer_call};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use tokio::time::{Instant, sleep};

use crate::harness::{compact, compact_at, put, quick_or_full, refused, until};
use crate::watch::client::{Watching, everything, from};

const PERIOD: Duration = Duration::from_secs(5);
const NEWEST: &str = "--corrupt-check-time=5s";
const COMPACTED: [&str; 2] = [
    "--experimental-compact-hash-check-enabled",
    "--compact-hash-check-time=5s",
];

/// Returns the members with an active CORRUPT alarm, according to one member.
fn alarms(cluster: &TestCluster, number: usize) -> Vec<u64> {
    let view = cluster.member(number).node.view();
    let corrupt = view
        .all_alarms()
        .filter(|alarm| alarm.kind == AlarmKind::Corrupt);
    corrupt.map(|Alarm { member_id, .. }| member_id).collect()
}

/// Numbers of comparisons between the members, by their result.
#[derive(Debug, Default, PartialEq)]
struct Comparisons {
    equal: u64,
    incomplete: u64,
    different: u64,
}

fn compared(cluster: &TestCluster, number: usize) -> Comparisons {
    let metrics = &cluster.metrics(number).node.corruption;
    Comparisons {
        equal: metrics.equal.get(),
        incomplete: metrics.incomplete.get(),
        different: metrics.different.get(),
    }
}

async fn disarm(cluster: &TestCluster, number: usize, member_id: u64) {
    let action = AlarmAction::Deactivate.into();
    let alarm = AlarmType::Corrupt.into();
    let request = AlarmRequest {
        action,
        member_id,
        alarm,
    };
    MaintenanceClient::new(cluster.channel(number))
        .alarm(request)
        .await
        .unwrap();
}

/// Creates a revision that only this store has.
fn write_alone(store: &StateStore) {
    let entry = LogEntry {
        op: Some(Op::Put(put("k-alone", "v"))),
        ..LogEntry::default()
    };
    assert!(store.apply(&[entry], store.view().applied()).unwrap()[0].is_ok());
}

/// Lets a member apply a write differently than the others.
pub(super) async fn diverge(cluster: &TestCluster, victim: usize) {
    write_alone(cluster.member(victim).node.store());
    // The member may stop before it has responded.
    let _ = cluster.put(victim, "k", "after").await;
}

fn integrity(cluster: &TestCluster, number: usize) -> &Integrity {
    &cluster.member(number).node.integrity
}

fn has_diverged(cluster: &TestCluster, number: usize) -> bool {
    matches!(
        integrity(cluster, number).damage(),
        Some(Damage::Diverged { .. })
    )
}

/// Returns whether a member serves keys and says that it is ready. It must do both or neither.
async fn serves(cluster: &TestCluster, number: usize) -> bool {
    let read = cluster
        .kv(number)
        .range(RangeRequest {
            serializable: true,
            ..prefixed("k")
        })
        .await;
    let ready = cluster.http(number, "/readyz").await;
    assert_eq!(
        read.is_ok(),
        ready.starts_with("HTTP/1.1 200"),
        "{read:?}, {ready}"
    );
    read.is_ok()
}

/// Checks that only one member is out of service, and that a repair brings it back.
async fn only_this_is_repaired(cluster: &mut TestCluster, victim: usize) {
    let others = cluster.others(victim);
    assert!(!serves(cluster, victim).await);
    let leader = cluster.until_leader(&others).await;
    cluster.put(leader, "k", "later").await.unwrap();
    cluster.stop_when_damaged(victim).await;
    cluster.restart(victim).await;
    cluster.until_caught_up(victim, leader).await;
    sleep(PERIOD).await;
    for number in [1, 2, 3] {
        assert!(
            serves(cluster, number).await && alarms(cluster, number).is_empty(),
            "member {number}"
        );
        assert_eq!(cluster.hash(number), cluster.hash(leader));
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_diverges_stops_serving_within_a_second() {
    for is_leader in [false, true] {
        let mut cluster = TestCluster::start(3, &[]).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let victim = if is_leader { leader } else { leader % 3 + 1 };
        diverge(&cluster, victim).await;
        until_within(Duration::from_secs(1), || has_diverged(&cluster, victim)).await;
        only_this_is_repaired(&mut cluster, victim).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_starting_member_is_compared_before_it_serves() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let victim = cluster.until_leader(&[1, 2, 3]).await % 3 + 1;

    cluster.stop(victim).await;
    let engine = cluster.disks(victim).storage().unwrap().engine;
    write_alone(&StateStore::open_shared(engine, Default::default()).unwrap());

    cluster.restart(victim).await;
    let caught_up = cluster.member(victim).node.leadership.caught_up().await;
    assert!(caught_up.is_err() && has_diverged(&cluster, victim));
}

#[tokio::test(start_paused = true)]
async fn a_dispute_lasts_until_there_is_a_majority() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let absent = leader % 3 + 1;
    let victim = (leader + 1) % 3 + 1;
    cluster.kill(absent).await;
    diverge(&cluster, victim).await;
    sleep(PERIOD).await;
    for number in [leader, victim] {
        assert!(!serves(&cluster, number).await && integrity(&cluster, number).damage().is_none());
    }
    cluster.restart(absent).await;
    until(|| has_diverged(&cluster, victim) && !integrity(&cluster, leader).is_disputed()).await;
    only_this_is_repaired(&mut cluster, victim).await;
}

#[tokio::test(start_paused = true)]
async fn removing_one_of_two_members_ends_their_dispute() {
    let cluster = TestCluster::start(2, &[]).await;
    let leader = cluster.until_leader(&[1, 2]).await;
    let trusted = 3 - leader;

    diverge(&cluster, leader).await;
    until(|| {
        [1, 2]
            .iter()
            .all(|number| integrity(&cluster, *number).is_disputed())
    })
    .await;

    cluster
        .membership(trusted)
        .member_remove(MemberRemoveRequest {
            id: cluster.id(leader),
        })
        .await
        .unwrap();
    until(|| !integrity(&cluster, trusted).is_disputed()).await;
    cluster.until_leader(&[trusted]).await;
    assert!(serves(&cluster, trusted).await);
}

#[tokio::test(start_paused = true)]
async fn forged_claims_of_a_difference_stop_nobody() {
    let cluster = TestCluster::start(3, &[]).await;
    cluster.put(1, "k", "v").await.unwrap();

    let node = &cluster.member(1).node;
    let lineage = Some(Lineage {
        id: node.view().lineage().id,
        ..Default::default()
    });
    for from in [2, 3] {
        let cluster_id = node.identity().cluster_id;
        let applied = node.view().applied().index;
        let sender = Some(Sender {
            cluster_id,
            member_id: cluster.id(from),
            to: cluster.id(1),
            lineage,
        });
        let claim = MessagesRequest {
            applied,
            checksum: 1,
            ..Default::default()
        };
        let requests = tokio_stream::iter([
            MessagesRequest {
                sender,
                ..Default::default()
            },
            claim,
        ]);

        let mut client = PeerClient::new(cluster.peer_channel(99, 1));
        client
            .messages(requests)
            .await
            .unwrap()
            .into_inner()
            .message()
            .await
            .unwrap();
        client
            .call(PeerCall {
                witness_term: 0,
                sender,
                request: Some(peer_call::Request::Suspect(Empty {})),
            })
            .await
            .unwrap();
    }

    sleep(PERIOD).await;
    assert!(serves(&cluster, 1).await);
}

/// Only the transfer of the store reads the damaged record.
#[tokio::test(start_paused = true)]
async fn an_idle_leader_that_cannot_send_its_store_steps_down() {
    let mut cluster =
        TestCluster::start(3, &["--snapshot-count=10", "--snapshot-catchup-entries=10"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let behind = leader % 3 + 1;
    let intact = (leader + 1) % 3 + 1;

    cluster.stop(behind).await;
    let first = cluster.put(leader, "k", "v").await.unwrap();
    while cluster.member(leader).node.leadership.log_start() < 20 {
        cluster.put(leader, "k", "v").await.unwrap();
        sleep(Duration::from_millis(20)).await;
    }

    cluster
        .disks(leader)
        .engine()
        .damage(Family::History, &change(first));
    cluster.restart(behind).await;
    assert!(matches!(
        integrity(&cluster, leader).damaged().await,
        Damage::Store(_)
    ));

    assert_eq!(cluster.until_leader(&[behind, intact]).await, intact);
    cluster.until_caught_up(behind, intact).await;
    only_this_is_repaired(&mut cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn the_scrub_finds_damage_that_nobody_reads() {
    let server = TestMember::start(&[]).await;
    let revision = server.put("k", "v").await;
    let server = server.restart().await;
    server.disk().damage(Family::History, &change(revision));
    until_within(Duration::from_secs(1), || {
        server.node.integrity.damage().is_some()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_finds_damage_can_resume_elsewhere() {
    let server = TestMember::start(&[]).await;
    let revision = server.put("k", "v").await;
    let server = server.restart().await;
    // Lets the scrub pass first.
    sleep(PERIOD).await;
    server.disk().damage(Family::History, &change(revision));
    let mut watching = Watching::open(server.channel()).await;
    watching.create(from(revision, everything()));
    let status = loop {
        match watching.next().await {
            Ok(response) => assert!(!response.canceled, "{response:?}"),
            Err(status) => break status,
        }
    };
    assert_eq!((status.code(), status.message()), Integrity::REFUSAL);
}

/// Returns the key of the first change of a revision in the engine.
fn change(revision: i64) -> [u8; 12] {
    ChangeId::from(Revision::new(revision).unwrap()).to_bytes()
}

#[tokio::test(start_paused = true)]
async fn a_member_with_another_hash_is_repaired() {
    for is_leader in [false, true] {
        let mut cluster = TestCluster::start(3, &[NEWEST]).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let victim = if is_leader { leader } else { leader % 3 + 1 };
        let revision = cluster.put(victim, "k", "v").await.unwrap();
        cluster.corrupt(victim, revision);
        until(|| has_diverged(&cluster, victim)).await;
        only_this_is_repaired(&mut cluster, victim).await;
    }
}

#[tokio::test(start_paused = true)]
async fn different_hashes_without_a_majority_raise_the_alarm() {
    let mut cluster = TestCluster::start(3, &[NEWEST]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let absent = leader % 3 + 1;
    let victim = (leader + 1) % 3 + 1;
    let revision = cluster.put(victim, "k", "v").await.unwrap();
    cluster.kill(absent).await;
    cluster.corrupt(victim, revision);
    for number in [leader, victim] {
        until(|| alarms(&cluster, number) == [0]).await;
        refused(
            cluster.kv(number).put(put("k", "v")).await,
            EtcdError::Corrupt,
        );
    }
    cluster.restart(absent).await;
    until(|| has_diverged(&cluster, victim)).await;
    disarm(&cluster, leader, 0).await;
    only_this_is_repaired(&mut cluster, victim).await;
}

#[tokio::test(start_paused = true)]
async fn equal_members_never_raise_the_corrupt_alarm() {
    let mut cluster = TestCluster::start(3, &[&[NEWEST][..], &COMPACTED].concat()).await;

    let mut equal = 0;
    let mut revision = 0;
    let (rounds, pause_ms) = quick_or_full((4, 250), (12, 10));
    for round in 0..rounds {
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let before = compared(&cluster, leader).equal;
        let begun = tokio::time::Instant::now();

        // Comparisons run concurrently with writes and compactions. Some of them are lost with a leader.
        while begun.elapsed() < 3 * PERIOD {
            for number in [1, 2, 3] {
                revision = cluster
                    .put(number, &format!("k{}", revision % 7), "v")
                    .await
                    .unwrap_or(revision);
            }
            let _ = cluster
                .kv(leader % 3 + 1)
                .compact(compact_at(revision - 2))
                .await;
            sleep(Duration::from_millis(pause_ms)).await;
        }

        equal += compared(&cluster, leader).equal - before;
        assert_eq!(compared(&cluster, leader).different, 0, "in round {round}");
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
    let flags = [
        NEWEST,
        "--snapshot-count=10",
        "--snapshot-catchup-entries=10",
    ];
    let mut cluster = TestCluster::start(3, &[&flags[..], &COMPACTED].concat()).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let behind = leader % 3 + 1;
    let others = cluster.others(behind);

    cluster.network.set_reachable(behind, &others, false);
    let mut last = 0;
    for n in 0..100 {
        last = cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }

    let equal = compared(&cluster, leader).equal;
    compact(cluster.channel(leader), last).await;
    until(|| compared(&cluster, leader).incomplete >= 2).await;
    assert_eq!(
        compared(&cluster, leader).equal,
        equal,
        "a comparison without one member is incomplete"
    );

    cluster.network.set_reachable(behind, &others, true);
    // Two comparisons are made: one at the latest revision, and one at the compacted revision.
    until(|| compared(&cluster, leader).equal >= equal + 2).await;

    // A member that can't write still responds, but makes no progress.
    let before = compared(&cluster, leader);
    cluster
        .disks(behind)
        .log
        .fail_sync(0, std::io::ErrorKind::Other);
    cluster.put(leader, "k", "v").await.unwrap();
    until(|| compared(&cluster, leader).incomplete >= before.incomplete + 2).await;
    assert_eq!(
        (
            compared(&cluster, leader).different,
            alarms(&cluster, leader)
        ),
        (0, vec![])
    );

    cluster.kill(behind).await;
    cluster.restart(behind).await;
    until(|| compared(&cluster, leader).equal > before.equal).await;

    // A new learner has no data yet.
    let learner = cluster.add_and_join(true).await.unwrap();
    let equal = compared(&cluster, leader).equal;
    until(|| compared(&cluster, leader).equal > equal).await;
    assert_eq!(
        (
            compared(&cluster, leader).different,
            alarms(&cluster, learner)
        ),
        (0, vec![])
    );
}

#[tokio::test(start_paused = true)]
async fn members_are_compared_once_for_each_compaction() {
    let cluster = TestCluster::start(3, &COMPACTED).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    for n in 0..5 {
        cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    sleep(3 * PERIOD).await;
    assert_eq!(
        compared(&cluster, leader),
        Comparisons::default(),
        "nothing is compacted"
    );

    for (revision, times) in [(3, 1), (5, 2)] {
        compact(cluster.channel(leader), revision).await;
        sleep(4 * PERIOD).await;
        let expected = Comparisons {
            equal: times,
            ..Comparisons::default()
        };
        assert_eq!(compared(&cluster, leader), expected);
    }

    let victim = leader % 3 + 1;
    cluster.corrupt(victim, 4);
    sleep(2 * PERIOD).await;
    assert!(
        !has_diverged(&cluster, victim),
        "the damage is found only after the next compaction"
    );

    compact(cluster.channel(leader), 6).await;
    until(|| has_diverged(&cluster, victim)).await;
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
    compact(cluster.channel(led), last).await;
    cluster.restart(victim).await;
    cluster.until_caught_up(victim, led).await;

    cluster.corrupt(victim, 3);
    cluster.stop(victim).await;
    cluster.restart(victim).await;
    assert!(has_diverged(&cluster, victim));
    // Without a majority, it is unknown whose data is wrong.
    cluster.kill(victim).await;
    cluster.kill(others[0]).await;
    let Err(refusal @ InitialCheckError::Differs { .. }) = cluster.try_restart(victim).await else {
        panic!("it serves")
    };
    assert!(
        refusal
            .to_string()
            .contains(&format!("differs from that of {:x}", cluster.id(others[1]))),
        "{refusal}"
    );
    // No member is available for the comparison.
    cluster.kill(others[1]).await;
    cluster.restart(victim).await;
}

#[tokio::test(start_paused = true)]
async fn the_initial_check_does_not_wait_for_a_silent_member_once_a_majority_agrees() {
    let mut cluster = TestCluster::start(3, &["--initial-corrupt-check"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let restarted = leader % 3 + 1;
    let silent = restarted % 3 + 1;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.until_caught_up(restarted, leader).await;
    cluster.stop(restarted).await;

    cluster.network.link(restarted, silent).set(Mode::Held);
    let begun = Instant::now();
    cluster.restart(restarted).await;
    cluster.put(restarted, "k", "v").await.unwrap();
    assert!(
        begun.elapsed() < Duration::from_secs(2),
        "{:?}",
        begun.elapsed()
    );
}
