//! Members on a journal in memory: each feature once, and what clients see when the database fails.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use stentor_client::{Client, KeyRange};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::database::{Connection, Fate, Mishap, Replication, Service, Tables};
use stentor_harness::in_process::{Disks, Setup, TestCluster};
use stentor_journal::DatabaseErrorKind;
use stentor_node::journal::JournalError;
use stentor_node::{Environment, Halt};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    CompactionRequest, Compare, LeaseGrantRequest, MemberListRequest, MemberRemoveRequest,
    MoveLeaderRequest, RequestOp, TxnRequest,
};
use stentor_proto::historypb::Moment;
use stentor_proto::historypb::moment::At;
use stentor_proto::introspectionpb::DiagnosticsRequest;
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::v3lockpb::lock_client::LockClient;
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};
use stentor_relay::requests::RelayLayer;
use stentor_relay::{Relay, RelayMetrics, SourceCluster};
use stentor_server::config::Config;
use stentor_server::member::Member;
use stentor_state::Caller;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::leader::{ask, with_leader};
use super::leases::{grant_many, keep_alive, leases, renew_many};
use crate::harness::auth::{log_in, set_up};
use crate::harness::history::value_at;
use crate::harness::{TIMEOUT, get, put, put_with_lease, refused, until};
use crate::watch::client::{Watching, everything, from, with_notes};

const MEMBERS: [usize; 3] = [1, 2, 3];

async fn start(flags: &[&str]) -> (TestCluster, Service) {
    let database = Service::with_journal();
    (
        TestCluster::start_on_journal(&database, 3, flags).await,
        database,
    )
}

async fn names(cluster: &TestCluster, asked: usize) -> Vec<String> {
    let list = cluster
        .membership(asked)
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap();
    let members = list.into_inner().members;
    assert!(
        members
            .iter()
            .all(|it| it.peer_ur_ls.is_empty() && !it.client_ur_ls.is_empty()),
        "{members:?}"
    );
    let mut names: Vec<_> = members.into_iter().map(|member| member.name).collect();
    names.sort();
    names
}

/// Writes the key "k" through a member if the key has this version. Returns whether it had.
async fn compare_and_swap(cluster: &TestCluster, member: usize, version: i64) -> bool {
    let has_version = Compare {
        key: "k".into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    let write = RequestOp {
        request: Some(Request::RequestPut(put("k", version.to_string()))),
    };
    let request = TxnRequest {
        compare: vec![has_version],
        success: vec![write],
        failure: Vec::new(),
    };

    let response = cluster.kv(member).txn(request).await.unwrap();
    response.get_ref().succeeded
}

#[tokio::test(start_paused = true)]
async fn one_of_competing_transactions_wins_and_every_member_has_the_same_history() {
    let (cluster, _) = start(&[]).await;
    let mut watching = Watching::open(cluster.channel(3)).await;
    let id = watching.watch(everything()).await;

    for version in 0..5 {
        let attempts = MEMBERS.map(|member| compare_and_swap(&cluster, member, version));
        let won = futures::future::join_all(attempts).await;
        assert_eq!(won.iter().filter(|won| **won).count(), 1, "{won:?}");
    }

    watching.until_revision(id, 6).await;
    assert_eq!(watching.revisions(id), [2, 3, 4, 5, 6]);

    for member in MEMBERS {
        assert_eq!(cluster.get(member, "k").await.unwrap().unwrap(), "4");
        let at = Some(Moment {
            at: Some(At::Revision(3)),
        });
        assert_eq!(
            value_at(cluster.channel(member), "k", at).await.unwrap(),
            "1"
        );
    }
    cluster.converge().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lease_lives_while_any_member_renews_it_and_expires_under_another_leader() {
    let (mut cluster, _) = start(&[]).await;
    leases(&cluster, 1)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 2 })
        .await
        .unwrap();
    cluster
        .kv(2)
        .put(put_with_lease("k", "v", 7))
        .await
        .unwrap();

    for member in [1, 2, 3, 1, 2, 3] {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(keep_alive(&cluster, member, 7).await, 2);
    }

    let leader = cluster.until_leader(&MEMBERS).await;
    cluster.kill(leader).await;
    let other = cluster.others(leader)[0];
    assert!(cluster.get(other, "k").await.unwrap().is_some());
    until(|| cluster.member(other).node.view().keys() == 0).await;
}

