//! Addresses of servers, and how clients connect to them.

use std::net::SocketAddr;
use std::sync::Arc;

use http::HeaderValue;
use tokio_rustls::rustls::ClientConfig;

/// Protocol between clients and the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC over HTTP/2.
    #[default]
    Grpc,
    /// The JSON gateway over HTTP/1.1.
    Json,
}

/// Address of a server, and how to connect to it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Address and port.
    pub address: SocketAddr,
    /// Protocol of all calls.
    pub protocol: Protocol,
    /// Trusted authority and client certificate. Without them, connections are not encrypted.
    pub tls: Option<Arc<ClientConfig>>,
    /// Token of the calling user.
    pub token: Option<HeaderValue>,
}

impl From<SocketAddr> for Endpoint {
    /// Connects with gRPC, without encryption and authentication.
    fn from(address: SocketAddr) -> Endpoint {
        Endpoint { address, protocol: Protocol::Grpc, tls: None, token: None }
    }
}

impl Endpoint {
    /// Returns the URL scheme.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }
}
