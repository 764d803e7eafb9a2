//! Effect of a leader change on writers.

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::etcdserverpb::MoveLeaderRequest;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::harness::put;

/// Puts one key after the other until it is stopped. Returns the number of puts and the longest duration of one.
async fn write(
    mut kv: KvClient<Channel>,
    name: String,
    stop: CancellationToken,
) -> (usize, Duration) {
    let mut count = 0;
    let mut slowest = Duration::ZERO;
    while !stop.is_cancelled() {
        let begun = Instant::now();
        kv.put(put(&format!("k-{name}-{count}"), "v"))
            .await
            .unwrap();
        slowest = slowest.max(begun.elapsed());
        count += 1;
        // Paused time advances only when all tasks are idle.
        sleep(Duration::from_millis(1)).await;
    }
    (count, slowest)
}

#[tokio::test(start_paused = true)]
async fn leadership_transfers_do_not_lose_delay_or_repeat_writes() {
    let cluster = TestCluster::start(3, &[]).await;
    let stop = CancellationToken::new();
    let mut writers = JoinSet::new();
    for number in [1, 2, 3] {
        for writer in 0..4 {
            writers.spawn(write(
                cluster.kv(number),
                format!("{number}-{writer}"),
                stop.clone(),
            ));
        }
    }

    for round in 0..60 {
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let target_id = cluster.id((leader + round % 2) % 3 + 1);
        let moved = MaintenanceClient::new(cluster.channel(leader))
            .move_leader(MoveLeaderRequest { target_id })
            .await;
        moved.unwrap();
        sleep(Duration::from_millis(round as u64 % 7)).await;
    }

    stop.cancel();
    let written = finish(&mut writers).await;
    has_all(&cluster, written).await;
}

/// During a rolling restart, writes through the other members are neither lost nor delayed until a timeout.
#[tokio::test(start_paused = true)]
async fn stopping_leaders_do_not_lose_or_delay_writes() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let mut written = 0;
    for round in 0..12 {
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let stop = CancellationToken::new();
        let mut writers = JoinSet::new();
        for number in cluster.others(leader) {
            for writer in 0..8 {
                writers.spawn(write(
                    cluster.kv(number),
                    format!("{round}-{number}-{writer}"),
                    stop.clone(),
                ));
            }
        }

        sleep(Duration::from_millis(20 + round)).await;
        cluster.stop(leader).await;
        sleep(Duration::from_millis(20)).await;

        stop.cancel();
        written += finish(&mut writers).await;
        cluster.restart(leader).await;
    }

    has_all(&cluster, written).await;
}

/// During a rolling restart, some members may have just ended or be unable to take over.
#[tokio::test(start_paused = true)]
async fn a_stopping_leader_skips_members_that_are_down() {
    let mut cluster = TestCluster::start(5, &[]).await;
    for round in 0..8 {
        let all = [1, 2, 3, 4, 5];
        let leader = cluster.until_leader(&all).await;
        let others: Vec<usize> = all.into_iter().filter(|number| *number != leader).collect();
        let down = others[round % others.len()];
        cluster.kill(down).await;
        let left: Vec<usize> = others
            .into_iter()
            .filter(|number| *number != down)
            .collect();

        let begun = Instant::now();
        is_relieved_in_time(&mut cluster, leader, &left).await;
        // Asking a member that doesn't respond takes at least 100 ms.
        assert!(
            begun.elapsed() < Duration::from_millis(100),
            "a member that is down was asked"
        );

        cluster.restart(down).await;
        cluster.restart(leader).await;
    }
}

/// The first candidate is connected but can't be elected, because no other member hears it.
#[tokio::test(start_paused = true)]
async fn a_stopping_leader_tries_the_next_member() {
    let mut cluster = TestCluster::start(3, &[]).await;
    for round in 0..4 {
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let others = cluster.others(leader);
        let mute = others[round % 2];
        let able = others[(round + 1) % 2];
        cluster.network.set_receives(leader, &[mute], false);
        cluster.network.set_receives(able, &[mute], false);
        is_relieved_in_time(&mut cluster, leader, &[able]).await;
        cluster.network.set_receives(leader, &[mute], true);
        cluster.network.set_receives(able, &[mute], true);
        cluster.restart(leader).await;
    }
}

/// Stops a leader, and checks that another member leads before an election timeout has passed.
async fn is_relieved_in_time(cluster: &mut TestCluster, leader: usize, others: &[usize]) {
    let begun = Instant::now();
    cluster.stop(leader).await;
    cluster.until_leader(others).await;
    assert!(
        begun.elapsed() < Duration::from_millis(271),
        "{:?}",
        begun.elapsed()
    );
}

/// The designated successor may have just ended, together with all others.
#[tokio::test(start_paused = true)]
async fn a_leader_without_successor_stops_anyway() {
    let mut cluster = TestCluster::start(
        3,
        &["--heartbeat-interval=1000", "--election-timeout=10000"],
    )
    .await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    for number in cluster.others(leader) {
        cluster.kill(number).await;
    }
    let begun = Instant::now();
    cluster.stop(leader).await;
    assert!(
        begun.elapsed() < Duration::from_secs(2),
        "{:?}",
        begun.elapsed()
    );
}

/// Waits for writers that were told to stop, and returns the number of their writes.
async fn finish(writers: &mut JoinSet<(usize, Duration)>) -> usize {
    let mut written = 0;
    while let Some(writer) = writers.join_next().await {
        let (count, slowest) = writer.unwrap();
        // No election timeout was necessary.
        assert!(slowest < Duration::from_millis(271), "{slowest:?}");
        written += count;
    }
    written
}

/// Checks that every write was applied once.
async fn has_all(cluster: &TestCluster, written: usize) {
    let keys = cluster.list(1, false).await.kvs;
    assert!(
        keys.len() == written && keys.iter().all(|pair| pair.version == 1),
        "{} of {written}",
        keys.len()
    );
}
