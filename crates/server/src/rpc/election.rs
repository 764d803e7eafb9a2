//! Election service: candidates queue for leadership, and observers learn of each leader.

use std::pin::Pin;

use futures::{Stream, StreamExt as _};
use stentor_proto::v3electionpb::election_server::Election;
use stentor_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use tonic::{Request, Response, Status};

use super::caller;
use crate::coordination::{Coordination, Holder};

/// gRPC service `Election`.
#[derive(Clone)]
pub struct ElectionService(Coordination);

impl ElectionService {
    /// Creates the service.
    pub(crate) fn new(coordination: Coordination) -> ElectionService {
        ElectionService(coordination)
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let coordination = self.0.on_behalf_of(caller(request.extensions()));
        let CampaignRequest { name, lease, value } = request.into_inner();
        let Holder { key, created, lease, seen } = coordination.campaign(&name, lease, value).await?;
        let leader = Some(LeaderKey { name, key, rev: created.get(), lease: lease.get() });
        Ok(Response::new(CampaignResponse { header: Some(self.0.header(seen)), leader }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let coordination = self.0.on_behalf_of(caller(request.extensions()));
        let ProclaimRequest { leader, value } = request.into_inner();
        let revision = coordination.proclaim(leader, value).await?;
        Ok(Response::new(ProclaimResponse { header: Some(self.0.header(revision)) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let coordination = self.0.on_behalf_of(caller(request.extensions()));
        let (leader, revision) = coordination.leader(&request.into_inner().name).await?;
        Ok(Response::new(LeaderResponse { header: Some(self.0.header(revision)), kv: Some(leader) }))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send>>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let coordination = self.0.on_behalf_of(caller(request.extensions()));
        let leaders = coordination.observe(&request.into_inner().name).map(move |observed| {
            let (leader, revision) = observed?;
            Ok(LeaderResponse { header: Some(coordination.header(revision)), kv: Some(leader) })
        });
        Ok(Response::new(Box::pin(leaders)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let coordination = self.0.on_behalf_of(caller(request.extensions()));
        let revision = coordination.resign(request.into_inner().leader).await?;
        Ok(Response::new(ResignResponse { header: Some(self.0.header(revision)) }))
    }
}
