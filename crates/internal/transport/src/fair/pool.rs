//! Memory for large messages, which is reserved before they exist.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::sleep;

use super::semaphore::{FairSemaphore, Permits};
use crate::client::WorkAccount;

/// Time after which a transfer that doesn't move is given up, even if nobody waits for its memory.
pub const STALL_TIME: Duration = Duration::from_secs(30);

/// Maximum size of a message that may use the reserve of a pool.
const MEDIUM_BYTES: usize = 4 << 20;

/// Number of seconds for which any client may pause while calls wait for memory.
const PAUSE_SECONDS: usize = 2;

/// Number of bytes in a second that count as progress.
const PROGRESS_BYTES: usize = 4 << 10;

/// Number of bytes that justify one second of a longer pause.
const BYTES_PER_PAUSE: usize = 64 << 10;

/// A client with far more than its share must be fast enough to finish within this many seconds.
const GREEDY_SECONDS: usize = 60;

/// Memory for which calls wait in turn.
///
/// An eighth is a reserve for messages of medium size, of which one address gets at most half. Neither large messages
/// nor a single address can therefore make the ordinary calls of others wait.
#[derive(Clone, Debug)]
pub struct MemoryPool {
    main: FairSemaphore,
    reserve: FairSemaphore,
    main_bytes: usize,
    medium_bytes: usize,
}

impl MemoryPool {
    /// Creates a pool of `bytes`. `taken` returns the bytes that messages keep in memory beyond their reservations.
    pub fn new(bytes: usize, taken: impl Fn() -> usize + Clone + Send + 'static) -> MemoryPool {
        let reserve_bytes = bytes / 8;
        let main_bytes = bytes - reserve_bytes;
        let main = FairSemaphore::with_limits(main_bytes, usize::MAX, Box::new(taken.clone()));
        // So the reserve hardly depends on large messages, and memory exceeds the pool by less than half.
        let excess = move || taken().saturating_sub(main_bytes / 2);
        let reserve = FairSemaphore::with_limits(reserve_bytes, reserve_bytes / 2, Box::new(excess));
        MemoryPool { main, reserve, main_bytes, medium_bytes: MEDIUM_BYTES.min(reserve_bytes / 4) }
    }

    /// Returns whether a message of this size may use the reserve.
    pub fn is_medium(&self, bytes: usize) -> bool {
        bytes <= self.medium_bytes
    }

    /// Returns the number of reserved bytes.
    pub fn in_use(&self) -> usize {
        self.main.in_use() + self.reserve.in_use()
    }

    /// Waits for memory for the current client. A message that exceeds the pool gets all but the reserve. Cancel safe.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        let wanted = bytes.clamp(1, self.main_bytes);
        let permits = tokio::select! {
            biased;
            permits = self.main.acquire(wanted, wanted as u64) => permits,
            permits = self.reserve.acquire(wanted, wanted as u64), if self.is_medium(bytes) => permits,
        };
        Reservation {
            permits,
            limit: if wanted == self.main_bytes { usize::MAX } else { bytes },
            moved: Arc::default(),
            progress: WorkAccount::progress(),
        }
    }
}

/// Memory for one message; released when dropped.
#[derive(Debug)]
pub struct Reservation {
    permits: Permits,
    limit: usize,
    /// Bytes that were transferred since the last check.
    moved: Arc<AtomicUsize>,
    /// Progress of the whole connection, whose messages may take turns on a slow link.
    progress: Arc<AtomicUsize>,
}

impl Reservation {
    /// Returns the maximum size of the message in bytes. There is none for one that has the pool to itself.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Releases what a message of `bytes` doesn't need.
    pub fn shrink_to(&mut self, bytes: usize) {
        // Taken bytes count only while something is reserved.
        self.permits.shrink_to(bytes.max(1));
    }

    /// Records that the client has sent or received more bytes of the message.
    pub fn advance(&self, bytes: usize) {
        self.moved.fetch_add(bytes, Relaxed);
        self.progress.fetch_add(bytes, Relaxed);
    }

