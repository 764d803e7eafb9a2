//! Watch service: one [`WatchStream`] per call, driven by polling the response body.
//!
//! The connection polls for data when it can send, and drops the call when the client disconnects. So there is no
//! additional task, channel or queue. The service doesn't use the generated stub: events are encoded once, when they
//! are written to the store, and copied here (docs/design/decisions/0016).

mod authority;
mod call;
mod label;
mod lag;
mod packer;
mod requests;
mod shared;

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
use stentor_node::{FairThreads, Local};
use stentor_proto::EtcdError;
use stentor_transport::Idle;
use stentor_watch::{Authority, Hub, Source, StreamOptions, WatchStream};
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::authority::{ClientAuthority, WatchAudit};
use self::call::{Call, ResponseStream};
pub use self::label::StreamLabel;
use self::requests::Requests;
use self::shared::Shared;
use super::caller;
use crate::interceptor::Patience;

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
    stop.run_until_cancelled_owned(hub.wake_streams()).map(drop).boxed()
}

/// gRPC service `Watch`.
#[derive(Clone)]
pub struct WatchService {
    shared: Arc<Shared>,
}

impl WatchService {
    /// Creates the service for the events of `hub`, until `stop` is cancelled. Use the token that stops the
    /// connections, since they poll the calls. `history_reads` counts the reads of events that are no longer in memory.
    pub fn new(
        local: &Arc<Local>,
        hub: Arc<Hub>,
        settings: WatchSettings,
        history_reads: Counter,
        stop: CancellationToken,
    ) -> WatchService {
        let signer = local.clone();
        let options = StreamOptions {
            header: Arc::new(move |revision| signer.header(revision)),
            fragment_bytes: settings.max_request_bytes + FRAGMENT_OVERHEAD_BYTES,
            ..StreamOptions::default()
        };
        let shared = Shared {
            local: local.clone(),
            hub,
            readers: FairThreads::new(READERS_PER_CORE * available_parallelism().map_or(1, usize::from)),
            history_reads,
            options,
            progress_interval: settings.progress_interval,
            stop,
        };
        WatchService { shared: Arc::new(shared) }
    }

    /// Returns the route of the method.
    pub fn routes(self) -> Router {
        Router::new().route("/etcdserverpb.Watch/Watch", post(async move |request| self.serve(request)))
    }

    /// Serves a call. The headers are sent immediately, since clients wait for them.
    fn serve(&self, request: Request<Body>) -> Response<Body> {
        match self.open(request) {
            Ok(call) => {
                let idle = Idle::default();
                let mut response = Response::new(Body::new(ResponseStream::of(call, idle.clone())));
                response.extensions_mut().insert(idle);
                response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                response
            }
            Err(status) => status.into_http(),
        }
    }

    fn open(&self, request: Request<Body>) -> Result<Call, Status> {
        if self.shared.stop.is_cancelled() {
            return Err(EtcdError::Stopped.into());
        }
        let (caller, audit) = (caller(request.extensions()), request.extensions().get().cloned());
        let source = request.extensions().get::<Arc<dyn Authority>>().cloned();
        let authority = ClientAuthority::new(self.shared.local.clone(), caller).with_source(source).with_audit(audit);
        let now = (self.shared.local.environment.wall_unix_ms)();
        let label = StreamLabel::of(&request, now).text();
        let source = request.extensions().get::<Arc<dyn Source>>().cloned();
        let options =
            StreamOptions { label: Some(label), authority: Arc::new(authority), source, ..self.shared.options.clone() };
        let stream = WatchStream::open(&self.shared.hub, options);
        let patience = Patience::of(&self.shared.local, request.uri().path(), request.headers());
        let requests = Requests::new(request.into_body());
        Ok(Call::new(self.shared.clone(), stream, requests, patience))
    }
}
