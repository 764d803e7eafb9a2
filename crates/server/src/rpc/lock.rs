//! Lock service: named locks, which are held by a lease.

use stentor_proto::v3lockpb::lock_server::Lock;
use stentor_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response};

use super::Reply;
use crate::coordination::Coordination;

/// gRPC service `Lock`.
pub(crate) struct LockService(pub(crate) Coordination);

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Reply<LockResponse> {
        let coordination = self.0.on_behalf_of(&request);
        let LockRequest { name, lease } = request.into_inner();
        let holder = coordination.lock(&name, lease).await?;
        Ok(Response::new(LockResponse { header: Some(self.0.header(holder.seen)), key: holder.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Reply<UnlockResponse> {
        let coordination = self.0.on_behalf_of(&request);
        let revision = coordination.unlock(request.into_inner().key).await?;
        Ok(Response::new(UnlockResponse { header: Some(self.0.header(revision)) }))
    }
}
