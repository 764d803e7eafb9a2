//! Tests of whole connections, in memory and over the loopback interface.

mod authority;
mod budget;
mod calls;
mod limits;
mod messages;
mod resets;
mod stopping;
mod styles;
mod windows;
mod wire;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use http::{HeaderMap, Request, Response};
use prometheus_client::registry::Registry;
use stentor_conventions::memory::BufferSizes;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::metrics::MethodKind::{BidiStream, Unary};
use crate::*;

/// etcd's default settings.
const SETTINGS: TransportSettings = TransportSettings {
    max_concurrent_streams: None,
    max_streams: usize::MAX,
    keepalive: Keepalive {
        min_time: Duration::from_secs(5),
        interval: Some(Duration::from_secs(7200)),
        timeout: Duration::from_secs(20),
    },
    max_message_bytes: 2 << 20,
    buffers: BufferSizes::of(32 << 20),
    slow_call: Duration::from_millis(300),
    stream_window_bytes: 64 << 10,
    waiting_calls: &[],
    urgent_calls: &[UNLOCK],
};

/// Metrics of a few methods, and the registry that renders them.
pub(crate) fn metrics() -> (Registry, Arc<TransportMetrics>) {
    let methods = [
        ("etcdserverpb.KV", "Put", Unary),
        ("etcdserverpb.Watch", "Watch", BidiStream),
    ];
    let mut registry = Registry::default();
    let metrics = TransportMetrics::new(&mut registry, &methods, TimedCalls::Unary);
    (registry, Arc::new(metrics))
}

/// Returns the metrics as text.
pub(crate) fn text(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
    text
}

/// Server with a gRPC service that the test defines.
struct Harness {
    server: TransportServer,
    registry: Registry,
    metrics: Arc<TransportMetrics>,
    port: MemoryPort,
}

impl Harness {
    fn new(app: App) -> Harness {
        Self::with(app, SETTINGS)
    }

    fn with(app: App, settings: TransportSettings) -> Harness {
        let (registry, metrics) = metrics();
        let server = TransportServer::new(settings, metrics.clone(), CancellationToken::new());
        let port = MemoryPort::with_buffer(1 << 20);
        server.serve(port.listen(), app);
        Harness {
            server,
            registry,
            metrics,
            port,
        }
    }

    fn pipe(&self) -> DuplexStream {
        self.port.connect().unwrap()
    }

    /// Opens an HTTP/2 connection and drives it in a background task, which returns the error of the connection.
    async fn h2(
        &self,
    ) -> (
        SendRequest<Bytes>,
        tokio::task::JoinHandle<Result<(), h2::Error>>,
    ) {
        let (send, connection) = h2::client::Builder::new()
            .initial_max_send_streams(100_000)
            // Prevents the client from closing the connection when a test leaves many small responses unread.
            .initial_connection_window_size(16 << 20)
            .handshake(self.pipe())
            .await
            .unwrap();
        (send, tokio::spawn(connection))
    }

    /// Returns the value of the time series with this name and these label values.
    fn metric(&self, name: &str, labels: &[&str]) -> f64 {
        let text = text(&self.registry);
        let found: Vec<_> = text
            .lines()
            .filter(|line| line.split(['{', ' ']).next() == Some(name))
            .filter(|line| {
                labels
                    .iter()
                    .all(|label| line.contains(&format!("\"{label}\"")))
            })
            .collect();
        assert_eq!(found.len(), 1, "{name} {labels:?}: {found:?}");
        found[0].rsplit(' ').next().unwrap().parse().unwrap()
    }
}

/// Creates an app that passes every request to `handler`.
fn app<F, Fut>(handler: F) -> App
where
    F: Fn(Request<Body>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<Body>> + Send + 'static,
{
    let mut app = App::http_only(Router::new());
    app.grpc = Router::new().fallback(handler);
    app
}

const PUT: &str = "/etcdserverpb.KV/Put";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Returns the request of a gRPC library.
fn grpc(path: &str) -> Request<()> {
    Request::post(format!("http://test{path}"))
        .header("user-agent", "tonic/0")
        .header("content-type", "application/grpc")
        .body(())
        .unwrap()
}

/// Encodes a gRPC message of `len` bytes.
fn message(len: u8) -> Bytes {
    [vec![0, 0, 0, 0, len], vec![7; usize::from(len)]]
        .concat()
        .into()
}

fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    crate::status::write(&mut trailers, tonic::Code::Ok, "");
    trailers
}

/// Returns a successful response with one message.
fn unary_ok() -> Response<Body> {
    let frames = [
        Ok::<_, io::Error>(http_body::Frame::data(message(3))),
        Ok(http_body::Frame::trailers(ok_trailers())),
    ];
    grpc_response(Body::new(http_body_util::StreamBody::new(
        tokio_stream::iter(frames),
    )))
}

fn grpc_response(body: Body) -> Response<Body> {
    Response::builder()
        .header("content-type", "application/grpc")
        .body(body)
        .unwrap()
}

/// Waits for the complete response. Returns headers and trailers in one map, and the data.
async fn finish(response: ResponseFuture) -> Result<(HashMap<String, String>, Vec<u8>), h2::Error> {
    let (parts, mut body) = response.await?.into_parts();
    let mut data = Vec::new();
    while let Some(chunk) = body.data().await {
        let before = data.len();
        data.extend_from_slice(&chunk?);
        body.flow_control().release_capacity(data.len() - before)?;
    }
    let trailers = body.trailers().await?.unwrap_or_default();
    let all = parts.headers.iter().chain(trailers.iter());
    Ok((
        all.map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()))
            .collect(),
        data,
    ))
}
