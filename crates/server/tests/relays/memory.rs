//! A relay keeps events from the source until its clients have read them: once if they are equal, and otherwise in its
//! buffers.

use std::future::ready;
use std::time::Duration;

use futures::future::join_all;
use stentor_client::Client;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_harness::network::Mode;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, WatchCreateRequest};
use stentor_relay::requests::RelayLayer;
use stentor_relay::{Relay, RelayMetrics, SourceCluster};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::{CLUSTER, Pair};
use crate::harness::{Setup, delete, put, until};
use crate::watch::client::{
    HELD_BYTES, UNSENT_BYTES, Watching, from, key, metric, range, with_prev_kv,
};

const BUFFER_BYTES: u64 = 32 << 20;
const VALUE_BYTES: usize = 1_000_000;
const CLOSED: &str = "stentor_connections_closed_for_memory_total";

/// Starts a relay with [`BUFFER_BYTES`], which copies none of the keys of these tests.
async fn small_relay() -> Pair {
    let memory = format!("--memory-bytes={}", 3 * BUFFER_BYTES);
    Pair::relay_with(Pair::source().await, "copied/", &[&memory], |client| client).await
}

/// Opens a stream with one watcher, and reads nothing.
async fn open(channel: Channel, request: WatchCreateRequest) -> Watching {
    let mut watching = Watching::open(channel).await;
    watching.create(request);
    watching
}

/// Opens a stream that replays a key from a revision on.
async fn replay(channel: Channel, name: &str, start: i64) -> Watching {
    open(channel, from(start, key(name))).await
}

#[tokio::test(start_paused = true)]
async fn slow_readers_of_the_same_events_stay_connected_and_delay_nobody() {
    const CLIENTS: usize = 60;

    let pair = small_relay().await;
    // The third event no longer fits into a client's window of 2 MiB.
    for _ in 0..4 {
        pair.source.put("k", vec![0; VALUE_BYTES]).await;
    }
    let expected = [(0, 2), (0, 3), (0, 4), (0, 5)];

    let mut slow = join_all((0..CLIENTS).map(|_| replay(pair.relay.channel(), "k", 2))).await;
    // The clock is paused, so this ends when all streams have got as far as they can.
    sleep(Duration::from_millis(100)).await;

    let mut fast = replay(pair.relay.channel(), "k", 2).await;
    assert_eq!(fast.events(4).await, expected);

    for stream in &mut slow {
        assert_eq!(stream.events(4).await, expected);
    }
    assert_eq!(metric(&pair.relay, CLOSED), 0);
}

