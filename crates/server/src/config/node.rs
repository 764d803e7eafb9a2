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
        let unit = self.node.memory.unit_bytes;
        HubOptions {
            recent_bytes: unit,
            cache_bytes: unit / 2 * 3,
            remote_bytes: self.node.memory.read_bytes,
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

        // Reading the store is cheap, so caches would only hold second copies.
        self.node.memory.unit_bytes /= 2;
        self.node.memory.cache_bytes /= 16;

        // The files of tombstones are in memory too.
        self.node.kept_tombstone_bytes = stentor_mvcc::Options::in_memory().kept_tombstone_bytes;
    }
}
