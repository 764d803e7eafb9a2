//! The key index: all keys with their changes, in memory.
//!
//! It is a persistent (copy-on-write) B+tree. The single writer copies shared nodes on the path to a key and modifies
//! the others in place. An [`IndexView`] is therefore an immutable root that readers can hold without locks. Each link
//! to a node stores the number of existing keys below it, and the range of revisions of their changes. A count
//! therefore visits only the ends of its range, and a scan skips whole subtrees of tombstones that wait for compaction.
//!
//! For counts at recent revisions, a view also contains a log of created and deleted keys ([`IndexView::count`]).

mod builder;
mod count;
mod edit;
mod entry;
mod index;
mod keys;
mod leaf;
mod log;
mod node;
mod past;
mod reached;
mod view;
mod walk;

#[cfg(test)]
mod tests;

use stentor_proto::Revision;

pub use builder::{BuildError, Builder};
pub(crate) use entry::needed_changes;
pub use index::{KeyIndex, Placed};
pub(crate) use leaf::LeafId;
pub(crate) use view::LeafRange;
pub use view::{IndexView, KeyEntry};
pub(crate) use walk::Direction;

use crate::ChangeId;

/// A change of a key in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyChange {
    /// Id of the change.
    pub id: ChangeId,
    /// True if the change deleted the key.
    pub tombstone: bool,
}

/// The life of a key from its creation to its deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Generation {
    /// Revision of the creation.
    pub create: Revision,
    /// Number of puts so far, starting at 1.
    pub version: i64,
}

/// The newest change of an existing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Newest {
    /// Id of the change.
    pub change: ChangeId,
    /// Revision at which the key was created.
    pub create: Revision,
    /// Number of puts since the creation, including the newest.
    pub version: i64,
}

/// The result of looking up a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FoundPut {
    /// The put that set its value.
    pub change: ChangeId,
    /// The generation after that put, if it is the newest change of the key. For older ones, only the record in history
    /// has it.
    pub newest: Option<Generation>,
}

/// Returns the heap memory of a vector in bytes. Allocators round sizes up by a sixteenth or more on average.
fn heap_bytes<T>(items: &Vec<T>) -> usize {
    items.capacity() * size_of::<T>() * 17 / 16
}
