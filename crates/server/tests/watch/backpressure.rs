//! Which backlogs slow writes down, and which writes they slow.

use std::time::Duration;

use futures::future::join_all;
use stentor_harness::in_process::TestCluster;
use stentor_node::{FADE, TICK};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use stentor_proto::peerpb::{Backlog, FanOut};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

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
        sleep(TICK / 2).await;
    }
    let metrics = server.http("/metrics").await;
    assert!(
        metrics.contains("stentor_backpressure_seconds_total{reason=\"watchers\"} 0.0\n"),
        "{metrics}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_follower_slows_puts_at_the_leader_while_it_lasts() {
    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let follower = &cluster.member(leader % 3 + 1).node.local;
    let connect = || {
        let port = cluster.port(leader);
        stentor_harness::in_process::channel(Box::new(move || port.connect()))
    };
    let (flooder, other) = (connect(), connect());
    let puts = async |channel: &Channel, key: &'static str, count| {
        let begun = Instant::now();
        let request = PutRequest {
            key: key.into(),
            ..Default::default()
        };
        join_all((0..count).map(async |_| {
            KvClient::new(channel.clone())
                .put(request.clone())
                .await
                .unwrap()
        }))
        .await;
        begun.elapsed()
    };
    let fan_out = vec![FanOut {
        from: "hot".into(),
        puts: 1,
        deletes: 1,
    }];
    follower.backpressure.report(Backlog {
        stream: Some(1),
        nanos_per_event: 10_000_000,
        late_millis: 0,
        fan_out,
    });
    sleep(TICK).await;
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
    assert!(
        cluster.metric(
            leader,
            "stentor_backpressure_seconds_total{reason=\"other_member\"}"
        ) > Some(0.0)
    );
    sleep(FADE).await;
    assert_eq!(puts(&flooder, "hot", 50).await, Duration::ZERO);
}
