//! Decides which streams to wake: [`WakeQueue`] has the streams that a commit may concern, and [`ScheduledWakes`] the
//! streams that wait for a revision.

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};

use stentor_proto::Revision;

use super::filter::StreamId;
use crate::collections::revision_queue::RevisionQueue;
use crate::sync::{AtomicI64, Mutex};

/// Up to this many streams are woken directly, since waking the task would cost as much.
const MAX_DIRECT_WAKES: usize = 2;

/// Moves the waking of streams from the writing thread to a task.
#[derive(Default)]
pub(crate) struct WakeQueue {
    state: Mutex<DueStreams>,
}

#[derive(Default)]
struct DueStreams {
    /// May contain duplicates. Emptied whenever the task runs.
    notified: Vec<StreamId>,
    /// True while a task serves the queue.
    is_served: bool,
    waker: Option<Waker>,
}

impl WakeQueue {
    /// Adds streams. They are woken after [`WakeQueue::release`].
    pub(crate) fn add(&self, notified: Vec<StreamId>) {
        if !notified.is_empty() {
            self.state.lock().notified.extend(notified);
        }
    }

    /// Wakes the task, which then wakes the streams. If there is no task, or there are only a few streams, returns them
    /// for the caller to wake.
    pub(crate) fn release(&self) -> Vec<StreamId> {
        let mut state = self.state.lock();
        if state.notified.len() <= MAX_DIRECT_WAKES || !state.is_served {
            return std::mem::take(&mut state.notified);
        }

        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Vec::new()
    }

    /// Records that a task serves the queue.
    pub(crate) fn begin(&self) {
        self.state.lock().is_served = true;
    }

    /// Records that the task has ended. Returns the streams it has not woken.
    pub(crate) fn end(&self) -> Vec<StreamId> {
        let mut state = self.state.lock();
        // `release` reads this flag under the same lock, so it never hands streams to a task that has ended.
        state.is_served = false;
        std::mem::take(&mut state.notified)
    }

    /// Waits for streams to wake.
    pub(crate) async fn next(&self) -> Vec<StreamId> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            if state.notified.is_empty() {
                state.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }

            let mut notified = std::mem::take(&mut state.notified);
            drop(state);

            notified.sort_unstable();
            notified.dedup();
            Poll::Ready(notified)
        })
        .await
    }
}

/// Streams that are woken once the store has reached a revision, whether or not a change matches their watchers.
pub(crate) struct ScheduledWakes {
    /// The lowest revision waited for; `i64::MAX` if there is none. Saves the writer from locking `streams`.
    lowest_revision: AtomicI64,
    /// Lowest requested revision of each stream. A stream schedules its next wake-up after it was woken.
    streams: Mutex<RevisionQueue<StreamId>>,
}

impl Default for ScheduledWakes {
    fn default() -> ScheduledWakes {
        ScheduledWakes {
            lowest_revision: AtomicI64::new(i64::MAX),
            streams: Mutex::default(),
        }
    }
}

impl ScheduledWakes {
    /// Schedules a wake-up, unless the stream has an earlier one.
    pub(crate) fn schedule(&self, stream: StreamId, revision: Revision) {
        let mut streams = self.streams.lock();
        if streams
            .get(stream)
            .is_none_or(|scheduled| revision < scheduled)
        {
            streams.insert(stream, revision);
        }
        self.lowest_revision
            .fetch_min(revision.get(), Ordering::SeqCst);
    }

    pub(crate) fn cancel(&self, stream: StreamId) {
        self.streams.lock().remove(stream);
    }

    /// Removes and returns the streams to wake when the store is at `tip`.
    pub(crate) fn take(&self, tip: Revision) -> Vec<StreamId> {
        if self.lowest_revision.load(Ordering::SeqCst) > tip.get() {
            return Vec::new();
        }

        let mut streams = self.streams.lock();
        let mut due = Vec::new();
        while let Some(stream) = streams.pop_up_to(tip) {
            due.push(stream);
        }

        let lowest_revision = streams.lowest().map_or(i64::MAX, Revision::get);
        self.lowest_revision
            .store(lowest_revision, Ordering::SeqCst);
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ScheduledWakes {
        pub(crate) fn len(&self) -> usize {
            self.streams.lock().len()
        }
    }
}
