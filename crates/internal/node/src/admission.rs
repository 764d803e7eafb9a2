//! Admission control for reads: limits the memory of answers in flight and the number of concurrent reads.
//!
//! An answer stays in memory until the client has received it. Small reads are served immediately. Others first wait
//! for a share of the memory budget, then for a thread, in queues that are fair between clients and bounded in
//! length and time (`semaphore.rs`). Medium and large reads have separate budgets and threads, so a list of a few
//! hundred kilobytes never waits for one of many megabytes.
//!
//! Answers share the pairs that are in the cache of lists (docs/design/decisions/0014), and these bytes are not counted: 100
//! clients that list the same range at the same time need its size only once. If the cache evicts such bytes while
//! answers refer to them, they are taken from the budget until the last of these answers has been sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stentor_mvcc::EvictedBytes;
use stentor_proto::EtcdError;

use crate::environment::Workers;
use crate::semaphore::{FairSemaphore, Permits};

/// Reads of up to this size are served immediately, on the async thread.
pub const SMALL_BYTES: u64 = 64 << 10;

/// Maximum size of a medium read; larger ones are large reads. The limit is lower if the budget is small: see
/// [`MEDIUM_READS`].
const MEDIUM_BYTES: u64 = 4 << 20;

/// Divisor of the budget that gives the part reserved for medium reads.
const MEDIUM_SHARE: u64 = 8;

/// Minimum number of medium reads that fit into their part of the budget.
const MEDIUM_READS: u64 = 4;

/// Granularity of the budget.
const UNIT_BYTES: u64 = 4 << 10;

/// Concurrent medium reads per core.
const MEDIUM_READERS_PER_CORE: usize = 2;

/// Limits for concurrent reads.
#[derive(Clone, Debug)]
pub struct ReadAdmission {
    workers: Workers,
    budget_bytes: u64,
    medium_bytes: u64,
    medium: Lane,
    large: Lane,
    evicted: EvictedBytes,
}

/// Limits for reads of one size class.
#[derive(Clone, Debug)]
struct Lane {
    units: FairSemaphore,
    /// Total number of units.
    most: usize,
    readers: FairSemaphore,
}

/// A share of the memory budget; released when dropped.
#[derive(Debug)]
pub struct Admitted {
    bytes: u64,
    units: Option<Permits>,
}

impl Admitted {
    /// Returns the maximum size of the answer. There is none for a read that holds the whole budget for large reads, so
    /// that answers larger than the budget can be served, one at a time.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Releases what an answer with `bytes` own bytes doesn't need.
    pub fn shrink_to(&mut self, bytes: u64) {
        let Some(units) = &mut self.units else { return };
        // Keeps at least one unit, since evicted bytes are ignored while no answer is in flight.
        units.shrink_to(units_of(bytes).max(1));
        self.bytes = self.bytes.min(bytes);
    }

    /// Returns whether other reads are waiting for the part of the budget that this share belongs to.
    pub fn is_awaited(&self) -> bool {
        self.units.as_ref().is_some_and(Permits::are_awaited)
    }

    /// Returns whether it holds any of the budget. Small reads don't.
    pub fn is_share(&self) -> bool {
        self.units.is_some()
    }
}

/// Sets the cancellation flag of a read when dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Converts bytes into units, rounding up.
fn units_of(bytes: u64) -> usize {
    usize::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(usize::MAX)
}

impl Lane {
    /// Creates the limits of a size class. `evicted` counts towards its budget beyond the first `spared` bytes.
    fn new(bytes: u64, readers: usize, time_limit: Duration, evicted: &EvictedBytes, spared: u64) -> Lane {
        let most = units_of(bytes).max(1);
        let evicted = evicted.clone();
        let taken = move || units_of((evicted.get() as u64).saturating_sub(spared));
        let units = FairSemaphore::with_taken(most, time_limit, taken);
        Lane { units, most, readers: FairSemaphore::new(readers, time_limit) }
    }
}

impl ReadAdmission {
    /// Creates a budget of `bytes` for answers in flight, which includes the store's `evicted` bytes. Reads wait for at
    /// most `time_limit`, and run on `workers`.
    pub fn new(workers: Workers, bytes: u64, time_limit: Duration, evicted: &EvictedBytes) -> ReadAdmission {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let for_medium = bytes / MEDIUM_SHARE;
        let for_large = bytes - for_medium;
        ReadAdmission {
            workers,
            budget_bytes: bytes,
            medium_bytes: MEDIUM_BYTES.min(for_medium / MEDIUM_READS),
            // Medium reads wait for evicted bytes only if these exceed half of the budget for large reads. So they hardly
            // depend on large ones, and memory exceeds the budget by less than half.
            medium: Lane::new(for_medium, cores * MEDIUM_READERS_PER_CORE, time_limit, evicted, for_large / 2),
            // Writes, leases and smaller reads need the processor too.
            large: Lane::new(for_large, cores.div_ceil(2), time_limit, evicted, 0),
            evicted: evicted.clone(),
        }
    }

