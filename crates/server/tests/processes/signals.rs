//! Signals while clients are active.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use stentor_harness::process::{Server, Signal};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, MemberAddRequest,
    MemberPromoteRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::{STOP_ATTEMPTS, STOP_TIME, channel, kv, start, stop};
use crate::harness::{TIMEOUT, get, prefixed, put, refused};

/// Puts one key after the other until an error occurs. Each put waits for the previous one.
struct Writer {
    acknowledged: Arc<AtomicU64>,
    end: JoinHandle<Status>,
}

impl Writer {
    async fn start(server: &Server, name: usize) -> Writer {
        let mut kv = kv(server).await;
        let acknowledged = Arc::new(AtomicU64::new(0));
        let count = acknowledged.clone();
        let end = tokio::spawn(async move {
            for n in 1.. {
                if let Err(status) = kv
                    .put(put(&format!("w{name}/{n:08}"), format!("{n}")))
                    .await
                {
                    return status;
                }
                count.store(n, Ordering::SeqCst);
            }
            unreachable!("an endless loop");
        });
        Writer { acknowledged, end }
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    async fn wait_for_writes(&self, more: u64) {
        let wanted = self.acknowledged() + more;
        let due = Instant::now() + TIMEOUT;
        while self.acknowledged() < wanted {
            assert!(Instant::now() < due, "no writes");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Checks that all acknowledged writes of these writers exist, and at most one additional write of each.
async fn assert_none_lost(server: &Server, acknowledged: &[u64]) {
    let mut kv = kv(server).await;
    for (name, acknowledged) in acknowledged.iter().enumerate() {
        let found = kv
            .range(prefixed(&format!("w{name}/")))
            .await
            .unwrap()
            .into_inner()
            .kvs;
        let expected = *acknowledged..=acknowledged + 1;
        assert!(
            expected.contains(&(found.len() as u64)),
            "writer {name}: {} of {expected:?}",
            found.len()
        );
        for (n, pair) in found.iter().enumerate() {
            assert_eq!(pair.key, format!("w{name}/{:08}", n + 1));
        }
    }
}

/// Opens a watch of all keys. Also returns the sender for its requests.
async fn open_watch(
    server: &Server,
) -> (
    mpsc::UnboundedSender<WatchRequest>,
    Streaming<WatchResponse>,
) {
    let (send, requests) = mpsc::unbounded_channel();
    let create = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    };
    send.send(WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    })
    .unwrap();
    let mut client = WatchClient::new(channel(server).await).max_decoding_message_size(usize::MAX);
    let mut responses = client
        .watch(UnboundedReceiverStream::new(requests))
        .await
        .unwrap()
        .into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    (send, responses)
}

/// Reads a watch until it ends.
async fn watch(server: &Server) -> JoinHandle<Status> {
    let (send, mut responses) = open_watch(server).await;
    tokio::spawn(async move {
        let _send = send;
        loop {
            match responses.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("a watch ended without an error"),
                Err(status) => return status,
            }
        }
    })
}

async fn keep_alive(server: &Server) -> JoinHandle<Status> {
    let mut lease = LeaseClient::new(channel(server).await);
    let id = lease
        .lease_grant(LeaseGrantRequest { id: 0, ttl: 60 })
        .await
        .unwrap()
        .into_inner()
        .id;

    let (send, requests) = mpsc::unbounded_channel();
    send.send(LeaseKeepAliveRequest { id }).unwrap();
    let mut responses = lease
        .lease_keep_alive(UnboundedReceiverStream::new(requests))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 60);

    tokio::spawn(async move {
        let _send = send;
        responses
            .message()
            .await
            .expect_err("a keep-alive stream that ended without an error")
    })
}

