//! The gRPC services. Each one validates requests, passes them to its handles of the node, and encodes the responses.
//! The rules of the store are implemented in other crates. The services KV and Watch are in `stentor-kv-watch`,
//! Lock and Election in the module `coordination`.

mod auth;
mod cluster;
pub(crate) mod diagnostics;
pub(crate) mod history;
mod introspection;
mod lease;
mod maintenance;

use stentor_kv_watch::caller;
use stentor_state::Caller;
use tonic::{Request, Response, Status};

pub(crate) use auth::AuthService;
pub(crate) use cluster::ClusterService;
pub(crate) use introspection::IntrospectionService;
pub(crate) use lease::LeaseService;
pub(crate) use maintenance::MaintenanceService;

/// Result of a call.
pub(crate) type Reply<T> = Result<Response<T>, Status>;

/// Responses of a streaming call.
pub(crate) type Replies<T> = futures::stream::BoxStream<'static, Result<T, Status>>;

/// Splits a request into its caller and its message.
fn split<T>(request: Request<T>) -> (Caller, T) {
    (caller(request.extensions()), request.into_inner())
}
