//! The local copy of a range, and the changes that its subscribers have not taken yet. Free of I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::{DecodeError, Error, KeyValue, Result, Revision, Snapshot};

/// Content of a range at one revision.
pub(super) struct ReflectorStore<V> {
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
pub(super) enum StagedChange<V> {
    Put(V),
    Invalid(DecodeError),
    Delete(Bytes),
}

#[derive(Default)]
struct Subscriber {
    /// Keys that changed since the subscriber last took its changes, each with whether the subscriber had the key then.
    changed: BTreeMap<Bytes, bool>,
    waker: Option<Waker>,
}

/// The current values of the keys that have changed for a subscriber; `None` for deleted keys.
pub(crate) type ChangedValues<V> = BTreeMap<Bytes, Option<Arc<V>>>;

impl<V> ReflectorStore<V> {
    pub(super) fn new(pair: fn(&V) -> &KeyValue) -> ReflectorStore<V> {
        ReflectorStore {
            values: BTreeMap::new(),
            invalid: BTreeMap::new(),
            pair,
            revision: Revision::ZERO,
            subscribers: BTreeMap::new(),
            next_subscriber: 0,
            ended: None,
        }
    }

    /// Applies changes, and sets the copy's revision. The revision decreases if the store was rolled back.
    pub(super) fn apply(&mut self, changes: Vec<StagedChange<V>>, revision: Revision) {
        self.revision = revision;
        for change in changes {
            match change {
                StagedChange::Put(value) => {
                    let key = (self.pair)(&value).key().clone();
                    self.set(key, Some(Arc::new(value)));
                }
                StagedChange::Invalid(error) => {
                    self.invalid.insert(error.pair().key().clone(), error);
                }
                StagedChange::Delete(key) => self.set(key, None),
            }
        }

        self.wake_subscribers();
    }

    /// Sets or removes the value of a key, and records the change for each subscriber.
    fn set(&mut self, key: Bytes, value: Option<Arc<V>>) {
        self.invalid.remove(&key);
        // Remove first: `insert` would keep the old key, whose buffer also holds the old value.
        let existed = self.values.remove(&key).is_some();

        for subscriber in self.subscribers.values_mut() {
            let subscriber_has_key = *subscriber.changed.entry(key.clone()).or_insert(existed);
            if !subscriber_has_key && value.is_none() {
                // The key came and went before the subscriber saw it.
                subscriber.changed.remove(&key);
            }
        }

        if let Some(value) = value {
            self.values.insert(key, value);
        }
    }

    /// Ends all subscriptions, after the changes that they have not taken yet.
    pub(super) fn end(&mut self, error: Error) {
        self.ended.get_or_insert(error);
        self.wake_subscribers();
    }

    fn wake_subscribers(&mut self) {
        for subscriber in self.subscribers.values_mut() {
            if let Some(waker) = subscriber.waker.take() {
                waker.wake();
            }
        }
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

    /// Takes the changes that have accumulated for a subscriber.
    pub(super) fn poll_take(
        &mut self,
        id: SubscriberId,
        cx: &Context<'_>,
    ) -> Poll<Result<ChangedValues<V>>> {
        let subscriber = self.subscribers.entry(id).or_default();
        let changed = std::mem::take(&mut subscriber.changed);
        if changed.is_empty() {
            subscriber.waker = Some(cx.waker().clone());
            return match &self.ended {
                Some(error) => Poll::Ready(Err(error.clone())),
                None => Poll::Pending,
            };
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

        // `BTreeMap::range` panics if the start is above the end, so the end is checked separately.
        let from = self.values.range::<[u8], _>((start, Bound::Unbounded));
        from.take_while(move |(key, _)| {
            RangeBounds::<[u8]>::contains(&(Bound::Unbounded, end), &key[..])
        })
        .map(|(_, value)| value)
    }

    /// Returns whether the copy has exactly these pairs. Compares their revisions instead of their values.
    pub(super) fn has_same_revisions(&self, pairs: &[KeyValue]) -> bool {
        let never_valid_count = self
            .invalid
            .keys()
            .filter(|key| self.get(key).is_none())
            .count();

        if self.len() + never_valid_count != pairs.len() {
            return false;
        }

        pairs.iter().all(|pair| {
            self.current(pair.key())
                .is_some_and(|copied| copied.mod_revision() == pair.mod_revision())
        })
    }

    pub(super) fn snapshot(&self) -> Snapshot<V> {
        let entries = self.values.values().cloned().collect();
        let invalid = self.invalid.values().cloned().collect();
        Snapshot::new(entries, invalid, self.revision, self.pair)
    }
}
