//! Watches on members that are behind, new, or hang.

use std::sync::mpsc;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::WatchCreateRequest;

use super::leader::ask;
use super::{log_start, until_needs_store};
use crate::harness::{TIMEOUT, compact, delete, until};
use crate::watch::client::{self, Watching};

fn from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        start_revision,
        progress_notify: true,
        ..client::range("k", "l")
    }
}

#[tokio::test(start_paused = true)]
async fn a_metric_tells_how_far_back_watchers_can_start() {
    for (flag, expected) in [
        ("--watch-survives-compaction=true", [5.0, 2.0, 2.0]),
        ("--watch-survives-compaction=false", [5.0, 5.0, 5.0]),
        ("--history-retention=1h", [2.0, 2.0, 2.0]),
    ] {
        let cluster = TestCluster::start(1, &[flag]).await;
        for _ in 2..=5 {
            cluster.put(1, "k", "v").await.unwrap();
        }
        compact(cluster.channel(1), 5).await;
        until(|| cluster.member(1).node.view().complete_from().get() == 5).await;

        for (reach, oldest) in ["events", "net_changes", "far_from_deletes"]
            .iter()
            .zip(expected)
        {
            let name = format!(r#"stentor_watch_oldest_revision{{reach="{reach}"}}"#);
            assert_eq!(
                cluster.scrape(1, &name).await,
                Some(oldest),
                "{reach} with {flag}"
            );
        }
    }
}

/// etcd 15271: after a partition a watch went back in time, since it was resumed on a member that lagged.
#[tokio::test(start_paused = true)]
async fn a_watch_resumed_on_a_lagging_member_waits_for_new_events() {
    let cluster = TestCluster::start(3, &["--watch-progress-notify-interval=100ms"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let behind = leader % 3 + 1;
    let others = cluster.others(behind);
    let mut watching = Watching::open(cluster.channel(leader)).await;
    let id = watching.watch(from(1)).await;
    cluster.put(leader, "k", "both").await.unwrap();
    cluster.until_caught_up(behind, leader).await;
    cluster.network.set_reachable(behind, &others, false);
    let mut last = 0;
    for n in 0..20 {
        last = cluster.put(leader, "k", &n.to_string()).await.unwrap();
    }
    watching.until_revision(id, last).await;
    drop(watching);

    // The ledger rejects events and progress notifications below the start.
    let mut resumed = Watching::open(cluster.channel(behind)).await;
    let id = resumed.watch(from(last + 1)).await;
    assert!(
        resumed.seen(id).created_at < last,
        "the member must be behind"
    );
    resumed.progress();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    cluster.network.set_reachable(behind, &others, true);
    cluster.until_caught_up(behind, leader).await;
    let next = cluster.put(leader, "k", "next").await.unwrap();
    resumed.until_revision(id, next).await;
    assert_eq!(resumed.revisions(id), [last + 1]);
}

/// etcd 20221: a watch of the future got what was before its start once its member had received a snapshot.
#[tokio::test(start_paused = true)]
async fn a_future_watch_receives_no_old_events_from_a_received_store() {
    let flags = [
        "--snapshot-count=10",
        "--snapshot-catchup-entries=10",
        "--watch-progress-notify-interval=100ms",
    ];
    let cluster = TestCluster::start(3, &flags).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let lagging = leader % 3 + 1;
    let others = cluster.others(lagging);
    let mut watching = Watching::open(cluster.channel(lagging)).await;
    let id = watching.watch(from(200)).await;

    cluster.network.set_reachable(lagging, &others, false);
    for n in 0..100 {
        cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    let applied = until_needs_store(&cluster, lagging, leader).await;

    cluster.network.set_reachable(lagging, &others, true);
    cluster.until_caught_up(lagging, leader).await;
    assert!(
        log_start(&cluster, lagging) > applied,
        "the member must have received a store"
    );

    watching.progress();
    let mut last = 0;
    while last < 210 {
        last = cluster.put(lagging, "k", "v").await.unwrap();
    }
    watching.until_revision(id, last).await;
    assert_eq!(watching.revisions(id), (200..=210).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_new_member_knows_which_watchers_have_missed_nothing() {
    let mut cluster = TestCluster::start(1, &[]).await;
    let first = cluster.put(1, "gone", "v").await.unwrap();
    cluster.kv(1).delete_range(delete("gone")).await.unwrap();
    let revision = cluster.put(1, "k", "v").await.unwrap();
    compact(cluster.channel(1), revision).await;

    let new = cluster.add_and_join(false).await.unwrap();
    cluster.until_caught_up(new, 1).await;
    assert!(
        cluster.member(new).node.leadership.log_start() > 0,
        "the member must have received a store"
    );

    let mut watching = Watching::open(cluster.channel(new)).await;
    let quiet = watching.watch(from(first)).await;
    assert_eq!(watching.events(1).await, [(quiet, revision)]);
    let missed = watching
        .watch(client::from(first, client::key("gone")))
        .await;
    assert_eq!(watching.until_compacted(missed).await, revision);

    let survived = r#"stentor_watch_survived_compaction_total{by="quiet"}"#;
    let canceled = r#"stentor_watch_canceled_total{reason="compaction"}"#;
    assert_eq!(cluster.scrape(new, survived).await, Some(1.0));
    assert_eq!(cluster.scrape(new, canceled).await, Some(1.0));
}

/// Checks that a follower ends its watches while a part of it hangs, and serves them again afterwards. `hang` blocks that
/// part, and returns what releases it.
async fn ends_watches_while<F: FnOnce()>(hang: impl FnOnce(&TestCluster, usize) -> F) {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let hung = leader % 3 + 1;
    cluster.get(hung, "k").await.unwrap();
    let mut watching = Watching::open_with(cluster.channel(hung), ask)
        .await
        .unwrap();
    watching.watch(from(0)).await;

    let release = hang(&cluster, hung);
    cluster.put(leader, "other", "v").await.unwrap();
    assert_eq!(
        watching.next().await.unwrap_err().message(),
        EtcdError::NoLeader.text()
    );
    let missed = cluster.put(leader, "k", "v").await.unwrap();
    assert!(
        Watching::open_with(cluster.channel(hung), ask)
            .await
            .is_err()
    );

    release();
    until(|| cluster.member(hung).node.leadership.watch().has_leader()).await;
    let mut watching = Watching::open_with(cluster.channel(hung), ask)
        .await
        .unwrap();
    let id = watching.watch(from(missed)).await;
    watching.until_revision(id, missed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_whose_log_hangs_ends_the_watches_that_require_a_leader() {
    ends_watches_while(|cluster, member| {
        let stall = cluster.stall(member).clone();
        stall.set(true);
        move || stall.set(false)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_whose_store_hangs_ends_the_watches_that_require_a_leader() {
    ends_watches_while(|cluster, member| {
        let store = cluster.member(member).node.store().clone();
        let (gate, waiting) = mpsc::sync_channel(0);
        // The applier waits for this write, which lasts from the first message to the second.
        let write = std::thread::spawn(move || {
            store.write(|_| Ok([(); 2].map(|()| waiting.recv_timeout(TIMEOUT))))
        });
        gate.send(()).unwrap();
        move || {
            gate.send(()).unwrap();
            assert!(write.join().unwrap().is_ok());
        }
    })
    .await;
}
