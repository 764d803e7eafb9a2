//! Election service: candidates queue for leadership, and observers learn of each leader.

use futures::StreamExt as _;
use stentor_proto::v3electionpb::election_server::Election;
use stentor_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use tonic::{Request, Response};

use super::{Replies, Reply};
use crate::coordination::{Coordination, Holder};

/// gRPC service `Election`.
pub(crate) struct ElectionService(pub(crate) Coordination);

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Reply<CampaignResponse> {
        let coordination = self.0.on_behalf_of(&request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let Holder { key, created, lease, seen } = coordination.campaign(&name, lease, value).await?;
        let leader = Some(LeaderKey { name, key, rev: created.get(), lease: lease.get() });
        Ok(Response::new(CampaignResponse { header: Some(self.0.header(seen)), leader }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Reply<ProclaimResponse> {
        let coordination = self.0.on_behalf_of(&request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let revision = coordination.proclaim(leader, value).await?;
        Ok(Response::new(ProclaimResponse { header: Some(self.0.header(revision)) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Reply<LeaderResponse> {
        let coordination = self.0.on_behalf_of(&request);
        let (leader, revision) = coordination.leader(&request.into_inner().name).await?;
        Ok(Response::new(LeaderResponse { header: Some(self.0.header(revision)), kv: Some(leader) }))
    }

    type ObserveStream = Replies<LeaderResponse>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Reply<Self::ObserveStream> {
        let coordination = self.0.on_behalf_of(&request);
        let leaders = coordination.observe(&request.into_inner().name).map(move |observed| {
            let (leader, revision) = observed?;
            Ok(LeaderResponse { header: Some(coordination.header(revision)), kv: Some(leader) })
        });
        Ok(Response::new(Box::pin(leaders)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Reply<ResignResponse> {
        let coordination = self.0.on_behalf_of(&request);
        let revision = coordination.resign(request.into_inner().leader).await?;
        Ok(Response::new(ResignResponse { header: Some(self.0.header(revision)) }))
    }
}
