//! Tests of clusters with three processes.

mod backpressure;
mod encrypted;
mod forced;
mod frozen;
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
mod memory;
mod restored;
mod shrunk;
mod strangers;

use std::time::{Duration, Instant};

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::corrupt;
use stentor_harness::process::{Processes, Server, Signal};
use stentor_harness::settings::quick_or_ci;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{DefragmentRequest, RangeRequest};
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::{stentor, stop};
use crate::harness::{TIMEOUT, get, get_at, prefixed, put, revision};
use crate::retry;

const ALL: &[usize] = &[0, 1, 2];
const RECEIVED: &str = "switched to the received store";
const LINK_BROKEN: &str = "lost the connection to ";

fn unstarted_three(flags: &[&str]) -> Processes {
    Processes::new(stentor(), 3, flags).unwrap()
}

fn start_three(flags: &[&str]) -> Processes {
    unstarted_three(flags).start().unwrap()
}

/// Puts a pair, and retries until that succeeds.
async fn put_until_done(kv: &mut KvClient<Channel>, key: &str, value: impl Into<Vec<u8>>) {
    let put = put(key, value);
    retry(async || kv.put(put.clone()).await).await;
}

/// Waits until the log has this number of lines that contain the text.
async fn until_logged(server: &Server, text: &str, lines: usize) {
    let due = Instant::now() + TIMEOUT;
    while server.logged(text) < lines {
        assert!(Instant::now() < due, "it does not log {text:?}");
        sleep(Duration::from_millis(5)).await;
    }
}

/// etcd 20418: a leader that had been paused, and replaced meanwhile, served reads as linearizable at once. The read
/// waits in its socket when it goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_leader_serves_no_stale_reads() {
    let three = start_three(&[]);
    let mut served = 0;
    for round in 0..4 {
        let leader = three.leader(ALL).await.unwrap();
        let other = (leader + 1) % 3;
        put_until_done(&mut three.kv(leader), "k", format!("before {round}")).await;
        let mut kv = three.kv(leader);
        kv.range(get("k")).await.unwrap();

        let process = &three[leader];
        process.signal(Signal::STOP).unwrap();
        // The kernel stops all threads soon, but not immediately.
        let due = Instant::now() + TIMEOUT;
        while timeout(Duration::from_millis(200), kv.range(get("k")))
            .await
            .is_ok()
        {
            assert!(Instant::now() < due, "a stopped process responds");
        }

        let mut reader = kv.clone();
        let read = tokio::spawn(async move { reader.range(get("k")).await });
        // A put that is forwarded to the stopped leader would wait for its timeout.
        three.leader(&[other, (other + 1) % 3]).await.unwrap();
        put_until_done(&mut three.kv(other), "k", format!("after {round}")).await;
        assert!(!read.is_finished());

        process.signal(Signal::CONT).unwrap();
        match timeout(TIMEOUT, read).await.unwrap().unwrap() {
            Ok(response) => {
                assert_eq!(response.into_inner().kvs[0].value, format!("after {round}"));
                served += 1;
            }
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status:?}"),
        }

        if served == quick_or_ci(1, 4) {
            break;
        }
    }

    assert!(served > 0, "no read was served");
}

