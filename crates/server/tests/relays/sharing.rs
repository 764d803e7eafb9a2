//! All clients of a relay share its connections to the source, and none of them can stop the others.

use std::time::Duration;

use futures::future::try_join_all;
use futures::{TryStreamExt, stream};
use http_body_util::BodyExt as _;
use prost::Message;
use stentor_harness::network::Mode;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseKeepAliveRequest, RangeRequest, RequestOp, SnapshotRequest, TxnRequest,
};
use stentor_proto::grpc::framing;
use stentor_proto::historypb::VersionsRequest;
use stentor_proto::v3electionpb::election_client::ElectionClient;
use stentor_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use stentor_proto::v3lockpb::LockRequest;
use stentor_proto::v3lockpb::lock_client::LockClient;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::{CLUSTER, Pair};
use crate::cluster::leases::{grant_many, renew_many};
use crate::harness::auth::{log_in, set_up};
use crate::harness::{TIMEOUT, TestMember, delete, get, put, refused};
use crate::watch::client::{UNSENT_BYTES, Watching, everything, from, metric};

const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// Starts a call with these bytes as its requests. Returns the body of the response unread.
async fn call(channel: &Channel, path: &str, requests: Vec<u8>) -> Body {
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let request = request
        .body(Body::new(axum::body::Body::from(requests)))
        .unwrap();
    timeout(TIMEOUT, channel.clone().oneshot(request))
        .await
        .expect("the relay has stalled")
        .unwrap()
        .into_body()
}

fn framed(message: &impl Message) -> Vec<u8> {
    let mut framed = Vec::new();
    framing::append(&mut framed, |to| message.encode(to)).unwrap();
    framed
}

/// Checks that another client can write, read and renew a lease.
async fn others_are_served(pair: &Pair) {
    let working = async {
        pair.relay.kv().put(put("other", "1")).await.unwrap();
        assert_eq!(pair.read(get("other")).await.0.unwrap(), "1");
        let renewals = tokio_stream::iter([LeaseKeepAliveRequest {
            id: pair.relay.grant(0, 60).await,
        }]);
        let mut renewed = pair
            .relay
            .lease()
            .lease_keep_alive(renewals)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 60);
    };
    timeout(TIMEOUT, working)
        .await
        .expect("the relay has stalled");
}

fn transaction_of(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let ops = requests.into_iter().map(|request| RequestOp {
        request: Some(request),
    });
    TxnRequest {
        success: ops.collect(),
        ..TxnRequest::default()
    }
}

/// Returns a transaction that lists the keys below `big/`. It may write, so a relay forwards it.
fn write_and_list() -> TxnRequest {
    let delete = Request::RequestDeleteRange(delete("none"));
    let range = Request::RequestRange(RangeRequest {
        range_end: "big0".into(),
        ..get("big/")
    });
    transaction_of([delete, range])
}

#[tokio::test(start_paused = true)]
async fn a_write_that_returns_a_list_delays_no_small_call() {
    let take_all = DeleteRangeRequest {
        range_end: "big0".into(),
        prev_kv: true,
        ..delete("big/")
    };
    let inner = transaction_of([Request::RequestDeleteRange(take_all.clone())]);
    let nested = transaction_of([Request::RequestTxn(inner)]);

    for (name, method, request) in [
        ("a range", "Txn", framed(&write_and_list())),
        ("a delete", "DeleteRange", framed(&take_all)),
        ("a nested delete", "Txn", framed(&nested)),
    ] {
        let pair = Pair::start().await;
        pair.source.put("big/1", vec![0; 800_000]).await;
        pair.caught_up().await;

        // At this rate, a full buffer of the link delays the rest of its connection by over 600 ms.
        pair.link.set(Mode::Throttled(100_000));
        let path = format!("/etcdserverpb.KV/{method}");
        let list = call(&pair.relay.channel(), &path, request).await;

        let served = timeout(Duration::from_millis(500), others_are_served(&pair)).await;
        assert!(served.is_ok(), "small calls wait behind {name}");
        assert!(list.collect().await.unwrap().to_bytes().len() > 800_000);
    }
}

