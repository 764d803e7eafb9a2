//! What waits for a slow disk, and what doesn't. Time is paused, so durations are exact.

use std::time::Duration;

use futures::future::try_join_all;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::{TestCluster, until};
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use tokio::time::{Instant, advance, timeout};

use super::leader::ask;
use super::leases::{keep_alive, leases};
use crate::watch::client::{Watching, key};

const ALL: [usize; 3] = [1, 2, 3];

/// Starts a cluster with the lease 7, whose disks then become slow. Returns its leader too.
async fn with_syncs_of(time: Duration) -> (TestCluster, usize) {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&ALL).await;
    leases(&cluster, leader)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 60 })
        .await
        .unwrap();

    for member in ALL {
        until(|| {
            cluster
                .member(member)
                .node
                .view()
                .members()
                .iter()
                .all(|known| !known.name.is_empty())
        })
        .await;
    }
    for member in ALL {
        cluster.set_sync_time(member, time);
    }
    (cluster, leader)
}

#[tokio::test(start_paused = true)]
async fn a_put_waits_for_one_sync_and_for_the_one_under_way() {
    const SYNC: Duration = Duration::from_millis(100);

    let (cluster, leader) = with_syncs_of(SYNC).await;

    let begun = Instant::now();
    let mut first = cluster.put(leader, "a", "v");
    assert!(timeout(SYNC / 2, &mut first).await.is_err());
    let second = tokio::spawn(cluster.put(leader % 3 + 1, "b", "v"));

    first.await.unwrap();
    assert_eq!(begun.elapsed(), SYNC);
    second.await.unwrap().unwrap();
    assert_eq!(begun.elapsed(), 2 * SYNC);
}

