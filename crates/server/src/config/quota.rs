//! Warnings about a quota that doesn't protect the machine.

use stentor_node::Quota;
use tracing::warn;

use super::{Config, memory};
use crate::os::files;

/// Ratio of stored data to memory, assuming pairs of about 400 bytes, and 100 bytes of memory for each key.
const BYTES_PER_MEMORY: u64 = 4;

impl Config {
    /// Warns if the disk or the memory may run out before the quota is reached. `used_bytes` is the current usage.
    pub(crate) fn warn_about_quota(&self, used_bytes: u64) {
        // The quota doesn't apply to a relay, which copies whatever its source has.
        if self.relay.is_some() {
            return;
        }
        let Quota::Bytes(quota_bytes) = self.node.quota else {
            return;
        };
        let Some(free_bytes) = self.member_dir().as_deref().and_then(files::free_bytes) else {
            return;
        };

        if free_bytes < quota_bytes.saturating_sub(used_bytes) {
            warn!(
                quota_bytes,
                used_bytes,
                free_bytes,
                "the disk may be full before the quota: enlarge it, or set --quota-backend-bytes to a third of it, \
                 but above used_bytes"
            );
        }

        if let Some(memory_bytes) = memory::available_bytes()
            && memory_bytes < quota_bytes / BYTES_PER_MEMORY
        {
            warn!(
                quota_bytes,
                used_bytes,
                memory_bytes,
                "the memory may be full before the quota, since each key takes about 100 bytes: unless values are \
                 large, add memory or lower --quota-backend-bytes, but keep it above used_bytes"
            );
        }
    }
}