/// etcd 20271: a defragmentation during the installation of a snapshot left a member with files that were deleted, so
/// that it had lost what it wrote after that when it started again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmentation_during_a_store_transfer_loses_nothing() {
    let mut three = start_three(&["--snapshot-count=10", "--snapshot-catchup-entries=10"]);
    let mut received = 0;
    let mut rounds = 0;
    while received < 2 {
        assert!(rounds < 20, "{received} stores received in {rounds} rounds");
        let leader = three.leader(ALL).await.unwrap();
        let lagging = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let before = three[lagging].logged(RECEIVED);
        let broken = three[leader].logged(LINK_BROKEN);

        three[lagging].signal(Signal::STOP).unwrap();
        // Entries sent before the link breaks stay in socket buffers, and would bring the member up to date without
        // a store.
        until_logged(&three[leader], LINK_BROKEN, broken + 1).await;
        let mut kv = three.kv(leader);
        for n in 0..200 {
            put_until_done(&mut kv, &format!("k{n}"), vec![b'v'; 4 << 10]).await;
        }

        three[lagging].signal(Signal::CONT).unwrap();
        let mut maintenance = MaintenanceClient::new(three.channel(lagging));
        let defragmenting = tokio::spawn(async move {
            loop {
                maintenance
                    .defragment(DefragmentRequest::default())
                    .await
                    .unwrap();
            }
        });

        let newest = three.status(other).await.unwrap().raft_applied_index;
        let due = Instant::now() + TIMEOUT;
        while !three
            .status(lagging)
            .await
            .is_ok_and(|status| status.raft_applied_index >= newest)
        {
            assert!(Instant::now() < due, "it does not catch up");
        }

        for n in 0..20 {
            put_until_done(
                &mut three.kv(lagging),
                &format!("k-after-{rounds}-{n}"),
                "v",
            )
            .await;
        }
        assert!(!defragmenting.is_finished());
        defragmenting.abort();

        received += three[lagging].logged(RECEIVED) - before;
        three[lagging].restart().unwrap();
        three.converge().await.unwrap();
        rounds += 1;
    }
}

/// A member that missed writes must not show its old state to its first clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_is_ready_after_catching_up() {
    const VALUE_BYTES: usize = 256 << 10;

    let mut three = start_three(&[]);
    let leader = three.leader(ALL).await.unwrap();
    let away = (leader + 1) % 3;

    let mut kv = three.kv(leader);
    let mut last = 0;
    three[away].kill();
    for n in 0..200 {
        let put = kv
            .put(put(&format!("k{n}"), vec![b'v'; VALUE_BYTES]))
            .await
            .unwrap();
        last = revision(put.into_inner().header);
    }

    three[away].restart().unwrap();
    let request = RangeRequest {
        serializable: true,
        count_only: true,
        ..prefixed("k")
    };
    let found = three.kv(away).range(request).await.unwrap().into_inner();
    assert_eq!((revision(found.header), found.count), (last, 200));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_a_new_cluster_skip_the_initial_check() {
    let three = start_three(&["--initial-corrupt-check"]);

    for member in &three.servers {
        until_logged(member, "ready to serve", 1).await;
        assert_eq!(member.logged("starting initial corruption check"), 0);
    }
}

/// The data of the other members is requested before clients are served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_different_data_is_repaired() {
    let mut three = start_three(&[
        "--snapshot-count=10",
        "--experimental-initial-corrupt-check",
    ]);
    let damaged = (three.leader(ALL).await.unwrap() + 1) % 3;
    for _ in 0..30 {
        put_until_done(&mut three.kv(damaged), "k", "v").await;
    }

    // Changes that are only in the log would be repaired by a restart.
    MaintenanceClient::new(three.channel(damaged))
        .defragment(DefragmentRequest {})
        .await
        .unwrap();
    stop(&mut three[damaged]).await;

    let store = three[damaged].member_dir().join("store");
    assert!(
        corrupt(
            &RocksDbEngine::open(&store, &Options::replayed()).unwrap(),
            2
        ),
        "it is not on disk"
    );

    three[damaged].restart().unwrap();
    assert!(three[damaged].logged("differs from that of the majority") > 0);
    let first = three
        .kv(damaged)
        .range(get_at("k", 2))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(first.kvs[0].value, "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_log_the_current_leader() {
    let three = start_three(&[]);
    let leader = three.leader(ALL).await.unwrap();
    for (number, member) in three.servers.iter().enumerate() {
        until_logged(
            member,
            if number == leader {
                "became leader at term"
            } else {
                "following "
            },
            1,
        )
        .await;
    }
}
