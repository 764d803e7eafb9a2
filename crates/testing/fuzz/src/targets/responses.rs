//! Responses of a server to the client library: HTTP/2, gRPC and the messages.

use std::io;
use std::time::Duration;

use prost::Message;
use stentor_client::{Client, ErrorKind, KeyRange, Revision, Watch, WatchItem};
use stentor_proto::etcdserverpb::{RangeResponse, ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::{Event, KeyValue, event::EventType};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::http2;
use crate::panics::block_on_checked;
use crate::{Outcome, Target};

/// Input: a byte that selects the request (a get or a watch), then the bytes that the server sends on every connection
/// after the request. The read at the start of a watch gets a correct response.
pub const RESPONSES: Target = Target {
    name: "responses",
    decode,
    samples,
    refuses: true,
    cost: 40,
};

/// Measured on tokio's paused clock, which advances when all tasks are idle.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The request is complete after this much silence.
const IDLE_TIME: Duration = Duration::from_millis(1);
/// Bytes buffered in each direction.
const PIPE_BYTES: usize = 1 << 20;
const GET: u8 = 0;
const WATCH: u8 = 1;
/// Request that determines the current revision at the start of a watch without an end: it counts a single key.
const REVISION_REQUEST: &[u8] = b"\n\x01\0H\x01";

fn decode(bytes: &[u8]) -> Outcome {
    let Some((selector, bytes)) = bytes.split_first() else {
        return Outcome::Refused;
    };

    if block_on_checked("client", send_request(*selector, bytes.to_vec())) {
        Outcome::Accepted
    } else {
        Outcome::Refused
    }
}

/// Returns whether the client accepted the responses.
async fn send_request(selector: u8, bytes: Vec<u8>) -> bool {
    let builder = Client::builder(["a:1"])
        .connector(move |_| {
            let (client, server) = tokio::io::duplex(PIPE_BYTES);
            tokio::spawn(serve(server, bytes.clone()));
            async { Ok::<_, io::Error>(client) }
        })
        .seed(1)
        .call_timeout(TIMEOUT)
        .try_timeout(TIMEOUT / 2);
    let Ok(client) = builder.build() else {
        return false;
    };

    if selector % 2 == GET {
        return client.get("a").await.is_ok();
    }

    let watch = client.watch(KeyRange::all()).from(Revision::FIRST);
    match watch.prev_kv().progress().await {
        Ok(watch) => tokio::time::timeout(TIMEOUT, follow(watch))
            .await
            .unwrap_or(true),
        Err(error) => error.kind() == ErrorKind::Compacted,
    }
}

/// Reads events until the watch ends. Whatever the server sends, the watch must deliver complete revisions, in order
/// and only once.
async fn follow(mut watch: Watch) -> bool {
    let mut reached = Revision::ZERO;
    while let Some(Ok(item)) = watch.next().await {
        match item {
            WatchItem::Events(batch) => {
                for (revision, events) in batch.revisions() {
                    assert!(
                        revision > reached && !events.is_empty(),
                        "{revision} after {reached}"
                    );
                    reached = revision;
                }
            }
            WatchItem::Progress(revision) => {
                assert!(
                    revision >= reached,
                    "progress {revision} after revision {reached}"
                );
                reached = revision;
            }
            _ => {}
        }
    }
    true
}

fn is_revision_request(received: &[u8]) -> bool {
    received
        .windows(REVISION_REQUEST.len())
        .any(|part| part == REVISION_REQUEST)
}

async fn serve(mut pipe: DuplexStream, bytes: Vec<u8>) {
    // Without this frame the client sends no request.
    let _ = pipe.write_all(&http2::settings()).await;

    // Respond only after the request. The watch continues once it knows the current revision.
    let mut received = Vec::with_capacity(4 << 10);
    while !is_revision_request(&received)
        && let Ok(Ok(1..)) = tokio::time::timeout(IDLE_TIME, pipe.read_buf(&mut received)).await
    {
    }

    let response = if is_revision_request(&received) {
        // The first byte is the selector, which is no part of the response.
        call(GET, &[empty_range()], Some("0")).split_off(1)
    } else {
        bytes
    };
    // The client closes the connection if it can't read the data.
    let _ = pipe.write_all(&response).await;

    let mut ignored = vec![0; 4 << 10];
    while let Ok(1..) = pipe.read(&mut ignored).await {}
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: 7,
        member_id: 8,
        revision,
        raft_term: 2,
        epoch: 0,
    })
}

fn empty_range() -> RangeResponse {
    RangeResponse {
        header: header(3),
        ..RangeResponse::default()
    }
}

fn pair(revision: i64) -> KeyValue {
    KeyValue {
        key: "a".into(),
        value: "1".into(),
        create_revision: 2,
        mod_revision: revision,
        version: revision - 1,
        lease: 0,
    }
}

/// Returns a response with a put at each of these revisions.
fn events(revisions: &[i64]) -> WatchResponse {
    let puts = revisions.iter().map(|&revision| Event {
        r#type: EventType::Put as i32,
        kv: Some(pair(revision)),
        prev_kv: (revision > 2).then(|| pair(revision - 1)),
    });
    WatchResponse {
        header: header(9),
        events: puts.collect(),
        ..WatchResponse::default()
    }
}

fn samples() -> Vec<Vec<u8>> {
    let range = RangeResponse {
        header: header(3),
        kvs: vec![pair(3)],
        more: false,
        count: 1,
    };

    let created = WatchResponse {
        header: header(1),
        created: true,
        ..WatchResponse::default()
    };
    let fragment = WatchResponse {
        fragment: true,
        ..events(&[2])
    };
    let progress = WatchResponse {
        header: header(9),
        watch_id: -1,
        ..WatchResponse::default()
    };
    let compacted = WatchResponse {
        header: header(9),
        canceled: true,
        compact_revision: 5,
        ..WatchResponse::default()
    };

    vec![
        call(GET, &[range], Some("0")),
        call(GET, &[empty_range()], Some("0")),
        call(WATCH, &[created.clone(), events(&[2, 3, 4])], None),
        call(
            WATCH,
            &[created.clone(), fragment, events(&[2, 3]), progress],
            None,
        ),
        call(WATCH, &[created, compacted], Some("0")),
    ]
}

/// Returns the selector byte, and the frames that respond to the first call.
fn call(selector: u8, messages: &[impl Message], status: Option<&str>) -> Vec<u8> {
    let head = http2::headers(
        1,
        &[(":status", "200"), ("content-type", "application/grpc")],
        false,
    );
    let body: Vec<u8> = messages
        .iter()
        .flat_map(|message| http2::message(&message.encode_to_vec()))
        .collect();
    let tail = status
        .map(|status| http2::headers(1, &[("grpc-status", status)], true))
        .unwrap_or_default();
    [&[selector][..], &head, &http2::data(1, &body, false), &tail].concat()
}
