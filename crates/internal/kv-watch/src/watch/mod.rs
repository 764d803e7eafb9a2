//! Watch service: one [`WatchStream`] per call, driven by polling the response body.
//!
//! The connection polls for data when it can send, and drops the call when the client disconnects. So there is no
//! additional task, channel or queue. The service doesn't use the generated stub: events are encoded once, when they
//! are written to the store, and copied here (docs/design/decisions/0016).

mod authority;
mod call;
mod catch_up;
mod label;
mod lag;
mod libraries;
mod packer;
mod requests;

use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use prometheus_client::metrics::counter::Counter;
use stentor_node::{FairThreads, Integrity, LocalState, Node};
use stentor_proto::EtcdError;
use stentor_proto::grpc::{SERVER_METADATA, WITH_EPOCH_METADATA};
use stentor_transport::{Idle, MemoryAccount};
use stentor_watch::engine::{HeaderFn, Hub, RelaySource, StreamOptions, WatchStream};
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::authority::{ClientAuthority, WatchAudit};
use self::call::{ResponseStream, WatchCall};
pub use self::label::StreamLabel;
use self::requests::RequestDecoder;
use crate::interceptor::LeaderTimeout;
use crate::raw::respond;

/// Number of bytes by which a response may exceed the request limit before it is split into fragments.
const FRAGMENT_OVERHEAD_BYTES: usize = 512 << 10;

/// Concurrent reads of history per core.
const READERS_PER_CORE: usize = 2;

/// Settings of the [`WatchService`].
#[derive(Clone, Copy, Debug)]
pub struct WatchSettings {
    /// Maximum size of a write in bytes, which determines the size of fragments.
    pub max_request_bytes: usize,
    /// Interval of progress notifications.
    pub progress_interval: Duration,
}

/// Wakes the streams that have new events, until `stop` is cancelled. Run it in the runtime that serves them.
pub fn wake_streams(hub: Arc<Hub>, stop: CancellationToken) -> BoxFuture<'static, ()> {
    stop.run_until_cancelled_owned(hub.wake_streams())
        .map(drop)
        .boxed()
}

/// gRPC service `Watch`.
pub struct WatchService {
    local: Arc<LocalState>,
    integrity: Arc<Integrity>,
    hub: Arc<Hub>,
    /// Shares the threads that read history between clients. It refuses no read, since that would end a stream.
    readers: FairThreads,
    history_reads: Counter,
    options: StreamOptions,
    /// Replaces the header of `options` for clients that ask for epochs.
    header_with_epoch: HeaderFn,
    progress_interval: Duration,
    stop: CancellationToken,
}

impl WatchService {
    /// Creates the service for the events of `hub`, until `stop` is cancelled. Use the token that stops the
    /// connections, since they poll the calls. `history_reads` counts the reads of events that are no longer in memory.
    pub fn new(
        node: &Node,
        hub: Arc<Hub>,
        settings: WatchSettings,
        history_reads: Counter,
        stop: CancellationToken,
    ) -> WatchService {
        let for_headers = node.local.clone();
        let options = StreamOptions {
            header: Arc::new(move |revision| for_headers.header(revision)),
            fragment_bytes: settings.max_request_bytes + FRAGMENT_OVERHEAD_BYTES,
            ..StreamOptions::default()
        };
        let for_epochs = node.local.clone();
        let cores = available_parallelism().map_or(1, usize::from);

        WatchService {
            local: node.local.clone(),
            integrity: node.integrity.clone(),
            hub,
            readers: FairThreads::new(READERS_PER_CORE * cores),
            history_reads,
            options,
            header_with_epoch: Arc::new(move |revision| for_epochs.header_with_epoch(revision)),
            progress_interval: settings.progress_interval,
            stop,
        }
    }

    /// Returns the route of the method.
    pub fn routes(self) -> Router {
        let service = Arc::new(self);
        Router::new().route(
            "/etcdserverpb.Watch/Watch",
            post(async move |request| service.serve(request)),
        )
    }

    /// Serves a call. The headers are sent immediately, since clients wait for them.
    fn serve(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let idle = Idle::default();
        let body = self
            .open(request)
            .map(|call| ResponseStream::of(call, idle.clone()));

        let mut response = respond(body);
        let headers = response.headers_mut();
        headers.insert(SERVER_METADATA, HeaderValue::from_static("true"));
        response.extensions_mut().insert(idle);
        response
    }

    /// Returns the interval of progress notifications for a stream. It includes a jitter of up to a tenth, so that
    /// streams that were opened together spread out.
    fn tick_period(&self) -> Duration {
        let tenth = u64::try_from(self.progress_interval.as_nanos() / 10)
            .unwrap_or(u64::MAX)
            .max(1);
        let jitter = (self.local.environment.random)() % tenth;
        self.progress_interval + Duration::from_nanos(jitter)
    }

    fn open(self: Arc<Self>, request: Request<Body>) -> Result<WatchCall, Status> {
        if self.stop.is_cancelled() {
            return Err(EtcdError::Stopped.into());
        }

        let authority = ClientAuthority::of_call(self.local.clone(), request.extensions());
        let now = (self.local.environment.wall_unix_ms)();
        let label = StreamLabel::of(&request, now).text();
        let source = request.extensions().get::<Arc<dyn RelaySource>>().cloned();
        let mut options = StreamOptions {
            label: Some(label),
            authority: Arc::new(authority),
            source,
            created_revision: libraries::created_revision(request.headers()),
            ..self.options.clone()
        };
        if request.headers().contains_key(WITH_EPOCH_METADATA) {
            options.header = self.header_with_epoch.clone();
        }
        let stream = WatchStream::open(&self.hub, options);

        let account = request.extensions().get::<MemoryAccount>();
        let excess = account.cloned().unwrap_or_default().for_response();
        let leader_timeout =
            LeaderTimeout::of(&self.local, request.uri().path(), request.headers());
        let requests = RequestDecoder::new(request.into_body());
        Ok(WatchCall::new(
            self,
            stream,
            requests,
            excess,
            leader_timeout,
        ))
    }
}
