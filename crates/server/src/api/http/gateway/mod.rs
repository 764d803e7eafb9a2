//! The etcd v3 protocol as JSON over HTTP, for clients without gRPC.
//!
//! [`router`] serves two APIs:
//!
//! - `/v3/...` is the JSON gateway of etcd. Each path maps to a gRPC method. The request is converted to protobuf,
//!   served by the gRPC service in the same process, and the response converted to JSON. Streams send one object a
//!   line, and can also be used through a WebSocket.
//! - `/watch` keeps a client in sync with a range of keys, using server-sent events.
//!
//! The gateway knows the protocol but not the store. It takes two things from the extensions of each request: a
//! [`GrpcService`] to call, and the client's [`MemoryAccount`](stentor_transport::MemoryAccount), which is charged for
//! the memory of conversions.

mod call;
mod error;
mod methods;
mod responses;
mod watch;
mod websocket;

use std::sync::Arc;

use axum::Router;
use axum::routing::any;
use http::Extensions;

pub use call::GrpcService;

use call::Grpc;
use methods::Gateway;

/// Returns the HTTP endpoints of the gateway. Each request must have a `G` among its extensions, whose services accept
/// messages of up to `max_message_bytes`.
pub fn router<G: GrpcService + Clone>(max_message_bytes: usize) -> Router {
    let gateway = Arc::new(Gateway::new(max_message_bytes, find_grpc::<G>));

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

fn find_grpc<G: GrpcService + Clone>(extensions: &Extensions) -> Option<Grpc> {
    Some(Arc::new(extensions.get::<G>()?.clone()))
}
