//! Limits how many busy connections run at the same time; see docs/design/decisions/0011.
//!
//! A write passes through the runtime's queue several times. If all connections that send large responses were in that
//! queue, the write would wait behind all of them each time. Such connections queue here instead.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

/// A first-in, first-out queue of connections that have more work than fits into one poll.
pub(crate) struct BusyQueue(Arc<Semaphore>);

impl BusyQueue {
    /// Creates a queue that leaves one worker of the current runtime to other tasks, if it has several.
    pub(crate) fn new() -> BusyQueue {
        let workers = Handle::current().metrics().num_workers();
        BusyQueue(Arc::new(Semaphore::new((workers - 1).max(1))))
    }

    /// Returns the handle for a new connection.
    pub(crate) fn handle(&self) -> BusyHandle {
        BusyHandle {
            semaphore: PollSemaphore::new(self.0.clone()),
            is_queued: false,
            permit: None,
        }
    }
}

/// A connection's place in a [`BusyQueue`].
pub(crate) struct BusyHandle {
    semaphore: PollSemaphore,
    is_queued: bool,
    permit: Option<OwnedSemaphorePermit>,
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

    /// Ready if the connection may run. Dropping the permit lets the next connection run, so hold it for one poll only.
    pub(crate) fn poll_ready(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<OwnedSemaphorePermit>> {
        if self.is_queued {
            self.permit = ready!(self.semaphore.poll_acquire(cx));
            self.is_queued = false;
        }
        Poll::Ready(self.permit.take())
    }
}
