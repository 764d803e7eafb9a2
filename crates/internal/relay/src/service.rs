//! Relay service: reports the state of a relay.

use std::sync::Arc;

use stentor_proto::relaypb::{StatusRequest, StatusResponse, relay_server};
use stentor_watch::engine::Hub;
use tonic::{Request, Response, Status};

use crate::relay::Relay;

/// gRPC service `Relay`.
pub(crate) struct RelayService {
    pub(crate) relay: Arc<Relay>,
    pub(crate) hub: Arc<Hub>,
}

#[tonic::async_trait]
impl relay_server::Relay for RelayService {
    async fn relay_status(
        &self,
        _: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let RelayService { relay, hub } = self;
        let revision = relay.revision();
        let status = *relay.status().borrow();
        let lag = relay.lag();

        Ok(Response::new(StatusResponse {
            header: Some(relay.node().local.header(revision)),
            state: relay.state().into(),
            source: relay.source().endpoints(),
            source_revision: status.source_revision.max(revision).get(),
            lag_revisions: lag.revisions,
            lag_ms: lag.time.as_millis() as u64,
            watchers: hub.gauges().watchers(),
            copied_bytes: relay.metrics.copied_bytes.get(),
            sent_bytes: hub.sent().bytes,
        }))
    }
}
