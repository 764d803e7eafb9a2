//! The gRPC services. Each one validates requests, passes them to its handles of the node, and encodes the responses.
//! The rules of the store are implemented in other crates. The services KV and Watch are in `stentor-kv-watch`.

mod auth;
mod cluster;
pub(crate) mod diagnostics;
mod election;
pub(crate) mod history;
mod introspection;
mod lease;
mod lock;
mod maintenance;

use stentor_kv_watch::caller;
use stentor_state::Caller;
use tonic::{Request, Response, Status};

pub(crate) use auth::AuthService;
pub(crate) use cluster::ClusterService;
pub(crate) use election::ElectionService;
pub(crate) use introspection::IntrospectionService;
pub(crate) use lease::LeaseService;
pub(crate) use lock::LockService;
pub(crate) use maintenance::MaintenanceService;

/// Result of a call.
type Reply<T> = Result<Response<T>, Status>;

/// Responses of a streaming call.
type Replies<T> = futures::stream::BoxStream<'static, Result<T, Status>>;

/// Splits a request into its caller and its message.
fn split<T>(request: Request<T>) -> (Caller, T) {
    (caller(request.extensions()), request.into_inner())
}
