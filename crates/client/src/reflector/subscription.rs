use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::{FusedStream, Stream};
use futures_util::StreamExt;
use stentor_proto::debug_fields;

use crate::reflector::store::SubscriberId;
use crate::{KeyValue, Pair, Reflector, Result, Snapshot, SubscriptionItem};

/// Stream of changes to a [`Reflector`]'s copy, with the changes of each revision in one item; see
/// [`Reflector::subscribe`].
///
/// Use it as a [`Stream`] of [`SubscriptionItem`]s or call [`next`](Subscription::next). If the reflector ends, the
/// last item is the reason. A subscription keeps the reflector running.
///
/// A slow subscriber does not delay others. If more than
/// [`subscriber_changes`](crate::request::ReflectBuilder::subscriber_changes) changes are queued, it receives their
/// combined difference instead.
#[must_use = "what changes waits for it"]
pub struct Subscription<V: Pair = KeyValue> {
    id: SubscriberId,
    reflector: Reflector<V>,
    ended: bool,
}

impl<V: Pair> Reflector<V> {
    /// Returns the current content and a stream of all later changes, without gaps or repetitions. If the copy is not
    /// complete yet, the snapshot is empty and the first change contains everything.
    pub fn subscribe(&self) -> (Snapshot<V>, Subscription<V>) {
        let (id, snapshot) = self.shared().write().subscribe(self.options().subscriber_changes);
        (snapshot, Subscription { id, reflector: self.clone(), ended: false })
    }
}

impl<V: Pair> Subscription<V> {
    /// Returns the next item, or `None` after the last.
    ///
    /// # Errors
    /// Returns the error with which the reflector has ended, as the last item.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<SubscriptionItem<V>>> {
        StreamExt::next(self).await
    }

    /// Returns the reflector.
    pub fn reflector(&self) -> &Reflector<V> {
        &self.reflector
    }
}

impl<V: Pair> Drop for Subscription<V> {
    fn drop(&mut self) {
        self.reflector.shared().write().unsubscribe(self.id);
    }
}

impl<V: Pair> Stream for Subscription<V> {
    type Item = Result<SubscriptionItem<V>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let item = ready!(self.reflector.shared().write().poll_take(self.id, cx));
        self.ended = !matches!(item, Some(Ok(_)));
        Poll::Ready(item)
    }
}

impl<V: Pair> FusedStream for Subscription<V> {
    fn is_terminated(&self) -> bool {
        self.ended
    }
}

debug_fields!(Subscription<V: Pair> { reflector });
