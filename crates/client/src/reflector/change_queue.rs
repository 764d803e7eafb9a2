//! Queue of changes for one subscriber. Free of I/O.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use crate::reflector::entry::Slot;
use crate::{Change, Changes, Pair, Revision, SubscriptionItem};

/// Bounded queue. After an overflow, the subscriber receives the difference between its last state and the copy,
/// instead of individual changes.
pub(super) struct ChangeQueue<V> {
    queue: VecDeque<Changes<V>>,
    /// Number of changes in the queue.
    queued: usize,
    limit: usize,
    lag: Option<Lag<V>>,
    pub(super) waker: Option<Waker>,
}

/// Outdated pairs that a lagging subscriber still has. Only the last state that it received is stored per key, so the
/// size is bounded however often keys change.
struct Lag<V> {
    had: BTreeMap<Bytes, Option<Arc<V>>>,
    /// True if an invalid value was reported. All current ones are then reported at the end.
    has_invalid: bool,
    /// Number of discarded changes.
    given_up: u64,
    announced: bool,
}

impl<V: Pair> ChangeQueue<V> {
    pub(super) fn new(limit: usize) -> ChangeQueue<V> {
        ChangeQueue { queue: VecDeque::new(), queued: 0, limit, lag: None, waker: None }
    }

    /// Adds the changes of a revision. An empty queue accepts any number, since a revision can't be divided.
    pub(super) fn push(&mut self, changes: &Changes<V>) {
        let count = changes.changes().len();
        match &mut self.lag {
            Some(lag) => lag.fold(changes),
            None if self.queue.is_empty() || self.queued + count <= self.limit => {
                self.queued += count;
                self.queue.push_back(changes.clone());
            }
            None => {
                let mut lag = Lag { had: BTreeMap::new(), has_invalid: false, given_up: 0, announced: false };
                self.queue.drain(..).for_each(|waiting| lag.fold(&waiting));
                lag.fold(changes);
                self.queued = 0;
                self.lag = Some(lag);
            }
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns the next item. `slots` is the content of the copy, as of `revision`.
    pub(super) fn take(&mut self, revision: Revision, slots: &BTreeMap<Bytes, Slot<V>>) -> Option<SubscriptionItem<V>> {
        if let Some(changes) = self.queue.pop_front() {
            self.queued -= changes.changes().len();
            return Some(SubscriptionItem::Changes(changes));
        }
        let lag = self.lag.as_mut()?;
        if !lag.announced {
            lag.announced = true;
            return Some(SubscriptionItem::Lagged { changes: lag.given_up });
        }
        let Lag { had, has_invalid, .. } = self.lag.take()?;
        let now = |key: &Bytes| slots.get(key).and_then(Slot::value).cloned();
        let mut changes: Vec<_> = had.into_iter().filter_map(|(key, old)| Change::between(old, now(&key))).collect();
        if has_invalid {
            changes.extend(slots.values().filter_map(Change::invalid));
        }
        Some(SubscriptionItem::Changes(Changes::difference(changes, revision)))
    }
}

impl<V: Pair> Lag<V> {
    fn fold(&mut self, changes: &Changes<V>) {
        for change in changes {
            self.given_up += 1;
            let had = self.had.entry(change.key().clone()).or_insert_with(|| change.before().cloned());
            self.has_invalid |= matches!(change, Change::Invalid { .. });
            if had.is_none() && change.after().is_none() {
                // The subscriber never received it, and it was deleted since, or is invalid.
                self.had.remove(change.key());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl<V> ChangeQueue<V> {
        /// Returns the number of queued changes, and of changed keys.
        pub(in crate::reflector) fn kept(&self) -> (usize, usize) {
            (self.queued, self.lag.as_ref().map_or(0, |lag| lag.had.len()))
        }

        pub(in crate::reflector) fn waiting(&self) -> usize {
            self.queue.len()
        }
    }
}
