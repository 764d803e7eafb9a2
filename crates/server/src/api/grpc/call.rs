//! Request and response helpers that all services share.

pub(super) use stentor_kv_watch::caller;
use stentor_state::Caller;
use stentor_transport::MemoryAccount;
use tonic::{Request, Response, Status};

/// Result of a call.
pub(super) type Reply<T> = Result<Response<T>, Status>;

/// Responses of a streaming call.
pub(super) type Replies<T> = futures::stream::BoxStream<'static, Result<T, Status>>;

/// Splits a request into its caller and its message.
pub(super) fn split<T>(request: Request<T>) -> (Caller, T) {
    (caller(request.extensions()), request.into_inner())
}

/// Returns the memory account of the connection on which a request arrived.
pub(super) fn account<T>(request: &Request<T>) -> MemoryAccount {
    request.extensions().get().cloned().unwrap_or_default()
}
