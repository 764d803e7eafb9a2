//! Where events come from: the store's history, and the parts of it that are kept in memory.

pub(crate) mod chunk;
pub(crate) mod chunk_cache;
pub(crate) mod excerpt;
pub(crate) mod failure;
pub(crate) mod net_changes;
pub(crate) mod origin;
pub(crate) mod outline;
pub(crate) mod prev_kv_cache;
pub(crate) mod read_ahead;
pub(crate) mod recent;

use std::ops::ControlFlow;

use bytes::Bytes;
use stentor_mvcc::{ChangeId, Error, Extension, Record, Store, View};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyInterval, Revision};

/// Provides the events that are no longer in memory.
pub trait HistoryProvider: Send + Sync + 'static {
    /// Returns a view of the current history.
    fn view(&self) -> Box<dyn HistoryView>;
}

/// A consistent view of history. While it exists, compaction keeps everything it can read.
pub trait HistoryView: Send {
    /// Returns the newest revision.
    fn revision(&self) -> Revision;

    /// Returns the compacted revision: history below it is gone.
    fn compacted(&self) -> Option<Revision>;

    /// Returns the store's own view, which knows what has changed below the compacted revision.
    ///
    /// By default there is none, so compaction cancels every watcher that it overtakes.
    fn store(&self) -> Option<&View> {
        None
    }

    /// Passes the changes from `from` to the end of revision `to` to `take`, in order, until `take` breaks.
    ///
    /// # Errors
    /// Fails if `from` was compacted, or if history can't be read.
    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error>;

    /// Returns the ids of all changes of `range` from revision `from` on, in any order. The caller ensures that `from`
    /// isn't compacted. Must not block, and must run in O(`limit`) time.
    ///
    /// `None` means that there are more than `limit`, or that only a scan can find them, which is the default.
    fn changes_since(
        &self,
        _range: &KeyInterval,
        _from: Revision,
        _limit: usize,
    ) -> Option<Vec<ChangeId>> {
        None
    }

    /// Reads the records of the first `ids`, which are ascending: at least one, and as many as fit into about
    /// `max_bytes`.
    ///
    /// # Errors
    /// Fails if history can't be read.
    fn records(&self, ids: &[ChangeId], _max_bytes: usize) -> Result<Vec<Record>, Error> {
        let mut records = Vec::new();
        if let Some(first) = ids.first() {
            self.changes(*first, first.revision, &mut |record| {
                records.push(record);
                ControlFlow::Break(())
            })?;
        }
        Ok(records)
    }

    /// Returns the key-value pair that existed at the end of the revision before a change, if any. Reliable for changes
    /// at or above the compacted revision.
    ///
    /// # Errors
    /// Fails if history can't be read.
    fn pair_before(&self, change: &Record) -> Result<Option<KeyValue>, Error>;

    /// Reads the encoded [previous pairs](HistoryView::pair_before) of several changes in one batch of about
    /// `max_bytes`.
    ///
    /// Returns one item per change. `None` means that the caller must read that pair individually, which is the
    /// default.
    ///
    /// # Errors
    /// Fails if history can't be read.
    fn pairs_before(
        &self,
        changes: &[&Record],
        _max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        Ok(vec![None; changes.len()])
    }
}

impl<E: Extension> HistoryProvider for Store<E> {
    fn view(&self) -> Box<dyn HistoryView> {
        Box::new(self.view())
    }
}

impl HistoryView for View {
    fn revision(&self) -> Revision {
        View::revision(self)
    }

    fn compacted(&self) -> Option<Revision> {
        View::compacted(self)
    }

    fn store(&self) -> Option<&View> {
        Some(self)
    }

    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        visit_records(self.history(from, to)?, take)
    }

    fn changes_since(
        &self,
        range: &KeyInterval,
        from: Revision,
        limit: usize,
    ) -> Option<Vec<ChangeId>> {
        self.index().changes_since(range, from, limit)
    }

    fn records(&self, ids: &[ChangeId], max_bytes: usize) -> Result<Vec<Record>, Error> {
        View::records(self, ids, max_bytes)
    }

    fn pair_before(&self, change: &Record) -> Result<Option<KeyValue>, Error> {
        View::pair_before(self, change)
    }

    fn pairs_before(
        &self,
        changes: &[&Record],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        View::pairs_before(self, changes, max_bytes)
    }
}

/// Passes records to `take` until it breaks.
fn visit_records(
    records: impl Iterator<Item = Result<Record, Error>>,
    take: &mut dyn FnMut(Record) -> ControlFlow<()>,
) -> Result<(), Error> {
    for record in records {
        if take(record?).is_break() {
            break;
        }
    }
    Ok(())
}
