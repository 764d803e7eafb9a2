//! Admission control for reads: limits the memory of answers in flight and the number of concurrent reads.
//!
//! An answer stays in memory until the client has received it. Small reads are served immediately. Others first wait
//! in turn for memory, then for a thread. Medium and large reads have separate threads, so a list of a few hundred
//! kilobytes never waits for one of many megabytes.
//!
//! Answers share the pairs that are in the cache of lists (docs/design/decisions/0014), and these bytes are not counted: 100
//! clients that list the same range at the same time need its size only once. If the cache evicts such bytes while
//! answers refer to them, they are taken from the budget until the last of these answers has been sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use stentor_mvcc::EvictedBytes;
use stentor_proto::EtcdError;
use stentor_transport::{MemoryPool, Reservation};

use crate::environment::Workers;
use crate::threads::FairThreads;

/// Reads of up to this size are served immediately, on the async thread.
pub const SMALL_BYTES: u64 = 64 << 10;

/// Concurrent medium reads per core.
const MEDIUM_READERS_PER_CORE: usize = 2;

/// Limits for concurrent reads.
#[derive(Clone, Debug)]
pub struct ReadAdmission {
    workers: Workers,
    budget_bytes: u64,
    memory: MemoryPool,
    medium: FairThreads,
    large: FairThreads,
    evicted: EvictedBytes,
}

fn saturated(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

impl ReadAdmission {
    /// Creates a budget of `bytes` for answers in flight, which includes the store's `evicted` bytes.
    pub fn new(workers: Workers, bytes: u64, evicted: &EvictedBytes) -> ReadAdmission {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let taken = evicted.clone();
        ReadAdmission {
            workers,
            budget_bytes: bytes,
            memory: MemoryPool::new(saturated(bytes), move || taken.get()),
            medium: FairThreads::new(cores * MEDIUM_READERS_PER_CORE),
            // Writes, leases and smaller reads need the processor too.
            large: FairThreads::new(cores.div_ceil(2)),
            evicted: evicted.clone(),
        }
    }

    /// Returns the size of the memory budget.
    pub fn budget_bytes(&self) -> u64 {
        self.budget_bytes
    }

    /// Waits for the memory of an answer of about `bytes`; see [`MemoryPool::reserve`]. Cancel safe.
    pub fn admit(&self, bytes: u64) -> BoxFuture<'_, Reservation> {
        Box::pin(self.memory.reserve(saturated(bytes)))
    }

    /// Returns the memory held by answers in flight.
    pub fn in_flight_bytes(&self) -> u64 {
        (self.memory.in_use() + self.evicted.get()) as u64
    }

    /// Returns the number of medium and large reads that are running.
    pub(crate) fn running(&self) -> usize {
        self.medium.running() + self.large.running()
    }

    /// Runs a blocking read of about `bytes`. The flag passed to `read` is set when the caller goes away.
    ///
    /// # Errors
    /// Returns `Stopped` if the member is stopping.
    pub async fn run<T: Send + 'static>(
        &self,
        bytes: u64,
        read: impl FnOnce(&AtomicBool) -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let cancelled = Arc::new(AtomicBool::new(false));
        let _cancel = scopeguard::guard(cancelled.clone(), |cancelled| cancelled.store(true, Ordering::Relaxed));
        let threads = if self.memory.is_medium(saturated(bytes)) { &self.medium } else { &self.large };
        threads.run_with_cost(self.workers, bytes, move || read(&cancelled)).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_read_is_cancelled_when_its_caller_goes() {
        let reads = ReadAdmission::new(Workers::Threads, 64 << 20, &EvictedBytes::default());
        let (ended, mut has_ended) = mpsc::unbounded_channel();
        let (begun, mut has_begun) = mpsc::unbounded_channel();
        let endless = move |cancelled: &AtomicBool| {
            begun.send(()).unwrap();
            while !cancelled.load(Ordering::Relaxed) {
                std::thread::yield_now();
            }
            ended.send(()).unwrap();
        };
        tokio::select! {
            _ = reads.run(8 << 20, endless) => panic!("nobody cancelled it"),
            () = async {
                has_begun.recv().await;
                assert_eq!(reads.run(200 << 10, |_| 1).await, Ok(1), "medium reads have threads of their own");
            } => {}
        }
        assert_eq!(has_ended.recv().await, Some(()));
    }
}
