//! Tracks the keys at a mirror's destination, and determines how they differ from a list. Does no I/O.

use std::collections::HashMap;

use bytes::Bytes;
use stentor_client::{KeyValue, Revision};

/// Change to make at the destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: Bytes,
    /// The new value, or `None` to delete the key.
    pub(super) value: Option<Bytes>,
    pub(super) revision: Revision,
}

/// Keys copied to the destination. They are needed to distinguish keys deleted at the source from unrelated ones at the
/// destination.
#[derive(Debug, Default)]
pub(super) struct Copied {
    keys: HashMap<Bytes, Known>,
    /// Number of lists so far.
    list: u64,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    /// Revision of the last copied change.
    revision: Revision,
    /// Number of the last list that contained the key, or that was read before its last change.
    list: u64,
}

impl Copied {
    /// Prepares for a new list.
    pub(super) fn begin_list(&mut self) {
        self.list += 1;
    }

    /// Returns whether the destination already has a listed pair, and if so records that it was listed.
    pub(super) fn confirm(&mut self, pair: &KeyValue) -> bool {
        match self.keys.get_mut(pair.key()) {
            Some(known) if known.revision == pair.mod_revision() => {
                known.list = self.list;
                true
            }
            _ => false,
        }
    }

    /// Returns deletions for copied keys that are missing from the complete list.
    pub(super) fn unlisted(&self, revision: Revision) -> Vec<Change> {
        let gone = self
            .keys
            .iter()
            .filter(|(_, known)| known.list != self.list);
        gone.map(|(key, _)| Change {
            key: key.clone(),
            value: None,
            revision,
        })
        .collect()
    }

    /// Records a change that was written to the destination.
    pub(super) fn take(&mut self, change: &Change) {
        if change.value.is_some() {
            self.put(&change.key, change.revision);
        } else {
            self.keys.remove(&change.key);
        }
    }

    pub(super) fn put(&mut self, key: &Bytes, revision: Revision) {
        // Copy the key, because a key received from the network keeps its whole message in memory.
        self.keys.insert(
            Bytes::copy_from_slice(key),
            Known {
                revision,
                list: self.list,
            },
        );
    }
}
