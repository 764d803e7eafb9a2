//! Compares watch responses one by one between Stentor and each etcd, which the differential test doesn't do.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use stentor_e2e::client::Client;
use stentor_harness::process::Server;
use stentor_harness::programs::{self, Release};
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

/// Time limit for operations that take milliseconds, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A server with the responses of a watch stream so far.
struct WatchRecorder {
    client: Client,
    requests: Option<mpsc::UnboundedSender<WatchRequest>>,
    responses: mpsc::UnboundedReceiver<Result<WatchResponse, Status>>,
    recorded: Vec<String>,
}

/// Formats an event: P or D, key, value, revision and version, and the previous pair in brackets.
fn format_event(event: &Event) -> String {
    let kv = event.kv.clone().unwrap_or_default();
    let kind = if event.r#type == EventType::Put as i32 {
        'P'
    } else {
        'D'
    };
    let before = event
        .prev_kv
        .as_ref()
        .map(|kv| format!(" [{}@{}]", kv.value.escape_ascii(), kv.mod_revision));

    let key = kv.key.escape_ascii();
    let value = kv.value.escape_ascii();
    let revisions = format!("{}/{}/{}", kv.create_revision, kv.mod_revision, kv.version);
    format!(
        "{kind} {key}={value} {revisions}{}",
        before.unwrap_or_default()
    )
}

fn line(response: &WatchResponse) -> String {
    let WatchResponse {
        watch_id,
        created,
        canceled,
        compact_revision,
        cancel_reason,
        events,
        ..
    } = response;
    let revision = response.header.unwrap_or_default().revision;

    match (created, canceled, events.is_empty()) {
        (true, true, _) => format!("{watch_id} refused: {cancel_reason}"),
        (true, false, _) => format!("{watch_id} created @{revision}"),
        // etcd's header is 0 when compaction cancels a watcher.
        (false, true, _) if *compact_revision != 0 => {
            format!("{watch_id} compacted {compact_revision}")
        }
        (false, true, _) => format!("{watch_id} canceled @{revision} {cancel_reason}"),
        (false, false, true) => format!("{watch_id} notification @{revision}"),
        _ => format!(
            "{watch_id}: {}",
            events
                .iter()
                .map(format_event)
                .collect::<Vec<_>>()
                .join(", ")
        ),
    }
}

impl WatchRecorder {
    async fn open(server: &Server) -> Result<WatchRecorder> {
        let client = Client::connect(&server.endpoint()).await?;
        let (requests, responses) = WatchRecorder::stream(&client);
        Ok(WatchRecorder {
            client,
            requests: Some(requests),
            responses,
            recorded: Vec::new(),
        })
    }

    fn stream(
        client: &Client,
    ) -> (
        mpsc::UnboundedSender<WatchRequest>,
        mpsc::UnboundedReceiver<Result<WatchResponse, Status>>,
    ) {
        let (requests, to_send) = mpsc::unbounded_channel();
        let (received, responses) = mpsc::unbounded_channel();
        let mut watch = client.watch.clone();
        // Use a separate task, since etcd sends no headers before its first response.
        tokio::spawn(async move {
            let mut stream = match watch.watch(UnboundedReceiverStream::new(to_send)).await {
                Ok(response) => response.into_inner(),
                Err(status) => return drop(received.send(Err(status))),
            };
            while let Some(response) = stream.message().await.transpose() {
                if received.send(response).is_err() {
                    return;
                }
            }
        });
        (requests, responses)
    }

    /// Replaces the stream by a new one.
    fn reopen(&mut self) {
        let (requests, responses) = WatchRecorder::stream(&self.client);
        (self.requests, self.responses) = (Some(requests), responses);
    }

    fn send(&self, request_union: Option<RequestUnion>) -> Result<()> {
        Ok(self
            .requests
            .as_ref()
            .context("half-closed")?
            .send(WatchRequest { request_union })?)
    }

    fn create(&self, create: WatchCreateRequest) -> Result<()> {
        self.send(Some(RequestUnion::CreateRequest(create)))
    }

    fn cancel(&self, watch_id: i64) -> Result<()> {
        self.send(Some(RequestUnion::CancelRequest(WatchCancelRequest {
            watch_id,
        })))
    }

    async fn response(&mut self) -> Result<WatchResponse> {
        let next = tokio::time::timeout(TIMEOUT, self.responses.recv()).await;
        let next = next.with_context(|| format!("no response after {:#?}", self.recorded))?;
        Ok(next.context("the stream ended")??)
    }

    /// Records a number of responses.
    async fn record(&mut self, responses: usize) -> Result<()> {
        for _ in 0..responses {
            let response = self.response().await?;
            self.recorded.push(line(&response));
        }
        Ok(())
    }

