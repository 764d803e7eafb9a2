use std::fmt;
use std::sync::Arc;

use stentor_proto::Revision;

use crate::Record;
use crate::write::large_delete::DeletedKeys;

/// The changes made by a group of log entries, as reported to observers: after they are durable (or their log is) and
/// visible, in order, and exactly once.
#[derive(Clone, Debug)]
pub struct Commit {
    /// The changes in order. A store that copies only some keys of another one has revisions without changes.
    pub records: Arc<[Record]>,
    /// The newest revision.
    pub revision: Revision,
    /// The compacted revision: history below it is gone.
    pub compacted: Option<Revision>,
    /// The revision to which the [newest skip](crate::Skips::newest) has led, or zero.
    pub skipped_to: Revision,
    /// The last [break in history](crate::Group::break_history). Below it, a revision without records may have had changes.
    pub oldest_known_revision: Revision,
    /// True if the content of the store was replaced. The changes since the previous commit are then only in history.
    pub is_replacement: bool,
    /// True if the content was replaced by one that doesn't [continue](crate::Extension::continues) it. Earlier commits
    /// then belong to a history that the store no longer has.
    pub is_rewrite: bool,
    /// Deletes that were [too large](crate::Options::tombstone_bytes) to keep their tombstones in memory. `records`
    /// lacks these tombstones, so unless this list is empty, an observer has to read the changes from
    /// [history](crate::View::history).
    pub large_deletes: Vec<LargeDeleteKeys>,
}

/// The keys of a delete whose tombstones a [`Commit`] lacks. Keeps an old version of the key index in memory.
#[derive(Clone)]
pub struct LargeDeleteKeys(pub(crate) DeletedKeys);

impl LargeDeleteKeys {
    /// Iterates over the deleted keys in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter()
    }
}

impl fmt::Debug for LargeDeleteKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LargeDeleteKeys").finish_non_exhaustive()
    }
}

/// Receives all changes of a store.
///
/// ```
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicUsize, Ordering};
/// use stentor_mvcc::{Commit, Observer, Store, engine::memory::MemoryEngine};
/// use stentor_proto::etcdserverpb::PutRequest;
///
/// #[derive(Default)]
/// struct Counter(AtomicUsize);
/// impl Observer for Counter {
///     fn committed(&self, commit: &Commit) {
///         self.0.fetch_add(commit.records.len(), Ordering::Relaxed);
///     }
/// }
/// # let store = Store::open(MemoryEngine::default(), Default::default())?;
/// let counter = Arc::new(Counter::default());
/// store.observe(&counter);
/// store.put(PutRequest { key: "k".into(), ..Default::default() })?;
/// assert_eq!(counter.0.load(Ordering::Relaxed), 1);
/// # Ok::<(), stentor_mvcc::Error>(())
/// ```
pub trait Observer: Send + Sync {
    /// Called after each group, in order, on the writing thread. Must not block or write to the store.
    fn committed(&self, commit: &Commit);

    /// Called on the writing thread after the results of a group were returned to their callers. Suitable for less
    /// urgent work, such as waking other tasks. May be called without a commit.
    fn responded(&self) {}
}
