//! Settings of the member, derived from the configuration.

use stentor_watch::HubOptions;

use super::Config;

/// Size of each of the watchers' caches if the store is in memory, where reading history is cheap.
const WATCH_CACHE_BYTES_IN_MEMORY: usize = 4 << 20;

impl Config {
    /// Returns the settings of watchers.
    pub(crate) fn hub(&self) -> HubOptions {
        let bytes = WATCH_CACHE_BYTES_IN_MEMORY;
        let options = HubOptions { compacted_start: self.compacted_start, ..HubOptions::default() };
        match self.node.is_in_memory {
            true => HubOptions { recent_bytes: bytes, cache_bytes: bytes, ..options },
            false => options,
        }
    }

    /// Gives up the data directory.
    pub(super) fn keep_in_memory(&mut self) {
        self.data_dir.clear();
        self.node.is_in_memory = true;
    }
}
