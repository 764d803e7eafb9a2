//! What a member serves.
//!
//! - `grpc`: the etcd v3 services, and Stentor's own.
//! - [`http`]: health checks, metrics, and the gateway that offers the gRPC services as JSON.
//! - `console`: the web page, whose files are in `console/ui` beside `src`.
//! - `peer`: the endpoints for other members.

pub(crate) mod console;
pub(crate) mod grpc;
pub mod http;
pub(crate) mod peer;
