use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::StreamExt;
use stentor_conventions::debug_fields;

use crate::watch::buffer::WatchBuffer;
use crate::watch::hub::{HubCommand, HubHandle, WeakHubHandle};
use crate::watch::resume::{Watcher, WatcherId};
use crate::{KeyRange, Result, Revision, WatchEvent, WatchItem};

/// Stream of the changes to a range of keys from a given revision on, without gaps or repetitions, across reconnects
/// and failovers.
///
/// Use it as a [`Stream`] of [`WatchItem`]s or call [`next`](Watch::next). A permanent failure is the last item.
/// Without an error, it ends only if the program [cancels](WatchControl::cancel) it. Dropping it cancels the watcher on
/// the server.
///
/// Received events wait in a bounded buffer. When it is full, the watcher is cancelled on the server; once half of the
/// buffer is free, it is created again at the same position. So a slow program doesn't delay other watches.
#[must_use = "a watch that is dropped is cancelled"]
pub struct Watch {
    id: WatcherId,
    /// The range as the program sees it.
    range: KeyRange,
    /// Length of the namespace prefix in bytes.
    prefix_len: usize,
    buffer: WatchBuffer,
    hub: HubHandle,
    ended: bool,
}

/// Controls a [`Watch`] from another task. It doesn't keep the watch alive, and has no effect after the watch was
/// dropped.
#[derive(Clone)]
pub struct WatchControl {
    id: WatcherId,
    buffer: WatchBuffer,
    hub: WeakHubHandle,
}

/// Stream of the individual events of a [`Watch`]; see [`Watch::into_events`].
#[must_use = "streams do nothing unless polled"]
pub struct WatchEvents {
    watch: Watch,
    batch: std::vec::IntoIter<WatchEvent>,
}

impl Watch {
    pub(super) fn start(
        hub: HubHandle,
        watcher: Watcher,
        range: KeyRange,
        prefix_len: usize,
    ) -> Watch {
        let buffer = watcher.buffer.clone();
        Watch {
            id: hub.add(watcher),
            range,
            prefix_len,
            buffer,
            hub,
            ended: false,
        }
    }

    /// Waits until the server has confirmed the watcher.
    pub(crate) async fn created(&self) -> Result<()> {
        poll_fn(|cx| self.buffer.poll_created(cx)).await
    }

    /// Returns the next item, or `None` after the last.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<WatchItem>> {
        StreamExt::next(self).await
    }

    /// Returns the watched range.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Returns the last revision that was completely taken from the stream. After a restart, the program can continue
    /// [after](crate::request::WatchBuilder::after) it. The position also advances with progress notifications. `None`
    /// if the watch started at a given revision and has not delivered anything yet.
    pub fn position(&self) -> Option<Revision> {
        self.buffer.position()
    }

    /// Returns an epoch whose history includes the items taken so far, or 0 if the server has named none.
    #[doc(hidden)]
    pub fn epoch(&self) -> u64 {
        self.buffer.epoch()
    }

    /// Returns a handle that controls the watch from other tasks.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::KeyRange;
    ///
    /// let mut watch = client.watch(KeyRange::prefix("/task/")).await?;
    /// let control = watch.control();
    /// tokio::spawn(async move {
    ///     tokio::signal::ctrl_c().await.ok();
    ///     control.cancel();
    /// });
    /// while let Some(item) = watch.next().await {
    ///     println!("{:?}", item?);
    /// }
    /// println!("cancelled at revision {:?}", watch.position());
    /// # Ok(())
    /// # }
    /// ```
    pub fn control(&self) -> WatchControl {
        WatchControl {
            id: self.id,
            buffer: self.buffer.clone(),
            hub: self.hub.downgrade(),
        }
    }

    /// Converts the watch to a stream of individual events. Progress notifications and notices are omitted.
    pub fn into_events(self) -> WatchEvents {
        WatchEvents {
            watch: self,
            batch: Vec::new().into_iter(),
        }
    }
}

impl WatchControl {
    /// Checks the member that serves this watch, for a program that knows events to be overdue. The watch resumes
    /// elsewhere if the member can't serve, or if its connection receives nothing within `time_limit`.
    #[cfg(feature = "raw")]
    #[doc(hidden)]
    pub fn check_member(&self, time_limit: std::time::Duration) {
        self.hub.send(HubCommand::CheckMember(self.id, time_limit));
    }

    /// Ends the watch. Events that were already received can still be taken; then the stream ends without an error.
    pub fn cancel(&self) {
        self.buffer.end(None);
        self.hub.send(HubCommand::Remove(self.id));
    }

    /// Requests a progress notification from the server, without waiting for it. It advances the position, and is
    /// yielded as [`WatchItem::Progress`] if [`progress`](crate::request::WatchBuilder::progress) is enabled. Has no
    /// effect with etcd before 3.4.25 and 3.5.8, which may send progress notifications ahead of earlier events.
    pub fn request_progress(&self) {
        self.hub.send(HubCommand::RequestProgress(self.id));
    }

    /// Like [`Watch::position`]. It includes the whole batch, even if events are taken one by one.
    pub fn position(&self) -> Option<Revision> {
        self.buffer.position()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // Abandon the buffer first. The command misses a watcher that is moving between two groups, but the hub checks
        // the buffer before it assigns a watcher.
        self.buffer.abandon();
        self.hub.send(HubCommand::Remove(self.id));
    }
}

impl Stream for Watch {
    type Item = Result<WatchItem>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }

        let taken = ready!(self.buffer.poll_next(cx));
        if taken.drained {
            self.hub.send(HubCommand::Drained(self.id));
        }

        self.ended = !matches!(taken.item, Some(Ok(_)));
        Poll::Ready(taken.item).map_ok(|item| item.without(self.prefix_len))
    }
}

impl WatchEvents {
    /// Returns the next event, or `None` after the last.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<WatchEvent>> {
        StreamExt::next(self).await
    }
}

impl Stream for WatchEvents {
    type Item = Result<WatchEvent>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.batch.next() {
                return Poll::Ready(Some(Ok(event)));
            }

            match ready!(self.watch.poll_next_unpin(cx)?) {
                Some(WatchItem::Events(batch)) => self.batch = batch.into_iter(),
                Some(_) => {}
                None => return Poll::Ready(None),
            }
        }
    }
}

debug_fields!(Watch { id, range });
debug_fields!(WatchControl { id });
debug_fields!(WatchEvents { watch });
