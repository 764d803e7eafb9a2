//! Serves gRPC and HTTP on one port: HTTP/1.1 and HTTP/2, with or without TLS.
//!
//! A [`TransportServer`] accepts connections from any number of [`Listener`]s and passes their requests to an [`App`]. It limits
//! every resource that a client can exhaust: connections ([`ConnectionLimit`]), handshakes, streams, headers,
//! pings, and the memory of requests and responses ([`MemoryAccount`]). [`TransportServer::shutdown`] finishes running calls and
//! tells clients to reconnect elsewhere. Requests of foreign web pages are refused ([`BrowserRules`]).
//!
//! This crate is independent of the store and the services. Its caller provides [`TransportSettings`], [`TransportMetrics`] and
//! optionally an [`Interceptor`], which decides for each call whether to serve it.

mod budget; // The memory for requests and responses.
mod call; // One call: routing, messages and status.
mod connection; // The task that serves one connection.
mod fair; // Ledgers and queues that share resources between clients.
mod gate; // The places where a call can wait.
mod listener; // Sources of connections, and their limit.
mod server; // Accepts connections, and shuts them down.
mod usage; // What each client costs.
mod wire; // The bytes of a connection, below the HTTP/2 library.

mod browsers;
mod client;
pub mod metrics;
mod settings;
mod state;
mod status;
mod task_group;
pub mod timeline;
#[cfg(feature = "tls")]
pub mod tls;
pub mod tls_config;
mod url;
mod wake_filter;
mod wake_flags;

#[cfg(test)]
mod tests;

pub use browsers::{BrowserRules, HostCheck};
pub use budget::{Charge, MemoryAccount};
pub use call::interceptor::{Admitted, CallInfo, CallRefusal, Interceptor, Interruption};
pub use call::local::LocalGrpc;
pub use call::request::JSON_FACTOR;
pub use call::reserved::ReservedMemory;
pub use call::response::Idle;
pub use call::revocable::{ReadPermission, Revocable};
pub use call::service::{App, CertificateName};
pub use client::{ClientId, CurrentConnection};
pub use fair::{FairSemaphore, Ledger, Permits, STALL_TIME};
pub use gate::{Gate, GateWait, WaitingCall};
pub use listener::limit::{ConnectionLimit, Limited, Port};
pub use listener::memory::{MemoryListener, MemoryPort};
#[cfg(unix)]
pub use listener::socket::{SocketAcceptor, UnixAcceptor};
pub use listener::{Accepted, ByteStream, Listener, TcpAcceptor};
pub use metrics::{MeteredMethod, MethodKind, TimedCalls, TransportMetrics};
pub use server::TransportServer;
pub use settings::{Keepalive, TransportSettings};
pub use status::{body_error_status, code_name};
pub use task_group::{GroupSpawner, TaskGroup};
pub use url::{Url, UrlError};
pub use usage::{ClientName, Meter, UsageCounts, UsageReport, UsageTable};
pub use wake_filter::WakeFilter;