    /// Records a number of responses that may arrive in any order.
    async fn record_unordered(&mut self, responses: usize) -> Result<()> {
        let before = self.recorded.len();
        self.record(responses).await?;
        self.recorded[before..].sort();
        Ok(())
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        self.client.kv.put(put(key, value)).await?;
        Ok(())
    }

    async fn delete(&mut self, key: &str, end: &str) -> Result<()> {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        self.client
            .kv
            .delete_range(DeleteRangeRequest {
                key,
                range_end,
                prev_kv: false,
            })
            .await?;
        Ok(())
    }

    async fn txn(&mut self, ops: impl IntoIterator<Item = Op>) -> Result<()> {
        let success = ops
            .into_iter()
            .map(|op| RequestOp { request: Some(op) })
            .collect();
        self.client
            .kv
            .txn(TxnRequest {
                success,
                ..TxnRequest::default()
            })
            .await?;
        Ok(())
    }
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    }
}

fn range(key: &[u8], end: &[u8], start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(end));
    WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..WatchCreateRequest::default()
    }
}

fn with_prev_kv(create: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        prev_kv: true,
        ..create
    }
}

/// Returns a watch of the key `a` with a chosen id.
fn with_id(watch_id: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        watch_id,
        ..range(b"a", b"", 0)
    }
}

async fn half_closed(side: &mut WatchRecorder) -> Result<()> {
    side.create(range(b"a", b"", 0))?;
    side.record(1).await?;
    side.requests = None;
    for value in ["1", "2", "3"] {
        side.put("a", value).await?;
        side.record(1).await?;
    }
    Ok(())
}

async fn ids_cancels_and_refusals(side: &mut WatchRecorder) -> Result<()> {
    side.send(None)?;
    for create in [
        with_id(0),
        with_id(7),
        with_id(7),
        range(b"b", b"a", 0),
        with_id(-5),
        with_id(0),
    ] {
        side.create(create)?;
    }
    side.record(6).await?;

    for id in [0, 0, 99, 7] {
        side.cancel(id)?;
    }
    side.record(2).await?;

    side.create(with_id(7))?;
    side.create(with_id(0))?;
    side.record(2).await?;

    side.put("a", "v").await?;
    side.record_unordered(4).await
}

async fn ranges(side: &mut WatchRecorder) -> Result<()> {
    let ranges: [(&[u8], &[u8]); 8] = [
        (b"a", b""),
        (b"a", b"c"),
        (b"a", b"\0"),
        (b"", b"\0"),
        (b"", b""),
        (b"\xff", b"\0"),
        (b"\xff", b"\xff\xff"),
        (b"b", b"c"),
    ];
    for (key, end) in ranges {
        side.create(range(key, end, 0))?;
    }
    side.record(ranges.len()).await?;

    for key in [&b"a"[..], b"b", b"c", b"\0", b"\xff", b"\xff\xff"] {
        let put = PutRequest {
            key: Bytes::copy_from_slice(key),
            ..put("", "v")
        };
        side.client.kv.put(put).await?;

        let matching = ranges.iter().filter(|(start, end)| match (*start, *end) {
            (b"", b"") => key == b"\0",
            (start, b"") => key == start,
            (start, b"\0") => key >= start,
            (start, end) => key >= start && key < end,
        });
        side.record_unordered(matching.count()).await?;
    }
    Ok(())
}

async fn changes(side: &mut WatchRecorder) -> Result<()> {
    side.create(with_prev_kv(range(b"a", b"z", 0)))?;
    side.record(1).await?;

    // Write one by one, since a response may contain several revisions.
    for key in ["b", "b", "a"] {
        side.put(key, "1").await?;
        side.delete("nothing", "").await?;
        side.record(1).await?;
    }

    let delete = DeleteRangeRequest {
        key: "b".into(),
        ..DeleteRangeRequest::default()
    };
    side.txn([
        Op::RequestPut(put("d", "2")),
        Op::RequestDeleteRange(delete),
        Op::RequestPut(put("c", "2")),
    ])
    .await?;
    side.record(1).await?;
    side.delete("a", "d").await?;
    side.record(1).await?;

    let grant = LeaseGrantRequest { id: 7, ttl: 1 };
    let leased = ["y", "x"].map(|key| {
        Op::RequestPut(PutRequest {
            lease: 7,
            ..put(key, "leased")
        })
    });
    side.client.lease.lease_grant(grant).await?;
    while side.txn(leased.clone()).await.is_err() {
        // The machine stalled and the lease has expired without a trace.
        side.client.lease.lease_grant(grant).await?;
    }
    side.record(2).await
}

