use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::transport::runtime;
use crate::{Error, Result};

/// Items that a task produces, followed by its error if it fails. Dropping the feed ends the task.
///
/// Because of the task, a call completes even if the program polls something else meanwhile. The task waits while an
/// item has not been taken.
pub(super) struct Feed<T> {
    items: mpsc::Receiver<T>,
    /// `None` after the end.
    task: Option<AbortOnDropHandle<Result<()>>>,
}

/// The task's end of a [`Feed`].
pub(super) struct Output<T>(mpsc::Sender<T>);

impl<T> Feed<T> {
    pub(super) fn spawn<F>(produce: impl FnOnce(Output<T>) -> F) -> Result<Feed<T>>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (output, items) = mpsc::channel(1);
        let task = runtime::current()?.spawn(produce(Output(output)).in_current_span());
        Ok(Feed { items, task: Some(AbortOnDropHandle::new(task)) })
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        let Some(task) = &mut self.task else { return Poll::Ready(None) };
        if let Some(item) = ready!(self.items.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(item)));
        }
        // A task has no result if its runtime has shut down.
        let result = ready!(Pin::new(task).poll(cx)).unwrap_or_else(|_| Err(Error::closed()));
        self.task = None;
        Poll::Ready(result.err().map(Err))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.task.is_none()
    }
}

impl<T> Output<T> {
    /// Passes on an item, and waits until it was taken. Fails if the feed was dropped.
    pub(super) async fn send(&self, item: T) -> Result<()> {
        self.0.send(item).await.map_err(|_| Error::closed())?;
        self.0.reserve().await.map(drop).map_err(|_| Error::closed())
    }
}
