//! Which backlogs slow writes down, and which writes they slow.

use std::time::Duration;

use futures::future::join_all;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_node::{BacklogReport, FADE, FanOut, TICK};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::client::{Watching, key};
use crate::harness::{TestMember, put};

#[tokio::test(start_paused = true)]
async fn a_slow_reader_slows_no_write() {
    let server = TestMember::start(&[]).await;
    let mut slow = Watching::open(server.channel()).await;
    slow.watch(key("a")).await;
    for _ in 0..200 {
        join_all((0..4).map(|_| server.put("a", vec![0; 50_000]))).await;
        slow.response().await;
        sleep(TICK / 2).await;
    }
    let metrics = server.http("/metrics").await;
    assert!(
        metrics.contains("stentor_backpressure_seconds_total{reason=\"watchers\"} 0.0\n"),
        "{metrics}"
    );
}

/// Returns the time that `count` concurrent puts take.
async fn puts(channel: &Channel, key: &str, count: usize) -> Duration {
    let begun = Instant::now();
    join_all((0..count).map(async |_| {
        KvClient::new(channel.clone())
            .put(put(key, ""))
            .await
            .unwrap()
    }))
    .await;
    begun.elapsed()
}

/// Returns the backlog of a stream that needs 10 ms for each put of `hot`.
pub(crate) fn hot_backlog() -> BacklogReport {
    BacklogReport {
        stream: Some(1),
        nanos_per_event: 10_000_000,
        late_millis: 0,
        fan_out: vec![FanOut {
            from: "hot".into(),
            puts: 1,
            deletes: 1,
        }],
    }
}

#[tokio::test(start_paused = true)]
async fn a_flag_sets_the_longest_wait() {
    for (limit, millis) in [("0", 0), ("5ms", 5), ("200ms", 200)] {
        let server = TestMember::start(&[&format!("--max-backpressure-wait={limit}")]).await;
        server.node.local.backpressure.report(hot_backlog());
        assert_eq!(puts(&server.channel(), "hot", 50).await.as_millis(), millis);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_slows_puts_only_at_its_member_and_while_it_lasts() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let follower = leader % 3 + 1;
    let [flooder, other] = [(); 2].map(|()| {
        let port = cluster.port(follower);
        stentor_harness::in_process::channel(Box::new(move || port.connect()))
    });

    cluster
        .member(follower)
        .node
        .local
        .backpressure
        .report(hot_backlog());
    sleep(TICK).await;
    assert_eq!(
        puts(&cluster.channel(leader), "hot", 50).await,
        Duration::ZERO
    );

    let meanwhile = async {
        sleep(TICK).await;
        let begun = Instant::now();
        let mut leases = LeaseClient::new(flooder.clone());
        leases
            .lease_grant(LeaseGrantRequest { id: 1, ttl: 10 })
            .await
            .unwrap();
        leases
            .lease_revoke(LeaseRevokeRequest { id: 1 })
            .await
            .unwrap();
        puts(&flooder, "cold", 50).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        assert!(
            puts(&other, "hot", 1).await < 2 * TICK,
            "another client passes the flood"
        );
    };

    let (slowed, ()) = tokio::join!(puts(&flooder, "hot", 50), meanwhile);
    assert!((400..500).contains(&slowed.as_millis()), "{slowed:?}");
    let waited = "stentor_backpressure_seconds_total{reason=\"watchers\"}";
    assert!(cluster.metric(follower, waited) > Some(0.0));

    sleep(FADE).await;
    assert_eq!(puts(&flooder, "hot", 50).await, Duration::ZERO);
}