/// Starts a list and reads none of the response until the returned value is dropped.
async fn stalled_list(port: u16) -> impl Sized {
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .unwrap();
    let (mut send, connection) = h2::client::handshake(socket).await.unwrap();
    let connection = tokio::spawn(async move { drop(connection.await) });
    let head = http::Request::post("http://test/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc");
    let (response, mut body) = send.send_request(head.body(()).unwrap(), false).unwrap();
    let message = prefixed("large").encode_to_vec();
    let prefix = [&[0][..], &(message.len() as u32).to_be_bytes()].concat();
    body.send_data(Bytes::from([prefix, message].concat()), true)
        .unwrap();
    (response.await.unwrap(), send, connection)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_stops_a_busy_server_in_time() {
    let mut late = Vec::new();
    while late.len() < STOP_ATTEMPTS {
        match sigterm_while_busy().await {
            Ok(()) => return,
            Err(what) => late.push(what),
        }
    }
    panic!("never all in time: {late:#?}");
}

/// Checks that a stop was quick, and that each stream ended with etcd's error for a stopped server.
fn check_graceful_stop(took: Duration, ends: Vec<(Code, String)>) -> Result<(), String> {
    if took >= STOP_TIME {
        return Err(format!("it took {took:?}"));
    }

    let stopped = (Code::Unavailable, "etcdserver: server stopped".to_owned());
    match ends.into_iter().find(|end| *end != stopped) {
        Some(end) => Err(format!("a stream ended with {end:?}")),
        None => Ok(()),
    }
}

/// Returns an error for a failure that a busy machine can cause, if the server had no time to end its streams.
async fn sigterm_while_busy() -> Result<(), String> {
    let mut server = start(&[]);
    let mut kv = kv(&server).await;
    for n in 0..20 {
        kv.put(put(&format!("large{n}"), vec![b'v'; 1 << 20]))
            .await
            .unwrap();
    }

    let mut streams = Vec::new();
    for _ in 0..5 {
        streams.push(watch(&server).await);
        streams.push(keep_alive(&server).await);
    }
    let _unread = open_watch(&server).await;
    let _stalled = stalled_list(server.port).await;
    let writers = join_all((0..4).map(|name| Writer::start(&server, name))).await;
    join_all(writers.iter().map(|writer| writer.wait_for_writes(20))).await;

    let begun = Instant::now();
    let status = server.stop().await.unwrap();
    let took = begun.elapsed();
    assert_eq!(status.code(), Some(0));

    let mut ends = Vec::new();
    for stream in streams {
        let end = timeout(TIMEOUT, stream).await.unwrap().unwrap();
        ends.push((end.code(), end.message().to_owned()));
    }

    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.push(writer.acknowledged());
        let end = timeout(TIMEOUT, writer.end).await.unwrap().unwrap();
        // The write was refused or interrupted before it was acknowledged, but never reported a wrong success.
        assert!(
            matches!(
                end.code(),
                Code::Unavailable | Code::Cancelled | Code::Unknown
            ),
            "{end:?}"
        );
    }

    server.restart().unwrap();
    assert_none_lost(&server, &acknowledged).await;

    check_graceful_stop(took, ends)
}

/// The shutdown ends all streams with a status, although they have ten thousand watchers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_stops_a_server_with_ten_thousand_watchers() {
    let mut late = Vec::new();
    while late.len() < STOP_ATTEMPTS {
        match sigterm_with_watchers(10, 10, 100).await {
            Ok(()) => return,
            Err(what) => late.push(what),
        }
    }
    panic!("never all in time: {late:#?}");
}

/// Opens a watch stream, and waits until this number of watchers are created on it.
async fn create_watchers(
    channel: Channel,
    watchers: usize,
) -> (
    mpsc::UnboundedSender<WatchRequest>,
    Streaming<WatchResponse>,
) {
    let (send, requests) = mpsc::unbounded_channel();
    for n in 0..watchers {
        let key = format!("k{n}").into();
        let create = WatchCreateRequest {
            key,
            progress_notify: n % 2 == 0,
            ..Default::default()
        };
        send.send(WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        })
        .unwrap();
    }

    let mut client = WatchClient::new(channel);
    let mut responses = client
        .watch(UnboundedReceiverStream::new(requests))
        .await
        .unwrap()
        .into_inner();
    for _ in 0..watchers {
        let response = timeout(TIMEOUT, responses.message()).await.unwrap();
        assert!(response.unwrap().unwrap().created);
    }
    (send, responses)
}

