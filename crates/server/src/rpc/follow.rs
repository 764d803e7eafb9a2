//! Follow service: reports the state of a follower, and promotes it.

use std::sync::{Arc, OnceLock};

use stentor_follow::{Follower, Promoter};
use stentor_node::Node;
use stentor_proto::followpb::follow_server::Follow;
use stentor_proto::followpb::status_response::State;
use stentor_proto::followpb::{PromoteRequest, PromoteResponse, StatusRequest, StatusResponse};
use stentor_proto::storagepb::PromotionRecord;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_watch::Hub;
use tonic::{Request, Response, Status};

/// Parts of a member that follows another cluster. They are set before clients are served.
#[derive(Default)]
pub(crate) struct Following {
    pub(crate) follower: OnceLock<Arc<Follower>>,
    pub(crate) promoter: OnceLock<Promoter>,
}

/// gRPC service `Follow`.
pub(crate) struct FollowService {
    pub(crate) node: Arc<Node>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) following: Arc<Following>,
}

#[tonic::async_trait]
impl Follow for FollowService {
    async fn follow_status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let (promotion, revision) = (self.node.promotion(), self.node.view().revision());
        let own = StatusResponse {
            header: Some(self.node.header(revision)),
            watchers: self.hub.gauges().watchers(),
            sent_bytes: self.hub.sent().bytes,
            ..StatusResponse::default()
        };
        if promotion.phase() == Phase::Promoted {
            let state = State::Promoted.into();
            return Ok(Response::new(StatusResponse { state, source_revision: promotion.revision, ..own }));
        }
        let follower = self.following.follower.get().ok_or_else(not_a_follower)?;
        let (status, lag) = (*follower.status().borrow(), follower.lag());
        let state = match promotion.phase() {
            Phase::Promoting => State::Promoting,
            Phase::Aborting => State::Aborting,
            _ if !status.is_connected => State::Disconnected,
            _ if !status.is_ready => State::Starting,
            _ => State::Following,
        };
        Ok(Response::new(StatusResponse {
            state: state.into(),
            source: follower.source().client().endpoints().iter().map(ToString::to_string).collect(),
            source_revision: status.source_revision.max(revision).get(),
            lag_revisions: lag.revisions,
            lag_ms: lag.time.as_millis() as u64,
            copied_bytes: follower.copied_bytes(),
            ..own
        }))
    }

    async fn follow_promote(&self, request: Request<PromoteRequest>) -> Result<Response<PromoteResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.node.catch_up().await?;
        let response = if self.node.is_promoted() {
            let PromotionRecord { revision, fence_id, .. } = self.node.promotion();
            PromoteResponse { already_promoted: true, revision, fence_id, ..PromoteResponse::default() }
        } else {
            let promoter = self.following.promoter.get().ok_or_else(not_a_follower)?;
            promoter.promote(request, metadata.into_headers()).await?
        };
        Ok(Response::new(PromoteResponse { header: Some(self.node.header(self.node.view().revision())), ..response }))
    }
}

fn not_a_follower() -> Status {
    Status::failed_precondition("this member doesn't follow another cluster: use the endpoint of a `stentor follow`")
}