/// Takes the lock "k" through a member, with a lease whose id is the member's number. The task returns the lock's key.
fn spawn_lock(cluster: &TestCluster, member: usize) -> JoinHandle<Bytes> {
    let mut leases = leases(cluster, member);
    let mut locks = LockClient::new(cluster.channel(member));
    let id = member as i64;

    tokio::spawn(async move {
        leases
            .lease_grant(LeaseGrantRequest { id, ttl: 3600 })
            .await
            .unwrap();
        let request = LockRequest {
            name: "k".into(),
            lease: id,
        };
        locks.lock(request).await.unwrap().into_inner().key
    })
}

#[tokio::test(start_paused = true)]
async fn a_lock_passes_between_clients_of_different_members() {
    let (cluster, _) = start(&[]).await;

    let key = spawn_lock(&cluster, 1).await.unwrap();
    let waiting = spawn_lock(&cluster, 2);
    until(|| cluster.member(3).node.view().keys() == 2).await;
    assert!(!waiting.is_finished());

    LockClient::new(cluster.channel(3))
        .unlock(UnlockRequest { key })
        .await
        .unwrap();
    assert_eq!(waiting.await.unwrap(), "k/2");
}

#[tokio::test(start_paused = true)]
async fn a_login_is_valid_on_every_member() {
    let (cluster, _) = start(&["--bcrypt-cost=4"]).await;
    set_up(cluster.channel(1)).await;
    let alice = log_in(cluster.channel(2), "alice").await;
    for member in MEMBERS {
        let mut kv = KvClient::with_interceptor(cluster.channel(member), alice.clone());
        kv.put(put("a", "1")).await.unwrap();
        refused(kv.range(get("x")).await, EtcdError::PermissionDenied);
    }
}

