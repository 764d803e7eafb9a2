//! Limits how many busy connections run at the same time; see docs/design/decisions/0011.
//!
//! A write passes through the runtime's queue several times. If all connections that send large responses or serve
//! large batches of calls were in that queue, the write would wait behind all of them each time. Such connections queue
//! here instead.

use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::PollSemaphore;

use crate::gate::Gate;
use crate::usage::UsageTable;

/// A first-in, first-out queue of connections whose last poll had much to do.
pub(crate) struct BusyQueue {
    semaphore: Arc<Semaphore>,
    /// Gets the waits. They concern whole connections, so they count for no client.
    usage: Option<Arc<UsageTable>>,
}

impl BusyQueue {
    /// Creates a queue that leaves one worker of the current runtime to other tasks, if it has several.
    pub(crate) fn new(usage: Option<Arc<UsageTable>>) -> BusyQueue {
        let workers = Handle::current().metrics().num_workers();
        BusyQueue {
            semaphore: Arc::new(Semaphore::new((workers - 1).max(1))),
            usage,
        }
    }

    /// Returns the handle for a new connection.
    pub(crate) fn handle(&self) -> BusyHandle {
        BusyHandle {
            semaphore: PollSemaphore::new(self.semaphore.clone()),
            usage: self.usage.clone(),
            enqueues_when_polled: false,
            queued_at: None,
            permit: None,
        }
    }
}

/// A connection's place in a [`BusyQueue`].
pub(crate) struct BusyHandle {
    semaphore: PollSemaphore,
    usage: Option<Arc<UsageTable>>,
    enqueues_when_polled: bool,
    queued_at: Option<Instant>,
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
            Poll::Pending => self.queued_at = Some(Instant::now()),
        }
    }

    /// Enters the queue when the connection next wants to run. It holds up nobody until then, and runs at once if a
    /// permit is free: another trip through the runtime's queue would delay the events of an otherwise idle server.
    pub(crate) fn enqueue_when_polled(&mut self) {
        self.enqueues_when_polled = true;
    }

    /// Ready if the connection may run. Dropping the permit lets the next connection run, so hold it for one poll only.
    pub(crate) fn poll_ready(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<OwnedSemaphorePermit>> {
        if mem::take(&mut self.enqueues_when_polled) {
            self.queued_at = Some(Instant::now());
        }

        if let Some(queued_at) = self.queued_at {
            self.permit = ready!(self.semaphore.poll_acquire(cx));
            self.queued_at = None;
            if let Some(usage) = &self.usage {
                usage
                    .gates
                    .add_wait(Gate::BusyConnections, queued_at.elapsed());
            }
        }
        Poll::Ready(self.permit.take())
    }
}
