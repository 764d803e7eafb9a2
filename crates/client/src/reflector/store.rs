//! The copy and the queues of its subscribers. Free of I/O.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use stentor_proto::bug;

use crate::reflector::change_queue::ChangeQueue;
use crate::reflector::entry::{Decoded, Slot};
use crate::{Change, Changes, DecodeError, Error, KeyValue, Pair, Revision, Snapshot, SubscriptionItem};

/// Content of a range at one revision. All updates are atomic, including updates by a list.
pub(super) struct Store<V> {
    slots: BTreeMap<Bytes, Slot<V>>,
    /// Number of keys with an invalid current value.
    invalid: usize,
    /// Number of keys that never had a valid value.
    without_value: usize,
    /// Zero until the first list.
    revision: Revision,
    queues: BTreeMap<SubscriberId, ChangeQueue<V>>,
    next_subscriber: SubscriberId,
    ended: Option<Error>,
}

pub(super) type SubscriberId = u64;

/// Effect of an event on the copy.
pub(super) enum Op<V> {
    Put(Decoded<V>),
    Delete(Bytes),
}

impl<V: Pair> Store<V> {
    pub(super) fn new() -> Store<V> {
        Store {
            slots: BTreeMap::new(),
            invalid: 0,
            without_value: 0,
            revision: Revision::ZERO,
            queues: BTreeMap::new(),
            next_subscriber: 0,
            ended: None,
        }
    }

    // Updates.

    /// Applies all changes of one revision.
    pub(super) fn apply(&mut self, revision: Revision, ops: Vec<Op<V>>) {
        if revision <= self.revision {
            return;
        }
        let changes: Vec<_> = ops
            .into_iter()
            .filter_map(|op| match op {
                Op::Put(decoded) => Some(self.put(decoded)),
                Op::Delete(key) => self.remove(&key),
            })
            .collect();
        self.revision = revision;
        self.notify_subscribers(&Changes::of_revision(changes, revision));
    }

