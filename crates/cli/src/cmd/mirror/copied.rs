//! Tracks the keys at a mirror's destination, and compares them with a full listing of the source. Does no I/O.

use std::collections::HashMap;

use bytes::Bytes;
use stentor_client::{KeyValue, Revision};

/// Change to make at the destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MirroredChange {
    pub(super) key: Bytes,
    /// The new value, or `None` to delete the key.
    pub(super) value: Option<Bytes>,
    pub(super) revision: Revision,
}

/// The keys that were copied to the destination. They tell a key that the source has deleted from an unrelated key that
/// only the destination ever had.
#[derive(Debug, Default)]
pub(super) struct Copied {
    keys: HashMap<Bytes, CopiedKey>,
    /// Number of the current listing of the source.
    list_number: u64,
}

#[derive(Clone, Copy, Debug)]
struct CopiedKey {
    /// Revision of the last copied change.
    revision: Revision,
    /// Value of [`Copied::list_number`] when the key was last listed or written. If it is outdated at the end of a
    /// listing, the source no longer has the key.
    list_number: u64,
}

impl Copied {
    /// Prepares for a new list.
    pub(super) fn begin_list(&mut self) {
        self.list_number += 1;
    }

    /// Returns whether the destination already has a listed pair, and if so records that it was listed.
    pub(super) fn confirm(&mut self, pair: &KeyValue) -> bool {
        match self.keys.get_mut(pair.key()) {
            Some(copied) if copied.revision == pair.mod_revision() => {
                copied.list_number = self.list_number;
                true
            }
            _ => false,
        }
    }

    /// Returns deletions for copied keys that are missing from the complete list.
    pub(super) fn unlisted(&self, revision: Revision) -> Vec<MirroredChange> {
        let missing = self
            .keys
            .iter()
            .filter(|(_, copied)| copied.list_number != self.list_number);
        missing
            .map(|(key, _)| MirroredChange {
                key: key.clone(),
                value: None,
                revision,
            })
            .collect()
    }

    /// Records a change that was written to the destination.
    pub(super) fn record(&mut self, change: &MirroredChange) {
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
            CopiedKey {
                revision,
                list_number: self.list_number,
            },
        );
    }
}
