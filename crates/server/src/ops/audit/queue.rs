//! The queue between the calls and the thread that writes the log, and its room.
//!
//! A call reserves room before it is served, and the thread releases it when the entry has become a line. A client may
//! use only as much as remains free for the others, so the one that holds the most waits first.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use stentor_transport::Ledger;
use tokio::sync::{Notify, oneshot};

use super::entry::Entry;
use super::summary::{Count, Summary};

/// Room for all entries, in bytes.
const ROOM_BYTES: usize = 64 << 20;

/// Part of the room that is reserved for light connections.
const SPARE_BYTES: usize = 16 << 20;

/// Maximum room that a light connection holds.
const LIGHT_BYTES: usize = 64 << 10;

/// Time to collect further entries after the first one. The thread is then woken at most a hundred times per second,
/// and writes many lines at once. It doesn't apply while a call waits for its line.
const COLLECT_TIME: Duration = Duration::from_millis(10);

/// Interval at which the file is tried again after an error, and at which waiting calls check the disk.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(1);

/// Entries for one thread, which takes all of them at once. Its two locks are never held together.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// True if no entry may be dropped.
    pub(super) is_required: bool,
    /// Time without progress after which calls no longer wait for the disk.
    stuck_time: Duration,
    pub(super) summary: Mutex<Summary>,
    /// Number of dropped entries.
    dropped: Counter,
    state: Mutex<Backlog>,
    /// Wakes the thread.
    changed: Condvar,
    /// Wakes the calls that wait for room.
    released: Notify,
}

/// The entries that wait for the thread, and what decides whether more may wait.
#[derive(Debug, Default)]
struct Backlog {
    waiting: Batch,
    /// Reserved room in bytes.
    held: Ledger,
    disk: Disk,
    /// True if the thread waits for an entry, so that it has to be woken.
    is_idle: bool,
    is_closed: bool,
}

/// Next step of the thread.
#[derive(Debug, Default)]
pub(super) struct Batch {
    #[expect(
        clippy::vec_box,
        reason = "a growing vector moves its items while the queue is locked"
    )]
    pub(super) entries: Vec<Box<Entry>>,
    pub(super) dropped: Option<Count>,
    /// True if the file should be opened again.
    pub(super) reopen: bool,
    /// Calls that wait until these entries and all earlier ones are on disk. They are dropped if that fails.
    pub(super) waiters: Vec<oneshot::Sender<()>>,
}

/// The state of the disk, as seen by the writing thread.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Disk {
    /// Since when the thread has done nothing but wait for the disk. Time for decoding doesn't count, because clients
    /// determine it.
    pub(super) busy_since: Option<Instant>,
    /// True if the last attempt to write has failed.
    pub(super) has_failed: bool,
}

impl Disk {
    pub(super) fn is_busy_for(self, time: Duration) -> bool {
        self.busy_since.is_some_and(|since| since.elapsed() >= time)
    }
}

impl Backlog {
    /// Returns whether the free room is at least as large as the shares of the connection and of its address together.
    fn has_room(&self, entry: &Entry) -> bool {
        let address = self.held.of_address(entry.client.address());
        // A request must fit even if the limit for requests was raised.
        let connection =
            self.held.of_connection(entry.client) + entry.memory_bytes().min(SPARE_BYTES);
        connection + address + self.held.total()
            <= if connection <= LIGHT_BYTES {
                ROOM_BYTES
            } else {
                ROOM_BYTES - SPARE_BYTES
            }
    }

    fn hold(&mut self, entry: &mut Entry) {
        entry.room = entry.memory_bytes();
        self.held.update(entry.client, |held, ()| held + entry.room);
    }

    /// Returns whether a call or a shutdown is waiting for the writer.
    fn is_urgent(&self) -> bool {
        self.is_closed || !self.waiting.waiters.is_empty()
    }

    /// Returns whether it is useless to wait for the thread.
    fn is_stuck(&self, time: Duration) -> bool {
        self.is_closed || self.disk.is_busy_for(time)
    }
}

