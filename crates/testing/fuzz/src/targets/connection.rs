//! Bytes that a client sends on a connection: HTTP/1.1, HTTP/2, gRPC and the messages.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use stentor_node::{Disks, Environment, Workers};
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, RangeRequest, WatchCancelRequest, WatchCreateRequest, WatchRequest,
    watch_request::RequestUnion,
};
use stentor_server::config::Config;
use stentor_server::member::Member;
use stentor_transport::MemoryPort;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{http2, store};
use crate::panics::block_on_checked;
use crate::{Outcome, Target};

/// Input: the bytes that a client sends at once before it only listens.
pub const CONNECTION: Target = Target {
    name: "connection",
    decode,
    samples,
    refuses: true,
    cost: 20,
};

/// The server has finished after this much silence, measured on tokio's paused clock.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Bytes buffered in each direction.
const PIPE_BYTES: usize = 1 << 20;
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn decode(bytes: &[u8]) -> Outcome {
    match block_on_checked("server", exchange(bytes)) {
        Ok(response) if has_response(&response) => Outcome::Accepted,
        Ok(_) => Outcome::Refused,
        Err(e) => unreachable!("the server fails to start: {e}"),
    }
}

/// Sends the bytes to a new server and returns its response.
async fn exchange(bytes: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let disks = Disks::new();
    store::fill(&store::open(&disks.engine())?)?;

    let config = Config::from_flags(&[])?;
    let environment = Environment {
        wall_unix_ms: Arc::new(|| 1_790_000_000_000),
        random: Arc::new(|| 0x9e37_79b9_7f4a_7c15),
        workers: Workers::Tasks,
        ..Environment::system()
    };
    let server = Member::new(disks.storage()?, &config, environment)?;
    let port = MemoryPort::with_buffer(PIPE_BYTES);
    server.serve_clients(port.listen());
    server.set_serving().await;

    let mut client = port.connect()?;
    let mut response = Vec::new();
    // The server closes the connection if it can't read the data.
    let _ = client.write_all(bytes).await;
    while let Ok(Ok(1..)) = tokio::time::timeout(IDLE_TIME, client.read_buf(&mut response)).await {}
    Ok(response)
}

/// Returns whether the server understood a request: a successful HTTP/1.1 response, or HTTP/2 headers.
fn has_response(mut response: &[u8]) -> bool {
    if response.starts_with(b"HTTP/1.1") {
        return response.starts_with(b"HTTP/1.1 2");
    }
    while let Some((&[high, mid, low, kind, ..], rest)) =
        response.split_first_chunk::<{ http2::FRAME_HEAD }>()
    {
        if kind == http2::HEADERS {
            return true;
        }
        let len = usize::from(high) << 16 | usize::from(mid) << 8 | usize::from(low);
        response = rest.get(len..).unwrap_or_default();
    }
    false
}

fn samples() -> Vec<Vec<u8>> {
    let range = RangeRequest {
        key: "a".into(),
        range_end: "\0".into(),
        limit: 2,
        ..RangeRequest::default()
    };
    let put = store::put("k", "v", 77);
    let grant = LeaseGrantRequest { id: 3, ttl: 10 };

    let create = WatchCreateRequest {
        key: "a".into(),
        start_revision: 4,
        prev_kv: true,
        ..Default::default()
    };
    let watches = [
        RequestUnion::CreateRequest(create),
        RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 }),
    ]
    .map(|request| WatchRequest {
        request_union: Some(request),
    });

    vec![
        b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(),
        b"GET /version HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n".to_vec(),
        b"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}"
            .to_vec(),
        b"GET /watch?prefix=&rev=4&wait=true HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(),
        call("/etcdserverpb.KV/Range", &[range.encode_to_vec()]),
        call_to(
            "#initially=[127.0.0.1:2379]",
            "/etcdserverpb.KV/Range",
            &[range.encode_to_vec()],
        ),
        call("/etcdserverpb.KV/Put", &[put.encode_to_vec()]),
        call("/etcdserverpb.Lease/LeaseGrant", &[grant.encode_to_vec()]),
        call(
            "/etcdserverpb.Watch/Watch",
            &watches.map(|request| request.encode_to_vec()),
        ),
        call("/etcdserverpb.Auth/AuthStatus", &[Vec::new()]),
    ]
}

/// Builds an HTTP/2 connection with one gRPC call.
fn call(path: &str, messages: &[Vec<u8>]) -> Vec<u8> {
    call_to("a", path, messages)
}

fn call_to(authority: &str, path: &str, messages: &[Vec<u8>]) -> Vec<u8> {
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("te", "trailers"),
        ("content-type", "application/grpc"),
    ];
    let body: Vec<u8> = messages
        .iter()
        .flat_map(|message| http2::message(message))
        .collect();

    [
        PREFACE,
        &http2::settings(),
        &http2::headers(1, &fields, false),
        &http2::data(1, &body, true),
    ]
    .concat()
}
