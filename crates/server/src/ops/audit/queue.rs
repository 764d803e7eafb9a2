//! The queue between the calls and the thread that writes the log.
//!
//! The queue has a memory budget. A call reserves room in it before it is served, and the thread releases the room once
//! it has formatted the entry. A client may hold only as much as remains free for the others, so the client that holds
//! the most is the first to wait.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use stentor_transport::Ledger;
use tokio::sync::{Notify, oneshot};

use super::entry::AuditEntry;
use super::summary::{CallTally, FloodSummary};

/// Memory budget for all entries, in bytes.
const BUDGET_BYTES: usize = 64 << 20;

/// Part of the budget that only light connections may use.
const SPARE_BYTES: usize = 16 << 20;

/// A connection is light if its entries take at most this many bytes.
const LIGHT_CONNECTION_BYTES: usize = 64 << 10;
const _: () = assert!(LIGHT_CONNECTION_BYTES <= SPARE_BYTES && SPARE_BYTES < BUDGET_BYTES);

/// Time to collect further entries after the first one. The thread is then woken at most a hundred times per second,
/// and writes many lines at once. It doesn't apply while a call waits for its line.
const COLLECT_TIME: Duration = Duration::from_millis(10);

/// Interval at which the file is tried again after an error, and at which waiting calls check the disk.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(1);

/// A queue of entries for the writer thread, which takes all of them at once. `summary` and `state` are never locked
/// together.
#[derive(Debug, Default)]
pub(super) struct AuditQueue {
    /// True if no entry may be dropped.
    pub(super) is_required: bool,
    /// Time without progress after which calls no longer wait for the disk.
    stuck_time: Duration,
    pub(super) summary: Mutex<FloodSummary>,
    /// Number of dropped entries.
    dropped: Counter,
    state: Mutex<AuditBacklog>,
    /// Wakes the thread.
    changed: Condvar,
    /// Wakes the calls that wait for room.
    released: Notify,
}

/// The queued entries, and the state that decides whether more may be queued.
#[derive(Debug, Default)]
struct AuditBacklog {
    waiting: AuditBatch,
    /// Reserved bytes, by connection and by address.
    held: Ledger,
    disk: DiskActivity,
    /// True if the thread waits for an entry, so that it has to be woken.
    is_idle: bool,
    is_closed: bool,
}

/// The work that the thread takes from the queue at once.
#[derive(Debug, Default)]
pub(super) struct AuditBatch {
    #[expect(
        clippy::vec_box,
        reason = "a growing vector moves its items while the queue is locked"
    )]
    pub(super) entries: Vec<Box<AuditEntry>>,
    pub(super) dropped: Option<CallTally>,
    /// True if the file should be opened again.
    pub(super) reopen: bool,
    /// Calls that wait until these entries and all earlier ones are on disk. Dropping a sender signals a failure.
    pub(super) waiters: Vec<oneshot::Sender<()>>,
}

/// When to write again after an error.
pub(super) enum NextAttempt {
    Now,
    AfterReopening,
    /// The queue is closed.
    Never,
}

/// The state of the disk, as seen by the writing thread.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskActivity {
    /// When the thread started to wait for the disk; `None` if it isn't waiting. Time spent decoding doesn't count,
    /// because clients control how long that takes.
    pub(super) busy_since: Option<Instant>,
    /// True if the last attempt to write has failed.
    pub(super) has_failed: bool,
}

impl DiskActivity {
    pub(super) fn is_busy_for(self, time: Duration) -> bool {
        self.busy_since.is_some_and(|since| since.elapsed() >= time)
    }
}

impl AuditBacklog {
    /// Returns whether the entry fits. The free budget must cover what the entry's connection would hold plus what its
    /// address holds, so that no client can take the whole budget.
    fn has_room(&self, entry: &AuditEntry) -> bool {
        let address_bytes = self.held.of_address(entry.client.address());
        // Cap the entry's size, so that it can fit even if --max-request-bytes was raised.
        let connection_bytes =
            self.held.of_connection(entry.client) + entry.memory_bytes().min(SPARE_BYTES);

        let budget_bytes = if connection_bytes <= LIGHT_CONNECTION_BYTES {
            BUDGET_BYTES
        } else {
            BUDGET_BYTES - SPARE_BYTES
        };
        connection_bytes + address_bytes + self.held.total() <= budget_bytes
    }

