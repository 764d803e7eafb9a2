use crate::kv::{KeyValue, Revision};

/// Result of a list: the pairs in key order, and their revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    pairs: Vec<KeyValue>,
    revision: Revision,
    /// Zero if unknown.
    cluster_id: u64,
    has_more: bool,
}

impl Listing {
    #[doc(hidden)]
    pub fn new(
        pairs: Vec<KeyValue>,
        revision: Revision,
        cluster_id: u64,
        has_more: bool,
    ) -> Listing {
        Listing {
            pairs,
            revision,
            cluster_id,
            has_more,
        }
    }

    #[doc(hidden)]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Returns the pairs in key order.
    pub fn pairs(&self) -> &[KeyValue] {
        &self.pairs
    }

    /// Returns the pairs in key order.
    pub fn into_pairs(self) -> Vec<KeyValue> {
        self.pairs
    }

    /// Returns the revision of the list. To receive all later changes, watch after the list.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns whether a limit has left out pairs.
    pub fn has_more(&self) -> bool {
        self.has_more
    }
}

impl IntoIterator for Listing {
    type Item = KeyValue;
    type IntoIter = std::vec::IntoIter<KeyValue>;

    fn into_iter(self) -> Self::IntoIter {
        self.pairs.into_iter()
    }
}

impl<'a> IntoIterator for &'a Listing {
    type Item = &'a KeyValue;
    type IntoIter = std::slice::Iter<'a, KeyValue>;

    fn into_iter(self) -> Self::IntoIter {
        self.pairs.iter()
    }
}
