//! A collector of traces, on a real socket.

use std::net::SocketAddr;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, Span};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::harness::TIMEOUT;

pub(crate) const ENABLE: &str = "--enable-distributed-tracing";
pub(crate) const SAMPLE_ALL: &str = "--distributed-tracing-sampling-rate=1000000";

/// The ids in the `traceparent` of [`traced`].
pub(crate) const TRACE: [u8; 16] = [0x11; 16];
pub(crate) const CLIENT_SPAN: [u8; 8] = [0x22; 8];

/// Returns a request with a `traceparent`. The flags `01` mean that it is sampled.
pub(crate) fn traced<M>(message: M, flags: &str) -> Request<M> {
    let parent = format!("00-{}-{}-{flags}", "11".repeat(16), "22".repeat(8));
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("traceparent", parent.parse().unwrap());
    request
}

pub(crate) fn address_flag(address: SocketAddr) -> String {
    format!("--distributed-tracing-address={address}")
}

pub(crate) struct Collector {
    /// The flag with its address.
    pub(crate) flag: String,
    received: watch::Receiver<Vec<ResourceSpans>>,
    _server: AbortOnDropHandle<Result<(), tonic::transport::Error>>,
}

impl Collector {
    pub(crate) fn start() -> Collector {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let flag = address_flag(incoming.local_addr().unwrap());
        let (sender, received) = watch::channel(Vec::new());
        let service = TraceServiceServer::new(Receiver(sender));
        let serving = Server::builder().serve_with_incoming(service, incoming);
        Collector {
            flag,
            received,
            _server: AbortOnDropHandle::new(tokio::spawn(serving)),
        }
    }

    pub(crate) fn spans(&self) -> Vec<Span> {
        let received = self.received.borrow();
        let scopes = received.iter().flat_map(|resource| &resource.scope_spans);
        scopes.flat_map(|scope| scope.spans.clone()).collect()
    }

    /// Waits for a span that meets a condition.
    pub(crate) async fn span(&mut self, condition: impl Fn(&Span) -> bool) -> Span {
        loop {
            if let Some(span) = self.spans().into_iter().find(&condition) {
                return span;
            }
            timeout(TIMEOUT, self.received.changed())
                .await
                .unwrap()
                .unwrap();
        }
    }

    /// Returns everything that has arrived, as text.
    pub(crate) fn dump(&self) -> String {
        format!("{:?}", *self.received.borrow())
    }
}

struct Receiver(watch::Sender<Vec<ResourceSpans>>);

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let spans = request.into_inner().resource_spans;
        self.0.send_modify(|received| received.extend(spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}
