//! What a member serves on its peer URLs: the node's peer service, and hints for programs that use the wrong port.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::IntoResponse;
use axum::routing::{any, get};
use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode, Version};
use stentor_node::{Node, Received, peer_service};
use stentor_state::StateView;
use stentor_transport::{App, ClientId};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// Returns the services for other members. `received` holds the copies of the store that other members send.
pub(crate) fn app(node: &Arc<Node>, received: Arc<dyn Received>, stop: CancellationToken) -> App {
    let grpc = peer_service(node.clone(), received, stop).into_axum_router();
    let grpc = grpc.route("/{service}/{method}", any(refuse_client));

    let local = node.local.clone();
    let members = get(move || std::future::ready(list_members(&local.view())));
    let http = Router::new()
        .route("/raft/probing", any(refuse_etcd))
        .route("/members", members)
        .route("/version", any(super::http::version));

    App::new(Routes::from(grpc), http)
}

/// Explains to a client that it has connected to the port for other members.
async fn refuse_client() -> Response<Body> {
    let message =
        "this port is for members of the cluster: clients are served at --listen-client-urls";
    tonic::Status::unimplemented(message).into_http()
}

/// Refuses the requests with which a member of etcd looks for its peers.
async fn refuse_etcd(request: Request<Body>) -> (StatusCode, &'static str) {
    const MIXED: &str =
        "a member of etcd tries to connect, but etcd and Stentor can't be mixed in one cluster";

    // Stentor sends this request too, to detect whether a peer is etcd. It uses HTTP/1.0, unlike etcd, and needs no
    // warning.
    if request.version() != Version::HTTP_10 {
        let client: ClientId = request.extensions().get().copied().unwrap_or_default();
        let from = client.peer();
        tracing::warn!(%from, "{MIXED}");
    }
    (StatusCode::NOT_IMPLEMENTED, MIXED)
}

/// Lists the members for Patroni, which finds their client URLs this way. Unlike etcd's response, this one has no
/// header with the id of the cluster, so that etcd can't join.
fn list_members(view: &StateView) -> impl IntoResponse + use<> {
    let members = view.members().iter().map(|member| {
        serde_json::json!({
            "id": member.id,
            "name": member.name,
            "peerURLs": member.peer_urls,
            "clientURLs": member.client_urls,
            "isLearner": member.is_learner,
        })
    });

    let body = members.collect::<serde_json::Value>().to_string();
    ([(CONTENT_TYPE, "application/json")], body)
}