#[tokio::test(start_paused = true)]
async fn one_member_compacts_for_all() {
    let (cluster, _) = start(&["--auto-compaction-retention=1s"]).await;
    for member in MEMBERS {
        cluster.put(member, "k", "v").await.unwrap();
    }
    until(|| {
        MEMBERS
            .iter()
            .all(|member| cluster.member(*member).node.view().compacted().is_some())
    })
    .await;
    cluster.converge().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_relay_copies_and_forwards() {
    let (cluster, _) = start(&[]).await;
    let port = cluster.port(1);
    let client = Client::builder(["source:1"])
        .connector(move |_| ready(port.connect()))
        .build()
        .unwrap();

    let mut requests = None;
    let relay = Setup::of_relay(&[&format!(
        "--cluster-id={}",
        cluster.member(1).node.identity().cluster_id
    )])
    .start_with(|member| {
        let relay = Relay::new(
            member.node.clone(),
            SourceCluster::new(client),
            RelayMetrics::default(),
        );
        member.with_requests(requests.insert(RelayLayer::new(relay)))
    })
    .await;
    let requests = requests.unwrap();
    tokio::spawn(requests.relay().clone().run());
    requests.ready().await;

    let mut watching = Watching::open(relay.channel()).await;
    let id = watching.watch(everything()).await;
    let revisions = [
        cluster.put(2, "direct", "v").await.unwrap(),
        relay.put("forwarded", "v").await,
    ];
    watching.until_revision(id, revisions[1]).await;
    assert_eq!(watching.revisions(id), revisions);
}

#[tokio::test(start_paused = true)]
async fn the_members_are_those_that_run() {
    let (mut cluster, _) = start(&[]).await;
    assert_eq!(names(&cluster, 1).await, ["m1", "m2", "m3"]);
    let added = cluster.add(false).await.unwrap_err();
    let removed = cluster
        .membership(1)
        .member_remove(MemberRemoveRequest { id: cluster.id(2) })
        .await
        .unwrap_err();
    for refusal in [added, removed] {
        assert!(
            refusal.code() == Code::FailedPrecondition && refusal.message().contains("journal"),
            "{refusal}"
        );
    }

    let old = cluster.until_leader(&MEMBERS).await;
    let new = cluster.others(old)[0];
    let request = MoveLeaderRequest {
        target_id: cluster.id(new),
    };
    MaintenanceClient::new(cluster.channel(old))
        .move_leader(request)
        .await
        .unwrap();
    until(|| cluster.member(old).node.leadership.leader() == Some(cluster.id(new))).await;
    let status = cluster.status(old).await.unwrap();
    assert!(
        status.leader == cluster.id(new) && status.errors.is_empty() && status.raft_index > 0,
        "{status:?}"
    );

    cluster.stop(2).await;
    cluster.kill(3).await;
    until(|| cluster.member(1).node.view().members().iter().count() == 1).await;
    cluster.put(1, "alone", "v").await.unwrap();
    cluster.restart(3).await;
    assert_eq!(names(&cluster, 1).await, ["m1", "m3"]);
}

#[tokio::test(start_paused = true)]
async fn reads_and_watches_continue_while_the_database_is_down() {
    let (cluster, database) = start(&[]).await;
    let mut watching = Watching::open(cluster.channel(2)).await;
    let id = watching.watch(everything()).await;

    let mut revisions = Vec::new();
    for outage in [
        DatabaseErrorKind::Unreachable,
        DatabaseErrorKind::ReadOnly,
        DatabaseErrorKind::Full,
    ] {
        revisions.push(cluster.put(1, "k", "v").await.unwrap());
        cluster.until_caught_up(2, 1).await;

        database.set_outage(Some(outage));
        let failures = [
            cluster.put(2, "k", "lost").await.unwrap_err(),
            cluster.get(2, "k").await.unwrap_err(),
        ];
        for failure in failures {
            assert!(
                failure.code() == Code::Unavailable
                    && failure.message().starts_with("etcdserver: "),
                "{failure}"
            );
        }

        // A member that can't write to its disk would no longer count as alive after this time.
        sleep(Duration::from_secs(70)).await;
        assert_eq!(cluster.list(2, true).await.kvs[0].value, "v");
        assert!(cluster.http(2, "/livez").await.starts_with("HTTP/1.1 200"));

        let mut introspection = IntrospectionClient::new(cluster.channel(2));
        for report in [
            cluster.http(2, "/readyz").await,
            cluster.status(2).await.unwrap().errors.join(", "),
            introspection
                .diagnostics(DiagnosticsRequest {})
                .await
                .unwrap()
                .into_inner()
                .write_error,
        ] {
            assert!(report.contains(&outage.to_string()), "{report}");
        }
        assert_eq!(
            cluster.scrape(2, "stentor_journal_failing").await,
            Some(1.0)
        );

        database.set_outage(None);
        cluster.until_leader(&MEMBERS).await;
        assert!(cluster.http(2, "/readyz").await.starts_with("HTTP/1.1 200"));
    }

    revisions.push(cluster.put(3, "k", "v").await.unwrap());
    watching.until_revision(id, revisions[3]).await;
    assert_eq!(watching.revisions(id), revisions);
}

#[tokio::test(start_paused = true)]
async fn all_local_stores_can_be_deleted() {
    let (mut cluster, database) = start(&["--snapshot-count=10"]).await;
    let mut last = 0;
    while database.with_tables(|tables| tables.rows.contains_key(&1)) {
        assert!(last < 1_000, "the journal is never trimmed");
        last = cluster.put(1, "k", &"v".repeat(1_000)).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    for member in MEMBERS {
        cluster.kill(member).await;
        cluster.set_disks(member, Disks::new());
    }
    cluster.restart(2).await;
    let mut watching = Watching::open(cluster.channel(2)).await;
    let id = watching.watch(from(2, everything())).await;
    watching
        .until_revision(id, cluster.put(2, "k", "v").await.unwrap())
        .await;
    assert_eq!(watching.revisions(id), Vec::from_iter(2..=last + 1));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_local_store_is_replaced() {
    let (mut cluster, _) = start(&[]).await;
    let revision = cluster.put(1, "k", "v").await.unwrap();
    cluster.corrupt(1, revision);
    cluster
        .member(1)
        .node
        .integrity
        .report(stentor_node::Damage::StoreMissing);
    cluster.stop_when_damaged(1).await;
    cluster.restart(1).await;
    assert_eq!(cluster.get(1, "k").await.unwrap().unwrap(), "v");
}

#[tokio::test(start_paused = true)]
async fn a_loss_stops_all_members_until_it_is_accepted() {
    let (mut cluster, database) = start(&[]).await;
    cluster.put(1, "k", "kept").await.unwrap();
    database.set_replication(Replication::Lagging);
    let lost = cluster.put(1, "k", "lost").await.unwrap();
    database.fail_over();
    for member in MEMBERS {
        let halt = timeout(TIMEOUT, cluster.member(member).node.writes.failed())
            .await
            .unwrap();
        assert!(matches!(halt, Halt::Journal(_)), "{halt}");
        cluster.stop(member).await;
    }
    cluster.restart_with(2, "--force-new-cluster").await;
    cluster.restart(1).await;
    assert_eq!(cluster.get(1, "k").await.unwrap().unwrap(), "kept");
    let mut watching = Watching::open(cluster.channel(1)).await;
    let id = watching.watch(from(lost + 1, everything())).await;
    assert!(watching.until_compacted(id).await > lost);
}

#[tokio::test(start_paused = true)]
async fn a_failover_that_drops_only_bookkeeping_is_no_loss() {
    let (mut cluster, database) = start(&[]).await;
    leases(&cluster, 1)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    let revision = cluster.put(1, "k", "kept").await.unwrap();
    set_up(cluster.channel(1)).await;

    database.set_replication(Replication::Lagging);
    // A client logs in, the leader checkpoints the lease, and a member departs.
    log_in(cluster.channel(1), "root").await;
    sleep(Duration::from_secs(70)).await;
    cluster.stop(3).await;
    sleep(Duration::from_secs(2)).await;
    database.fail_over();

    for member in [1, 2] {
        let halt = timeout(TIMEOUT, cluster.member(member).node.writes.failed())
            .await
            .unwrap();
        assert!(
            matches!(halt, Halt::Journal(JournalError::Replaced(_))),
            "{halt}"
        );
        cluster.stop(member).await;
    }

    for member in MEMBERS {
        cluster.restart(member).await;
    }
    let root = log_in(cluster.channel(3), "root").await;
    let mut kv = KvClient::with_interceptor(cluster.channel(3), root);
    let next = kv.put(put("k", "next")).await.unwrap().into_inner();
    assert!(next.header.unwrap().revision > revision);
    assert_eq!(cluster.member(3).node.view().compacted(), None);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_renewal_of_a_checkpointed_lease_is_a_loss() {
    let (cluster, database) = start(&[]).await;
    leases(&cluster, 1)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    sleep(Duration::from_secs(70)).await;
    database.set_replication(Replication::Lagging);
    assert_eq!(keep_alive(&cluster, 1, 7).await, 600);
    let leader = cluster.until_leader(&MEMBERS).await;
    database.fail_over();
    let halt = timeout(TIMEOUT, cluster.member(leader).node.writes.failed())
        .await
        .unwrap();
    assert!(
        matches!(halt, Halt::Journal(JournalError::Lost(_))),
        "{halt}"
    );
}

const DISAGREEMENTS: &str = "stentor_journal_disagreements";

/// Returns a stopped cluster whose database has lost a write that only the local store of member 3 has, and its
/// revision.
async fn lose_a_write(flags: &[&str]) -> (TestCluster, Service, i64) {
    let (mut cluster, database) = start(flags).await;
    cluster.put(1, "k", "kept").await.unwrap();
    cluster.stop(1).await;
    cluster.stop(2).await;

    let backup = database.backup();
    let lost = cluster.put(3, "k", "lost").await.unwrap();
    cluster.stop(3).await;
    database.restore(backup);
    (cluster, database, lost)
}

/// Starts a member that must end before it serves clients, and returns why.
async fn refusal(database: &Service, disks: &Disks) -> String {
    let mut config = Config::from_flags(&[]).unwrap();
    config.use_database(database.connect());
    let environment = Setup::new(&[]).with_seed(101).environment();

    let reason = match Member::start(disks, &config, environment, None, &|it| it).await {
        Ok(member) => {
            let caught_up = timeout(TIMEOUT, member.node.leadership.caught_up()).await;
            member.stop().await;
            caught_up.unwrap().unwrap_err().to_string()
        }
        Err(error) => error.to_string(),
    };
    disks.close();
    reason
}

async fn declare_foreign(database: &Service) {
    let local_store = database.disagreements().open[0].local_store;
    let environment = Setup::new(&[]).with_seed(102).environment();
    stentor_node::journal::declare_foreign(&*database.connect(), local_store, &environment)
        .await
        .unwrap();
}

/// Writes at member 1 until all rows so far are trimmed, and the next ten, since a local store may be a few rows ahead.
async fn trim(cluster: &TestCluster, database: &Service) {
    let position = database.backup().head.unwrap().end.position + 10;
    for _ in 0..1_000 {
        if database.with_tables(|tables| tables.rows.range(..=position).next().is_none()) {
            return;
        }
        cluster.put(1, "other", &"v".repeat(1_000)).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    panic!("the journal is never trimmed");
}

#[tokio::test(start_paused = true)]
async fn a_disagreement_outlasts_its_local_store_and_all_members_until_the_loss_is_accepted() {
    let (mut cluster, database, lost) = lose_a_write(&[]).await;
    cluster.restart(1).await;
    let reason = refusal(&database, cluster.disks(3)).await;
    assert!(cluster.put(1, "other", "v").await.unwrap() > lost);
    assert!(reason.contains("this member doesn't start"), "{reason}");

    cluster.stop(1).await;
    cluster.set_disks(3, Disks::new());
    cluster.restart(3).await;
    assert_eq!(cluster.scrape(3, DISAGREEMENTS).await, Some(1.0));

    cluster.restart_with(2, "--force-new-cluster").await;
    assert_eq!(cluster.scrape(2, DISAGREEMENTS).await, Some(0.0));
    let mut watching = Watching::open(cluster.channel(2)).await;
    let id = watching.watch(from(lost + 1, everything())).await;
    assert!(watching.until_compacted(id).await > lost);
}

#[tokio::test(start_paused = true)]
async fn a_disagreement_keeps_a_stopped_cluster_from_starting_until_it_is_decided() {
    let (mut cluster, database, _) = lose_a_write(&[]).await;
    refusal(&database, cluster.disks(3)).await;
    for disks in [cluster.disks(1), &Disks::new()] {
        let reason = refusal(&database, disks).await;
        assert!(reason.contains("the cluster stays stopped"), "{reason}");
    }

    declare_foreign(&database).await;
    cluster.restart(3).await;
    assert_eq!(cluster.get(3, "k").await.unwrap().unwrap(), "kept");
}

#[tokio::test(start_paused = true)]
async fn a_disagreement_does_not_stop_a_member_that_was_cut_off_meanwhile() {
    let (mut cluster, database, _) = lose_a_write(&[]).await;
    let connection = database.connect();
    let mut config = Config::from_flags(&[]).unwrap();
    config.use_database(connection.clone());
    let environment = Setup::new(&[]).with_seed(100).environment();
    let running = Member::start(cluster.disks(1), &config, environment, None, &|it| it)
        .await
        .unwrap();
    running.node.leadership.caught_up().await.unwrap();

    connection.set_fates(|| Fate {
        mishap: Some(Mishap::Refused),
        ..Fate::default()
    });
    refusal(&database, cluster.disks(3)).await;
    assert!(database.disagreements().blocker().is_some());
    connection.set_fates(Fate::default);
    running.node.leadership.caught_up().await.unwrap();

    cluster.restart(2).await;
    let revision = cluster.put(2, "k", "v").await.unwrap();
    until(|| running.node.view().revision().get() == revision).await;
}

#[tokio::test(start_paused = true)]
async fn a_disagreement_is_found_after_its_rows_were_trimmed_and_is_kept_after_a_compaction() {
    let (mut cluster, database, _) = lose_a_write(&["--snapshot-count=10"]).await;
    cluster.restart(1).await;
    trim(&cluster, &database).await;
    let reason = refusal(&database, cluster.disks(3)).await;
    let revision = cluster.put(1, "k", "new").await.unwrap();
    assert!(reason.contains("this member doesn't start"), "{reason}");

    // Now not even the snapshot shows the difference.
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    cluster.kv(1).compact(request).await.unwrap();
    trim(&cluster, &database).await;
    let reason = refusal(&database, cluster.disks(3)).await;
    assert!(reason.contains("this member doesn't start"), "{reason}");
    assert_eq!(cluster.scrape(1, DISAGREEMENTS).await, Some(1.0));

    declare_foreign(&database).await;
    cluster.restart(3).await;
    assert_eq!(cluster.get(3, "k").await.unwrap().unwrap(), "new");
    cluster
        .until_metric(1, DISAGREEMENTS, |open| open == Some(0.0))
        .await;
}

fn environment(seed: u64) -> Environment {
    Setup::new(&[]).with_seed(seed).environment()
}

/// Starts a member whose messages to and from the database take 10 ms, and waits until it has caught up.
async fn start_with_latency(database: &Service, seed: u64) -> Member {
    let connection = database.connect();
    // Otherwise the first member would be ready before the second has begun.
    let delay = Duration::from_millis(10);
    connection.set_fates(move || Fate {
        there: delay,
        back: delay,
        mishap: None,
    });

    timeout(TIMEOUT, start_empty(connection, seed))
        .await
        .unwrap()
}

/// Starts a member without a local store, and waits until it has caught up.
async fn start_empty(connection: Arc<Connection>, seed: u64) -> Member {
    let mut config = Config::from_flags(&[]).unwrap();
    config.use_database(connection);
    let member = Member::start(&Disks::new(), &config, environment(seed), None, &|it| it)
        .await
        .unwrap();
    member.node.leadership.caught_up().await.unwrap();
    member
}

/// Returns a running cluster whose database a new member must load a snapshot from.
async fn start_trimmed() -> (TestCluster, Service) {
    let (cluster, database) = start(&["--snapshot-count=10"]).await;
    trim(&cluster, &database).await;
    // Without this, the snapshot that a member loads could be replaced meanwhile.
    sleep(Duration::from_secs(30)).await;
    (cluster, database)
}

#[tokio::test(start_paused = true)]
async fn any_call_of_a_member_that_loads_a_snapshot_may_be_lost() {
    let (_cluster, database) = start_trimmed().await;
    for lost_call in 0.. {
        let connection = database.connect();
        let calls = Arc::new(AtomicU64::new(0));
        let counted = calls.clone();
        connection.set_fates(move || Fate {
            mishap: (counted.fetch_add(1, Ordering::Relaxed) == lost_call)
                .then_some(Mishap::RequestLost),
            ..Fate::default()
        });

        let starting = timeout(
            Duration::from_secs(8),
            start_empty(connection, 100 + lost_call),
        );
        let member = starting
            .await
            .unwrap_or_else(|_| panic!("call {lost_call}"));

        let has_lost_a_call = calls.load(Ordering::Relaxed) > lost_call;
        member.stop().await;
        if !has_lost_a_call {
            break;
        }
    }
}

/// The member can't learn the outcome of its append from rows that were trimmed, so it must not wait for that.
#[tokio::test(start_paused = true)]
async fn a_member_whose_append_has_failed_loads_a_snapshot() {
    let (cluster, database) = start(&["--snapshot-count=10"]).await;
    let connection = database.connect();
    let member = start_empty(connection.clone(), 100).await;
    let write = || {
        let op = Op::Put(put("k", "v"));
        member.node.writes.write(&Caller::Member, op)
    };
    write().await.unwrap();

    connection.set_fates(|| Fate {
        mishap: Some(Mishap::ReplyLost),
        ..Fate::default()
    });
    write().await.unwrap_err();
    trim(&cluster, &database).await;

    connection.set_fates(Fate::default);
    let revision = cluster.put(1, "k", "newest").await.unwrap();
    until(|| member.node.view().revision().get() >= revision).await;
    write().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_loaded_from_a_slow_database() {
    let (_cluster, database) = start_trimmed().await;
    let chunk_time = Duration::from_secs(19);
    let connection = database.connect();
    connection.set_chunk_time(chunk_time);

    // The version is checked twice in the first chunk. Each check takes less than three times as long as the chunk.
    let chunks = database.backup().head.unwrap().snapshot.unwrap().chunks;
    let starting = timeout(chunk_time * (chunks + 6), start_empty(connection, 100));
    starting.await.unwrap();
}

/// Neither is listed as a member until the lineage has begun, which needs the clocks of both.
#[tokio::test(start_paused = true)]
async fn members_of_a_restored_cluster_can_start_together() {
    let old = Setup::new(&[]).start().await;
    let saved = old.put("k", "saved").await;
    let database = Service::new();
    stentor_node::journal::restore(old.node.store(), &*database.connect(), &environment(100))
        .await
        .unwrap();

    let starts = [101, 102].map(|seed| start_with_latency(&database, seed));
    for member in futures::future::join_all(starts).await {
        let view = member.node.view();
        assert!(view.revision().get() > saved && view.keys() == 1);
    }
}

#[tokio::test(start_paused = true)]
async fn members_leave_an_emptied_database_alone_until_it_is_restored() {
    let (cluster, database) = start(&[]).await;
    let revision = cluster.put(1, "k", "v").await.unwrap();
    let dump = database.backup();
    database.restore(Tables::default());

    for flags in [&[][..], &["--force-new-cluster"]] {
        let mut config = Config::from_flags(flags).unwrap();
        config.use_database(database.connect());
        let disks = Disks::new();
        let starting = Member::start(&disks, &config, environment(101), None, &|it| it);
        assert!(timeout(TIMEOUT, starting).await.is_err());
    }
    assert!(database.with_tables(|tables| tables.head.is_none() && tables.heartbeats.is_empty()));
    assert!(cluster.http(2, "/readyz").await.contains("has no journal"));

    database.restore(dump);
    cluster.until_leader(&MEMBERS).await;
    assert_eq!(cluster.put(2, "k", "w").await.unwrap(), revision + 1);
}

#[tokio::test(start_paused = true)]
async fn a_write_reaches_the_disk_of_each_local_store_within_about_a_second() {
    let (cluster, _) = start(&[]).await;
    for member in MEMBERS {
        cluster.put(member, "k", "v").await.unwrap();
        sleep(Duration::from_millis(1_100)).await;
        let store = &cluster.member(member).node.local.store;
        assert_eq!(store.persisted_position().unwrap(), store.view().applied());
    }
}

#[tokio::test(start_paused = true)]
async fn a_loss_is_accepted_for_all_whichever_member_is_forced() {
    // Member 1 has the lost write, 2 has stopped before it, and 3 has no local store.
    for forced in MEMBERS {
        let (mut cluster, database) = start(&[]).await;
        cluster.put(1, "k", "kept").await.unwrap();
        cluster.stop(2).await;
        cluster.stop(3).await;
        cluster.set_disks(3, Disks::new());
        let backup = database.backup();
        let lost = cluster.put(1, "k", "lost").await.unwrap();
        cluster.stop(1).await;
        database.restore(backup);
        // The bump grows with the age of the cluster.
        sleep(Duration::from_secs(1)).await;

        cluster.restart_with(forced, "--force-new-cluster").await;
        for member in MEMBERS.into_iter().filter(|member| *member != forced) {
            cluster.restart(member).await;
            assert_eq!(cluster.get(member, "k").await.unwrap().unwrap(), "kept");
        }
        assert!(cluster.put(forced, "k", "new").await.unwrap() > lost + 1);
        cluster.converge().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn renewals_add_no_rows_that_a_failover_could_lose() {
    let (cluster, database) = start(&[]).await;
    leases(&cluster, 1)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 60 })
        .await
        .unwrap();
    for member in [1, 2, 3, 1] {
        database.set_replication(Replication::Lagging);
        let before = database.backup().head;
        assert_eq!(keep_alive(&cluster, member, 7).await, 60);
        assert_eq!(database.backup().head, before);
        database.fail_over();
        cluster.put(member, "k", "v").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_message_is_repeated_soon() {
    let (cluster, database) = start(&[]).await;
    leases(&cluster, 1)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 2 })
        .await
        .unwrap();
    let follower = cluster.others(cluster.until_leader(&MEMBERS).await)[0];
    database.set_outage(Some(DatabaseErrorKind::Unreachable));
    let recover = async {
        sleep(Duration::from_millis(50)).await;
        database.set_outage(None);
    };
    assert_eq!(
        tokio::join!(keep_alive(&cluster, follower, 7), recover).0,
        2
    );
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_requires_a_leader_waits_a_minute_for_the_database_in_silence() {
    let (cluster, database) = start(&["--watch-progress-notify-interval=5s"]).await;
    let mut watching = Watching::open_with(cluster.channel(2), ask).await.unwrap();
    let id = watching.watch(with_notes(everything())).await;

    // Outages don't add up.
    for _ in 0..2 {
        database.set_outage(Some(DatabaseErrorKind::Unreachable));
        sleep(Duration::from_secs(2)).await;
        refused(
            cluster.kv(2).range(with_leader(get("k"))).await,
            EtcdError::NoLeader,
        );
        assert!(Watching::open_with(cluster.channel(2), ask).await.is_err());
        watching.progress();
        assert!(
            timeout(Duration::from_secs(50), watching.next())
                .await
                .is_err()
        );

        database.set_outage(None);
        assert_eq!(watching.response().await.watch_id, -1);
        let revision = cluster.put(1, "k", "v").await.unwrap();
        watching.until_revision(id, revision).await;
    }

    database.set_outage(Some(DatabaseErrorKind::Unreachable));
    let begun = Instant::now();
    assert!(
        timeout(Duration::from_secs(50), watching.next())
            .await
            .is_err()
    );
    assert_eq!(
        watching.next().await.unwrap_err().message(),
        EtcdError::NoLeader.text()
    );
    assert!((60..63).contains(&begun.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn our_client_leaves_a_member_without_a_database_within_seconds_and_resumes() {
    const STREAMS: &str = "etcd_debugging_mvcc_watch_stream_total";

    let (cluster, database) = start(&[]).await;
    let port = cluster.port(1);
    let client = Client::builder(["member:1"])
        .connector(move |_| ready(port.connect()))
        .build()
        .unwrap();
    let mut watch = client
        .watch(KeyRange::key("k"))
        .await
        .unwrap()
        .into_events();
    assert_eq!(cluster.scrape(1, STREAMS).await, Some(1.0));

    database.set_outage(Some(DatabaseErrorKind::Unreachable));
    sleep(Duration::from_secs(6)).await;
    assert_eq!(cluster.scrape(1, STREAMS).await, Some(0.0));

    sleep(Duration::from_secs(30)).await;
    database.set_outage(None);
    cluster.put(2, "k", "resumed").await.unwrap();
    let update = timeout(TIMEOUT, watch.next()).await.unwrap();
    assert!(matches!(update, Some(Ok(_))), "{update:?}");
}

#[tokio::test(start_paused = true)]
async fn a_start_waits_for_the_database_unless_that_refuses_it() {
    let database = Service::with_journal();
    let disks = Disks::new();
    let mut config = Config::from_flags(&[]).unwrap();
    config.use_database(database.connect());
    let start = |seed| {
        Member::start(
            &disks,
            &config,
            Setup::new(&[]).with_seed(seed).environment(),
            None,
            &|it| it,
        )
    };

    database.set_outage(Some(DatabaseErrorKind::Refused));
    assert_eq!(
        start(1).await.err().unwrap().kind(),
        stentor_server::ErrorKind::Settings
    );
    database.set_outage(Some(DatabaseErrorKind::Unreachable));
    let mut starting = start(2);
    assert!(timeout(TIMEOUT, &mut starting).await.is_err());
    database.set_outage(None);
    starting
        .await
        .unwrap()
        .node
        .leadership
        .caught_up()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn every_member_renews_many_leases_on_one_stream() {
    let (cluster, _database) = start(&[]).await;
    grant_many(leases(&cluster, 1)).await;
    for number in MEMBERS {
        renew_many(leases(&cluster, number)).await;
    }
}