async fn compaction(side: &mut WatchRecorder) -> Result<()> {
    for value in ["1", "2", "3"] {
        side.put("a", value).await?;
    }
    side.delete("a", "").await?;
    side.put("a", "4").await?;
    side.client
        .kv
        .compact(CompactionRequest {
            revision: 4,
            physical: true,
        })
        .await?;

    side.create(range(b"a", b"", 2))?;
    side.record(2).await?;

    // The server sends two responses: one confirms the watcher, the other contains the replay.
    for start in [4, 5, 6] {
        side.reopen();
        side.create(range(b"a", b"", start))?;
        side.record(2).await?;
    }
    Ok(())
}

async fn filters(side: &mut WatchRecorder) -> Result<()> {
    for filters in [vec![0], vec![1], vec![0, 1], vec![7]] {
        side.create(WatchCreateRequest {
            filters,
            ..range(b"a", b"", 0)
        })?;
    }
    side.record(4).await?;
    for _ in 0..2 {
        side.put("a", "v").await?;
        side.record_unordered(2).await?;
        side.delete("a", "").await?;
        side.record_unordered(2).await?;
    }
    side.send(Some(RequestUnion::ProgressRequest(WatchProgressRequest {})))?;
    side.record(1).await
}

/// A revision that exceeds the limit. Servers split it differently, but the content must be equal.
async fn fragments(side: &mut WatchRecorder) -> Result<()> {
    const LIMIT: usize = 2 << 20;
    let value = "v".repeat(15_000);
    side.create(WatchCreateRequest {
        fragment: true,
        ..with_prev_kv(range(b"k", b"l", 0))
    })?;
    side.record(1).await?;

    for _ in 0..2 {
        let puts = (0..100).map(|n| Op::RequestPut(put(&format!("k{n:02}"), &value)));
        side.txn(puts).await?;

        let mut events = Vec::new();
        let mut parts = 0;
        let mut more = true;
        while more {
            let part = side.response().await?;
            ensure!(
                prost::Message::encoded_len(&part) < LIMIT && !part.events.is_empty(),
                "part {parts}"
            );
            parts += 1;
            more = part.fragment;
            events.extend(part.events);
        }

        let keys: Vec<_> = events
            .iter()
            .filter_map(|event| Some(event.kv.as_ref()?.key.clone()))
            .collect();
        ensure!(keys.is_sorted() && keys.len() == 100, "{keys:?}");
        let before = events
            .iter()
            .filter(|event| event.prev_kv.is_some())
            .count();
        side.recorded
            .push(format!("split: {}, previous values: {before}", parts > 1));
    }
    Ok(())
}

/// Idle watchers regularly receive the store's revision, addressed to their own id.
async fn periodic_progress(side: &mut WatchRecorder) -> Result<()> {
    side.create(range(b"quiet", b"", 0))?;
    side.create(WatchCreateRequest {
        progress_notify: true,
        ..range(b"quiet", b"", 0)
    })?;
    side.record(2).await?;

    side.put("other", "v").await?;
    let mut reported = 0;
    while reported < 2 {
        let notification = side.response().await?;
        ensure!(
            notification.watch_id == 1
                && notification.events.is_empty()
                && !notification.created
                && !notification.canceled,
            "{notification:?}"
        );
        reported = notification.header.unwrap_or_default().revision;
    }
    side.recorded.push(format!("told {reported}"));
    Ok(())
}

/// Returns the responses of a server in all cases, each on an empty store.
async fn all(binary: &Path) -> Result<Vec<(&'static str, Vec<String>)>> {
    let mut all = Vec::new();
    macro_rules! run {
        ($($scenario:ident),*) => {$({
            let server = Server::start(binary, &["--watch-progress-notify-interval=100ms", "--unsafe-no-fsync"]);
            // etcd versions before 3.6 know this flag only by its experimental name.
            let server = server.or_else(|_| {
                let old = ["--experimental-watch-progress-notify-interval=100ms", "--unsafe-no-fsync"];
                Server::start(binary, &old)
            })?;
            let mut side = WatchRecorder::open(&server).await?;
            let name = stringify!($scenario);
            $scenario(&mut side).await.with_context(|| format!("{name} on {}, after {:#?}", binary.display(), side.recorded))?;
            all.push((name, side.recorded));
        })*};
    }

    run!(
        half_closed,
        ids_cancels_and_refusals,
        ranges,
        changes,
        compaction,
        filters,
        fragments,
        periodic_progress
    );
    Ok(all)
}

#[tokio::test]
async fn watch_responses_match_etcd() -> Result<()> {
    let ours = all(programs::stentor()).await?;
    for Release { etcd, .. } in Release::since_or_skip(35) {
        for ((name, ours), (_, theirs)) in ours.iter().zip(&all(&etcd).await?) {
            assert_eq!(
                ours,
                theirs,
                "{name}: left is Stentor, right is {}",
                etcd.display()
            );
        }
    }
    Ok(())
}
