//! Large responses to slow clients: memory is bounded, and other clients are not delayed.

mod client;

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use h2::Reason;
use prost::Message;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse,
    RequestOp, SnapshotRequest, TxnRequest,
};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{TIMEOUT, TestMember, get, prefixed, put, quick_or_full, refused, until};
use crate::watch::client::{UNSENT_BYTES, metric};
use client::{DELETE, RANGE, RANGE_STREAM, SNAPSHOT, SlowCall, TXN, Taken};

/// Memory budget in these tests.
const BUDGET: u64 = 4 << 20;

/// Time after which a client that reads nothing counts as stalled.
const STALLED: Duration = Duration::from_secs(32);

/// The reset that gRPC clients report as "resource exhausted".
const EVICTED: Taken = Taken::Reset(Reason::ENHANCE_YOUR_CALM);

async fn start_member() -> TestMember {
    TestMember::start(&["--memory-bytes", &(6 * BUDGET).to_string()]).await
}

/// Starts a member with this number of pairs under "k", each slightly larger than 1 KiB.
async fn filled(pairs: usize) -> TestMember {
    let server = start_member().await;
    fill(&server, "k", pairs, 1024).await;
    server
}

async fn fill(server: &TestMember, prefix: &str, pairs: usize, bytes: usize) {
    let kv = server.kv();
    let write = |n| {
        let mut kv = kv.clone();
        async move {
            kv.put(put(&format!("{prefix}{n:05}"), vec![b'v'; bytes]))
                .await
                .unwrap()
        }
    };
    for chunk in 0..pairs.div_ceil(100) {
        join_all((chunk * 100..pairs.min((chunk + 1) * 100)).map(write)).await;
    }
}

/// Compacts all history, and waits until its space is reclaimed.
async fn compact(server: &TestMember) {
    let physical = CompactionRequest {
        revision: server.put("compacted", "").await,
        physical: true,
    };
    timeout(TIMEOUT, server.kv().compact(physical))
        .await
        .unwrap()
        .unwrap();
}

fn in_flight(server: &TestMember) -> u64 {
    server.node.reads.admission().in_flight_bytes()
}

fn ok() -> Taken {
    Taken::End("0".to_owned())
}

