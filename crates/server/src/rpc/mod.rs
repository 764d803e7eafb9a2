//! The gRPC services. Each one validates requests, passes them to its handles of the node, and encodes the responses.
//! The rules of the store are implemented in other crates.

mod auth;
mod caller;
mod cluster;
mod election;
pub(crate) mod history;
mod interceptor;
mod introspection;
mod kv;
mod large;
mod lease;
mod lock;
mod maintenance;
mod range;
mod range_stream;
pub(crate) mod raw;
pub(crate) mod relay;
mod status;
pub mod watch;

pub use auth::AuthService;
pub(crate) use caller::caller;
pub use cluster::ClusterService;
pub use election::ElectionService;
pub(crate) use interceptor::{interceptor, user};
pub use introspection::IntrospectionService;
pub(crate) use kv::KvService;
pub use lease::LeaseService;
pub use lock::LockService;
pub use maintenance::MaintenanceService;
