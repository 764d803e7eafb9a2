//! The queue between the calls and the thread that writes the log.

use std::time::Duration;

use jiff::Timestamp;
use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;

use super::entry::Entry;

/// Time to collect further entries after the first one. The thread is then woken at most a hundred times per second,
/// and writes many lines at once.
const COLLECT_TIME: Duration = Duration::from_millis(10);

/// Entries for one thread, which takes all of them at once. Adding an entry never waits for the thread.
#[derive(Debug)]
pub(super) struct Queue {
    max_bytes: usize,
    /// Number of dropped entries.
    dropped: Counter,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    waiting: Batch,
    /// Memory of the waiting entries.
    bytes: usize,
    /// True if the thread waits for an entry, so that it has to be woken.
    is_idle: bool,
    is_closed: bool,
    /// True if the thread has ended.
    has_ended: bool,
}

/// Next step of the thread.
#[derive(Debug, Default)]
pub(super) struct Batch {
    #[expect(clippy::vec_box, reason = "a growing vector moves its items while the queue is locked")]
    pub(super) entries: Vec<Box<Entry>>,
    /// Entries that were dropped.
    pub(super) dropped: Option<Dropped>,
    /// True if the file should be opened again.
    pub(super) reopen: bool,
}

/// Number of dropped entries, and when this happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Dropped {
    pub(super) count: u64,
    pub(super) first: Timestamp,
    pub(super) last: Timestamp,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.dropped.is_none() && !self.reopen
    }
}

impl Queue {
    /// Creates a queue for entries of up to `max_bytes` together. `dropped` counts those for which there is no room.
    pub(super) fn new(max_bytes: usize, dropped: Counter) -> Queue {
        Queue { max_bytes, dropped, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Adds an entry. If there is no room, the entry is dropped and counted.
    pub(super) fn push(&self, entry: Box<Entry>) {
        let bytes = entry.memory_bytes();
        let mut state = self.state.lock();
        if state.is_closed || state.bytes.saturating_add(bytes) > self.max_bytes {
            let now = Timestamp::now();
            let dropped = state.waiting.dropped.get_or_insert(Dropped { count: 0, first: now, last: now });
            dropped.count += 1;
            dropped.last = now;
            self.dropped.inc();
        } else {
            state.bytes += bytes;
            state.waiting.entries.push(entry);
        }
        if std::mem::take(&mut state.is_idle) {
            drop(state);
            self.changed.notify_all();
        }
    }

    /// Asks the thread to open the file again.
    pub(super) fn reopen(&self) {
        self.state.lock().waiting.reopen = true;
        self.changed.notify_all();
    }

    /// Lets the thread write the remaining entries and end, and waits for it. Returns false if it takes longer than
    /// `time`.
    pub(super) fn close(&self, time: Duration) -> bool {
        let mut state = self.state.lock();
        state.is_closed = true;
        self.changed.notify_all();
        self.changed.wait_while_for(&mut state, |state| !state.has_ended, time);
        state.has_ended
    }

    /// Reports that the thread has ended.
    pub(super) fn ended(&self) {
        self.state.lock().has_ended = true;
        self.changed.notify_all();
    }

    /// Waits for entries and takes all of them. Returns `None` after the queue was closed and everything was taken.
    pub(super) fn take(&self) -> Option<Batch> {
        let mut state = self.state.lock();
        while state.waiting.is_empty() {
            if state.is_closed {
                return None;
            }
            state.is_idle = true;
            self.changed.wait(&mut state);
        }
        if !state.is_closed {
            self.changed.wait_for(&mut state, COLLECT_TIME);
        }
        state.bytes = 0;
        Some(std::mem::take(&mut state.waiting))
    }

    /// Waits until the file should be tried again: after `time`, or when it should be opened again.
    pub(super) fn wait_to_retry(&self, time: Duration) -> Retry {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| !state.is_closed && !state.waiting.reopen, time);
        match std::mem::take(&mut state.waiting.reopen) {
            _ if state.is_closed => Retry::GiveUp,
            true => Retry::Reopen,
            false => Retry::Same,
        }
    }
}

/// Next step after the file could not be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// Try the same file.
    Same,
    /// Open the file again and try it.
    Reopen,
    /// The log is being closed.
    GiveUp,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread;

    use http::Extensions;

    use super::super::audited;
    use super::super::entry::Request;
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn entry() -> Box<Entry> {
        Box::new(Entry::new(audited("/etcdserverpb.KV/Put").unwrap(), &Extensions::new(), Request::Unread))
    }

    #[test]
    fn entries_without_room_are_dropped_and_counted() {
        let dropped = Counter::default();
        let queue = Queue::new(3 * entry().memory_bytes(), dropped.clone());
        (0..5).for_each(|_| queue.push(entry()));
        let batch = queue.take().unwrap();
        assert_eq!((batch.entries.len(), batch.dropped.unwrap().count, dropped.get()), (3, 2, 2));
        assert!(batch.dropped.unwrap().first <= batch.dropped.unwrap().last);
        queue.push(entry());
        let batch = queue.take().unwrap();
        assert_eq!((batch.entries.len(), batch.dropped), (1, None));
    }

    #[test]
    fn everything_is_taken_before_a_closed_queue_ends() {
        let queue = Arc::new(Queue::new(usize::MAX, Counter::default()));
        let taking = queue.clone();
        let thread = thread::spawn(move || {
            let taken = std::iter::from_fn(|| taking.take()).map(|batch| batch.entries.len()).sum::<usize>();
            taking.ended();
            taken
        });
        (0..100).for_each(|_| queue.push(entry()));
        assert!(queue.close(LONG));
        assert_eq!(thread.join().unwrap(), 100);
    }

    #[test]
    fn a_stalled_thread_does_not_delay_closing_forever() {
        let queue = Queue::new(usize::MAX, Counter::default());
        queue.push(entry());
        assert!(!queue.close(Duration::from_millis(1)));
        assert_eq!(queue.wait_to_retry(LONG), Retry::GiveUp);
    }

    #[test]
    fn reopening_interrupts_the_pause_after_an_error() {
        let queue = Queue::new(usize::MAX, Counter::default());
        queue.reopen();
        assert_eq!(queue.wait_to_retry(LONG), Retry::Reopen);
        assert_eq!(queue.wait_to_retry(Duration::ZERO), Retry::Same);
    }
}