    /// Charges the entry's memory to its client.
    fn hold(&mut self, entry: &mut AuditEntry) {
        entry.reserved_bytes = entry.memory_bytes();
        self.held
            .update(entry.client, |held, ()| held + entry.reserved_bytes);
    }

    /// Returns whether a call or a shutdown is waiting for the writer.
    fn is_urgent(&self) -> bool {
        self.is_closed || !self.waiting.waiters.is_empty()
    }

    /// Returns whether waiting for the thread is pointless, because the queue is closed or the disk has hung for
    /// `time`.
    fn is_stuck(&self, time: Duration) -> bool {
        self.is_closed || self.disk.is_busy_for(time)
    }
}

impl AuditQueue {
    /// Creates an empty queue. `dropped` counts the entries that are lost.
    pub(super) fn new(is_required: bool, stuck_time: Duration, dropped: Counter) -> AuditQueue {
        AuditQueue {
            is_required,
            stuck_time,
            dropped,
            ..AuditQueue::default()
        }
    }

    /// Waits for room in the budget, and reserves it until the entry is [pushed](AuditQueue::push) and formatted.
    /// Returns false if there is no room and the disk is stuck. Cancel safe.
    pub(super) async fn reserve(&self, entry: &mut AuditEntry) -> bool {
        loop {
            // Subscribe before checking, so that a release in between isn't missed.
            let released = self.released.notified();
            {
                let mut state = self.state.lock();
                let has_room = state.has_room(entry);
                // An open-ended call reserves nothing. Otherwise the clients waiting for a lock could fill the queue,
                // and block the owner's call to release it.
                if has_room && !entry.is_open_ended() {
                    state.hold(entry);
                }
                if has_room || state.is_stuck(self.stuck_time) {
                    return has_room;
                }
            }

            // Wake up periodically, since a disk that gets stuck sends no notification.
            let _ = tokio::time::timeout(RETRY_TIME, released).await;
        }
    }

    /// Adds an entry, without waiting. A call without effect is only counted in the summary if there is no room, or if
    /// its client floods the log. Other entries are dropped only if the disk is stuck or the queue is closed.
    pub(super) fn push(&self, mut entry: Box<AuditEntry>) {
        let may_summarize = entry.reserved_bytes == 0 && entry.has_no_effect();
        // Detecting a flood here saves the writer thread from decoding its requests.
        let is_flood = may_summarize && self.summary.lock().allowance(&entry) == 0;

        let mut state = self.state.lock();
        let has_room = entry.reserved_bytes > 0 || state.has_room(&entry);
        if is_flood || (may_summarize && !has_room) {
            drop(state);
            return self.summary.lock().count(&entry);
        }

        let is_lost =
            state.is_closed || (!has_room && !self.is_required && state.is_stuck(self.stuck_time));
        if is_lost {
            let dropped = state.waiting.dropped.get_or_insert_default();
            dropped.add(entry.time);
            self.dropped.inc();
        } else {
            if entry.reserved_bytes == 0 {
                state.hold(&mut entry);
            }
            state.waiting.entries.push(entry);
        }

        if std::mem::take(&mut state.is_idle) {
            drop(state);
            self.changed.notify_all();
        }
    }

    /// Waits until all entries so far are written. Returns false if the disk fails or is stuck. Cancel safe.
    pub(super) async fn flush(&self) -> bool {
        if self.is_failing() {
            return false;
        }

        let (waiter, mut written) = oneshot::channel();
        self.state.lock().waiting.waiters.push(waiter);
        self.changed.notify_all();

        loop {
            match tokio::time::timeout(RETRY_TIME, &mut written).await {
                Ok(written) => return written.is_ok(),
                Err(_) if self.state.lock().is_stuck(self.stuck_time) => return false,
                Err(_) => {}
            }
        }
    }

