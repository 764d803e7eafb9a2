use crate::kv::{KeyValue, Revision};

/// Result of a list: the pairs in key order, and their revision.
#[derive(Clone, Debug, Eq)]
pub struct Listing {
    pairs: Vec<KeyValue>,
    revision: Revision,
    /// Zero if unknown.
    cluster_id: u64,
    /// An epoch whose history includes the revision; zero if unknown.
    epoch: u64,
    has_more: bool,
}

/// Ignores the epoch, since two reads of the same revision may name different ones.
impl PartialEq for Listing {
    fn eq(&self, other: &Listing) -> bool {
        self.revision == other.revision
            && self.cluster_id == other.cluster_id
            && self.has_more == other.has_more
            && self.pairs == other.pairs
    }
}

impl Listing {
    #[doc(hidden)]
    pub fn new(
        pairs: Vec<KeyValue>,
        revision: Revision,
        cluster_id: u64,
        epoch: u64,
        has_more: bool,
    ) -> Listing {
        Listing {
            pairs,
            revision,
            cluster_id,
            epoch,
            has_more,
        }
    }

    #[doc(hidden)]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    #[doc(hidden)]
    pub fn epoch(&self) -> u64 {
        self.epoch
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
