//! The copy, and what its subscribers have yet to take. Free of I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::{DecodeError, Error, KeyValue, Result, Revision, Snapshot};

/// Content of a range at one revision.
pub(super) struct Store<V> {
    /// The last good value of each key.
    values: BTreeMap<Bytes, Arc<V>>,
    /// Keys whose current value can't be decoded.
    pub(super) invalid: BTreeMap<Bytes, DecodeError>,
    pub(super) pair: fn(&V) -> &KeyValue,
    /// Zero until the first list.
    revision: Revision,
    subscribers: BTreeMap<SubscriberId, Subscriber>,
    next_subscriber: SubscriberId,
    ended: Option<Error>,
}

pub(super) type SubscriberId = u64;

/// Effect of an update on the copy.
pub(super) enum Op<V> {
    Put(V),
    Invalid(DecodeError),
    Delete(Bytes),
}

#[derive(Default)]
struct Subscriber {
    /// Keys that have changed, and whether the subscriber has them. Bounded by its keys plus those of the copy.
    changed: BTreeMap<Bytes, bool>,
    waker: Option<Waker>,
}

/// The current values of the keys that have changed for a subscriber; `None` for deleted keys.
pub(crate) type Changed<V> = BTreeMap<Bytes, Option<Arc<V>>>;

impl<V> Store<V> {
    pub(super) fn new(pair: fn(&V) -> &KeyValue) -> Store<V> {
        Store {
            values: BTreeMap::new(),
            invalid: BTreeMap::new(),
            pair,
            revision: Revision::ZERO,
            subscribers: BTreeMap::new(),
            next_subscriber: 0,
            ended: None,
        }
    }

    /// Moves the copy to a revision, which is a lower one if the store went back in time.
    pub(super) fn apply(&mut self, ops: Vec<Op<V>>, revision: Revision) {
        self.revision = revision;
        for op in ops {
            match op {
                Op::Put(value) => {
                    self.set((self.pair)(&value).key().clone(), Some(Arc::new(value)))
                }
                Op::Invalid(error) => drop(self.invalid.insert(error.pair().key().clone(), error)),
                Op::Delete(key) => self.set(key, None),
            }
        }
        self.wake();
    }

    fn set(&mut self, key: Bytes, value: Option<Arc<V>>) {
        self.invalid.remove(&key);
        // Inserting alone would keep the old key, which shares its memory with the old value.
        let existed = self.values.remove(&key).is_some();
        for subscriber in self.subscribers.values_mut() {
            let has_key = *subscriber.changed.entry(key.clone()).or_insert(existed);
            if !has_key && value.is_none() {
                subscriber.changed.remove(&key);
            }
        }
        self.values.extend(value.map(|value| (key, value)));
    }

    /// Ends all subscriptions, after the changes that they have not taken yet.
    pub(super) fn end(&mut self, error: Error) {
        self.ended.get_or_insert(error);
        self.wake();
    }

    fn wake(&mut self) {
        self.subscribers
            .values_mut()
            .filter_map(|subscriber| subscriber.waker.take())
            .for_each(Waker::wake);
    }

    /// Returns the current content, and collects all later changes.
    pub(super) fn subscribe(&mut self) -> (SubscriberId, Snapshot<V>) {
        let id = self.next_subscriber;
        self.next_subscriber += 1;
        self.subscribers.insert(id, Subscriber::default());
        (id, self.snapshot())
    }

    pub(super) fn unsubscribe(&mut self, id: SubscriberId) {
        self.subscribers.remove(&id);
    }

    pub(super) fn poll_take(
        &mut self,
        id: SubscriberId,
        cx: &Context<'_>,
    ) -> Poll<Result<Changed<V>>> {
        let subscriber = self.subscribers.entry(id).or_default();
        let changed = std::mem::take(&mut subscriber.changed);
        if changed.is_empty() {
            subscriber.waker = Some(cx.waker().clone());
            return self
                .ended
                .clone()
                .map_or(Poll::Pending, |error| Poll::Ready(Err(error)));
        }
        let values = changed
            .keys()
            .map(|key| (key.clone(), self.get(key).cloned()))
            .collect();
        Poll::Ready(Ok(values))
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Arc<V>> {
        self.values.get(key)
    }

    /// Returns the current pair of a key, even if its value can't be decoded.
    pub(super) fn current(&self, key: &[u8]) -> Option<&KeyValue> {
        match self.invalid.get(key) {
            Some(error) => Some(error.pair()),
            None => Some((self.pair)(self.get(key)?)),
        }
    }

    /// Returns all keys, including those whose value can't be decoded.
    pub(super) fn keys(&self) -> BTreeSet<Bytes> {
        self.values
            .keys()
            .chain(self.invalid.keys())
            .cloned()
            .collect()
    }

    pub(super) fn range<'a, K: AsRef<[u8]> + 'a>(
        &'a self,
        range: &'a impl RangeBounds<K>,
    ) -> impl Iterator<Item = &'a Arc<V>> {
        let start = range.start_bound().map(AsRef::as_ref);
        let end = range.end_bound().map(AsRef::as_ref);
        // The map would panic if it got both bounds of an inverted range.
        let from = self.values.range::<[u8], _>((start, Bound::Unbounded));
        from.take_while(move |(key, _)| {
            RangeBounds::<[u8]>::contains(&(Bound::Unbounded, end), &key[..])
        })
        .map(|(_, value)| value)
    }

    /// Returns whether the copy has exactly these pairs. Compares their revisions instead of their values.
    pub(super) fn has_same(&self, pairs: &[KeyValue]) -> bool {
        let without_value = self
            .invalid
            .keys()
            .filter(|key| self.get(key).is_none())
            .count();
        self.len() + without_value == pairs.len()
            && pairs.iter().all(|pair| {
                self.current(pair.key()).map(KeyValue::mod_revision) == Some(pair.mod_revision())
            })
    }

    pub(super) fn snapshot(&self) -> Snapshot<V> {
        let entries = self.values.values().cloned().collect();
        Snapshot::new(
            entries,
            self.invalid.values().cloned().collect(),
            self.revision,
            self.pair,
        )
    }
}
