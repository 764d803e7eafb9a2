use std::sync::Arc;

use stentor_proto::relaypb::{
    DetachRequest, DetachResponse, PromoteRequest, PromoteResponse, StatusRequest, StatusResponse,
};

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
        self.connection.unary(StatusRequest {}).await
    }

    /// Lets the relay take over from the source. There is no deadline, since all keys are compared first.
    /// If the future is dropped, the promotion may still be completed.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn promote(self, request: PromoteRequest) -> Result<PromoteResponse> {
        self.connection.unary_within(None, request).await
    }

    /// Declares that the source of a promoted relay has stopped for good, so that its leases can expire.
    ///
    /// # Errors
    /// See [`Error`](crate::raw::Error).
    pub async fn detach(self, request: DetachRequest) -> Result<DetachResponse> {
        self.connection.unary(request).await
    }
}