    /// Returns the bytes that a batch's entries reserved to the budget.
    pub(super) fn release(&self, batch: AuditBatch) {
        for entry in batch.entries {
            let mut state = self.state.lock();
            state
                .held
                .update(entry.client, |held, ()| held - entry.reserved_bytes);
        }
        self.released.notify_waiters();
    }

    pub(super) fn disk(&self) -> DiskActivity {
        self.state.lock().disk
    }

    pub(super) fn is_failing(&self) -> bool {
        let disk = self.disk();
        disk.has_failed || disk.is_busy_for(self.stuck_time)
    }

    pub(super) fn set_disk(&self, disk: DiskActivity) {
        self.state.lock().disk = disk;
    }

    /// Asks the thread to open the file again.
    pub(super) fn reopen(&self) {
        self.state.lock().waiting.reopen = true;
        self.changed.notify_all();
    }

    /// Lets the thread write the remaining entries and end.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Waits up to [`RETRY_TIME`] for entries, and takes all of them. Also returns whether the queue is closed.
    pub(super) fn take(&self) -> (AuditBatch, bool) {
        let mut state = self.state.lock();
        if state.waiting.entries.is_empty() && !state.waiting.reopen && !state.is_urgent() {
            state.is_idle = true;
            self.changed.wait_for(&mut state, RETRY_TIME);
        }

        if !state.is_urgent() {
            self.changed.wait_for(&mut state, COLLECT_TIME);
        }

        (std::mem::take(&mut state.waiting), state.is_closed)
    }

    /// Waits until the file should be tried again.
    pub(super) fn wait_to_retry(&self) -> NextAttempt {
        let mut state = self.state.lock();
        self.changed.wait_while_for(
            &mut state,
            |state| !state.is_closed && !state.waiting.reopen,
            RETRY_TIME,
        );

        if state.is_closed {
            NextAttempt::Never
        } else if std::mem::take(&mut state.waiting.reopen) {
            NextAttempt::AfterReopening
        } else {
            NextAttempt::Now
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Queues a put if it needn't wait. Returns whether it had room.
    fn put(queue: &AuditQueue, address: u8, connection: u64, bytes: usize) -> Option<bool> {
        let request = vec![0; bytes].into();
        let mut entry = AuditEntry {
            request,
            was_served: true,
            ..AuditEntry::of_put(address, connection)
        };

        let has_room = queue.reserve(&mut entry).now_or_never()?;
        queue.push(Box::new(entry));
        Some(has_room)
    }

    #[tokio::test]
    async fn only_the_client_that_holds_the_most_waits() {
        let queue = AuditQueue::default();
        let fill = |connection, bytes| while put(&queue, 1, connection, bytes).is_some() {};

        fill(0, 1 << 20);
        assert_eq!(put(&queue, 1, 1, 1 << 20), Some(true));

        for connection in 1..100 {
            fill(connection, 1 << 20);
        }
        assert_eq!(
            (put(&queue, 1, 100, 1_000), put(&queue, 2, 101, 1 << 20)),
            (Some(true), Some(true))
        );

        queue.release(queue.take().0);
        assert_eq!(queue.state.lock().held.total(), 0);
    }

    #[tokio::test]
    async fn entries_are_dropped_only_if_the_disk_is_stuck() {
        for is_required in [false, true] {
            let queue = AuditQueue::new(is_required, Duration::ZERO, Counter::default());
            while put(&queue, 1, 1, 1 << 20).is_some() {}

            queue.set_disk(DiskActivity {
                busy_since: Some(Instant::now()),
                has_failed: false,
            });
            assert_eq!(
                (put(&queue, 1, 1, 1 << 20), put(&queue, 1, 2, 1)),
                (Some(false), Some(true))
            );
            assert_eq!(
                queue.take().0.dropped.map(|dropped| dropped.calls),
                (!is_required).then_some(1)
            );
        }
    }
}
