use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::{Error, Result};

/// Items that a task produces, followed by its error if it fails. Dropping the feed ends the task.
///
/// The task keeps its calls running even while the program isn't polling the feed. It waits while the feed is full.
pub(crate) struct Feed<T> {
    items: mpsc::Receiver<T>,
    /// `None` after the end.
    task: Option<AbortOnDropHandle<Result<()>>>,
}

/// The task's end of a [`Feed`].
pub(crate) struct FeedSender<T>(mpsc::Sender<T>);

impl<T> Feed<T> {
    pub(crate) fn spawn<F>(
        runtime: &Handle,
        capacity: usize,
        produce: impl FnOnce(FeedSender<T>) -> F,
    ) -> Feed<T>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (output, items) = mpsc::channel(capacity);
        let task = runtime.spawn(produce(FeedSender(output)).in_current_span());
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

        let joined = ready!(Pin::new(task).poll(cx));
        self.task = None;
        Poll::Ready(match joined {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Err(error)),
            // A task has no result if its runtime has shut down.
            Err(_) => Some(Err(Error::closed())),
        })
    }
}

impl<T> FeedSender<T> {
    /// Sends an item, and waits until there is room for another, so that the task doesn't fetch further ahead than the
    /// feed's capacity. Fails if the feed was dropped.
    pub(crate) async fn send(&self, item: T) -> Result<()> {
        self.0.send(item).await.map_err(|_| Error::closed())?;
        let _room = self.0.reserve().await.map_err(|_| Error::closed())?;
        Ok(())
    }
}
