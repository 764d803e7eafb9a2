//! Limits of connections and calls. The values come from the server's configuration.

use std::time::Duration;

use stentor_conventions::memory::BufferSizes;

/// Limits of a server's connections and calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransportSettings {
    /// Maximum number of concurrent streams of a connection. `None` means no limit.
    pub max_concurrent_streams: Option<u32>,
    /// Number of streaming calls that all connections together may have open. One connection gets at most half.
    pub max_streams: usize,
    /// Limits and intervals of HTTP/2 pings.
    pub keepalive: Keepalive,
    /// Maximum size of a gRPC request message in bytes, compressed or not. Services then receive whole, uncompressed
    /// messages.
    pub max_message_bytes: usize,
    /// Memory for the requests and responses of all connections. It must [have room](BufferSizes::with_room_for) for a
    /// message of the maximum size.
    pub buffers: BufferSizes,
    /// Flow control window of a stream in bytes: what a client can send while its upload waits. The window widens to a
    /// whole message while the uploads of its connection needn't wait.
    pub stream_window_bytes: u32,
    /// Duration above which a unary call is logged as slow. Zero disables this.
    pub slow_call: Duration,
    /// Paths of unary calls that wait for other clients. They are never logged as slow, and a shutdown ends them at once.
    pub waiting_calls: &'static [&'static str],
    /// Paths of the methods whose small calls are served even while their connection is out of memory.
    pub urgent_calls: &'static [&'static str],
}

impl TransportSettings {
    /// Returns the flow control window of a whole connection.
    ///
    /// Waiting uploads take less than the memory for calls, so they can't fill this window and block other calls. h2
    /// also derives from it how many small unread frames it accepts: 16 MiB allow over 30,000.
    pub(crate) fn connection_window_bytes(&self) -> u32 {
        self.buffers.calls_bytes.clamp(16 << 20, i32::MAX as usize) as u32
    }

    /// Returns the *wide* flow control window of a stream, which lets a whole message through at once.
    pub(crate) fn wide_window_bytes(&self) -> u32 {
        let message_bytes = self.max_message_bytes.min(i32::MAX as usize) as u32;
        message_bytes.max(self.stream_window_bytes)
    }

    /// Returns how many connections may have a wide window. If each sends one message that has to wait, these messages
    /// take as much as the memory for uploads.
    pub(crate) fn max_wide_windows(&self) -> usize {
        self.buffers.uploads_bytes / self.wide_window_bytes() as usize
    }
}

/// Limits and intervals of a connection's HTTP/2 pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Minimum time between two pings of the client. Zero disables the limit.
    pub min_time: Duration,
    /// Time without data from the client after which the server sends a ping. `None` disables this.
    pub interval: Option<Duration>,
    /// Time after which a connection without a response to a ping is closed.
    pub timeout: Duration,
}
