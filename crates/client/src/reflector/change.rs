use std::sync::Arc;

use bytes::Bytes;

use crate::reflector::entry::Slot;
use crate::{DecodeError, KeyValue, Pair, Revision};

/// Change of one key in the copy of a [`Reflector`](crate::Reflector).
#[derive(Debug)]
#[non_exhaustive]
pub enum Change<V = KeyValue> {
    /// The key is new.
    Added(Arc<V>),
    /// The pair has changed.
    Updated {
        /// Previous pair.
        old: Arc<V>,
        /// New pair.
        new: Arc<V>,
    },
    /// The key was deleted. Not reported if none of its values was valid.
    Removed(Arc<V>),
    /// The key has a new value that can't be [decoded](crate::request::ReflectBuilder::decode). It was not deleted, and
    /// the copy keeps its last good value.
    Invalid {
        /// The key.
        key: Bytes,
        /// The last good value, which the copy keeps; `None` if it has none.
        last_good: Option<Arc<V>>,
        /// Error of the new value.
        error: DecodeError,
    },
}

/// Changes of one revision in the copy of a [`Reflector`](crate::Reflector), or the difference between two revisions.
#[derive(Debug)]
pub struct Changes<V = KeyValue> {
    changes: Arc<[Change<V>]>,
    revision: Revision,
    by_difference: bool,
}

/// Item of a [`Subscription`](crate::Subscription).
#[derive(Debug)]
#[non_exhaustive]
pub enum SubscriptionItem<V = KeyValue> {
    /// The copy has changed.
    Changes(Changes<V>),
    /// The subscriber was too slow, and the queued changes were discarded. The next item is the difference between the
    /// last state it received and the current copy, which may be empty.
    Lagged {
        /// Total number of discarded changes.
        changes: u64,
    },
}

impl<V: Pair> Change<V> {
    /// Returns the key.
    pub fn key(&self) -> &Bytes {
        match self {
            Change::Added(value) | Change::Updated { new: value, .. } | Change::Removed(value) => value.pair().key(),
            Change::Invalid { key, .. } => key,
        }
    }

    /// Returns the pair that the copy had before this change, if any.
    pub fn before(&self) -> Option<&Arc<V>> {
        match self {
            Change::Added(_) => None,
            Change::Updated { old, .. } | Change::Removed(old) => Some(old),
            Change::Invalid { last_good, .. } => last_good.as_ref(),
        }
    }

    /// Returns the pair that the copy has after this change, if any. An [`Invalid`](Self::Invalid) value changes
    /// nothing.
    pub fn after(&self) -> Option<&Arc<V>> {
        match self {
            Change::Added(new) | Change::Updated { new, .. } => Some(new),
            Change::Removed(_) => None,
            Change::Invalid { last_good, .. } => last_good.as_ref(),
        }
    }

    /// Returns the change from one value to another, or `None` if they are the same.
    pub(super) fn between(old: Option<Arc<V>>, new: Option<Arc<V>>) -> Option<Change<V>> {
        match (old, new) {
            (None, None) => None,
            (None, Some(new)) => Some(Change::Added(new)),
            (Some(old), Some(new)) if Arc::ptr_eq(&old, &new) => None,
            (Some(old), Some(new)) => Some(Change::Updated { old, new }),
            (Some(old), None) => Some(Change::Removed(old)),
        }
    }

    /// Returns the error of a key with an invalid value.
    pub(super) fn invalid(slot: &Slot<V>) -> Option<Change<V>> {
        let error = slot.error()?.clone();
        Some(Change::Invalid { key: error.pair().key().clone(), last_good: slot.value().cloned(), error })
    }
}

impl<V> Changes<V> {
    pub(super) fn of_revision(changes: Vec<Change<V>>, revision: Revision) -> Changes<V> {
        Changes { changes: changes.into(), revision, by_difference: false }
    }

    /// Sorts deletions first, because new keys may depend on their removal.
    pub(super) fn difference(mut changes: Vec<Change<V>>, revision: Revision) -> Changes<V>
    where
        V: Pair,
    {
        let place = |change: &Change<V>| (!matches!(change, Change::Removed(_)), change.key().clone());
        changes.sort_by_cached_key(place);
        Changes { changes: changes.into(), revision, by_difference: true }
    }

    /// Returns the changes. In a [difference](Self::is_difference), deletions precede all other changes, and each group
    /// is in key order. Otherwise, the changes are in the order of the server.
    pub fn changes(&self) -> &[Change<V>] {
        &self.changes
    }

    /// Iterates over the changes in order.
    pub fn iter(&self) -> std::slice::Iter<'_, Change<V>> {
        self.changes.iter()
    }

    /// Returns whether there are no changes. That happens only after [`SubscriptionItem::Lagged`].
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the revision of the copy after these changes. It increases, unless the store was replaced by one with a
    /// different history.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns whether these changes may span several revisions, so that changes undone in between are missing. That is
    /// the case after a new list or after [`SubscriptionItem::Lagged`].
    pub fn is_difference(&self) -> bool {
        self.by_difference
    }
}

impl<'a, V> IntoIterator for &'a Changes<V> {
    type Item = &'a Change<V>;
    type IntoIter = std::slice::Iter<'a, Change<V>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

// Implemented manually, since `derive` would require `V: Clone`.

impl<V> Clone for Change<V> {
    fn clone(&self) -> Self {
        match self {
            Change::Added(new) => Change::Added(new.clone()),
            Change::Updated { old, new } => Change::Updated { old: old.clone(), new: new.clone() },
            Change::Removed(old) => Change::Removed(old.clone()),
            Change::Invalid { key, last_good, error } => {
                Change::Invalid { key: key.clone(), last_good: last_good.clone(), error: error.clone() }
            }
        }
    }
}

impl<V> Clone for Changes<V> {
    fn clone(&self) -> Self {
        Changes { changes: self.changes.clone(), ..*self }
    }
}

impl<V> Clone for SubscriptionItem<V> {
    fn clone(&self) -> Self {
        match self {
            SubscriptionItem::Changes(changes) => SubscriptionItem::Changes(changes.clone()),
            SubscriptionItem::Lagged { changes } => SubscriptionItem::Lagged { changes: *changes },
        }
    }
}