impl Queue {
    /// Creates an empty queue. `dropped` counts the entries that are lost.
    pub(super) fn new(is_required: bool, stuck_time: Duration, dropped: Counter) -> Queue {
        Queue {
            is_required,
            stuck_time,
            dropped,
            ..Queue::default()
        }
    }

    /// Waits for room, and reserves it until the entry is [pushed](Queue::push) and written. Returns false if there is
    /// none and the disk is stuck. Cancel safe.
    pub(super) async fn reserve(&self, entry: &mut Entry) -> bool {
        loop {
            let released = self.released.notified();
            {
                let mut state = self.state.lock();
                let has_room = state.has_room(entry);
                // Otherwise, the waiters for a lock could keep its owner from releasing it.
                if has_room && !entry.is_open_ended() {
                    state.hold(entry);
                }
                if has_room || state.is_stuck(self.stuck_time) {
                    return has_room;
                }
            }
            let _ = tokio::time::timeout(RETRY_TIME, released).await;
        }
    }

    /// Adds an entry, without waiting. If there is no room, a call without effect is counted instead. Other entries
    /// are lost only if the disk is stuck.
    pub(super) fn push(&self, mut entry: Box<Entry>) {
        let is_optional = entry.room == 0 && entry.has_no_effect();
        // Saves the thread the work of a flood.
        let is_flood = is_optional && self.summary.lock().allowance(&entry) == 0;
        let mut state = self.state.lock();
        let has_room = entry.room > 0 || state.has_room(&entry);
        if is_flood || (is_optional && !has_room) {
            drop(state);
            return self.summary.lock().count(&entry);
        }
        if state.is_closed || (!has_room && !self.is_required && state.is_stuck(self.stuck_time)) {
            state
                .waiting
                .dropped
                .get_or_insert_default()
                .add(entry.time);
            self.dropped.inc();
        } else {
            if entry.room == 0 {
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

    /// Releases the room of entries that were taken.
    pub(super) fn release(&self, batch: Batch) {
        for entry in batch.entries {
            self.state
                .lock()
                .held
                .update(entry.client, |held, ()| held - entry.room);
        }
        self.released.notify_waiters();
    }

    pub(super) fn disk(&self) -> Disk {
        self.state.lock().disk
    }

    pub(super) fn is_failing(&self) -> bool {
        let disk = self.disk();
        disk.has_failed || disk.is_busy_for(self.stuck_time)
    }

    pub(super) fn set_disk(&self, disk: Disk) {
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

    /// Waits up to [`RETRY_TIME`] for entries, and takes all of them. Also returns whether they are the last ones.
    pub(super) fn take(&self) -> (Batch, bool) {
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

    /// Waits until the file should be tried again. Returns whether to open it again, or `None` if the queue is closed.
    pub(super) fn wait_to_retry(&self) -> Option<bool> {
        let mut state = self.state.lock();
        self.changed.wait_while_for(
            &mut state,
            |state| !state.is_closed && !state.waiting.reopen,
            RETRY_TIME,
        );
        (!state.is_closed).then(|| std::mem::take(&mut state.waiting.reopen))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Queues a put if it needn't wait. Returns whether it had room.
    fn put(queue: &Queue, address: u8, connection: u64, bytes: usize) -> Option<bool> {
        let request = vec![0; bytes].into();
        let mut entry = Entry {
            request,
            was_served: true,
            ..Entry::of_put(address, connection)
        };
        let has_room = queue.reserve(&mut entry).now_or_never()?;
        queue.push(Box::new(entry));
        Some(has_room)
    }

    #[tokio::test]
    async fn only_the_client_that_holds_the_most_waits() {
        let queue = Queue::default();
        let fill = |connection, bytes| while put(&queue, 1, connection, bytes).is_some() {};
        fill(0, 1 << 20);
        assert_eq!(put(&queue, 1, 1, 1 << 20), Some(true));
        (1..100).for_each(|connection| fill(connection, 1 << 20));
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
            let queue = Queue::new(is_required, Duration::ZERO, Counter::default());
            while put(&queue, 1, 1, 1 << 20).is_some() {}
            queue.set_disk(Disk {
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
