use std::sync::Arc;

use stentor_proto::followpb::follow_client::FollowClient;
use stentor_proto::followpb::{PromoteRequest, PromoteResponse, StatusRequest, StatusResponse};

use crate::raw::call::stub;
use crate::raw::connection::Connection;
use crate::raw::error::Result;

/// Calls on a Stentor member that follows another cluster; see [`Client::follow`](crate::raw::Client::follow). etcd
/// rejects them with the gRPC code Unimplemented (12).
#[derive(Clone, Copy, Debug)]
pub struct Follow<'a> {
    pub(super) connection: &'a Arc<Connection>,
}

impl Follow<'_> {
    /// Returns the state of the follower and its lag.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn status(self) -> Result<StatusResponse> {
        let mut stub = stub!(FollowClient<_>, self.connection);
        self.connection.unary(StatusRequest {}, async |r| stub.follow_status(r).await).await
    }

    /// Lets the follower take over from the followed cluster. There is no deadline, since all keys are compared first.
    /// If the future is dropped, the promotion may still be completed.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn promote(self, request: PromoteRequest) -> Result<PromoteResponse> {
        let answer = stub!(FollowClient<_>, self.connection).follow_promote(self.connection.request(request)).await;
        answer.map(tonic::Response::into_inner).map_err(|status| self.connection.error(&status))
    }
}
