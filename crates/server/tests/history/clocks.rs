//! Times of revisions while system clocks are wrong.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_harness::network::Mode;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::historypb::history_client::HistoryClient;
use stentor_proto::historypb::moment::At;
use stentor_proto::historypb::{Moment, ResolveRequest, Stamp};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::{RETENTION, break_config, compact};
use crate::harness::history::value_at;
use crate::harness::{Setup, TestMember, put};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;

/// Time between two writes.
const PAUSE: Duration = Duration::from_secs(2);

/// Writes, and remembers when each revision really was the newest one.
struct Writer {
    started: Instant,
    written: Vec<(u64, i64)>,
}

impl Writer {
    /// Call this right before the members start, since their clocks start then.
    fn new() -> Writer {
        Writer {
            started: Instant::now(),
            written: Vec::new(),
        }
    }

    async fn write(&mut self, channel: Channel, times: usize) {
        for _ in 0..times {
            let header = KvClient::new(channel.clone())
                .put(put("k", "v"))
                .await
                .unwrap()
                .into_inner()
                .header;
            sleep(PAUSE / 2).await;
            let unix_ms = 1_700_000_000_000 + self.started.elapsed().as_millis() as u64;
            self.written.push((unix_ms, header.unwrap().revision));
            sleep(PAUSE / 2).await;
        }
    }

    async fn write_to_all(&mut self, cluster: &TestCluster) {
        for member in [1, 2, 3, 1, 2, 3] {
            self.write(cluster.channel(member), 1).await;
        }
    }

    /// Checks that each time has the right revision or is unreliable. Returns the positions of the unreliable ones.
    async fn unreliable(&self, channel: Channel) -> Vec<usize> {
        let mut unreliable = Vec::new();
        for (position, (unix_ms, revision)) in self.written.iter().enumerate() {
            match resolve(channel.clone(), At::UnixMs(*unix_ms)).await {
                Stamp {
                    unreliable: true, ..
                } => unreliable.push(position),
                found => assert_eq!(found.revision, *revision),
            }
        }
        unreliable
    }
}

async fn resolve(channel: Channel, at: At) -> Stamp {
    let request = ResolveRequest {
        at: Some(Moment { at: Some(at) }),
    };
    HistoryClient::new(channel)
        .resolve(request)
        .await
        .unwrap()
        .into_inner()
        .at
        .unwrap()
}

async fn start_alone(flags: &[&str]) -> (TestMember, Arc<AtomicI64>) {
    let offset = Arc::new(AtomicI64::new(0));
    (
        Setup::new(flags)
            .with_clock_offset(offset.clone())
            .start()
            .await,
        offset,
    )
}

