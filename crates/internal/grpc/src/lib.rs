//! What all layers that handle gRPC calls agree on: the table of [`methods`] with their rules, and the [`framing`] of
//! messages.

pub mod framing;
mod method;
pub mod methods;

pub use method::{Access, Audit, Handling, Learner, Method, MethodKind};
