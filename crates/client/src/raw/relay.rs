use std::sync::Arc;

use stentor_proto::relaypb::relay_client::RelayClient;
use stentor_proto::relaypb::{PromoteRequest, PromoteResponse, StatusRequest, StatusResponse};

use crate::raw::call::stub;
use crate::raw::connection::Connection;
use crate::raw::error::Result;

/// Calls on a Stentor relay; see [`Client::relay`](crate::raw::Client::relay). etcd
/// rejects them with the gRPC code Unimplemented (12).
#[derive(Clone, Copy, Debug)]
pub struct Relay<'a> {
    pub(super) connection: &'a Arc<Connection>,
}

impl Relay<'_> {
    /// Returns the state of the relay and its lag.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn status(self) -> Result<StatusResponse> {
        let mut stub = stub!(RelayClient<_>, self.connection);
        self.connection.unary(StatusRequest {}, async |r| stub.relay_status(r).await).await
    }

    /// Lets the relay take over from the source. There is no deadline, since all keys are compared first.
    /// If the future is dropped, the promotion may still be completed.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn promote(self, request: PromoteRequest) -> Result<PromoteResponse> {
        let answer = stub!(RelayClient<_>, self.connection).relay_promote(self.connection.request(request)).await;
        answer.map(tonic::Response::into_inner).map_err(|status| self.connection.error(&status))
    }
}
