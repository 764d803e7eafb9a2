use std::sync::Arc;

use crate::{DecodeError, KeyValue, Revision};

/// The content of a [`Reflector`](crate::Reflector) or a `Collection` at one revision, in key
/// order.
#[derive(Debug)]
pub struct Snapshot<V = KeyValue> {
    entries: Vec<Arc<V>>,
    invalid: Vec<DecodeError>,
    revision: Revision,
    pair: fn(&V) -> &KeyValue,
}

impl<V> Snapshot<V> {
    /// Creates a snapshot of entries and errors, both in key order.
    pub(crate) fn new(
        entries: Vec<Arc<V>>,
        invalid: Vec<DecodeError>,
        revision: Revision,
        pair: fn(&V) -> &KeyValue,
    ) -> Snapshot<V> {
        Snapshot {
            entries,
            invalid,
            revision,
            pair,
        }
    }

    /// Returns the revision; [`Revision::ZERO`] if the copy was not complete yet, in which case the snapshot is empty.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns one key.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Arc<V>> {
        let at = self
            .entries
            .binary_search_by(|entry| (self.pair)(entry).key().as_ref().cmp(key.as_ref()))
            .ok()?;
        self.entries.get(at)
    }

    /// Returns whether a key exists, even if its value can't be decoded.
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> bool {
        let key = key.as_ref();
        self.get(key).is_some() || self.has_invalid_value(key)
    }

    fn has_invalid_value(&self, key: &[u8]) -> bool {
        self.invalid
            .binary_search_by(|error| error.pair().key().as_ref().cmp(key))
            .is_ok()
    }

    /// Returns the errors of keys with a value that can't be decoded, in key order. These keys exist, even those without
    /// an entry because none of their values was valid.
    pub fn invalid(&self) -> &[DecodeError] {
        &self.invalid
    }

    /// Iterates over all entries in key order.
    pub fn iter(&self) -> std::slice::Iter<'_, Arc<V>> {
        self.entries.iter()
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl<'a, V> IntoIterator for &'a Snapshot<V> {
    type Item = &'a Arc<V>;
    type IntoIter = std::slice::Iter<'a, Arc<V>>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.iter()
    }
}

impl<V> Clone for Snapshot<V> {
    fn clone(&self) -> Self {
        Snapshot {
            entries: self.entries.clone(),
            invalid: self.invalid.clone(),
            ..*self
        }
    }
}
