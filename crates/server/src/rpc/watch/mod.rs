//! Watch service: one [`WatchStream`] per call, driven by polling the response body.
//!
//! The connection polls for data when it can send, and drops the call when the client disconnects. So there is no
//! additional task, channel or queue. The service doesn't use the generated stub: events are encoded once, when they
//! are written to the store, and copied here.

mod call;
mod packer;
mod requests;
mod shared;

use std::sync::Arc;

use axum::body::Body;
use http::{HeaderValue, Request, Response};
use stentor_node::Local;
use stentor_proto::EtcdError;
use stentor_watch::{Authority, Hub, Source, StreamOptions, WatchStream};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::call::{Call, ResponseStream};
use self::requests::Requests;
use self::shared::Shared;
use super::caller;
use crate::authority::ClientAuthority;
use crate::config::Config;
use crate::metrics::Metrics;
use crate::watchers::StreamLabel;

/// Number of bytes by which a response may exceed the request limit before it is split into fragments.
const FRAGMENT_OVERHEAD_BYTES: usize = 512 << 10;

/// gRPC service `Watch`.
#[derive(Clone)]
pub struct WatchService {
    shared: Arc<Shared>,
}

impl WatchService {
    /// Creates the service for the events of `hub`, until `stop` is cancelled. Use the token that stops the
    /// connections, since they poll the calls.
    pub fn new(
        local: &Arc<Local>,
        hub: Arc<Hub>,
        config: &Config,
        metrics: Metrics,
        stop: CancellationToken,
    ) -> WatchService {
        let signer = local.clone();
        let options = StreamOptions {
            header: Arc::new(move |revision| signer.header(revision)),
            fragment_bytes: config.max_request_bytes + FRAGMENT_OVERHEAD_BYTES,
            ..StreamOptions::default()
        };
        let shared = Shared {
            local: local.clone(),
            hub,
            metrics,
            options,
            progress_interval: config.watch_progress_notify_interval,
            message_limit: config.max_message_bytes(),
            stop,
        };
        WatchService { shared: Arc::new(shared) }
    }

    /// Serves a call. The headers are sent immediately, since clients wait for them.
    pub(crate) fn serve(&self, request: Request<Body>) -> Response<Body> {
        match self.open(request) {
            Ok(call) => {
                let mut response = Response::new(Body::new(ResponseStream::of(call)));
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
        let requests = Requests::new(request.into_body(), self.shared.message_limit);
        Ok(Call::new(self.shared.clone(), stream, requests))
    }
}
