//! The endpoints of a server: every way in which a request can reach it.

use std::fmt;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use stentor_proto::grpc::Method;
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
pub(super) enum Protocol {
    Grpc,
    Json,
    WebSocket,
    /// A plain HTTP request without a body.
    Get,
}

#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub(super) port: Port,
    pub(super) protocol: Protocol,
    pub(super) path: String,
    /// The row in the table of methods. Plain HTTP and the peer port have none.
    pub(super) method: Option<&'static Method>,
    pub(super) client_streams: bool,
}

impl Endpoint {
    pub(super) fn get(port: Port, path: &str) -> Endpoint {
        Endpoint {
            port,
            protocol: Protocol::Get,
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

impl fmt::Display for Endpoint {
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

pub(super) fn all() -> Vec<Endpoint> {
    let mut all = Vec::new();
    for method in METHODS {
        let client_streams = method.kind.client_streams();
        let mut add = |protocol, path| {
            all.push(Endpoint {
                port: Port::Client,
                protocol,
                path,
                method: Some(method),
                client_streams,
            });
        };
        add(Protocol::Grpc, method.path.to_owned());
        for path in method.json_paths {
            add(Protocol::Json, format!("/v3/{path}"));
            if client_streams {
                add(Protocol::WebSocket, format!("/v3/{path}"));
            }
        }
    }
    all.extend([EVENTS, "/ui/"].map(|path| Endpoint::get(Port::Client, path)));
    for port in [Port::Client, Port::Metrics] {
        all.extend(
            ["/metrics", "/health", "/livez", "/readyz", "/version"]
                .map(|path| Endpoint::get(port, path)),
        );
    }
    let peer = DESCRIPTORS
        .file
        .iter()
        .find(|file| file.package() == "stentor.peer.v1")
        .unwrap();
    for service in &peer.service {
        all.extend(service.method.iter().map(|method| Endpoint {
            port: Port::Peer,
            protocol: Protocol::Grpc,
            path: format!("/{}.{}/{}", peer.package(), service.name(), method.name()),
            method: None,
            client_streams: method.client_streaming(),
        }));
    }
    all
}
