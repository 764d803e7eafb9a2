//! Connections between members.

use std::time::Duration;

use futures::future::try_join_all;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_harness::network::Mode;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, MemberRemoveRequest, MemberUpdateRequest};
use tokio::time::{Instant, sleep, timeout};

use super::leases::{keep_alive, leases};
use crate::harness::refused;

/// Renews lease 7 through every member, which makes the followers call the leader.
async fn renew_through_every_member(cluster: &TestCluster, ttl: i64) {
    for number in [1, 2, 3] {
        assert_eq!(keep_alive(cluster, number, 7).await, ttl);
    }
}

/// Calls to the leader use the same working URL as Raft messages.
#[tokio::test(start_paused = true)]
async fn members_are_reached_through_any_working_peer_url() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    leases(&cluster, leader)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 1_000 })
        .await
        .unwrap();

    let peer_ur_ls = vec![
        "http://nowhere:9".to_owned(),
        format!("http://m{leader}:{leader}"),
    ];
    let update = MemberUpdateRequest {
        id: cluster.id(leader),
        peer_ur_ls,
    };
    cluster
        .membership(leader)
        .member_update(update)
        .await
        .unwrap();

    // A member keeps a working connection, so it uses the new URLs only after a cut.
    for follower in [1, 2, 3].into_iter().filter(|number| *number != leader) {
        cluster.until_caught_up(follower, leader).await;
        cluster.network.link(follower, leader).cut();
    }
    sleep(Duration::from_secs(5)).await;

    renew_through_every_member(&cluster, 1_000).await;
}

/// Connections of members are exempt from the limits for clients: they may stay open indefinitely and ping every
/// second.
#[tokio::test(start_paused = true)]
async fn links_between_members_are_long_lived() {
    const TTL: i64 = 1_000;

    let cluster = TestCluster::start(3, &[]).await;
    leases(&cluster, 1)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: TTL })
        .await
        .unwrap();

    renew_through_every_member(&cluster, TTL).await;
    // Some connections are opened only when they are first needed.
    sleep(Duration::from_secs(60)).await;
    let made = cluster.network.accepted();
    assert!(made >= 6, "{made} connections");

    sleep(Duration::from_secs(5 * 60)).await;
    renew_through_every_member(&cluster, TTL).await;
    assert_eq!(cluster.network.accepted(), made);
}

/// The buffers of the link hold more than a second of entries, behind which a ping would wait.
#[tokio::test(start_paused = true)]
async fn a_slow_link_stays_open_and_a_silent_one_does_not() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let slow = leader % 3 + 1;
    // Some connections are opened only when they are first needed.
    sleep(Duration::from_secs(60)).await;
    let link = cluster.network.link(leader, slow);
    let made = link.accepted();
    cluster.throttle(slow, 40_000);
    cluster
        .put(leader, "k", &"v".repeat(500_000))
        .await
        .unwrap();
    cluster.until_caught_up(slow, leader).await;
    assert_eq!(link.accepted(), made);
    link.set(Mode::Held);
    sleep(cluster.member(leader).node.local.settings.time_limit() + Duration::from_millis(1_500))
        .await;
    assert!(link.accepted() > made);
}

#[tokio::test(start_paused = true)]
async fn a_blackout_within_the_election_timeout_breaks_no_link_and_fails_no_write() {
    for (flag, seconds) in [
        ("--election-timeout=5000", 3),
        ("--election-timeout=20000", 12),
    ] {
        let cluster = TestCluster::start(3, &[flag]).await;
        let follower = cluster.until_leader(&[1, 2, 3]).await % 3 + 1;
        // Some connections are opened only when they are first needed.
        sleep(Duration::from_secs(60)).await;
        let made = cluster.network.accepted();

        cluster.network.set_all(&[1, 2, 3], Mode::Held);
        let blackout = async {
            sleep(Duration::from_secs(seconds)).await;
            cluster.network.heal();
        };
        let (written, ()) = tokio::join!(cluster.put(follower, "k", "v"), blackout);
        written.unwrap();
        assert_eq!(cluster.network.accepted(), made, "{flag}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_member_does_not_count_as_running_while_its_link_is_open() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let others = cluster.others(leader);
    cluster.network.set_all(&[leader, others[0]], Mode::Held);
    sleep(Duration::from_millis(2_500)).await;
    let removal = MemberRemoveRequest {
        id: cluster.id(others[1]),
    };
    refused(
        cluster.membership(leader).member_remove(removal).await,
        EtcdError::Unhealthy,
    );
}

#[tokio::test(start_paused = true)]
async fn reads_renewals_and_heartbeats_do_not_queue_behind_entries() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let term = cluster.member(leader).node.leadership.term();
    leases(&cluster, leader)
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 60 })
        .await
        .unwrap();
    cluster
        .network
        .set_all(&[1, 2, 3], Mode::Throttled(200_000));

    // The put takes two seconds to reach the leader, and two more to reach the followers.
    let mut put = cluster.put(leader % 3 + 1, "k", &"v".repeat(400_000));
    for wait in [1, 2].map(Duration::from_secs) {
        assert!(timeout(wait, &mut put).await.is_err());

        let begun = Instant::now();
        for member in [1, 2, 3] {
            assert_eq!(cluster.get(member, "k").await.unwrap(), None);
            assert_eq!(keep_alive(&cluster, member, 7).await, 60);
        }
        assert!(
            begun.elapsed() < Duration::from_millis(100),
            "{:?}",
            begun.elapsed()
        );
    }

    put.await.unwrap();
    assert_eq!(cluster.member(leader).node.leadership.term(), term);
}

#[tokio::test(start_paused = true)]
async fn a_link_is_opened_again_if_one_of_its_connections_falls_silent() {
    for connection in 0..2 {
        let cluster = TestCluster::start(3, &["--election-timeout=1000"]).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let follower = leader % 3 + 1;
        cluster.put(follower, "k", "old").await.unwrap();
        sleep(Duration::from_secs(10)).await;

        let link = cluster.network.link(leader, follower);
        assert_eq!(link.connections(), 2);
        link.freeze(connection);

        // The put needs the connection for entries, and the get that for control messages.
        let begun = Instant::now();
        cluster.put(follower, "k", "new").await.unwrap();
        assert_eq!(cluster.get(follower, "k").await.unwrap().unwrap(), "new");
        assert!(
            (2..=4).contains(&begun.elapsed().as_secs()),
            "{:?}",
            begun.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn megabytes_reach_distant_members_in_one_round_trip() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);

    let cluster =
        TestCluster::start(3, &["--memory-bytes=256MiB", "--election-timeout=1000"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster
        .network
        .set_all(&[1, 2, 3], Mode::Slow(ROUND_TRIP / 2));

    let value = "v".repeat(1_000_000);
    let begun = Instant::now();
    try_join_all((0..6).map(|_| cluster.put(leader, "k", &value)))
        .await
        .unwrap();
    assert!(begun.elapsed() < 2 * ROUND_TRIP, "{:?}", begun.elapsed());
}
