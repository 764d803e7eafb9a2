//! Settings of the member, derived from the configuration.

use stentor_node::Settings;
use stentor_watch::HubOptions;

use super::Config;

/// Size of each of the watchers' caches if the store is in memory, where reading history is cheap.
const WATCH_CACHE_BYTES_IN_MEMORY: usize = 4 << 20;

impl Config {
    /// Returns the memory limits of watchers.
    pub(crate) fn hub(&self) -> HubOptions {
        let bytes = WATCH_CACHE_BYTES_IN_MEMORY;
        match self.is_in_memory() {
            true => HubOptions { recent_bytes: bytes, cache_bytes: bytes, ..HubOptions::default() },
            false => HubOptions::default(),
        }
    }

    /// Returns whether the member has no data directory.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.data_dir.as_os_str().is_empty()
    }

    /// Returns the settings of the member.
    pub fn node(&self) -> Settings {
        Settings {
            name: self.name.clone(),
            advertise_client_urls: self.advertise_client_urls.clone(),
            initial_advertise_peer_urls: self.initial_advertise_peer_urls.clone(),
            initial_cluster: self.initial_cluster.clone(),
            initial_cluster_token: self.initial_cluster_token.clone(),
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            force_new_cluster: self.force_new_cluster,
            supported_version: self.supported_version,
            strict_reconfig_check: self.strict_reconfig_check,
            max_learners: self.max_learners,
            election_timeout: self.election_timeout,
            heartbeat_interval: self.heartbeat_interval,
            snapshot_count: self.snapshot_count,
            snapshot_catchup_entries: self.snapshot_catchup_entries,
            keeps_log: self.keeps_log,
            is_in_memory: self.is_in_memory(),
            quota: self.quota,
            max_txn_ops: self.max_txn_ops,
            max_request_bytes: self.max_request_bytes,
            max_answer_bytes: self.max_answer_bytes,
            cache_bytes: self.cache_bytes,
            auto_compaction: self.auto_compaction,
            history_retention: self.history_retention,
            records_users: self.records_users || self.audit.is_some(),
            compaction_batch_limit: self.compaction_batch_limit,
            compaction_sleep_interval: self.compaction_sleep_interval,
            corruption_checks: self.corruption_checks,
            lease_checkpoints: self.lease_checkpoints,
            tokens: self.tokens.clone(),
            bcrypt_cost: self.bcrypt_cost,
            warning_apply_duration: self.warning_apply_duration,
            unsafe_no_fsync: self.unsafe_no_fsync,
        }
    }
}
