//! Settings of connections, derived from the configuration.

use std::sync::LazyLock;
use std::time::Duration;

use stentor_conventions::memory::STREAM_BYTES;
use stentor_proto::grpc::methods::METHODS;
use stentor_transport::{Keepalive, TransportSettings, Url};

use super::Config;

/// Number of bytes by which a message may exceed the maximum size of a write.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// Idle time after which a member's connection is pinged. Without pings, a member that loses power while it sends a
/// copy of its store would block other transfers.
const PEER_PING_INTERVAL: Duration = Duration::from_secs(2);

/// Paths of the methods whose calls are never reported as slow.
static WAITING: LazyLock<Vec<&str>> = LazyLock::new(|| {
    METHODS
        .iter()
        .filter(|method| method.waits())
        .map(|method| method.path)
        .collect()
});

/// Paths of the methods that keep leases alive, release locks, and check health.
const URGENT: &[&str] = &[
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/etcdserverpb.Maintenance/Status",
    "/grpc.health.v1.Health/Check",
    "/v3electionpb.Election/Resign",
    "/v3lockpb.Lock/Unlock",
];

/// Like [`MAX_CLIENT_WINDOW_BYTES`], for members. It fills a link of 5 Gbit/s with a round trip of 100 ms.
const MAX_PEER_WINDOW_BYTES: usize = 64 << 20;

impl Config {
    /// Returns the URLs of all sockets that use the certificates for clients.
    pub(crate) fn client_listeners(&self) -> impl Iterator<Item = &Url> {
        self.listen_client_urls
            .iter()
            .chain(&self.listen_client_http_urls)
            .chain(&self.listen_metrics_urls)
    }

    /// Removes all sockets.
    pub(crate) fn clear_listen_urls(&mut self) {
        self.listen_client_urls.clear();
        self.listen_client_http_urls.clear();
        self.listen_metrics_urls.clear();
        self.listen_peer_urls.clear();
    }

    /// Returns the maximum size of a request message in bytes.
    pub fn max_message_bytes(&self) -> usize {
        self.node.max_request_bytes + MESSAGE_OVERHEAD_BYTES
    }

    /// Returns the settings for connections of clients.
    pub fn client_transport(&self) -> TransportSettings {
        // The largest number means that there is no limit, as in etcd.
        let max_concurrent_streams = match self.max_concurrent_streams {
            u32::MAX => None,
            max => Some(max),
        };

        let memory = &self.node.memory;
        TransportSettings {
            max_concurrent_streams,
            max_streams: memory.state_bytes / STREAM_BYTES,
            keepalive: self.keepalive,
            max_message_bytes: self.max_message_bytes(),
            buffers: memory.buffers.with_room_for(self.max_message_bytes()),
            slow_call: self.warning_unary_request_duration,
            waiting_calls: &WAITING,
            urgent_calls: URGENT,
            stream_window_bytes: memory.buffers.window_bytes as u32,
        }
    }

    /// Returns the settings for connections of other members.
    pub fn peer_transport(&self) -> TransportSettings {
        TransportSettings {
            max_concurrent_streams: None,
            // Members may ping as often as they like.
            keepalive: Keepalive {
                min_time: Duration::ZERO,
                interval: Some(PEER_PING_INTERVAL),
                timeout: self.node.time_limit(),
            },
            max_message_bytes: self.node.max_message_bytes(),
            waiting_calls: &[],
            urgent_calls: &[],
            stream_window_bytes: self.link_window_bytes() as u32,
            // Peers get a memory budget of their own, so that clients can't cause members to be disconnected.
            buffers: self
                .node
                .memory
                .buffers
                .with_room_for(self.node.max_message_bytes()),
            ..self.client_transport()
        }
    }

    /// Returns a flow control window that is large enough to saturate a link with a long round trip.
    fn link_window_bytes(&self) -> usize {
        self.node
            .memory
            .replication_window_bytes
            .min(MAX_PEER_WINDOW_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_methods_exist() {
        assert_eq!(
            METHODS
                .iter()
                .filter(|method| URGENT.contains(&method.path))
                .count(),
            URGENT.len()
        );
    }
}