/// Returns an error for a failure that a busy machine can cause, if the server had no time to end its streams.
async fn sigterm_with_watchers(
    connections: usize,
    streams: usize,
    watchers: usize,
) -> Result<(), String> {
    let mut server = start(&[]);
    let mut reading = Vec::new();
    for _ in 0..connections {
        let channel = channel(&server).await;
        for _ in 0..streams {
            let (send, mut responses) = create_watchers(channel.clone(), watchers).await;
            reading.push(async move {
                let _send = send;
                loop {
                    match responses.message().await {
                        Ok(Some(_)) => {}
                        Ok(None) => panic!("a watch ended without an error"),
                        Err(status) => return (status.code(), status.message().to_owned()),
                    }
                }
            });
        }
    }
    let reading = tokio::spawn(join_all(reading));
    kv(&server).await.put(put("k0", "v")).await.unwrap();

    let begun = Instant::now();
    let status = server.stop().await.unwrap();
    let took = begun.elapsed();
    assert_eq!(status.code(), Some(0));

    let ends = timeout(TIMEOUT, reading).await.unwrap().unwrap();
    check_graceful_stop(took, ends)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_sigkill() {
    let mut acknowledged = vec![0; 4];
    let mut server = start(&[]);
    for _ in 0..3 {
        assert_none_lost(&server, &acknowledged).await;
        let writers = join_all((0..4).map(|name| Writer::start(&server, name))).await;
        join_all(writers.iter().map(|writer| writer.wait_for_writes(30))).await;
        server.kill();
        for (known, writer) in acknowledged.iter_mut().zip(writers) {
            timeout(TIMEOUT, writer.end).await.unwrap().unwrap();
            // A new writer starts in each round, and overwrites the previous values.
            *known = writer.acknowledged.load(Ordering::SeqCst).max(*known);
        }
        server.restart().unwrap();
    }
    assert_none_lost(&server, &acknowledged).await;
}

/// Without this, leases that are no longer renewed would never expire on a server that is restarted often.
#[tokio::test(flavor = "multi_thread")]
async fn sigterm_keeps_the_time_that_leases_have_left() {
    async fn seconds_left(server: &Server) -> i64 {
        let request = LeaseTimeToLiveRequest { id: 7, keys: false };
        LeaseClient::new(channel(server).await)
            .lease_time_to_live(request)
            .await
            .unwrap()
            .into_inner()
            .ttl
    }

    let mut server = start(&[]);
    let grant = LeaseGrantRequest { id: 7, ttl: 1_000 };
    LeaseClient::new(channel(&server).await)
        .lease_grant(grant)
        .await
        .unwrap();

    let due = Instant::now() + TIMEOUT;
    while seconds_left(&server).await > 996 {
        assert!(Instant::now() < due, "the remaining time doesn't decrease");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    stop(&mut server).await;
    server.restart().unwrap();
    let left = seconds_left(&server).await;
    // The lease may regain an election timeout and the fraction of a second.
    assert!(left <= 998, "{left} s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_process_resumes() {
    let server = start(&[]);
    let writer = Writer::start(&server, 0).await;
    let watching = watch(&server).await;
    let mut kv = kv(&server).await;

    for _ in 0..3 {
        writer.wait_for_writes(10).await;
        server.signal(Signal::STOP).unwrap();
        // The kernel stops all threads soon, but not immediately.
        let due = Instant::now() + TIMEOUT;
        while timeout(Duration::from_millis(200), kv.range(get("w0/00000001")))
            .await
            .is_ok()
        {
            assert!(Instant::now() < due, "a stopped process responds");
        }

        server.signal(Signal::CONT).unwrap();
        let read = timeout(TIMEOUT, kv.range(get("w0/00000001")))
            .await
            .unwrap()
            .unwrap()
            .into_inner();
        assert_eq!(read.count, 1);
        writer.wait_for_writes(10).await;
    }

    assert!(!writer.end.is_finished() && !watching.is_finished());
    writer.end.abort();
    let acknowledged = writer.acknowledged();
    let found = kv.range(prefixed("w0/")).await.unwrap().into_inner().count as u64;
    assert!(found >= acknowledged, "{found} of {acknowledged}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_explains_why_a_learner_cannot_be_promoted() {
    let mut server = start(&[]);
    let mut members = ClusterClient::new(channel(&server).await);
    let nobody = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    let added = members.member_add(nobody).await.unwrap().into_inner();
    let id = added.member.unwrap().id;

    refused(
        members.member_promote(MemberPromoteRequest { id }).await,
        EtcdError::LearnerNotReady,
    );
    server
        .wait_for_log("learner can't be promoted before it has caught up")
        .unwrap();
    assert_eq!(
        server.logged("\"matched\":0,\"committed\":"),
        1,
        "{}",
        server.log()
    );
}
