//! Counts the messages between members that a call waits for. Each message takes a fixed, simulated time, so the
//! duration of a call shows their number.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_harness::network::Mode;
use stentor_proto::etcdserverpb::LeaseGrantRequest;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{LeaseIds, Lineage, PeerCall, Sender, peer_call};
use tokio::time::{Instant, sleep};

use super::leases::{keep_alive, leases, time_to_live};
use crate::watch::client::{self, Watching};

/// Time that a message takes from one member to another.
const ONE_WAY: Duration = Duration::from_millis(10);

const LEASE: i64 = 7;

/// Starts a cluster with a lease. Returns it with its leader and a follower.
async fn distant_members(count: usize) -> (TestCluster, usize, usize) {
    let cluster = TestCluster::start(count, &["--election-timeout=1000"]).await;
    let members = Vec::from_iter(1..=count);
    let leader = cluster.until_leader(&members).await;

    let grant = LeaseGrantRequest { id: LEASE, ttl: 60 };
    leases(&cluster, leader).lease_grant(grant).await.unwrap();
    sleep(Duration::from_secs(1)).await;

    cluster.network.set_all(&members, Mode::Slow(ONE_WAY));
    (cluster, leader, leader % count + 1)
}

/// Returns the number of messages for which a call has waited, one after the other.
async fn messages_in_a_row<T>(call: impl Future<Output = T>) -> u32 {
    let begun = Instant::now();
    call.await;
    begun.elapsed().div_duration_f32(ONE_WAY).round() as u32
}

/// Counts the messages for a get, a renewal and a question for the remaining time.
async fn confirmed_calls(cluster: &TestCluster, member: usize) -> [u32; 3] {
    [
        messages_in_a_row(async { cluster.get(member, "k").await.unwrap() }).await,
        messages_in_a_row(keep_alive(cluster, member, LEASE)).await,
        messages_in_a_row(time_to_live(cluster, member, LEASE)).await,
    ]
}

#[tokio::test(start_paused = true)]
async fn any_member_of_three_has_the_leader_confirmed_in_one_round_trip() {
    let (cluster, leader, follower) = distant_members(3).await;
    assert_eq!(confirmed_calls(&cluster, leader).await, [2; 3]);
    assert_eq!(confirmed_calls(&cluster, follower).await, [2; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_follower_and_the_leader_of_five_are_no_majority() {
    let (cluster, leader, follower) = distant_members(5).await;
    assert_eq!(confirmed_calls(&cluster, leader).await, [2; 3]);

    let messages = confirmed_calls(&cluster, follower).await;
    assert!(messages.iter().all(|count| *count >= 4), "{messages:?}");
}

#[tokio::test(start_paused = true)]
async fn a_renewal_needs_a_round_unless_its_sender_is_in_the_term_of_the_leader() {
    let (cluster, leader, follower) = distant_members(3).await;
    let node = &cluster.member(leader).node;
    let term = node.leadership.term();
    let sender = Sender {
        cluster_id: node.identity().cluster_id,
        member_id: cluster.id(follower),
        to: cluster.id(leader),
        lineage: Some(Lineage {
            id: node.view().lineage().id,
            ..Lineage::default()
        }),
    };

    // This connection has no delay.
    let mut peer = PeerClient::new(cluster.peer_channel(9, leader));
    for (witness_term, expected) in [(term, 0), (0, 2), (term - 1, 2), (term + 1, 2)] {
        let ids = vec![LEASE];
        let call = PeerCall {
            sender: Some(sender),
            witness_term,
            request: Some(peer_call::Request::RenewLeases(LeaseIds { ids })),
        };
        let messages = messages_in_a_row(async { peer.call(call).await.unwrap() }).await;
        assert_eq!(messages, expected, "term {witness_term} of {term}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_applies_a_write_as_soon_as_the_leader_can_tell_it() {
    let (cluster, leader, follower) = distant_members(3).await;
    let mut watching = Watching::open(cluster.channel(follower)).await;
    let id = watching.watch(client::range("k", "l")).await;

    // The append, its acknowledgement and the notice of the commit. A heartbeat could replace the notice once by chance.
    for _ in 0..3 {
        let event = async {
            let revision = cluster.put(leader, "k", "v").await.unwrap();
            watching.until_revision(id, revision).await;
        };
        assert_eq!(messages_in_a_row(event).await, 3);
    }
}