/// Lists all pairs in small pieces, with pauses.
async fn list_slowly(server: &TestMember, path: &str) -> usize {
    let mut call = SlowCall::begin(server, path, &prefixed("k")).await;
    loop {
        match call.take().await {
            Taken::Data => sleep(Duration::from_millis(10)).await,
            end => {
                assert_eq!(end, ok());
                return call.taken.len();
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_lists_stay_within_the_memory_budget() {
    const CLIENTS: usize = 30;
    for path in [RANGE, RANGE_STREAM] {
        let server = filled(1000).await;

        let listing = Cell::new(true);
        let lists = async {
            let taken = join_all((0..CLIENTS).map(|_| list_slowly(&server, path))).await;
            listing.set(false);
            taken
        };

        let writes = async {
            let mut kv = server.kv();
            let mut puts = 0;
            let mut most_in_flight = 0;
            while listing.get() {
                let sent = Instant::now();
                kv.put(put("other", "v")).await.unwrap();
                // Paused time doesn't advance while tasks are runnable, so the put waited for nothing.
                assert_eq!(sent.elapsed(), Duration::ZERO);
                most_in_flight = in_flight(&server).max(most_in_flight);
                puts += 1;
                sleep(Duration::from_millis(quick_or_full(10, 1))).await;
            }
            (puts, most_in_flight)
        };

        let (taken, (puts, most_in_flight)) = tokio::join!(lists, writes);
        assert!(
            taken.iter().all(|bytes| *bytes > 1000 * 1024),
            "{path}: {taken:?}"
        );
        assert!(
            most_in_flight <= BUDGET + CLIENTS as u64 * (32 << 10) && most_in_flight > BUDGET / 2,
            "{path}: {most_in_flight} bytes in flight"
        );
        assert!(puts > 100, "{path}: {puts} puts");
        assert_eq!(in_flight(&server), 0);
    }
}

/// Starts a call with a response that needs a large part of the budget, and reads none of it.
async fn stalled(server: &TestMember, path: &str, request: &impl Message) -> SlowCall {
    let mut call = SlowCall::begin(server, path, request).await;
    timeout(Duration::from_secs(1), call.headers())
        .await
        .expect("a response that begins");
    call
}

fn txn(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = requests
        .into_iter()
        .map(|request| RequestOp {
            request: Some(request),
        })
        .collect();
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_counts_with_its_real_size_until_its_client_leaves() {
    let server = filled(1000).await;
    server.put("large", vec![b'v'; 100_000]).await;

    let gets = vec![Request::RequestRange(get("large")); 10];
    let sorted = RangeRequest {
        sort_order: 2,
        sort_target: 2,
        ..prefixed("k")
    };
    let write = Request::RequestPut(put("other", ""));

    for request in [
        txn([Request::RequestRange(sorted)]),
        txn(gets.clone()),
        txn([Request::RequestTxn(txn(gets)), write]),
    ] {
        let call = stalled(&server, TXN, &request).await;
        assert!(
            (800_000..1_100_000).contains(&in_flight(&server)),
            "{}",
            in_flight(&server)
        );
        drop(call);
        until(|| in_flight(&server) == 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_transaction_is_served_whatever_the_history_of_its_keys() {
    let server = start_member().await;
    fill(&server, "k", 2000, 10).await;
    for _ in 0..64 {
        server.put("k00000", vec![b'v'; 100_000]).await;
    }
    let response = server
        .kv()
        .txn(txn([Request::RequestRange(prefixed("k"))]))
        .await
        .unwrap();
    assert!((150_000..200_000).contains(&response.get_ref().encoded_len()));
}

#[tokio::test(start_paused = true)]
async fn a_write_returns_previous_pairs_that_exceed_the_memory() {
    let server = start_member().await;
    fill(&server, "k/a", 1000, 10).await;
    fill(&server, "k/b", 50, 100_000).await;
    let mut kv = server.kv().max_decoding_message_size(usize::MAX);
    let expected = kv.range(prefixed("k")).await.unwrap().into_inner().kvs;

    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    };
    let mut response = kv
        .txn(txn([Request::RequestDeleteRange(delete)]))
        .await
        .unwrap()
        .into_inner();

    let Some(Response::ResponseDeleteRange(deleted)) = response.responses.remove(0).response else {
        panic!()
    };
    assert!(deleted.prev_kvs == expected && expected.len() == 1050);
}

#[tokio::test(start_paused = true)]
async fn no_list_waits_for_slow_readers() {
    let server = filled(3000).await;

    let mut slow = Vec::new();
    for limit in [0, 1900, 900, 400, 200, 0] {
        let list = RangeRequest {
            limit,
            ..prefixed("k")
        };
        slow.push(stalled(&server, RANGE, &list).await);
    }
    let lists = txn(vec![Request::RequestRange(prefixed("k")); 10]);
    slow.push(stalled(&server, TXN, &lists).await);
    assert!(
        (BUDGET / 2..BUDGET).contains(&in_flight(&server)),
        "{}",
        in_flight(&server)
    );

    let begun = Instant::now();
    assert_eq!(server.list("k").await.kvs.len(), 3000);
    assert_eq!(begun.elapsed(), Duration::ZERO);

    for mut call in slow {
        assert_eq!(call.finish().await, ok());
    }
}

#[tokio::test(start_paused = true)]
async fn any_number_of_reads_are_served_without_free_memory() {
    let server = start_member().await;
    let mut all = server.node.reads.admission().share();
    all.set(BUDGET as usize);
    let kv = server.kv();
    for bytes in [60_000, 140_000] {
        server.put("large", vec![0; bytes]).await;
        let read = async |_| {
            let response = kv.clone().range(get("large")).await.unwrap();
            assert!(
                in_flight(&server) <= BUDGET + (32 << 10),
                "a connection reads one slice at a time"
            );
            response.get_ref().kvs[0].value.len()
        };
        assert_eq!(join_all((0..1100).map(read)).await, [bytes; 1100]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_in_pieces_neither_delays_compaction_nor_suffers_from_it() {
    let server = filled(3000).await;
    let expected = server.list("k").await;
    let mut call = stalled(&server, RANGE, &prefixed("k")).await;
    fill(&server, "k", 3000, 1).await;
    compact(&server).await;
    sleep(Duration::from_secs(700)).await;
    assert_eq!(call.finish().await, ok());
    assert!(RangeResponse::decode(&call.taken[5..]).unwrap() == expected);
}

/// Returns a valid transaction with 64 times this many operations.
fn nested(outer: usize) -> TxnRequest {
    txn(vec![
        Request::RequestTxn(txn(vec![
            Request::RequestRange(
                get("k")
            );
            63
        ]));
        outer
    ])
}

#[tokio::test(start_paused = true)]
async fn large_requests_are_checked_before_they_are_decoded() {
    let server = TestMember::start(&["--memory-bytes=96MiB", "--bcrypt-cost=4"]).await;
    let mut kv = server.kv();
    assert_eq!(
        kv.txn(nested(64)).await.unwrap().get_ref().responses.len(),
        64
    );

    let huge = kv
        .txn(txn(vec![Request::RequestTxn(nested(32)); 32]))
        .await
        .unwrap_err();
    assert!(huge.message().contains("too many parts"), "{huge:?}");

    // After decoding, the empty key would be noticed first.
    let invalid = txn([
        Request::RequestRange(get("")),
        Request::RequestTxn(nested(100)),
    ]);
    refused(kv.txn(invalid.clone()).await, EtcdError::TooManyOps);

    crate::harness::auth::set_up(server.channel()).await;
    refused(kv.txn(invalid).await, EtcdError::UserEmpty);
}

/// Returns the bytes that a part of the server uses, according to the metrics.
async fn memory_of(server: &TestMember, name: &str) -> usize {
    let prefix = format!("stentor_memory_bytes{{part=\"{name}\"}} ");
    server
        .http("/metrics")
        .await
        .lines()
        .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_metric_shows_caches_fill_and_return_their_memory() {
    let server = filled(500).await;

    server.list("k").await;
    assert!(memory_of(&server, "cache").await < 30_000);
    server.list("k").await;
    assert!(
        memory_of(&server, "cache").await > 400_000 && memory_of(&server, "events").await > 400_000
    );

    server.put("last", "").await;
    sleep(Duration::from_secs(241)).await;
    assert!(
        memory_of(&server, "cache").await == 0
            && memory_of(&server, "events").await < 10_000
            && memory_of(&server, "index").await > 500 * 32
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_may_pause_while_nothing_is_short() {
    let server = filled(3000).await;
    let expected = server.list("k").await.kvs;
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    };
    let mut calls = [
        stalled(&server, RANGE, &prefixed("k")).await,
        stalled(&server, RANGE_STREAM, &prefixed("k")).await,
        stalled(&server, TXN, &txn([Request::RequestRange(prefixed("k"))])).await,
        stalled(&server, SNAPSHOT, &SnapshotRequest {}).await,
        stalled(&server, DELETE, &delete).await,
    ];
    sleep(2 * STALLED).await;

    let ends = join_all(calls.iter_mut().map(SlowCall::finish)).await;
    assert!(ends.iter().all(|end| *end == ok()), "{ends:?}");
    assert!(calls.iter().all(|call| call.taken.len() > 3000 * 1024));
    let deleted = DeleteRangeResponse::decode(&calls[4].taken[5..]).unwrap();
    assert!(deleted.prev_kvs == expected);
}

/// Starts a member whose quota is less than three times the size of its 20 pairs under "k".
async fn with_small_quota() -> TestMember {
    let server = TestMember::start(&["--memory-bytes=12MiB", "--quota-backend-bytes=5MB"]).await;
    overwrite(&server).await;
    server
}

/// Replaces the pairs of [`with_small_quota`], and compacts the old ones.
async fn overwrite(server: &TestMember) {
    fill(server, "k", 20, 100_000).await;
    compact(server).await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_snapshot_takes_none_of_the_quota() {
    let server = with_small_quota().await;
    let mut call = stalled(&server, SNAPSHOT, &SnapshotRequest {}).await;
    for _ in 0..4 {
        overwrite(&server).await;
    }
    sleep(STALLED).await;

    assert_eq!(call.finish().await, ok());
    assert!(call.taken.len() > 2_000_000);
}

#[tokio::test(start_paused = true)]
async fn the_oldest_readers_end_if_too_much_compacted_history_is_kept() {
    let server = with_small_quota().await;
    let mut snapshot = stalled(&server, SNAPSHOT, &SnapshotRequest {}).await;
    let mut lists = Vec::new();
    for _ in 0..4 {
        lists.push(stalled(&server, RANGE, &prefixed("k")).await);
        overwrite(&server).await;
    }
    sleep(Duration::from_secs(3)).await;

    let ends = join_all(lists.iter_mut().map(SlowCall::finish)).await;
    assert_eq!(ends, [EVICTED, ok(), ok(), ok()]);

    // The last chunk of an evicted snapshot counts until it is taken.
    assert!(metric(&server, UNSENT_BYTES) > 512 << 10);
    assert_eq!(snapshot.finish().await, Taken::End("8".to_owned()));
    until(|| metric(&server, UNSENT_BYTES) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn the_oldest_readers_end_if_old_indexes_take_too_much_memory() {
    let server = start_member().await;
    let mut lists = Vec::new();
    for round in 0..4 {
        // These keys make an index of over half of the budget.
        for n in 0..100 {
            server
                .put(&format!("k{n:02}{}", "x".repeat(24_000)), "")
                .await;
        }
        compact(&server).await;
        if round < 3 {
            lists.push(stalled(&server, RANGE, &prefixed("k")).await);
        }
    }

    sleep(Duration::from_secs(3)).await;
    assert_eq!(lists[0].finish().await, EVICTED);

    // Stalled readers may keep less.
    sleep(STALLED).await;
    assert_eq!(lists[1].finish().await, EVICTED);
    assert_eq!(lists[2].finish().await, ok());
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_loses_its_response_once_another_needs_the_memory() {
    let server = filled(1500).await;
    let mut calls = Vec::new();
    for limit in [1500, 500] {
        let request = RangeRequest {
            limit,
            ..prefixed("k")
        };
        calls.push(stalled(&server, RANGE, &request).await);
    }
    let mut rest = server.node.reads.admission().share();
    rest.set((BUDGET - in_flight(&server)) as usize);
    sleep(2 * STALLED).await;
    assert_eq!(in_flight(&server), BUDGET);

    server.list("k").await;
    sleep(Duration::from_secs(2)).await;
    assert!(in_flight(&server) < BUDGET / 4 * 3);
    assert_eq!(calls[0].finish().await, EVICTED);
    assert_eq!(calls[1].finish().await, ok());
}
