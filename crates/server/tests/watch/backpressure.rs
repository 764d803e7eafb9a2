//! Which backlogs slow writes down, and which writes they slow.

use std::time::Duration;

use futures::future::join_all;
use stentor_harness::in_process::TestCluster;
use stentor_node::{Backlog, TICK};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use tokio::time::{Instant, sleep};

use super::client::{Watching, key};
use crate::harness::TestMember;

#[tokio::test(start_paused = true)]
async fn a_slow_reader_slows_no_write() {
    let server = TestMember::start(&[]).await;
    let mut slow = Watching::open(server.channel()).await;
    slow.watch(key("a")).await;
    for _ in 0..200 {
        join_all((0..4).map(|_| server.put("a", vec![0; 50_000]))).await;
        slow.response().await;
        sleep(TICK / 10).await;
    }
    let metrics = server.http("/metrics").await;
    assert!(metrics.contains("stentor_backpressure_seconds_total{reason=\"watchers\"} 0.0\n"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_follower_slows_puts_at_the_leader_while_it_lasts() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let follower = &cluster.member(leader % 3 + 1).node.local;
    let port = cluster.port(leader);
    let channel = stentor_harness::in_process::channel(Box::new(move || port.connect()));
    let put = async |bytes: usize| {
        let put = PutRequest { key: "a".into(), value: vec![0; bytes].into(), ..Default::default() };
        KvClient::new(channel.clone()).put(put).await.unwrap();
    };
    let burst = async || {
        let begun = Instant::now();
        // The floor grows with the number of cores.
        join_all((0..4 * std::thread::available_parallelism().unwrap().get()).map(|_| put(100_000))).await;
        begun.elapsed()
    };
    for _ in 0..10 {
        follower.backpressure.report(Backlog::Watchers, 1.0);
        put(0).await;
        sleep(TICK / 2).await;
    }
    let lease = async {
        sleep(TICK / 10).await;
        let begun = Instant::now();
        let mut leases = LeaseClient::new(channel.clone());
        leases.lease_grant(LeaseGrantRequest { id: 1, ttl: 10 }).await.unwrap();
        leases.lease_revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
        assert_eq!(begun.elapsed(), Duration::ZERO);
    };
    let (slowed, ()) = tokio::join!(burst(), lease);
    assert!((TICK / 4..TICK).contains(&slowed), "{slowed:?}");
    assert!(cluster.metric(leader, "stentor_backpressure_seconds_total{reason=\"other_member\"}") > Some(0.0));
    sleep(10 * TICK).await;
    assert_eq!(burst().await, Duration::ZERO);
}
