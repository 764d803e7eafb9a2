//! Large answers to slow clients: memory is bounded, and other clients are not delayed.

mod client;

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use h2::Reason;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{CompactionRequest, RangeRequest, RequestOp, SnapshotRequest, TxnRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{TIMEOUT, TestMember, get, prefixed, put, quick_or_full, until};
use crate::watch::client::{UNSENT_BYTES, metric};
use client::{RANGE, RANGE_STREAM, SNAPSHOT, SlowCall, TXN, Taken};

/// Memory budget in these tests.
const BUDGET: u64 = 4 << 20;

/// Share of the budget available to large reads.
const FOR_LARGE: u64 = BUDGET / 8 * 7;

/// Time after which a client that reads nothing has been disconnected.
const STALLED: Duration = Duration::from_secs(32);

/// Starts a member that caches nothing, so that all of an answer counts towards the budget.
async fn start_member() -> TestMember {
    TestMember::start(&["--max-answer-bytes", &BUDGET.to_string(), "--cache-bytes=1"]).await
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
        async move { kv.put(put(&format!("{prefix}{n:05}"), vec![b'v'; bytes])).await.unwrap() }
    };
    for chunk in 0..pairs.div_ceil(100) {
        join_all((chunk * 100..pairs.min((chunk + 1) * 100)).map(write)).await;
    }
}

fn in_flight(server: &TestMember) -> u64 {
    server.member.node.reads.admission().in_flight_bytes()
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
                return call.taken;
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
            let mut most = 0;
            while listing.get() {
                let sent = Instant::now();
                kv.put(put("other", "v")).await.unwrap();
                // Paused time doesn't advance while tasks are runnable, so the put waited for nothing.
                assert_eq!(sent.elapsed(), Duration::ZERO);
                most = in_flight(&server).max(most);
                puts += 1;
                sleep(Duration::from_millis(quick_or_full(10, 1))).await;
            }
            (puts, most)
        };
        let (taken, (puts, most)) = tokio::join!(lists, writes);
        assert!(taken.iter().all(|bytes| *bytes > 1000 * 1024), "{path}: {taken:?}");
        assert!(most <= BUDGET && most > BUDGET / 2, "{path}: {most} bytes in flight");
        assert!(puts > 100, "{path}: {puts} puts");
        assert_eq!(in_flight(&server), 0);
    }
}

/// Starts a call with a response that needs a large part of the budget, and reads none of it.
async fn stalled(server: &TestMember, path: &str, request: &impl prost::Message) -> SlowCall {
    let mut call = SlowCall::begin(server, path, request).await;
    timeout(Duration::from_secs(1), call.headers()).await.expect("an answer that begins");
    call
}