    /// Advances the revision if nothing else has changed up to it.
    pub(super) fn progress(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Applies the difference to a complete list. The revision of the list may be below that of the copy, if the store
    /// was replaced.
    pub(super) fn replace(&mut self, removed: Vec<Bytes>, put: Vec<Decoded<V>>, revision: Revision) {
        let mut changes: Vec<_> = removed.iter().filter_map(|key| self.remove(key)).collect();
        changes.extend(put.into_iter().map(|decoded| self.put(decoded)));
        self.revision = revision;
        self.notify_subscribers(&Changes::difference(changes, revision));
    }

    /// Ends all subscriptions, after the changes that are still queued.
    pub(super) fn end(&mut self, error: Error) {
        self.ended.get_or_insert(error);
        self.queues.values_mut().filter_map(|queue| queue.waker.take()).for_each(std::task::Waker::wake);
    }

    fn put(&mut self, decoded: Decoded<V>) -> Change<V> {
        match decoded {
            Ok(new) => {
                let key = new.pair().key().clone();
                let old = self.take_slot(&key).and_then(|slot| slot.value().cloned());
                self.slots.insert(key, Slot::Valid(new.clone()));
                match old {
                    Some(old) => Change::Updated { old, new },
                    None => Change::Added(new),
                }
            }
            Err(error) => {
                let key = error.pair().key().clone();
                let last_good = self.take_slot(&key).and_then(|slot| slot.value().cloned());
                self.invalid += 1;
                self.without_value += usize::from(last_good.is_none());
                self.slots.insert(key.clone(), Slot::Invalid { error: error.clone(), last_good: last_good.clone() });
                Change::Invalid { key, last_good, error }
            }
        }
    }

    fn remove(&mut self, key: &Bytes) -> Option<Change<V>> {
        let old = self.take_slot(key)?.value()?.clone();
        Some(Change::Removed(old))
    }

    fn take_slot(&mut self, key: &Bytes) -> Option<Slot<V>> {
        let slot = self.slots.remove(key)?;
        self.invalid -= usize::from(slot.error().is_some());
        self.without_value -= usize::from(slot.value().is_none());
        Some(slot)
    }

    fn notify_subscribers(&mut self, changes: &Changes<V>) {
        if !changes.is_empty() {
            self.queues.values_mut().for_each(|queue| queue.push(changes));
        }
    }

    // Subscribers.

    /// Returns the current content, and registers a queue for all later changes.
    pub(super) fn subscribe(&mut self, limit: usize) -> (SubscriberId, Snapshot<V>) {
        let id = self.next_subscriber;
        self.next_subscriber += 1;
        self.queues.insert(id, ChangeQueue::new(limit));
        (id, self.snapshot())
    }

    pub(super) fn unsubscribe(&mut self, id: SubscriberId) {
        self.queues.remove(&id);
    }

    /// Returns the next item of a subscriber. An error is the last one.
    pub(super) fn poll_take(
        &mut self,
        id: SubscriberId,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<SubscriptionItem<V>, Error>>> {
        let Store { slots, queues, revision, ended, .. } = self;
        let Some(queue) = queues.get_mut(&id) else {
            bug!("subscriber {id} has no queue");
            return Poll::Ready(Some(Err(Error::internal())));
        };
        if let Some(item) = queue.take(*revision, slots) {
            return Poll::Ready(Some(Ok(item)));
        }
        if let Some(error) = ended {
            return Poll::Ready(Some(Err(error.clone())));
        }
        if !queue.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            queue.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    // Reads.

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.without_value
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Arc<V>> {
        self.slots.get(key)?.value()
    }

    /// Returns the state of a key, even if it never had a valid value.
    pub(super) fn slot(&self, key: &[u8]) -> Option<&Slot<V>> {
        self.slots.get(key)
    }

    pub(super) fn range<K: AsRef<[u8]>>(&self, range: &impl RangeBounds<K>) -> impl Iterator<Item = &Arc<V>> {
        let start = range.start_bound().map(AsRef::as_ref);
        let end = range.end_bound().map(AsRef::as_ref);
        // The map would panic for an inverted range.
        let upside_down = match (start, end) {
            (Bound::Excluded(start), Bound::Excluded(end)) => start >= end,
            (Bound::Included(start) | Bound::Excluded(start), Bound::Included(end) | Bound::Excluded(end)) => {
                start > end
            }
            _ => false,
        };
        let inside = (!upside_down).then(|| self.slots.range::<[u8], _>((start, end)));
        inside.into_iter().flatten().filter_map(|(_, slot)| slot.value())
    }

    /// Iterates over all slots after a key, or over all slots.
    pub(super) fn after(&self, key: Option<&Bytes>) -> impl Iterator<Item = (&Bytes, &Slot<V>)> {
        let start = key.map_or(Bound::Unbounded, Bound::Excluded);
        self.slots.range::<Bytes, _>((start, Bound::Unbounded))
    }

    /// Returns whether the copy has exactly these pairs, which are in key order. Compares their revisions instead of their
    /// values.
    pub(super) fn has_same(&self, pairs: &[KeyValue]) -> bool {
        let same = |(slot, pair): (&Slot<V>, &KeyValue)| {
            let mine = slot.pair();
            mine.mod_revision() == pair.mod_revision() && mine.key() == pair.key()
        };
        self.slots.len() == pairs.len() && self.slots.values().zip(pairs).all(same)
    }

    pub(super) fn snapshot(&self) -> Snapshot<V> {
        let mut entries = Vec::with_capacity(self.len());
        entries.extend(self.slots.values().filter_map(|slot| slot.value().cloned()));
        Snapshot::new(entries, self.invalid(), self.revision)
    }

    /// Returns the errors of all keys with an invalid value, in key order.
    pub(super) fn invalid(&self) -> Vec<DecodeError> {
        if self.invalid == 0 {
            return Vec::new();
        }
        self.slots.values().filter_map(|slot| slot.error().cloned()).collect()
    }

    pub(super) fn invalid_len(&self) -> usize {
        self.invalid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl<V> Store<V> {
        pub(in crate::reflector) fn queue(&self, id: SubscriberId) -> Option<&ChangeQueue<V>> {
            self.queues.get(&id)
        }
    }
}
