//! The gRPC services. Each one validates requests, passes them to its handles of the node, and encodes the responses.
//! The rules of the store are implemented in other crates. The services KV and Watch are in `stentor-dataplane`.

mod auth;
mod cluster;
pub(crate) mod diagnostics;
mod election;
pub(crate) mod history;
mod introspection;
mod lease;
mod lock;
mod maintenance;

use stentor_dataplane::caller;

pub use auth::AuthService;
pub use cluster::ClusterService;
pub use election::ElectionService;
pub use introspection::IntrospectionService;
pub use lease::LeaseService;
pub use lock::LockService;
pub use maintenance::MaintenanceService;
