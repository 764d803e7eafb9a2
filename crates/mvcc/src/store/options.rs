use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::check;
use crate::engine::Durability;

/// Settings of a store. Start from the defaults, and change the fields that you need:
///
/// ```
/// let mut options = stentor_mvcc::Options::default();
/// options.cache_bytes = 8 << 20;
/// ```
///
/// Later versions may add settings, so a struct expression is not allowed:
///
/// ```compile_fail,E0639
/// let options = stentor_mvcc::Options { cache_bytes: 8 << 20, ..Default::default() };
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct Options {
    /// Determines whether the store or an external log makes writes durable.
    pub durability: Durability,
    /// Clock for writes through [`Store::put`](crate::Store::put) and similar methods, in milliseconds since the Unix
    /// epoch. Entries of a log contain their own time.
    pub wall_clock: fn() -> u64,
    /// Maximum number of compares, and of operations per branch, for [`Store::txn`](crate::Store::txn).
    pub max_txn_ops: usize,
    /// Maximum size in bytes of the cache for key-value pairs that are read repeatedly. Default: 64 MiB.
    pub cache_bytes: usize,
    /// Approximate memory in bytes for the tombstones of a group. The tombstones of larger deletes go straight to the
    /// engine, and observers get a [partial](crate::Commit::large_deletes) commit. A group that writes more than this
    /// is written in several batches. Default: 8 MiB, about 50,000 short keys.
    pub tombstone_bytes: usize,
    /// Maximum size in bytes of the tombstones that compaction keeps on disk, each counted as its key and 8 bytes. Beyond
    /// it, up to a quarter ages out at a time, oldest first, which shortens the store's [reach](crate::View::reach).
    /// Default: 192 MiB, which holds over two million keys of 60 bytes.
    pub kept_tombstone_bytes: usize,
    /// Called repeatedly while a large store opens. Once it returns true, opening fails with
    /// [`EtcdError::Stopped`](stentor_proto::EtcdError::Stopped). Default: always false.
    pub is_stopping: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Options {
    /// Returns the defaults for an [engine in memory](crate::engine::memory), which keep only 4 MiB of tombstones.
    pub fn in_memory() -> Options {
        Options {
            kept_tombstone_bytes: 4 << 20,
            ..Options::default()
        }
    }
}

impl Default for Options {
    /// Returns options with durable writes and the system clock.
    fn default() -> Options {
        Options {
            durability: Durability::Synced,
            wall_clock: system_time_unix_ms,
            max_txn_ops: check::MAX_TXN_OPS,
            cache_bytes: 64 << 20,
            tombstone_bytes: 8 << 20,
            kept_tombstone_bytes: 192 << 20,
            is_stopping: Arc::new(|| false),
        }
    }
}

fn system_time_unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(0, |time| time.as_millis() as u64)
}
