//! Serves gRPC and HTTP on one port: HTTP/1.1 and HTTP/2, with or without TLS.
//!
//! A [`Server`] accepts connections from any number of [`Listener`]s and passes their requests to an [`App`]. It limits
//! every resource that a client can exhaust: connections ([`ConnectionLimit`]), handshakes, streams, headers,
//! incomplete messages, and pings. [`Server::shutdown`] finishes running calls and tells clients to reconnect
//! elsewhere.
//!
//! This crate is independent of the store and the services. Its caller provides [`Settings`], [`Metrics`] and
//! optionally an [`Interceptor`], which decides for each call whether to serve it.

// Sources of connections.
mod limit;
mod listener;
#[cfg(unix)]
mod socket;
#[cfg(feature = "tls")]
pub mod tls;
pub mod tls_config;
mod url;

// A connection: its byte stream, and the tasks that serve it.
mod authority;
mod busy;
mod connection;
mod frames;
mod inbound;
mod io;
mod pings;
mod requests;
mod server;
mod settings;
mod state;

// A call: from its request to the end of its response.
mod body;
mod interceptor;
mod local;
mod messages;
mod service;
mod status;
mod unsent;

mod metrics;
#[cfg(test)]
mod tests;

pub use frames::MESSAGE_PREFIX_BYTES;
pub use interceptor::{Admitted, CallInfo, Interceptor, Interruption, Refusal};
pub use limit::{ConnectionLimit, Limited, LimitedIo};
pub use listener::{Listener, TcpAcceptor};
pub use local::LocalGrpc;
pub use metrics::{Method, MethodKind, Metrics, code_name};
pub use server::Server;
pub use service::{App, CertificateName, Encrypted, PeerAddr};
pub use settings::{Keepalive, Settings};
#[cfg(unix)]
pub use socket::{SocketAcceptor, UnixAcceptor};
pub use status::{interrupted, message_too_large};
pub use url::{Url, UrlError};
