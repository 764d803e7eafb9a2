//! What all layers that handle gRPC calls agree on: the table of `methods` with their rules, and the [`framing`] of
//! messages.

pub mod framing;
#[cfg(feature = "internal")]
mod method;
#[cfg(feature = "internal")]
pub mod methods;

#[cfg(feature = "internal")]
pub use method::{Audit, GrpcMethod, Handling, Learner, MethodAccess, MethodKind};

/// Metadata key of a response of `AuthStatus`, with the name of the calling user. The name is empty if there is none.
pub const USER_METADATA: &str = "stentor-user-bin";

/// Metadata key in the response headers of a watch stream, with which Stentor tells that it serves the stream itself.
/// Clients ignore the value.
pub const SERVER_METADATA: &str = "stentor-server";

/// Metadata key of a watch stream, with any value. The header of each response then names its epoch. etcd ignores it.
pub const WITH_EPOCH_METADATA: &str = "stentor-with-epoch";

/// Metadata key of a call of `Maintenance.Snapshot`, with any value. The member then sends a snapshot only once it has all
/// writes that were acknowledged before the call. etcd ignores it.
pub const CURRENT_METADATA: &str = "stentor-current";

/// A relay's check of permissions covers the changes that it copies up to this long after the check began. What is
/// written that long after a revocation therefore reaches no revoked watcher at any relay.
pub const MAX_RELAY_CHECK_AGE: std::time::Duration = std::time::Duration::from_secs(3);
