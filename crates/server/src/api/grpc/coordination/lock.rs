//! Lock service: named locks, which are held by a lease.

use bytes::Bytes;
use stentor_proto::v3lockpb::lock_server::Lock;
use stentor_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response};

use super::queue::KeyQueue;
use super::{Coordination, Error, store};
use crate::api::grpc::call::Reply;

#[tonic::async_trait]
impl Lock for Coordination {
    /// Waits for a lock. Fails if the caller's key is deleted meanwhile, for example because its lease has expired.
    async fn lock(&self, request: Request<LockRequest>) -> Reply<LockResponse> {
        let (store, LockRequest { name, lease }) = self.split(request);
        let holder = self
            .acquire(&store, &KeyQueue::of_lock(&name), lease, Bytes::new())
            .await?
            .ok_or(Error::LockLost)?;

        Ok(Response::new(LockResponse {
            header: store.header(holder.seen),
            key: holder.key,
        }))
    }

    /// Deletes the key of a lock. Succeeds if it doesn't exist.
    async fn unlock(&self, request: Request<UnlockRequest>) -> Reply<UnlockResponse> {
        let (store, UnlockRequest { key }) = self.split(request);
        let deleted = store.write(None, store::delete(key)).await?;
        Ok(Response::new(UnlockResponse {
            header: store.header(deleted.revision),
        }))
    }
}
