use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::{Error, Result};

/// Items that a task produces, followed by its error if it fails. Dropping the feed ends the task.
///
/// Because of the task, a call completes even if the program polls something else meanwhile. The task waits while the
/// feed is full.
pub(crate) struct Feed<T> {
    items: mpsc::Receiver<T>,
    /// `None` after the end.
    task: Option<AbortOnDropHandle<Result<()>>>,
}

/// The task's end of a [`Feed`].
pub(crate) struct Output<T>(mpsc::Sender<T>);

impl<T> Feed<T> {
    pub(crate) fn spawn<F>(
        runtime: &Handle,
        capacity: usize,
        produce: impl FnOnce(Output<T>) -> F,
    ) -> Feed<T>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (output, items) = mpsc::channel(capacity);
        let task = runtime.spawn(produce(Output(output)).in_current_span());
        Feed {
            items,
            task: Some(AbortOnDropHandle::new(task)),
        }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        let Some(task) = &mut self.task else {
            return Poll::Ready(None);
        };
        if let Some(item) = ready!(self.items.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(item)));
        }
        // A task has no result if its runtime has shut down.
        let result = ready!(Pin::new(task).poll(cx)).unwrap_or_else(|_| Err(Error::closed()));
        self.task = None;
        Poll::Ready(result.err().map(Err))
    }
}

impl<T> Output<T> {
    /// Passes on an item, and waits until there is room for the next. Fails if the feed was dropped.
    pub(crate) async fn send(&self, item: T) -> Result<()> {
        self.0.send(item).await.map_err(|_| Error::closed())?;
        self.0
            .reserve()
            .await
            .map(drop)
            .map_err(|_| Error::closed())
    }
}
