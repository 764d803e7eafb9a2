//! Settings of the member, derived from the configuration.

use stentor_transport::Url;
use stentor_watch::engine::HubOptions;

use super::Config;

impl Config {
    /// Returns the peer URLs of all members in `--initial-cluster`, including this one.
    pub(crate) fn initial_peer_urls(&self) -> impl Iterator<Item = &Url> {
        self.node.initial_cluster.values().flatten()
    }

    /// Returns the settings of watchers.
    pub(crate) fn hub(&self) -> HubOptions {
        let memory = &self.node.memory;
        HubOptions {
            recent_bytes: memory.recent_events_bytes,
            cache_bytes: memory.event_cache_bytes,
            watcher_bytes: memory.state_bytes,
            remote_bytes: memory.reads.total_bytes,
            compacted_start: self.compacted_start,
            ..HubOptions::default()
        }
    }

    /// Keeps the data in memory instead of the data directory. Has no effect if the data is in memory already.
    pub(super) fn keep_in_memory(&mut self) {
        if self.node.is_in_memory {
            return;
        }

        self.data_dir.clear();
        self.node.is_in_memory = true;
        self.node.memory = self.node.memory.for_store_in_memory();

        // The files of tombstones are in memory too.
        self.node.kept_tombstone_bytes = stentor_mvcc::Options::in_memory().kept_tombstone_bytes;
    }
}
