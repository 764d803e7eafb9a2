//! Limits for large reads: the memory of their responses, and the threads on which they run.
//!
//! Medium and large reads have separate threads, so a list of a few hundred kilobytes never waits for one of many megabytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use stentor_proto::EtcdError;

use super::threads::FairThreads;
use crate::environment::Workers;

/// Reads of up to this size are served immediately, on the async thread.
pub const SMALL_BYTES: u64 = 64 << 10;

/// Reads below this size are medium ones.
pub const MEDIUM_BYTES: u64 = 4 << 20;

/// Limits for concurrent reads.
#[derive(Debug)]
pub struct ReadAdmission {
    workers: Workers,
    budget_bytes: usize,
    usage: Arc<Usage>,
    medium: FairThreads,
    large: FairThreads,
}

/// The sum of all shares.
#[derive(Debug, Default)]
struct Usage {
    bytes: AtomicUsize,
    /// True if a share has grown since the last call of [`ReadAdmission::take_lacking_bytes`].
    is_wanted: AtomicBool,
}

impl ReadAdmission {
    /// Creates limits with this much memory for responses.
    pub(crate) fn new(workers: Workers, budget_bytes: usize) -> ReadAdmission {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let medium = FairThreads::new(2 * cores);
        // Writes, leases and smaller reads need the processor too.
        let large = FairThreads::new(cores.div_ceil(2));
        ReadAdmission {
            workers,
            budget_bytes,
            usage: Arc::default(),
            medium,
            large,
        }
    }

    /// Returns an empty share of the memory.
    pub fn share(&self) -> Share {
        Share {
            budget_bytes: self.budget_bytes,
            usage: self.usage.clone(),
            bytes: 0,
        }
    }

    /// Returns the sum of all shares.
    pub fn in_flight_bytes(&self) -> u64 {
        self.usage.bytes.load(Relaxed) as u64
    }

    /// Returns how much memory the responses lack that have asked for some since the last call. Memory is short once
    /// whole responses have used up their part, and half of the part for pieces is gone too.
    pub(super) fn take_lacking_bytes(&self) -> usize {
        if !self.usage.is_wanted.swap(false, Relaxed) {
            return 0;
        }
        let used_bytes = self.usage.bytes.load(Relaxed);
        used_bytes.saturating_sub(self.budget_bytes / 16 * 13)
    }

    /// Returns the number of medium and large reads that are running.
    pub(crate) fn running(&self) -> usize {
        self.medium.running() + self.large.running()
    }

    /// Runs a blocking read of about `bytes` in its turn.
    ///
    /// # Errors
    /// Returns `Stopped` if the member is stopping.
    pub async fn run<T: Send + 'static>(
        &self,
        bytes: u64,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let threads = if bytes < MEDIUM_BYTES {
            &self.medium
        } else {
            &self.large
        };
        threads.run_with_cost(self.workers, bytes, read).await
    }
}

/// The memory of one response; released when dropped. Growing a share never waits or fails, so the holder must stay
/// within the sizes that its methods return.
#[derive(Debug)]
pub struct Share {
    budget_bytes: usize,
    usage: Arc<Usage>,
    bytes: usize,
}

impl Share {
    /// Returns the size up to which a response may stay in memory as a whole. Such a response holds its memory until
    /// the client has read it, so it must leave a quarter of the budget for pieces, and some for others like it.
    pub fn whole_bytes(&self) -> usize {
        self.available().saturating_sub(self.budget_bytes / 4) / 3 * 2
    }

    /// Returns the size of a piece of a larger response. Pieces are small, so that many slow clients fit.
    pub fn piece_bytes(&self) -> usize {
        self.available().saturating_sub(self.budget_bytes / 8) / 16
    }

    /// Returns the memory for the sort order of a range, which is costly to rebuild. Pieces leave an eighth for this.
    pub fn order_bytes(&self) -> usize {
        self.available() / 2
    }

    /// Returns the number of bytes of the budget that other shares don't hold.
    fn available(&self) -> usize {
        (self.budget_bytes + self.bytes).saturating_sub(self.usage.bytes.load(Relaxed))
    }

    /// Changes the number of bytes.
    pub fn set(&mut self, bytes: usize) {
        if bytes > self.bytes {
            self.usage.is_wanted.store(true, Relaxed);
        }
        // A decrease wraps around, and so does the sum.
        self.usage
            .bytes
            .fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}
