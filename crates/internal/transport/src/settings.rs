//! Limits of connections and calls. The values come from the server's configuration.

use std::time::Duration;

/// Limits of a server's connections and calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum number of concurrent streams of a connection. `None` means no limit.
    pub max_concurrent_streams: Option<u32>,
    /// Limits and intervals of HTTP/2 pings.
    pub keepalive: Keepalive,
    /// Maximum size of a gRPC request message in bytes, compressed or not. Services then receive whole, uncompressed
    /// messages, each of which must arrive within a minute.
    pub max_message_bytes: usize,
    /// Memory budget in bytes for the requests and responses of all connections. It is raised to 16 messages of the
    /// maximum size.
    pub max_buffer_bytes: usize,
    /// Duration above which a unary call is logged as slow. Zero disables this.
    pub slow_call: Duration,
    /// Paths of unary calls that wait for other clients, and are therefore never logged as slow.
    pub waiting_calls: &'static [&'static str],
}

/// Limits and intervals of a connection's HTTP/2 pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Minimum time between two pings of the client. Zero disables the limit.
    pub min_time: Duration,
    /// Time without data from the client after which the server sends a ping. `None` disables this.
    pub interval: Option<Duration>,
    /// Time after which a connection without an answer to a ping is closed.
    pub timeout: Duration,
}
