use std::ops::Deref;

use stentor_proto::Revision;

use super::edit::{self, EditEffect};
use super::entry::{Compaction, Edit};
use super::node::Shape;
use super::{Builder, Generation, IndexView, Newest};
use crate::ChangeId;

/// The mutable key index, owned by the writer. It dereferences to an [`IndexView`] of its current state, so a
/// transaction reads its own writes.
///
/// Cloning is O(1). To roll back changes, replace the index by a clone from before.
#[derive(Clone, Debug)]
pub struct KeyIndex {
    pub(super) view: IndexView,
    pub(super) shape: Shape,
}

/// Result of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Placed {
    /// Revision at which the key was created.
    pub create: Revision,
    /// Number of puts since the creation, including this one.
    pub version: i64,
    /// The key's previous change, including tombstones; `None` if the index has none.
    pub previous: Option<ChangeId>,
}

impl Default for KeyIndex {
    fn default() -> KeyIndex {
        KeyIndex::new()
    }
}

impl KeyIndex {
    /// Creates an empty index. To fill it with many keys see [`Builder`].
    pub fn new() -> KeyIndex {
        Builder::new().finish()
    }

    /// Returns an immutable view of the current state. O(1).
    pub fn view(&self) -> IndexView {
        self.view.clone()
    }

    /// Adds a put at `at`, which must be above all earlier changes of the index. O(log n).
    pub fn put(&mut self, key: &[u8], at: ChangeId) -> Placed {
        let changed = self.change(key, at, Edit::Put);
        let Some(Generation { create, version }) = changed.after else {
            unreachable!("a key was put and is missing")
        };
        Placed {
            create,
            version,
            previous: changed.before.map(|(change, _)| change.id),
        }
    }

    /// Adds a tombstone at `at`, which must be above all earlier changes of the index, and returns the key's previous
    /// change. If the key doesn't exist, changes nothing and returns `None`. O(log n).
    pub fn delete(&mut self, key: &[u8], at: ChangeId) -> Option<Newest> {
        let before = self.view.entry(key)?.head.live()?;
        self.change(key, at, Edit::Set(None));
        Some(before)
    }

    /// Adds tombstones for existing keys in ascending order, with consecutive ids from `first` on. Returns false if a
    /// key didn't exist; the index must then be dropped.
    ///
    /// This visits each node only once. It also clears the log of created and deleted keys, so counts at earlier
    /// revisions have to scan afterwards.
    #[must_use]
    pub(crate) fn delete_sorted(
        &mut self,
        keys: Box<dyn Iterator<Item = &[u8]> + '_>,
        first: ChangeId,
    ) -> bool {
        let mut next = first;
        let all_existed =
            edit::delete_sorted(&mut self.view.root, None, &mut keys.peekable(), &mut next);

        self.view.summary = self.view.root.summary();
        self.view.log.restart(first.revision);
        all_existed
    }

    /// Adds a change that was copied from another store: a put with a given generation, or a tombstone. The key may be
    /// unknown or deleted, because earlier changes were compacted. `at` must be above all earlier changes of the index.
    /// Returns the key's previous change.
    pub fn replay(
        &mut self,
        key: &[u8],
        at: ChangeId,
        generation: Option<Generation>,
    ) -> Option<ChangeId> {
        let changed = self.change(key, at, Edit::Set(generation));
        changed.before.map(|(change, _)| change.id)
    }

    /// Removes the changes of `key` that are not needed after a compaction at `compact`: all changes before the newest
    /// one at or below `compact`, and also that change if it is a tombstone below `compact`. If the key changed at
    /// `compact`, keeps all changes of that revision and the one before, unless it is a tombstone: a watch from
    /// `compact` on delivers the previous value. Removes keys without changes.
    ///
    /// Idempotent. O(log n).
    pub fn compact_key(&mut self, key: &[u8], compact: Revision) {
        self.compact_keys(&[key], compact);
    }

    /// Like [`KeyIndex::compact_key`], for distinct keys. If they are in ascending order, all keys of a leaf share one
    /// descent from the root.
    pub(crate) fn compact_keys(&mut self, keys: &[impl AsRef<[u8]>], compact: Revision) {
        let mut edits = Vec::new();
        for key in keys.iter().map(AsRef::as_ref) {
            if let Some(entry) = self.view.entry(key) {
                edits.push((key, entry.compaction(compact)));
            }
        }
        // Leave out the keys that stay as they are, so that their nodes aren't copied.
        edits.retain(|(_, compaction)| *compaction != Compaction::Nothing);

        edit::compact(&mut self.view.root, &edits, &self.shape);
        self.view.summary = self.view.root.summary();
        let removed = edits
            .iter()
            .filter(|(_, compaction)| *compaction == Compaction::Remove);
        self.view.keys -= removed.count() as u64;
    }

    fn change(&mut self, key: &[u8], at: ChangeId, edit: Edit) -> EditEffect {
        debug_assert!(
            at.revision >= self.view.summary.newest,
            "{at} is below the newest change"
        );
        let changed = edit::change(&mut self.view.root, key, at, edit, &self.shape);

        self.view.summary.note(&changed, at);
        self.view.keys += u64::from(changed.before.is_none());
        if changed.was_live() != changed.is_live() {
            self.view.log.note(key, at.revision, changed.is_live());
        }
        changed
    }
}

impl Deref for KeyIndex {
    type Target = IndexView;

    fn deref(&self) -> &IndexView {
        &self.view
    }
}
