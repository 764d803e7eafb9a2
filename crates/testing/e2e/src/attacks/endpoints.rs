//! The endpoints of a server: every way in which a request can reach it.

use std::fmt;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use stentor_proto::grpc::GrpcMethod;
use stentor_proto::grpc::methods::METHODS;

pub(super) static DESCRIPTORS: LazyLock<FileDescriptorSet> =
    LazyLock::new(|| FileDescriptorSet::decode(stentor_proto::FILE_DESCRIPTORS).unwrap());

/// A port of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Port {
    Client,
    /// A second port for clients, with TLS.
    Tls,
    Metrics,
    Peer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndpointProtocol {
    Grpc,
    Json,
    WebSocket,
    /// A plain HTTP request without a body.
    Get,
}

#[derive(Clone, Debug)]
pub(super) struct AttackedEndpoint {
    pub(super) port: Port,
    pub(super) protocol: EndpointProtocol,
    pub(super) path: String,
    /// The row in the table of methods. Plain HTTP and the peer port have none.
    pub(super) method: Option<&'static GrpcMethod>,
    pub(super) client_streams: bool,
}

impl AttackedEndpoint {
    pub(super) fn get(port: Port, path: &str) -> AttackedEndpoint {
        AttackedEndpoint {
            port,
            protocol: EndpointProtocol::Get,
            path: path.to_owned(),
            method: None,
            client_streams: false,
        }
    }

    /// Returns the path of the gRPC method behind the endpoint.
    pub(super) fn grpc_path(&self) -> &str {
        self.method.map_or(&self.path, |method| method.path)
    }
}

impl fmt::Display for AttackedEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} {:.60} on the {:?} port",
            self.protocol, self.path, self.port
        )
    }
}

/// Path of Server-Sent Events.
pub(super) const EVENTS: &str = "/watch";

pub(super) fn all() -> Vec<AttackedEndpoint> {
    let mut all: Vec<_> = METHODS.iter().flat_map(of_method).collect();

    all.extend([EVENTS, "/ui/"].map(|path| AttackedEndpoint::get(Port::Client, path)));
    for port in [Port::Client, Port::Metrics] {
        for path in ["/metrics", "/health", "/livez", "/readyz", "/version"] {
            all.push(AttackedEndpoint::get(port, path));
        }
    }

    all.extend(of_peer_port());
    all
}

/// Returns the endpoints at which a client can call a method.
fn of_method(method: &'static GrpcMethod) -> Vec<AttackedEndpoint> {
    let client_streams = method.kind.client_streams();
    let mut routes = vec![(EndpointProtocol::Grpc, method.path.to_owned())];
    for path in method.json_paths {
        routes.push((EndpointProtocol::Json, format!("/v3/{path}")));
        if client_streams {
            routes.push((EndpointProtocol::WebSocket, format!("/v3/{path}")));
        }
    }

    routes
        .into_iter()
        .map(|(protocol, path)| AttackedEndpoint {
            port: Port::Client,
            protocol,
            path,
            method: Some(method),
            client_streams,
        })
        .collect()
}

/// Returns an endpoint for each method that members call on each other.
fn of_peer_port() -> Vec<AttackedEndpoint> {
    let peer = DESCRIPTORS
        .file
        .iter()
        .find(|file| file.package() == "stentor.peer.v1")
        .unwrap();

    let mut all = Vec::new();
    for service in &peer.service {
        all.extend(service.method.iter().map(|method| AttackedEndpoint {
            port: Port::Peer,
            protocol: EndpointProtocol::Grpc,
            path: format!("/{}.{}/{}", peer.package(), service.name(), method.name()),
            method: None,
            client_streams: method.client_streaming(),
        }));
    }
    all
}