    /// Returns the size of the memory budget.
    pub fn budget_bytes(&self) -> u64 {
        self.budget_bytes
    }

    fn lane(&self, bytes: u64) -> &Lane {
        if bytes <= self.medium_bytes { &self.medium } else { &self.large }
    }

    /// Waits for a share of the memory budget for an answer of about `bytes`. An answer larger than the budget gets the
    /// whole budget for large reads.
    ///
    /// # Errors
    /// Returns `RequestTooManyRequests` if too many reads are waiting, and `Timeout` if there is no room in time.
    pub async fn admit(&self, bytes: u64) -> Result<Admitted, EtcdError> {
        if bytes <= SMALL_BYTES {
            return Ok(Admitted { bytes: SMALL_BYTES, units: None });
        }
        let lane = self.lane(bytes);
        let units = units_of(bytes).min(lane.most);
        let bytes = if units == lane.most { u64::MAX } else { units as u64 * UNIT_BYTES };
        Ok(Admitted { bytes, units: Some(lane.units.acquire(units).await?) })
    }

    /// Returns the memory held by answers in flight.
    pub fn in_flight_bytes(&self) -> u64 {
        (self.medium.units.in_use() + self.large.units.in_use()) as u64 * UNIT_BYTES + self.evicted.get() as u64
    }

    /// Returns the number of medium and large reads that are running.
    pub(crate) fn running(&self) -> usize {
        self.medium.readers.in_use() + self.large.readers.in_use()
    }

    /// Runs a blocking read of about `bytes`. The flag passed to `read` is set when the caller goes away.
    ///
    /// # Errors
    /// Returns the errors of [`ReadAdmission::admit`], and `Stopped` if the member is stopping.
    pub async fn run<T: Send + 'static>(
        &self,
        bytes: u64,
        read: impl FnOnce(&AtomicBool) -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let cancelled = Arc::new(AtomicBool::new(false));
        let _cancel = CancelOnDrop(cancelled.clone());
        self.lane(bytes).readers.run_with_cost(self.workers, bytes, move || read(&cancelled)).await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::sync::mpsc;
    use tokio::time::Instant;

    use super::*;
    use crate::semaphore::MAX_WAITING;

    const LIMIT: Duration = Duration::from_secs(7);
    const BUDGET: u64 = 64 << 20;
    const LARGE: u64 = MEDIUM_BYTES + 1;

    #[tokio::test(start_paused = true)]
    async fn large_reads_wait_for_memory_with_a_timeout() {
        let reads = ReadAdmission::new(Workers::Tasks, BUDGET, LIMIT, &EvictedBytes::default());
        let held = reads.admit(BUDGET).await.unwrap();
        let begun = Instant::now();
        assert!(reads.admit(SMALL_BYTES).await.is_ok());
        assert_eq!(reads.admit(LARGE).await.unwrap_err(), EtcdError::Timeout);
        assert_eq!(begun.elapsed(), LIMIT);
        drop(held);
        assert!(reads.admit(BUDGET).await.is_ok());
        assert_eq!(reads.in_flight_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn medium_reads_do_not_wait_for_large_ones() {
        let reads = ReadAdmission::new(Workers::Tasks, BUDGET, LIMIT, &EvictedBytes::default());
        let _all_memory = reads.admit(BUDGET).await.unwrap();
        let all_threads = std::thread::available_parallelism().unwrap().get().div_ceil(2);
        let _all_threads = reads.large.readers.acquire(all_threads).await.unwrap();
        let begun = Instant::now();
        let admitted = reads.admit(200 << 10).await.unwrap();
        assert_eq!(reads.run(admitted.bytes(), |_| 1).await, Ok(1));
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_waiting_reads_is_bounded() {
        let reads = ReadAdmission::new(Workers::Tasks, BUDGET, LIMIT, &EvictedBytes::default());
        let _held = reads.admit(BUDGET).await.unwrap();
        let mut waiting = Box::pin(join_all((0..MAX_WAITING).map(|_| reads.admit(BUDGET))));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(reads.admit(BUDGET).await.unwrap_err(), EtcdError::RequestTooManyRequests);
        assert!(reads.admit(SMALL_BYTES).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn admitted_reads_time_out_waiting_for_a_thread() {
        let reads = ReadAdmission::new(Workers::Tasks, BUDGET, LIMIT, &EvictedBytes::default());
        let all_threads = std::thread::available_parallelism().unwrap().get().div_ceil(2);
        let _held = reads.large.readers.acquire(all_threads).await.unwrap();
        assert_eq!(reads.run(LARGE, |_| 1).await, Err(EtcdError::Timeout));
    }

    #[tokio::test]
    async fn a_read_is_cancelled_when_its_caller_goes() {
        let reads = ReadAdmission::new(Workers::Threads, BUDGET, LIMIT, &EvictedBytes::default());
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
            _ = reads.run(LARGE, endless) => panic!("nobody cancelled it"),
            _ = has_begun.recv() => {}
        }
        assert_eq!(has_ended.recv().await, Some(()));
    }
}