    /// Returns a future that ends when the transfer of a message of `length` bytes must be given up:
    ///
    /// - it hasn't moved for [`STALL_TIME`], or
    /// - calls are waiting, and no transfer of its connection is moving, or
    /// - its client holds far more than its share while others wait, and won't finish soon.
    ///
    /// Buffers on the way make a steady client look like one that pauses after each burst. So a burst justifies a pause,
    /// of up to `max_pause`.
    pub fn forfeited(&self, length: usize, max_pause: Duration) -> impl Future<Output = ()> + use<> {
        let inspect = self.permits.inspector(length);
        let moved = self.moved.clone();
        let progress = self.progress.clone();
        let mut before = progress.load(Relaxed);
        let max_pause = PAUSE_SECONDS.max(max_pause.as_secs() as usize);
        async move {
            // Counts checks instead of time, so that a pause of the server isn't blamed on its clients.
            let mut still = 0;
            let mut slow = 0;
            let mut patience = PAUSE_SECONDS;
            while still < STALL_TIME.as_secs() {
                sleep(Duration::from_secs(1)).await;
                let client = inspect();
                let burst = progress.load(Relaxed).wrapping_sub(before);
                before = before.wrapping_add(burst);
                still = if moved.swap(0, Relaxed) == 0 { still + 1 } else { 0 };
                slow = if burst < client.held / GREEDY_SECONDS { slow + 1 } else { 0 };
                patience = patience.saturating_sub(1);
                if burst >= PROGRESS_BYTES {
                    patience = patience.max(burst / BYTES_PER_PAUSE).clamp(PAUSE_SECONDS, max_pause);
                }
                if client.is_awaited && patience == 0 || client.is_greedy && slow >= PAUSE_SECONDS {
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::Instant;

    use super::*;
    use crate::ClientId;

    const MIB: usize = 1 << 20;

    async fn reserve(pool: &MemoryPool, (host, connection): (u8, u64), bytes: usize) -> Reservation {
        WorkAccount::scope(ClientId::new(([10, 0, 0, host], 1).into(), connection), pool.reserve(bytes)).await
    }

    #[test]
    fn medium_messages_use_the_whole_pool_but_leave_room_for_other_addresses() {
        let pool = MemoryPool::new(64 * MIB, || 0);
        let held: Vec<_> = (0..).map_while(|n| reserve(&pool, (1, n), MIB).now_or_never()).collect();
        assert_eq!(held.len(), 60);
        assert!(reserve(&pool, (2, 99), 3 * MIB).now_or_never().is_none());
        assert!(reserve(&pool, (2, 99), 2 * MIB).now_or_never().is_some());
        drop(held);
        assert_eq!(pool.in_use(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_stalled_and_greedy_clients_forfeit_their_memory() {
        // Size of the message, bytes of each burst, seconds between them, the waiter, and seconds until the end.
        for (length, burst, pause, waiter, expected) in [
            (MIB, 0, 1, None, Some(30)),
            (MIB, 1, 20, None, None),
            (MIB, 0, 1, Some((1, 1)), Some(2)),
            (MIB, 1, 1, Some((2, 2)), Some(2)),
            (MIB, 10_000, 1, Some((2, 2)), None),
            (20 * MIB, MIB, 10, Some((2, 2)), None),
            (100 * MIB, MIB, 1, Some((1, 1)), None),
            (100 * MIB, MIB, 1, Some((1, 2)), Some(2)),
            (100 * MIB, MIB, 1, Some((2, 2)), Some(2)),
            (100 * MIB, 2 * MIB, 1, Some((2, 2)), None),
        ] {
            let pool = MemoryPool::new(512 * MIB, || 0);
            let held = reserve(&pool, (1, 1), length).await;
            let begun = Instant::now();
            let transfer = async {
                sleep(Duration::from_millis(500)).await;
                for _ in 0..40 / pause {
                    held.advance(burst);
                    sleep(Duration::from_secs(pause)).await;
                }
            };
            let ended = tokio::select! {
                () = held.forfeited(length, STALL_TIME) => Some(begun.elapsed().as_secs()),
                () = transfer => None,
                _ = reserve(&pool, waiter.unwrap_or_default(), usize::MAX), if waiter.is_some() => unreachable!(),
            };
            assert_eq!(ended, expected, "{length} bytes, {burst} every {pause} s, while {waiter:?} waits");
        }
    }
}
