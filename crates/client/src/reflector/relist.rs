//! Merges a new list into the copy, page by page. Free of I/O.

use bytes::Bytes;

use crate::reflector::entry::Decoded;
use crate::reflector::store::Store;
use crate::{KeyValue, Pair, Revision};

/// Difference between the copy and the list being read. Unchanged pairs are dropped immediately to save memory.
pub(super) struct Relist<V> {
    /// Last key of the list so far. The difference is known up to this key.
    last: Option<Bytes>,
    removed: Vec<Bytes>,
    put: Vec<Decoded<V>>,
}

/// The pages of a list are not in the order of their keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the pairs of a list are not in the order of their keys")]
pub(super) struct OutOfOrder;

impl<V: Pair> Relist<V> {
    pub(super) fn new() -> Relist<V> {
        Relist { last: None, removed: Vec::new(), put: Vec::new() }
    }

    /// Compares a page with the copy and returns the pairs that differ, for the caller to decode and [put](Self::put).
    ///
    /// Whole pairs are compared, since equal revisions prove nothing if the store was replaced.
    pub(super) fn page(&mut self, store: &Store<V>, page: Vec<KeyValue>) -> Result<Vec<KeyValue>, OutOfOrder> {
        let known_to = self.last.clone();
        let mut mine = store.after(known_to.as_ref()).peekable();
        let mut differs = Vec::new();
        for pair in page {
            if self.last.as_ref().is_some_and(|last| last >= pair.key()) {
                return Err(OutOfOrder);
            }
            while let Some((key, _)) = mine.next_if(|(key, _)| *key < pair.key()) {
                self.removed.push(key.clone());
            }
            self.last = Some(pair.key().clone());
            match mine.next_if(|(key, _)| *key == pair.key()) {
                Some((_, slot)) if *slot.pair() == pair => {}
                _ => differs.push(pair),
            }
        }
        Ok(differs)
    }

    pub(super) fn put(&mut self, decoded: impl IntoIterator<Item = Decoded<V>>) {
        self.put.extend(decoded);
    }

    /// Applies the complete list to the copy, as of `revision`.
    pub(super) fn apply(mut self, store: &mut Store<V>, revision: Revision) {
        self.removed.extend(store.after(self.last.as_ref()).map(|(key, _)| key.clone()));
        store.replace(self.removed, self.put, revision);
    }
}