#[tokio::test(start_paused = true)]
async fn clients_that_stop_reading_cannot_exceed_the_buffers() {
    const CLIENTS: i64 = 70;
    // The budget rounds the memory of each connection down to whole blocks of 64 KiB.
    const MAX_UNSENT_BYTES: u64 = BUFFER_BYTES + CLIENTS as u64 * (64 << 10);

    let pair = small_relay().await;
    for _ in 0..CLIENTS + 2 {
        pair.source.put("k", vec![0; VALUE_BYTES]).await;
    }

    // A client's window of 2 MiB holds two events, so each client stalls at a different one.
    let mut stalled = Vec::new();
    for start in 2..2 + CLIENTS {
        stalled.push(replay(pair.relay.channel(), "k", start).await);
        // The clock is paused, so this ends when the stream has got as far as it can.
        sleep(Duration::from_millis(100)).await;
    }

    let closed = metric(&pair.relay, CLOSED);
    let unsent = metric(&pair.relay, UNSENT_BYTES);
    assert!(closed >= 10, "only {closed} connections were closed");
    assert!(unsent <= MAX_UNSENT_BYTES, "{unsent} bytes wait");

    let mut reader = replay(pair.relay.channel(), "k", 2).await;
    assert_eq!(reader.events(3).await, [(0, 2), (0, 3), (0, 4)]);
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_a_client_that_reads_take_turns() {
    let pair = small_relay().await;
    let channel = pair.relay.channel();
    let names: Vec<_> = (0..100).map(|n| format!("k{n}")).collect();
    let mut streams = join_all(names.iter().map(|name| replay(channel.clone(), name, 2))).await;

    for name in &names {
        pair.source.put(name, vec![0; VALUE_BYTES]).await;
    }
    // The client is late. The clock is paused, so this ends when all streams have got as far as they can.
    sleep(Duration::from_millis(100)).await;

    let received = join_all(streams.iter_mut().map(|stream| stream.events(1))).await;
    for (events, revision) in received.into_iter().zip(2..) {
        assert_eq!(events, [(0, revision)]);
    }
    assert_eq!(metric(&pair.relay, CLOSED), 0);
}

/// Deletes that many large values at the source. Returns a request for this revision, with the values.
async fn huge_revision(pair: &Pair, keys: usize) -> WatchCreateRequest {
    for n in 0..keys {
        pair.source
            .put(&format!("k{n}"), vec![0; VALUE_BYTES])
            .await;
    }
    let all_keys = DeleteRangeRequest {
        range_end: "l".into(),
        ..delete("k")
    };
    pair.source.kv().delete_range(all_keys).await.unwrap();

    let deleted_at = pair.source.node.view().revision().get();
    with_prev_kv(from(deleted_at, range("k", "l")))
}

#[tokio::test(start_paused = true)]
async fn slow_readers_share_a_revision_that_exceeds_the_pool() {
    // The pool has half the size of the buffers, which eight copies of a huge revision would fill.
    const KEYS: usize = 22;
    const CLIENTS: usize = 10;

    let pair = small_relay().await;
    let mut request = huge_revision(&pair, KEYS).await;
    let expected = [(0, request.start_revision); KEYS];

    for fragment in [false, true] {
        request.fragment = fragment;
        let streams = (0..CLIENTS).map(|_| open(pair.relay.channel(), request.clone()));
        let mut slow = join_all(streams).await;
        // The clock is paused, so this ends when all streams have got as far as they can.
        sleep(Duration::from_millis(100)).await;

        for stream in &mut slow {
            assert_eq!(stream.events(KEYS).await, expected);
        }
    }
    assert_eq!(metric(&pair.relay, CLOSED), 0);
}

#[tokio::test(start_paused = true)]
async fn a_revision_that_exceeds_the_buffers_arrives_while_the_pool_is_full() {
    const KEYS: usize = 40;

    let pair = small_relay().await;
    let mut request = huge_revision(&pair, KEYS).await;
    let expected = [(0, request.start_revision); KEYS];

    let all_but_one = WatchCreateRequest {
        key: "k1".into(),
        ..request.clone()
    };
    let _stalled = open(pair.relay.channel(), all_but_one).await;
    until(|| metric(&pair.relay, HELD_BYTES) > BUFFER_BYTES).await;

    for fragment in [false, true] {
        request.fragment = fragment;
        let mut watching = open(pair.relay.channel(), request.clone()).await;
        assert_eq!(watching.events(KEYS).await, expected);
    }
    assert_eq!(metric(&pair.relay, CLOSED), 0);
}

/// The lost puts have all of the relay's memory for uploads.
#[tokio::test(start_paused = true)]
async fn uploads_that_were_lost_with_the_leader_of_the_source_hold_up_no_others() {
    let cluster = TestCluster::start(3, &[CLUSTER]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let others = cluster.others(leader);
    let port = cluster.port(others[0]);
    let client = Client::builder(["source:1"]).connector(move |_| ready(port.connect()));

    let memory = format!("--memory-bytes={}", 3 * BUFFER_BYTES);
    let mut layer = None;
    let relay = Setup::of_relay(&[CLUSTER, &memory])
        .start_with(|member| {
            let source = SourceCluster::new(client.build().unwrap());
            let relay = Relay::new(member.node.clone(), source, RelayMetrics::default());
            member.with_requests(layer.insert(RelayLayer::new(relay)))
        })
        .await;
    let layer = layer.unwrap();
    let _copying = tokio::spawn(layer.relay().clone().run());
    layer.ready().await;
    // The relay learns the term of the source from its polls.
    sleep(Duration::from_secs(2)).await;

    for other in &others {
        cluster.network.link(leader, *other).set(Mode::Held);
        cluster.network.link(*other, leader).set(Mode::Held);
    }
    let put_large = || {
        let mut kv = relay.kv();
        async move { kv.put(put("k", vec![0; VALUE_BYTES])).await.is_ok() }
    };
    let mut lost = JoinSet::new();
    for _ in 0..6 {
        lost.spawn(put_large());
    }

    cluster.until_leader(&others).await;
    assert_eq!(timeout(Duration::from_secs(3), put_large()).await, Ok(true));
    assert!(lost.try_join_next().is_none());
}
