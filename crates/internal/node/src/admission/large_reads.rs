//! Limits for large reads: the memory of their responses, and the threads on which they run.
//!
//! Medium and large reads have separate threads, so a list of a few hundred kilobytes never waits for one of many megabytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use stentor_conventions::memory::ReadSizes;
use stentor_mvcc::internal::work;
use stentor_proto::EtcdError;

use super::threads::FairThreads;
use crate::environment::Workers;

/// Reads of up to this size are served immediately, on the async thread.
pub const SMALL_BYTES: u64 = 64 << 10;

/// Reads below this size are medium ones.
pub const MEDIUM_BYTES: u64 = 4 << 20;
const _: () = assert!(SMALL_BYTES < MEDIUM_BYTES);

/// Limits for concurrent reads.
#[derive(Debug)]
pub struct ReadAdmission {
    workers: Workers,
    sizes: ReadSizes,
    usage: Arc<ReadMemoryUsage>,
    medium: FairThreads,
    large: FairThreads,
}

/// The sum of all shares. A *share* is the memory that one [`ResponseMemory`] accounts for.
#[derive(Debug, Default)]
struct ReadMemoryUsage {
    bytes: AtomicUsize,
    /// True if a share has grown since the last call of [`ReadAdmission::take_lacking_bytes`].
    has_grown: AtomicBool,
}

impl ReadAdmission {
    /// Creates limits with this much memory for responses.
    pub(crate) fn new(workers: Workers, sizes: ReadSizes) -> ReadAdmission {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let medium = FairThreads::new(2 * cores);
        // Writes, leases and smaller reads need the processor too.
        let large = FairThreads::new(cores.div_ceil(2));

        ReadAdmission {
            workers,
            sizes,
            usage: Arc::default(),
            medium,
            large,
        }
    }

    /// Returns an empty share of the memory.
    pub fn share(&self) -> ResponseMemory {
        ResponseMemory {
            sizes: self.sizes,
            usage: self.usage.clone(),
            bytes: 0,
        }
    }

    /// Returns the sum of all shares.
    pub fn in_flight_bytes(&self) -> u64 {
        self.usage.bytes.load(Relaxed) as u64
    }

    /// Returns how many bytes must be freed, or 0 if no share has grown since the last call.
    pub(super) fn take_lacking_bytes(&self) -> usize {
        if !self.usage.has_grown.swap(false, Relaxed) {
            return 0;
        }

        let used_bytes = self.usage.bytes.load(Relaxed);
        used_bytes.saturating_sub(self.sizes.eviction_bytes)
    }

    /// Returns the number of medium and large reads that are running.
    pub(crate) fn running(&self) -> usize {
        self.medium.running() + self.large.running()
    }

    /// Runs a blocking read of about `bytes` once a thread for its size is free. The read ends early if this future is
    /// dropped.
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

        // This future holds the only strong reference, so the read can tell that it was dropped.
        let waiting = Arc::new(());
        let caller = Arc::downgrade(&waiting);
        let read = move || work::on_behalf_of(caller, read);
        threads.run_with_cost(self.workers, bytes, read).await
    }
}

/// The memory of one response; released when dropped. Growing a share never waits or fails, so the holder must stay
/// within the sizes that its methods return.
#[derive(Debug)]
pub struct ResponseMemory {
    sizes: ReadSizes,
    usage: Arc<ReadMemoryUsage>,
    bytes: usize,
}

impl ResponseMemory {
    /// Returns the size up to which a response may stay in memory as a whole, until the client has read it.
    /// It leaves a third of what is free for other whole responses.
    pub fn whole_bytes(&self) -> usize {
        self.free_within(self.sizes.whole_bytes) / 3 * 2
    }

    /// Returns the size of a piece of a larger response. Pieces are small, so that many slow clients fit.
    pub fn piece_bytes(&self) -> usize {
        self.free_within(self.sizes.whole_and_pieces_bytes) / 16
    }

    /// Returns the size up to which the sort order of a range may be kept, which is costly to rebuild.
    pub fn order_bytes(&self) -> usize {
        self.free_within(self.sizes.total_bytes) / 2
    }

    /// Returns the number of bytes below `limit_bytes` that other shares don't hold.
    fn free_within(&self, limit_bytes: usize) -> usize {
        (limit_bytes + self.bytes).saturating_sub(self.usage.bytes.load(Relaxed))
    }

    /// Changes the number of bytes.
    pub fn set(&mut self, bytes: usize) {
        if bytes > self.bytes {
            self.usage.has_grown.store(true, Relaxed);
        }

        // Adding the wrapped difference handles an increase and a decrease in one atomic operation.
        self.usage
            .bytes
            .fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for ResponseMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}