#[tokio::test(start_paused = true)]
async fn reads_renewals_and_the_leader_go_on_while_all_disks_stall() {
    let (cluster, leader) = with_syncs_of(Duration::from_secs(2)).await;
    let term = cluster.member(leader).node.leadership.term();
    let mut put = cluster.put(leader, "k", "v");
    assert!(
        timeout(Duration::from_millis(1900), &mut put)
            .await
            .is_err()
    );

    let begun = Instant::now();
    for member in ALL {
        assert_eq!(cluster.get(member, "k").await.unwrap(), None);
        assert_eq!(keep_alive(&cluster, member, 7).await, 60);
    }
    assert_eq!(begun.elapsed(), Duration::ZERO);

    put.await.unwrap();
    assert_eq!(cluster.member(leader).node.leadership.term(), term);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_waits_for_the_leaders_disk_only_after_a_change_of_its_lease() {
    const SYNC: Duration = Duration::from_millis(20);

    let (cluster, leader) = with_syncs_of(Duration::ZERO).await;
    let follower = cluster.others(leader)[0];
    let mut client = leases(&cluster, follower);
    cluster.set_sync_time(leader, SYNC);

    let grant = LeaseGrantRequest { id: 8, ttl: 30 };
    client.lease_grant(grant).await.unwrap();
    assert_eq!(keep_alive(&cluster, leader, 8).await, 30);

    let begun = Instant::now();
    cluster.put(follower, "k", "v").await.unwrap();
    client
        .lease_revoke(LeaseRevokeRequest { id: 8 })
        .await
        .unwrap();
    for member in ALL {
        assert_eq!(keep_alive(&cluster, member, 7).await, 60);
    }
    assert_eq!(begun.elapsed(), Duration::ZERO);

    assert_eq!(keep_alive(&cluster, leader, 8).await, 0);
    assert!(begun.elapsed() >= SYNC);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_alone_stalls_holds_up_no_write_and_resigns() {
    let (cluster, leader) = with_syncs_of(Duration::ZERO).await;
    let others = cluster.others(leader);
    cluster.set_sync_time(leader, Duration::from_secs(20));

    let begun = Instant::now();
    cluster.put(others[0], "k", "v").await.unwrap();
    assert_eq!(begun.elapsed(), Duration::ZERO);

    cluster.until_leader(&others).await;
    assert!(begun.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn an_election_ends_although_a_sync_takes_most_of_its_timeout() {
    let (mut cluster, leader) = with_syncs_of(Duration::from_millis(250)).await;
    let others = cluster.others(leader);
    cluster.kill(leader).await;

    let next = cluster.until_leader(&others).await;
    cluster.put(next, "k", "v").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn heartbeats_count_as_late_after_a_pause_but_not_after_a_slow_sync() {
    const LATE: &str = "etcd_server_heartbeat_send_failures_total";

    let (cluster, leader) = with_syncs_of(Duration::from_secs(1)).await;
    cluster.put(leader, "k", "v").await.unwrap();
    assert_eq!(cluster.metric(leader, LATE), Some(0.0));

    advance(Duration::from_millis(100)).await;
    cluster.get(leader, "k").await.unwrap();
    assert_eq!(cluster.metric(leader, LATE), Some(1.0));
}

/// The leader resigns, since only it lacks the first put. But then the other disks stall too.
#[tokio::test(start_paused = true)]
async fn watches_and_renewals_outlast_an_election_that_waits_for_all_disks() {
    const STALL: Duration = Duration::from_secs(20);

    let (cluster, leader) = with_syncs_of(Duration::ZERO).await;
    let follower = leader % 3 + 1;
    let mut watches = Vec::new();
    for member in ALL {
        let mut watching = Watching::open_with(cluster.channel(member), ask)
            .await
            .unwrap();
        watching.watch(key("k")).await;
        watches.push(watching);
    }

    cluster.set_sync_time(leader, STALL);
    cluster.put(follower, "first", "v").await.unwrap();
    for member in ALL {
        cluster.set_sync_time(member, STALL);
    }
    cluster.put(follower, "second", "v").await.unwrap_err();
    assert!(
        ALL.iter()
            .any(|member| cluster.member(*member).node.leadership.leader().is_none())
    );
    for member in ALL {
        cluster.set_sync_time(member, Duration::ZERO);
    }

    assert_eq!(keep_alive(&cluster, follower, 7).await, 60);
    cluster.put(follower, "k", "v").await.unwrap();
    for watching in &mut watches {
        assert_eq!(watching.response().await.events.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_disk_hangs_does_not_keep_a_leader_in_office() {
    let (mut cluster, leader) = with_syncs_of(Duration::ZERO).await;
    let others = cluster.others(leader);
    cluster.kill(others[0]).await;
    cluster.set_sync_time(others[1], Duration::from_secs(20));

    cluster.put(leader, "k", "v").await.unwrap_err();
    assert_eq!(cluster.member(leader).node.leadership.leader(), None);
}

#[tokio::test(start_paused = true)]
async fn forwarded_writes_wait_while_the_leader_has_no_room_for_them() {
    const SYNC: Duration = Duration::from_millis(200);

    let cluster = TestCluster::start(5, &["--memory-bytes=1GiB"]).await;
    let leader = cluster.until_leader(&[1, 2, 3, 4, 5]).await;
    let followers = cluster.others(leader);
    for follower in &followers {
        cluster.put(*follower, "k", "v").await.unwrap();
    }
    for follower in &followers {
        cluster.set_sync_time(*follower, SYNC);
    }

    let value = "v".repeat(100_000);
    let mut puts = try_join_all((0..480).map(|n| cluster.put(followers[n % 4], "k", &value)));
    assert!(timeout(SYNC / 2, &mut puts).await.is_err());

    // The leader has read two windows of 12 MiB, and what fits into its queue.
    let counters = &cluster.metrics(leader).node.network.peer_received_bytes;
    let mut received = 0;
    for follower in followers {
        let label = [("From", format!("{:x}", cluster.id(follower)))];
        received += counters.get_or_create(&label).get();
    }
    assert!((24_000_000..44_000_000).contains(&received), "{received}");

    puts.await.unwrap();
}