#[tokio::test(start_paused = true)]
async fn unread_responses_stop_only_their_client() {
    // The source has room for all responses, so no call waits there until the first ones count as stalled.
    let source = TestMember::start(&[CLUSTER]).await;
    let pair = Pair::relay(source, |client| client).await;
    for key in ["big/1", "big/2", "big/3", "big/4", "big/5"] {
        pair.source.put(key, vec![0; 800_000]).await;
    }

    let transaction = write_and_list();
    let slow = call(
        &pair.relay.channel(),
        "/etcdserverpb.KV/Txn",
        framed(&transaction),
    )
    .await;
    // Each unread response takes 2 MiB of a window of 256 MiB.
    let attacker = pair.relay.channel();
    let mut unread = Vec::new();
    for _ in 0..140 {
        unread.push(call(&attacker, "/etcdserverpb.KV/Txn", framed(&transaction)).await);
    }

    others_are_served(&pair).await;
    let served = pair.relay.kv().txn(transaction).await.unwrap();
    assert_eq!(served.into_inner().responses.len(), 2);

    let response = slow.collect().await.unwrap();
    assert_eq!(
        Status::from_header_map(response.trailers().unwrap())
            .unwrap()
            .code(),
        Code::Ok
    );
    assert!(response.to_bytes().len() > 4_000_000);
}

/// Starts a relay and a source with 64 MiB of buffers. A snapshot of the source exceeds the flow-control windows.
async fn with_large_source() -> Pair {
    let source = TestMember::start(&[CLUSTER, "--bcrypt-cost=4", "--memory-bytes=192MiB"]).await;
    for n in 0..40 {
        source.put(&format!("big/{n}"), vec![n; 640_000]).await;
    }
    Pair::relay(source, |client| client.credentials("root", "root's")).await
}

