use std::sync::Arc;

use stentor_proto::Revision;

use crate::Record;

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
    /// True if the content of the store was replaced. The changes since the previous commit are then only in history.
    pub is_replacement: bool,
    /// True if `records` lacks the tombstones of a delete that was [too large](crate::Options::tombstone_bytes) to keep
    /// them in memory. They are only in history.
    pub is_partial: bool,
}

/// Receives all changes of a store.
///
/// ```
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicUsize, Ordering};
/// use stentor_mvcc::{Commit, Observer, Store, engine::memory};
/// use stentor_proto::etcdserverpb::PutRequest;
///
/// #[derive(Default)]
/// struct Counter(AtomicUsize);
/// impl Observer for Counter {
///     fn committed(&self, commit: &Commit) {
///         self.0.fetch_add(commit.records.len(), Ordering::Relaxed);
///     }
/// }
/// # let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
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
    fn answered(&self) {}
}