#[tokio::test(start_paused = true)]
async fn one_wrong_clock_of_three_has_no_effect() {
    for (leads, offset_ms) in [
        (false, HOUR_MS),
        (false, -HOUR_MS),
        (true, HOUR_MS),
        (true, -HOUR_MS),
    ] {
        let mut writer = Writer::new();
        let mut cluster = TestCluster::start(3, &[]).await;
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let wrong = if leads {
            leader
        } else {
            cluster.others(leader)[0]
        };

        cluster.set_clock_offset(wrong, offset_ms);
        writer.write_to_all(&cluster).await;
        assert_eq!(
            cluster
                .metric(wrong, "stentor_clock_offset_seconds")
                .map(f64::round),
            Some(offset_ms as f64 / 1e3)
        );

        // The member writes before it has compared its clock.
        cluster.stop(wrong).await;
        cluster.restart(wrong).await;
        writer.write(cluster.channel(wrong), 1).await;

        // Two clocks can't tell which is right.
        let stopped = cluster.others(wrong)[0];
        cluster.stop(stopped).await;
        writer.write(cluster.channel(wrong), 3).await;

        // Restart all members, so that none remembers the cluster time.
        for member in cluster.others(stopped) {
            cluster.stop(member).await;
        }
        for member in 1..=3 {
            cluster.restart(member).await;
        }
        writer.write_to_all(&cluster).await;
        for member in 1..=3 {
            assert_eq!(
                writer.unreliable(cluster.channel(member)).await,
                [0; 0],
                "{leads} {offset_ms}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn times_are_unreliable_while_the_clocks_have_never_agreed() {
    let mut writer = Writer::new();
    let mut cluster = TestCluster::start(3, &[]).await;
    for member in 1..=3 {
        cluster.stop(member).await;
    }
    cluster.set_clock_offset(1, -HOUR_MS);
    cluster.restart(1).await;
    cluster.restart(2).await;
    writer.write(cluster.channel(1), 2).await;
    assert_eq!(writer.unreliable(cluster.channel(2)).await, [0, 1]);
    cluster.restart(3).await;
    sleep(Duration::from_secs(10)).await;
    writer.write_to_all(&cluster).await;
    for member in 1..=3 {
        assert_eq!(writer.unreliable(cluster.channel(member)).await, [0, 1]);
        assert_eq!(cluster.member(member).node.view().clock_jumps().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_clock_spoils_at_most_the_time_in_which_it_is_wrong() {
    for offset_ms in [DAY_MS, -DAY_MS] {
        let mut writer = Writer::new();
        let (server, offset) = start_alone(&[]).await;
        for (offset_ms, writes) in [(0, 2), (offset_ms, 7), (0, 3)] {
            offset.store(offset_ms, Ordering::Relaxed);
            writer.write(server.channel(), writes).await;
        }
        assert_eq!(
            writer.unreliable(server.channel()).await,
            [0; 0],
            "a short error has no effect"
        );

        offset.store(offset_ms, Ordering::Relaxed);
        writer.write(server.channel(), 50).await;
        assert!(
            resolve(server.channel(), At::AgoMs(90_000))
                .await
                .unreliable
        );
        offset.store(0, Ordering::Relaxed);
        writer.write(server.channel(), 40).await;
        let server = server.crash().await;
        writer.write(server.channel(), 2).await;
        let unreliable = writer.unreliable(server.channel()).await;
        assert!((48..=52).contains(&unreliable.len()), "{unreliable:?}");
        server.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn times_never_decrease_after_a_start_with_a_clock_that_is_behind() {
    let (server, offset) = start_alone(&[]).await;
    let first = server.put("k", "v").await;
    server.node.local.store.flush().unwrap();
    offset.store(-DAY_MS, Ordering::Relaxed);
    let server = server.restart().await;
    let second = server.put("k", "v").await;
    let time_of = async |revision| {
        resolve(server.channel(), At::Revision(revision))
            .await
            .unix_ms
    };
    assert!(time_of(first).await <= time_of(second).await);
    assert!(resolve(server.channel(), At::AgoMs(0)).await.unreliable);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_ahead_does_not_expire_retained_history() {
    let (mut server, offset) = start_alone(&[RETENTION]).await;
    break_config(&server).await;
    compact(&server).await;

    for days in [1, 2] {
        offset.store(days * DAY_MS, Ordering::Relaxed);
        if days == 2 {
            server = server.restart().await;
        }
        sleep(Duration::from_secs(120)).await;

        let second = Some(Moment {
            at: Some(At::Revision(2)),
        });
        assert_eq!(
            value_at(server.channel(), "/app/config", second)
                .await
                .unwrap(),
            "good"
        );
    }
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn two_members_whose_clocks_differ_do_not_wait_long_for_a_silent_third() {
    let mut cluster = TestCluster::start(3, &[]).await;
    for member in [1, 2] {
        cluster.put(member, "k", "v").await.unwrap();
    }
    for member in [1, 2] {
        cluster.stop(member).await;
        cluster.network.link(member, 3).set(Mode::Held);
        cluster.network.link(3, member).set(Mode::Held);
    }
    cluster.set_clock_offset(1, HOUR_MS);
    for member in [1, 2] {
        cluster.restart(member).await;
    }

    let leader = cluster.until_leader(&[1, 2]).await;
    let begun = Instant::now();
    cluster.put(leader, "k", "v").await.unwrap();
    assert!(
        begun.elapsed() < Duration::from_secs(2),
        "{:?}",
        begun.elapsed()
    );
}