/// Reads the rest of a response, and returns its status.
async fn status_of(response: Body) -> Status {
    Status::from_header_map(response.collect().await.unwrap().trailers().unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn unread_snapshots_do_not_delay_the_large_reads_of_others() {
    let pair = with_large_source().await;

    let attacker = pair.relay.channel();
    let mut unread = Vec::new();
    for _ in 0..24 {
        unread.push(call(&attacker, SNAPSHOT, framed(&SnapshotRequest {})).await);
    }
    // The clock is paused, so this ends when all snapshots have got as far as they can.
    sleep(Duration::from_millis(100)).await;

    let other = pair.relay.channel();
    let versions = framed(&VersionsRequest {
        key: "big/0".into(),
        ..VersionsRequest::default()
    });
    for (path, request) in [
        ("/stentor.history.v1.History/Versions", versions),
        (SNAPSHOT, framed(&SnapshotRequest {})),
    ] {
        let status = timeout(Duration::from_secs(1), async {
            status_of(call(&other, path, request).await).await
        });
        assert_eq!(status.await.expect(path).code(), Code::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_without_permission_displaces_no_snapshot() {
    let pair = with_large_source().await;
    set_up(pair.source.channel()).await;
    let root = log_in(pair.relay.channel(), "root").await;

    let mut maintenance = MaintenanceClient::with_interceptor(pair.relay.channel(), root);
    let mut snapshots = Vec::new();
    for _ in 0..4 {
        let snapshot = maintenance.snapshot(SnapshotRequest {}).await.unwrap();
        snapshots.push(snapshot.into_inner());
    }

    refused(
        MaintenanceClient::new(pair.relay.channel())
            .snapshot(SnapshotRequest {})
            .await,
        EtcdError::UserEmpty,
    );

    let downloads = snapshots
        .into_iter()
        .map(TryStreamExt::try_collect::<Vec<_>>);
    for snapshot in try_join_all(downloads).await.unwrap() {
        assert_eq!(snapshot.last().unwrap().remaining_bytes, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_snapshot_ends_only_if_another_needs_its_place() {
    let pair = with_large_source().await;
    let request = framed(&SnapshotRequest {});
    let mut paused = Vec::new();
    for _ in 0..4 {
        paused.push(call(&pair.relay.channel(), SNAPSHOT, request.clone()).await);
    }
    sleep(Duration::from_secs(70)).await;

    let another = call(&pair.relay.channel(), SNAPSHOT, request).await;
    assert_eq!(status_of(another).await.code(), Code::Ok);

    let status = status_of(paused.remove(3)).await;
    assert!(
        status.code() == Code::Unavailable && status.message().contains("from the source"),
        "{status}"
    );
    for snapshot in paused {
        assert_eq!(status_of(snapshot).await.code(), Code::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_snapshot_ends_if_the_source_holds_up_others_for_it() {
    let pair = with_large_source().await;
    let request = framed(&SnapshotRequest {});
    let attacker = pair.relay.channel();
    let first = call(&attacker, SNAPSHOT, request.clone()).await;
    let mut unread = vec![call(&attacker, SNAPSHOT, request.clone()).await];
    // The source's own clients use up half of its buffers.
    while metric(&pair.source, UNSENT_BYTES) < 36 << 20 {
        sleep(Duration::from_millis(10)).await;
        unread.push(call(&pair.source.channel(), SNAPSHOT, request.clone()).await);
    }
    sleep(Duration::from_secs(40)).await;

    let versions = framed(&VersionsRequest {
        key: "big/0".into(),
        ..VersionsRequest::default()
    });
    let other = call(
        &pair.relay.channel(),
        "/stentor.history.v1.History/Versions",
        versions,
    )
    .await;
    assert_eq!(status_of(other).await.code(), Code::Ok);
    assert_eq!(status_of(first).await.code(), Code::Unavailable);
}

fn lock_request(name: &'static str, lease: i64) -> LockRequest {
    LockRequest {
        name: name.into(),
        lease,
    }
}

#[tokio::test(start_paused = true)]
async fn open_calls_leave_streams_for_others() {
    const STREAMS: i64 = 8;

    let source =
        TestMember::start(&[CLUSTER, &format!("--max-concurrent-streams={STREAMS}")]).await;
    let pair = Pair::relay(source, |client| client).await;
    for lease in 1..=STREAMS + 1 {
        pair.source.grant(lease, 600).await;
    }
    LockClient::new(pair.source.channel())
        .lock(lock_request("held", STREAMS + 1))
        .await
        .unwrap();

    let attacker = pair.relay.channel();
    let mut calls = tokio::task::JoinSet::new();
    let mut open = Vec::new();
    for lease in 1..=STREAMS {
        let mut locks = LockClient::new(attacker.clone());
        calls.spawn(async move { locks.lock(lock_request("held", lease)).await.map(drop) });

        let election = framed(&LeaderRequest { name: "e".into() });
        open.push(call(&attacker, "/v3electionpb.Election/Observe", election).await);

        let mut leases = LeaseClient::new(attacker.clone());
        calls.spawn(async move {
            leases
                .lease_keep_alive(stream::pending::<LeaseKeepAliveRequest>())
                .await?
                .into_inner()
                .message()
                .await
                .map(drop)
        });
    }

    // The clock is paused, so this ends when all calls have got as far as they can.
    sleep(Duration::from_millis(100)).await;
    others_are_served(&pair).await;
    let campaign = CampaignRequest {
        name: "other".into(),
        lease: 1,
        value: "v".into(),
    };
    timeout(
        TIMEOUT,
        ElectionClient::new(pair.relay.channel()).campaign(campaign),
    )
    .await
    .unwrap()
    .unwrap();

    let first_ended = calls.join_next().await.unwrap().unwrap();
    assert_eq!(first_ended.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_renewals_shares_its_round_trips() {
    let pair = Pair::start().await;
    grant_many(pair.source.lease()).await;
    pair.link.set(Mode::Slow(Duration::from_millis(100)));
    renew_many(pair.relay.lease()).await;
}

#[tokio::test(start_paused = true)]
async fn a_faulty_call_leaves_the_connections_to_the_source_alone() {
    let pair = Pair::start().await;
    others_are_served(&pair).await;
    let attacker = pair.relay.channel();
    let accepted = pair.link.accepted();

    let renewal = framed(&LeaseKeepAliveRequest { id: 7 });
    // A message that is too large, one that is cut off, and one that is invalid.
    for faulty in [
        &[0, 0x7f, 0, 0, 0][..],
        &[0, 0, 0, 0, 9, 8],
        &[0, 0, 0, 0, 1, 0xff],
    ] {
        let response = call(
            &attacker,
            "/etcdserverpb.Lease/LeaseKeepAlive",
            [&renewal, faulty].concat(),
        )
        .await;
        let response = response.collect().await.unwrap();
        if let Some(status) = response.trailers().and_then(Status::from_header_map) {
            assert_ne!(status.code(), Code::Ok);
        }
        others_are_served(&pair).await;
    }

    let mut request = tonic::Request::new(put("k", "v"));
    request
        .metadata_mut()
        .insert("token", "x".repeat(60_000).parse().unwrap());
    assert_eq!(
        pair.relay.kv().put(request).await.unwrap_err().code(),
        Code::InvalidArgument
    );

    assert_eq!(pair.link.accepted(), accepted);
}

#[tokio::test(start_paused = true)]
async fn watchers_that_lose_their_waiting_events_miss_nothing() {
    // Each of them counts with its buffer of 1 MiB, and the relay keeps 192 MiB.
    const WATCHERS: i64 = 250;

    let pair = Pair::start().await;
    for _ in 0..3 {
        pair.source.put("k", vec![0; 70_000]).await;
    }
    pair.caught_up().await;
    pair.copy.compact(pair.copy.revision()).await.unwrap();
    let mut watching = Watching::open(pair.relay.channel()).await;
    for _ in 0..WATCHERS {
        watching.create(from(2, everything()));
    }
    // The clock is paused, so this ends when all watchers have got as far as they can.
    sleep(Duration::from_millis(100)).await;
    others_are_served(&pair).await;
    watching.events(WATCHERS as usize * 4).await;
    assert!((0..WATCHERS).all(|id| watching.revisions(id) == [2, 3, 4, 5]));
}