#[tokio::test(start_paused = true)]
async fn disconnected_clients_release_their_memory() {
    let server = filled(3000).await;
    let first = stalled(&server, RANGE, &prefixed("k")).await;
    // The part of the estimate above the actual size was released.
    assert!((3000 * 1024..3000 * 1100).contains(&in_flight(&server)), "{}", in_flight(&server));
    let mut second = SlowCall::begin(&server, RANGE, &prefixed("k")).await;
    assert!(
        timeout(Duration::from_millis(500), second.headers()).await.is_err(),
        "the second answer must wait for the budget"
    );
    drop(first);
    let left = Instant::now();
    second = SlowCall::begin(&server, RANGE, &prefixed("k")).await;
    assert_eq!(second.finish().await, ok());
    assert!(left.elapsed() < Duration::from_secs(1));
    until(|| in_flight(&server) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn answers_share_cached_pairs() {
    const PAIRS: usize = 3000;
    let server = TestMember::start(&["--max-answer-bytes", &BUDGET.to_string()]).await;
    fill(&server, "k", PAIRS, 1024).await;
    assert_eq!(SlowCall::begin(&server, RANGE, &prefixed("k")).await.finish().await, ok());
    let mut lists = Vec::new();
    for _ in 0..20 {
        lists.push(stalled(&server, RANGE, &prefixed("k")).await);
    }
    assert!(in_flight(&server) < BUDGET / 10, "{}", in_flight(&server));

    // The next list replaces all pairs in the cache, but the first answers still need the old ones.
    fill(&server, "k", PAIRS, 1025).await;
    let newer = stalled(&server, RANGE, &prefixed("k")).await;
    assert!(in_flight(&server) > PAIRS as u64 * 1024, "{}", in_flight(&server));
    let mut waiting = SlowCall::begin(&server, RANGE, &prefixed("k")).await;
    assert!(timeout(Duration::from_millis(500), waiting.headers()).await.is_err(), "evicted pairs count");
    for mut list in lists {
        assert_eq!(list.finish().await, ok());
        assert!(list.taken > PAIRS * 1024);
    }
    assert_eq!(SlowCall::begin(&server, RANGE, &prefixed("k")).await.finish().await, ok());
    drop((newer, waiting));
    until(|| in_flight(&server) == 0).await;
}

/// A request of some kilobytes can ask for a pair of a megabyte thousands of times.
#[tokio::test(start_paused = true)]
async fn repeated_reads_in_a_transaction_count_towards_the_budget() {
    let server = start_member().await;
    server.put("large", vec![b'v'; 100_000]).await;
    let read = || RequestOp { request: Some(Request::RequestRange(get("large"))) };
    let nested = TxnRequest { success: (0..15).map(|_| read()).collect(), ..TxnRequest::default() };
    for writes in [false, true] {
        let mut success = vec![RequestOp { request: Some(Request::RequestTxn(nested.clone())) }; 2];
        if writes {
            success.push(RequestOp { request: Some(Request::RequestPut(put("k", "v"))) });
        }
        let call = stalled(&server, TXN, &TxnRequest { success, ..TxnRequest::default() }).await;
        assert!((3_000_000..3_200_000).contains(&in_flight(&server)), "{}", in_flight(&server));
        drop(call);
        until(|| in_flight(&server) == 0).await;
    }
}

/// The size of everything that is read and sorted counts, even if the response is short.
#[tokio::test(start_paused = true)]
async fn transactions_that_read_too_much_are_refused_before_writing() {
    let server = filled(1000).await;
    let smallest = RangeRequest { sort_order: 1, sort_target: 4, limit: 1, ..prefixed("k") };
    let txn = |ranges, write: Option<&str>| {
        let ranges = vec![RequestOp { request: Some(Request::RequestRange(smallest.clone())) }; ranges];
        let write = write.map(|key| RequestOp { request: Some(Request::RequestPut(put(key, "v"))) });
        TxnRequest { success: write.into_iter().chain(ranges).collect(), ..TxnRequest::default() }
    };
    let mut kv = server.kv();
    for write in [None, Some("written")] {
        let refused = kv.txn(txn(4, write)).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        assert!(refused.message().contains("--max-answer-bytes"), "{refused:?}");
        assert_eq!(server.list("written").await.count, 0);
        let answer = kv.txn(txn(3, write)).await.unwrap().into_inner();
        assert_eq!(answer.responses.len(), 3 + usize::from(write.is_some()));
    }
    assert_eq!(server.list("written").await.count, 1);
}

/// The actual size counts, regardless of the estimate.
#[tokio::test(start_paused = true)]
async fn answers_to_writes_count_with_their_actual_size() {
    let server = start_member().await;
    server.put("large", vec![b'v'; 1_000_000]).await;
    let read = || RequestOp { request: Some(Request::RequestRange(get("large"))) };
    let write = RequestOp { request: Some(Request::RequestPut(put("k", "v"))) };
    let _call =
        stalled(&server, TXN, &TxnRequest { success: vec![read(), read(), write], ..TxnRequest::default() }).await;
    assert!((2_000_000..2_200_000).contains(&in_flight(&server)), "{}", in_flight(&server));
}

/// An unread snapshot prevents compaction from freeing space, so the store would grow until it rejects writes.
#[tokio::test(start_paused = true)]
async fn unread_snapshots_are_aborted() {
    let server = filled(3000).await;
    let mut call = stalled(&server, SNAPSHOT, &SnapshotRequest {}).await;
    let revision = server.put("k00000", "v").await;
    server.kv().compact(CompactionRequest { revision, physical: false }).await.unwrap();
    let finished = || server.member.node.store().compaction_finished().get() == revision;
    sleep(Duration::from_secs(20)).await;
    assert!(!finished());
    sleep(Duration::from_secs(11)).await;
    until(finished).await;
    assert_eq!(call.finish().await, Taken::End("8".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn the_last_chunk_of_an_aborted_snapshot_counts_until_it_is_dropped() {
    let server = filled(3000).await;
    let call = stalled(&server, SNAPSHOT, &SnapshotRequest {}).await;
    sleep(Duration::from_secs(20)).await;
    let held = metric(&server, UNSENT_BYTES);
    assert!(held > 512 << 10, "{held}");
    sleep(Duration::from_secs(11)).await;
    assert_eq!(metric(&server, UNSENT_BYTES), held);
    drop(call);
    until(|| metric(&server, UNSENT_BYTES) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn any_number_of_reads_wait_for_memory_for_any_time() {
    let server = filled(3000).await;
    let txn = TxnRequest {
        success: vec![RequestOp { request: Some(Request::RequestRange(prefixed("k"))) }],
        ..TxnRequest::default()
    };
    let holding = server.member.node.reads.admission().admit(BUDGET).await;
    server.put("large", vec![0; 140_000]).await;
    let kv = server.kv();
    let gets = join_all((0..1100).map(async |_| kv.clone().range(get("large")).await.unwrap().into_inner().count));
    let mut reads = Box::pin(futures::future::join(gets, async { kv.clone().txn(txn).await.unwrap() }));
    assert!(timeout(Duration::from_secs(100), &mut reads).await.is_err());
    drop(holding);
    assert_eq!(reads.await.0, [1; 1100]);
    let _call = stalled(&server, RANGE, &get("large")).await;
    assert!((140_000..141_000).contains(&in_flight(&server)), "{}", in_flight(&server));
}

/// A client that doesn't read its response must not keep others from being served.
#[tokio::test(start_paused = true)]
async fn stalled_clients_are_disconnected() {
    let server = filled(3000).await;
    let txn = TxnRequest {
        success: vec![RequestOp { request: Some(Request::RequestRange(prefixed("k"))) }],
        ..TxnRequest::default()
    };
    for round in 0..3 {
        let mut first = match round {
            0 => stalled(&server, RANGE, &prefixed("k")).await,
            1 => stalled(&server, TXN, &txn).await,
            // A stream holds no more than one chunk.
            _ => stalled(&server, RANGE_STREAM, &prefixed("k")).await,
        };
        let stalled_at = Instant::now();
        let mut second = SlowCall::begin(&server, RANGE, &prefixed("k")).await;
        assert_eq!(second.finish().await, ok());
        assert!(stalled_at.elapsed() < Duration::from_secs(4), "{:?}", stalled_at.elapsed());
        sleep(STALLED).await;
        assert_eq!(in_flight(&server), 0, "round {round}");
        // Data in flight still arrives, followed by the reset that gRPC clients map to "resource exhausted".
        assert_eq!(first.finish().await, Taken::Reset(Reason::ENHANCE_YOUR_CALM), "round {round}");
        assert!(first.taken < 1 << 20, "{}", first.taken);
    }
}

/// A slow client may finish as long as it reads some data from time to time.
#[tokio::test(start_paused = true)]
async fn slow_clients_are_not_disconnected() {
    let server = filled(1000).await;
    for path in [RANGE, RANGE_STREAM] {
        let mut call = SlowCall::begin(&server, path, &prefixed("k")).await;
        let mut paused_at = 0;
        let end = loop {
            match call.take().await {
                Taken::Data if call.taken >= paused_at + 32_000 => {
                    paused_at = call.taken;
                    sleep(Duration::from_secs(9)).await;
                }
                Taken::Data => {}
                end => break end,
            }
        };
        assert_eq!(end, ok(), "{path}");
    }
}

/// The estimate doesn't rely on the average size of pairs alone.
#[tokio::test(start_paused = true)]
async fn estimates_consider_pairs_above_the_average_size() {
    let server = start_member().await;
    fill(&server, "small", 5000, 10).await;
    fill(&server, "large", 40, 200_000).await;
    for (request, bytes) in [
        (get("large00000"), 200_000),
        (RangeRequest { limit: 1, ..prefixed("large") }, 200_000),
        (RangeRequest { limit: 10, ..prefixed("large") }, 2_000_000),
        (RangeRequest { limit: 10, sort_order: 2, sort_target: 2, ..prefixed("large") }, 2_000_000),
    ] {
        let call = stalled(&server, RANGE, &request).await;
        assert!(in_flight(&server) >= bytes, "{request:?}: {} in flight", in_flight(&server));
        drop(call);
        until(|| in_flight(&server) == 0).await;
    }
    let read = |number| RequestOp { request: Some(Request::RequestRange(get(&format!("large{number:05}")))) };
    let txn = TxnRequest { success: (0..10).map(read).collect(), ..TxnRequest::default() };
    let mut call = stalled(&server, TXN, &txn).await;
    assert!(in_flight(&server) >= 2_000_000, "a transaction: {} in flight", in_flight(&server));
    assert_eq!(call.finish().await, ok());
    until(|| in_flight(&server) == 0).await;
    // An answer above the whole budget is sent alone, and completely.
    let mut whole = stalled(&server, RANGE, &prefixed("large")).await;
    assert_eq!(in_flight(&server), FOR_LARGE);
    assert_eq!(whole.finish().await, ok());
    assert!(whole.taken > 8_000_000);
    // A streamed response takes only one chunk at a time.
    let mut streamed = stalled(&server, RANGE_STREAM, &prefixed("large")).await;
    assert!(in_flight(&server) < BUDGET / 2, "{}", in_flight(&server));
    assert_eq!(streamed.finish().await, ok());
}

/// When the budget is exhausted, only large reads wait.
#[tokio::test(start_paused = true)]
async fn only_large_reads_wait_for_the_memory_budget() {
    let server = filled(5000).await;
    server.grant(1, 10).await;
    server.kv().put(stentor_proto::etcdserverpb::PutRequest { lease: 1, ..put("leased", "v") }).await.unwrap();
    let _holding = stalled(&server, RANGE, &prefixed("k")).await;
    assert_eq!(in_flight(&server), FOR_LARGE);
    let begun = Instant::now();
    let some = RangeRequest { limit: 80, ..prefixed("k") };
    assert_eq!(server.kv().range(some).await.unwrap().into_inner().kvs.len(), 80);
    let now = server.put("k00000", "small").await;
    assert_eq!(server.kv().range(get("k00000")).await.unwrap().into_inner().count, 1);
    let count = RangeRequest { count_only: true, ..prefixed("k") };
    assert_eq!(server.kv().range(count).await.unwrap().into_inner().count, 5000);
    let ready = server.http("/readyz").await;
    assert!(ready.ends_with("\r\n\r\nok\n"), "{ready}");
    let physical = CompactionRequest { revision: now, physical: true };
    timeout(TIMEOUT, server.kv().compact(physical)).await.expect("compaction waits for an answer on its way").unwrap();
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    sleep(Duration::from_secs(11)).await;
    assert_eq!(server.kv().range(get("leased")).await.unwrap().into_inner().count, 0);
}
