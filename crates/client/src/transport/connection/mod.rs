//! A connection to one endpoint.
//!
//! | module | purpose |
//! |---|---|
//! | `dial` | opens a connection: TCP or the program's connector, then TLS, then HTTP/2 |
//! | `resolver` | resolves a host name, and connects to one of its addresses |
//! | `socket` | a TCP stream that notices a closed connection before it is written to |
//! | `tls` | encrypts the byte stream with rustls |
//! | `io` | the byte stream below HTTP/2, and what it reveals about the server |
//! | `preface` | recognizes an HTTP/2 server by the first bytes it sends |
//! | `keepalive` | HTTP/2 pings, and servers that want fewer of them |
//! | `activity` | notices arriving data, to tell a slow call from a silent one |

mod activity;
mod dial;
mod io;
mod keepalive;
mod preface;
mod resolver;
mod socket;
#[cfg(feature = "tls")]
mod tls;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::time::Instant;
use tonic::Request;
use tonic::transport::Channel;

use crate::Endpoint;
use crate::fault::Fault;
use crate::transport::token::Token;
use crate::transport::{Unary, grpc};

pub(crate) use activity::{LastActivity, Tracked};
#[cfg(feature = "raw")]
pub use dial::CONNECTION_WINDOW_BYTES;
pub(crate) use dial::{Dial, DialOptions, Dialed, user_agent};
pub(crate) use io::{ChannelState, DialHistory, WriteCount};
pub(crate) use keepalive::KeepAlive;
#[cfg(feature = "tls")]
pub(crate) use tls::Connector as TlsConnector;
#[cfg(feature = "tls")]
pub use tls::Tls;

/// Purpose of a connection. Each purpose has its own, so that a large list doesn't delay events or lease renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Small calls.
    Call,
    /// Lists, which may be large.
    Bulk,
    /// Watch streams that are always read.
    Watch,
    /// Watch streams that aren't read while their consumer is busy. Each can tie up a full flow-control window.
    PacedWatch,
    /// Lease renewals, which must not wait.
    Lease,
    /// Calls that wait for other clients, and may therefore use up the streams of a connection.
    #[cfg_attr(not(feature = "raw"), allow(dead_code))]
    Waiting,
    /// Large reads on behalf of other clients, many of which may read their responses slowly.
    #[cfg_attr(not(feature = "raw"), allow(dead_code))]
    Relayed,
    /// Large writes on behalf of other clients. They would delay small calls, and unread responses would delay them.
    #[cfg_attr(not(feature = "raw"), allow(dead_code))]
    Upload,
}

impl Purpose {
    /// Returns the flow-control window of a stream: the server may send this much before the stream is read.
    pub const fn stream_window_bytes(self) -> u32 {
        match self {
            // Fills a gigabit link with a round trip of 100 ms. Go's client grows its windows to the same size.
            Purpose::Bulk | Purpose::Watch => 16 << 20,
            // Holds the largest value that a server accepts by default.
            Purpose::Call
            | Purpose::PacedWatch
            | Purpose::Lease
            | Purpose::Waiting
            | Purpose::Relayed
            | Purpose::Upload => 2 << 20,
        }
    }
}

/// An open connection to an endpoint.
#[derive(Clone, Debug)]
pub(crate) struct PooledConnection {
    pub(crate) channel: Channel,
    pub(crate) state: Arc<ChannelState>,
    pub(crate) endpoint: Endpoint,
    /// Index of the endpoint in the pool.
    pub(crate) index: usize,
    pub(super) purpose: Purpose,
    /// Sequence number among the connections to this endpoint for this purpose, starting at 0.
    pub(super) number: u64,
    /// Id of the member that responded first.
    pub(super) member: Arc<OnceLock<u64>>,
    /// Set when the connection or its member has proved unhealthy.
    pub(super) failed: Arc<AtomicBool>,
}

impl PooledConnection {
    /// Sends a request once.
    pub(crate) async fn send<Q: Unary>(
        &self,
        token: Option<&Token>,
        request: Q,
    ) -> Result<Q::Response, Fault> {
        let mut head = Request::new(());
        if let Some(token) = token {
            token.attach_to(&mut head);
        }

        let response = grpc::unary((&self.channel).into(), head, Arc::new(request));
        response.await.map_err(|status| self.state.fault(&status))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Returns when the server last gave a sign of life on this connection.
    pub(crate) fn last_received(&self) -> Option<Instant> {
        self.state.received.last()
    }

    /// Returns whether the connection is open. A closed one would reconnect within the next call, which costs time and
    /// can make the outcome of a write unknown.
    pub(super) fn is_open(&self) -> bool {
        self.state.is_open()
    }
}
