//! Limits how many busy connections run at the same time; see docs/design/decisions/0011.
//!
//! A write passes through the scheduler's queue several times. If all connections that send large responses were in
//! that queue, it would wait for each of them every time. They wait for each other here instead. So do new connections, since
//! a whole fleet of clients reconnects at once.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

/// Number of polls for which a connection is new: enough for its handshake and its first call.
const NEW_POLLS: u8 = 8;

/// First-in, first-out queues of connections.
pub(crate) struct BusyQueue {
    /// For those that have more work than fits into one poll.
    busy: Arc<Semaphore>,
    /// For new ones. In the other queue, a health check would wait for every large response.
    new: Arc<Semaphore>,
}

impl BusyQueue {
    /// Creates a queue that leaves one worker of the current runtime to other tasks, if it has several.
    pub(crate) fn new() -> BusyQueue {
        let workers = Handle::current().metrics().num_workers();
        let queue = || Arc::new(Semaphore::new((workers - 1).max(1)));
        BusyQueue { busy: queue(), new: queue() }
    }

    /// Returns the handle for a new connection.
    pub(crate) fn handle(&self) -> BusyHandle {
        BusyHandle {
            semaphore: PollSemaphore::new(self.busy.clone()),
            is_queued: false,
            permit: None,
            new: PollSemaphore::new(self.new.clone()),
            new_polls_left: NEW_POLLS,
        }
    }
}

/// A connection's place in a [`BusyQueue`].
pub(crate) struct BusyHandle {
    semaphore: PollSemaphore,
    is_queued: bool,
    permit: Option<OwnedSemaphorePermit>,
    new: PollSemaphore,
    new_polls_left: u8,
}

impl BusyHandle {
    /// Enters the queue. The task is woken when it may continue.
    pub(crate) fn enqueue(&mut self, cx: &mut Context<'_>) {
        match self.semaphore.poll_acquire(cx) {
            Poll::Ready(permit) => {
                self.permit = permit;
                cx.waker().wake_by_ref();
            }
            Poll::Pending => self.is_queued = true,
        }
    }

    /// Ready if the connection may run. Dropping the result lets the next one run, so keep it for one poll only.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Option<OwnedSemaphorePermit>> {
        if self.is_queued {
            self.permit = ready!(self.semaphore.poll_acquire(cx));
            self.is_queued = false;
        } else if self.permit.is_none() && self.new_polls_left > 0 {
            self.permit = ready!(self.new.poll_acquire(cx));
            self.new_polls_left -= 1;
        }
        Poll::Ready(self.permit.take())
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn new_connections_wait_for_each_other_but_older_ones_do_not() {
        let cx = &mut Context::from_waker(Waker::noop());
        let queue = BusyQueue::new();
        let [mut old, mut first, mut second] = [(); 3].map(|()| queue.handle());
        assert!((0..NEW_POLLS).all(|_| old.poll_ready(cx).is_ready()));
        let running = first.poll_ready(cx);
        assert!(second.poll_ready(cx).is_pending());
        assert!(old.poll_ready(cx).is_ready());
        drop(running);
        assert!(second.poll_ready(cx).is_ready());
    }
}
