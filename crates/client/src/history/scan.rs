use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::{StreamExt, TryStreamExt as _};
use stentor_conventions::debug_fields;

use crate::Result;
use crate::feed::{Feed, FeedSender};
use crate::transport::runtime;

/// Stream of the results of a read of [`History`](super::History). Use it as a [`Stream`], or call
/// [`next`](Self::next) or [`read_all`](Self::read_all). An error is the last item.
///
/// The read starts when the first item is requested. It fetches pages of up to about 2 MiB, one page ahead of the
/// program. All pages belong to the revisions of the first one, so later writes don't affect the result.
#[must_use = "nothing is read until an item is requested"]
pub struct Scan<T> {
    /// Starts the read; `None` once it was called.
    start: Option<SpawnScan<T>>,
    keys_only: bool,
    pages: Option<Feed<Vec<T>>>,
    page: std::vec::IntoIter<T>,
}

/// Spawns the task of a scan. The argument says whether values are left out.
type SpawnScan<T> = Box<dyn FnOnce(bool) -> Result<Feed<Vec<T>>> + Send + Sync>;

impl<T> Scan<T> {
    /// Creates a scan of the pages that `read` sends. Its first argument says whether values are left out.
    pub(super) fn new<F>(
        read: impl FnOnce(bool, FeedSender<Vec<T>>) -> F + Send + Sync + 'static,
    ) -> Scan<T>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        Scan {
            start: Some(Box::new(|keys_only| {
                let runtime = runtime::current()?;
                Ok(Feed::spawn(&runtime, 1, |output| read(keys_only, output)))
            })),
            keys_only: false,
            pages: None,
            page: Vec::new().into_iter(),
        }
    }

    /// Leaves out the values. Has no effect after the read has started.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Returns the next item, or `None` after the last.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<T>> {
        StreamExt::next(self).await
    }

    /// Reads all remaining items into memory.
    ///
    /// # Errors
    /// Returns the errors of [`History`](super::History).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the read, which has no side effects.
    pub async fn read_all(self) -> Result<Vec<T>> {
        self.try_collect().await
    }
}

impl<T> Unpin for Scan<T> {}

impl<T> Stream for Scan<T> {
    type Item = Result<T>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(start) = self.start.take() {
            self.pages = Some(start(self.keys_only)?);
        }

        loop {
            if let Some(item) = self.page.next() {
                return Poll::Ready(Some(Ok(item)));
            }

            let Some(pages) = &mut self.pages else {
                return Poll::Ready(None);
            };
            let Some(page) = ready!(pages.poll_next(cx)) else {
                return Poll::Ready(None);
            };
            self.page = page?.into_iter();
        }
    }
}

debug_fields!(Scan<T> { keys_only });
