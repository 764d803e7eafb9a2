//! The etcd v3 protocol as JSON over HTTP, for clients without gRPC.
//!
//! [`router`] serves two APIs:
//!
//! - `/v3/...` is the JSON gateway of etcd. Each path maps to a gRPC method. The request is converted to protobuf,
//!   served by the gRPC service in the same process, and the response converted to JSON. Streams send one object a
//!   line, and can also be used through a WebSocket.
//! - `/watch` keeps a client in step with a range of keys, by server-sent events.
//!
//! It knows the protocol but no store: it needs only a [`GrpcService`], which it finds among the extensions of
//! each request. There it also finds the client's [`MemoryAccount`](stentor_transport::MemoryAccount), to which it
//! charges the memory of its conversions.

mod call;
mod error;
mod methods;
mod responses;
mod watch;
mod websocket;

use std::sync::Arc;

use axum::Router;
use axum::routing::any;

pub use call::GrpcService;

use call::FindGrpc;
use methods::Gateway;

/// Returns the HTTP endpoints of the gateway. Each request must have a `G` among its extensions, whose services accept
/// messages of up to `max_message_bytes`.
pub fn router<G: GrpcService + Clone>(max_message_bytes: usize) -> Router {
    let find_grpc: FindGrpc = |extensions| Some(Arc::new(extensions.get::<G>()?.clone()));
    let gateway = Arc::new(Gateway::new(max_message_bytes, find_grpc));
    let mut router = Router::new();
    for path in [
        "/v3",
        "/v3/",
        "/v3/{*method}",
        "/v3beta/",
        "/v3beta/{*method}",
    ] {
        router = router.route(path, any(methods::serve));
    }
    router
        .route("/watch", any(watch::serve))
        .with_state(gateway)
}
