//! Freeze service, which is specific to Stentor. See docs/design/moving-back.md.

use std::sync::Arc;

use stentor_node::{LocalState, ProposeError, Writes};
use stentor_proto::freezepb::freeze_server::Freeze;
use stentor_proto::freezepb::{FreezeAction, FreezeRequest, FreezeResponse};
use stentor_proto::storagepb::FreezeChange;
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::ApplyResponse;
use tonic::{Request, Response, Status};

use super::call::{Reply, split};

/// gRPC service `Freeze`.
pub(crate) struct FreezeService {
    pub(crate) local: Arc<LocalState>,
    pub(crate) writes: Arc<Writes>,
}

#[tonic::async_trait]
impl Freeze for FreezeService {
    async fn freeze(&self, request: Request<FreezeRequest>) -> Reply<FreezeResponse> {
        let (caller, FreezeRequest { action }) = split(request);
        // A newer member might know the action, and apply the entry differently.
        if FreezeAction::try_from(action).is_err() {
            return Err(Status::invalid_argument("stentor: unknown freeze action"));
        }

        let change = FreezeChange {
            action,
            new_id: (self.local.environment.random)().max(1),
        };
        match self.writes.write(&caller, Op::Freeze(change)).await? {
            ApplyResponse::Freeze { id, revision } => Ok(Response::new(FreezeResponse {
                header: Some(self.local.header(revision)),
                id: id.unwrap_or(0),
            })),
            other => Err(ProposeError::unexpected(&other).into()),
        }
    }
}
