//! Relay service: reports the state of a relay, promotes it, and detaches it from its former source.

use std::sync::Arc;

use stentor_node::{Local, Node, Promotion, Reads};
use stentor_proto::relaypb::relay_server;
use stentor_proto::relaypb::status_response::State;
use stentor_proto::relaypb::{
    DetachRequest, DetachResponse, PromoteRequest, PromoteResponse, StatusRequest, StatusResponse,
};
use stentor_proto::storagepb::PromotionRecord;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use stentor_watch::Hub;
use tonic::{Request, Response, Status};

use crate::requests::Requests;

/// gRPC service `Relay`. Every member has it, since a promoted one no longer runs as a relay. On a relay,
/// [`Requests::wrap`] adds what it needs to each call.
pub struct RelayService {
    local: Arc<Local>,
    reads: Arc<Reads>,
    promotion: Arc<Promotion>,
    hub: Arc<Hub>,
}

impl RelayService {
    /// Creates the service of a member whose watchers are in `hub`.
    pub fn new(node: &Node, hub: Arc<Hub>) -> RelayService {
        RelayService { local: node.local.clone(), reads: node.reads.clone(), promotion: node.promotion.clone(), hub }
    }

    fn inherited_leases(&self) -> u64 {
        self.local.view().leases().inherited().len() as u64
    }
}

#[tonic::async_trait]
impl relay_server::Relay for RelayService {
    async fn relay_status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let promotion = self.promotion.state();
        let revision = self.local.view().revision();
        let own = StatusResponse {
            header: Some(self.local.header(revision)),
            watchers: self.hub.gauges().watchers(),
            inherited_leases: self.inherited_leases(),
            sent_bytes: self.hub.sent().bytes,
            ..StatusResponse::default()
        };
        if promotion.phase() == Phase::Promoted {
            let state = State::Promoted.into();
            return Ok(Response::new(StatusResponse { state, source_revision: promotion.revision, ..own }));
        }
        let relay = request.extensions().get().map(Requests::relay).ok_or_else(not_a_relay)?;
        let status = *relay.status().borrow();
        let lag = relay.lag();
        Ok(Response::new(StatusResponse {
            state: relay.state().into(),
            source: relay.source().client().endpoints().iter().map(ToString::to_string).collect(),
            source_revision: status.source_revision.max(revision).get(),
            lag_revisions: lag.revisions,
            lag_ms: lag.time.as_millis() as u64,
            copied_bytes: relay.metrics.copied_bytes.get(),
            ..own
        }))
    }

    async fn relay_promote(&self, request: Request<PromoteRequest>) -> Result<Response<PromoteResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        self.reads.catch_up().await?;
        let response = if self.promotion.is_promoted() {
            let PromotionRecord { revision, fence_id, .. } = self.promotion.state();
            PromoteResponse { already_promoted: true, revision, fence_id, ..PromoteResponse::default() }
        } else {
            let promoter = extensions.get::<Requests>().and_then(|requests| requests.promoter.as_ref());
            promoter.ok_or_else(not_a_relay)?.promote(request, metadata.into_headers()).await?
        };
        Ok(Response::new(PromoteResponse { header: Some(self.local.current_header()), ..response }))
    }

    async fn relay_detach(&self, request: Request<DetachRequest>) -> Result<Response<DetachResponse>, Status> {
        self.reads.catch_up().await?;
        if !self.promotion.is_promoted() {
            return Err(Status::failed_precondition("this member is not a promoted relay"));
        }
        let leases = self.inherited_leases();
        if leases > 0 {
            if !request.get_ref().force
                && let Some(relay) = request.extensions().get().map(Requests::relay)
                && relay.former_source_answers().await
            {
                return Err(Status::failed_precondition(
                    "the source still answers, and its clients may hold locks: stop all of its members first. Use \
                     --force only if no client can reach it",
                ));
            }
            self.promotion.advance(Step::Detach(true)).await?;
        }
        Ok(Response::new(DetachResponse { header: Some(self.local.current_header()), leases }))
    }
}

fn not_a_relay() -> Status {
    Status::failed_precondition("this member is not a relay: use the endpoint of a `stentor relay`")
}
