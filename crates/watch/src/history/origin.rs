//! Presents the changes below the compacted revision as a [`HistoryView`], so that they are read like any others.

use std::ops::ControlFlow;

use stentor_mvcc::history::ArchiveView;
use stentor_mvcc::{ChangeId, Error, Record, View};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::chunk::weight;
use super::failure::ReadFailure;
use super::pass_on;
use crate::engine::{HistoryView, Hub};

/// A search of the archive's index visits at most one entry for this many revisions that a scan would read. It is
/// repeated for each chunk, so it pays only for narrow ranges.
const REVISIONS_PER_ENTRY: u64 = 16;

/// Number of entries that a search of the archive's index may always visit.
const FEW_ENTRIES: u64 = 32;

/// Where the next events of a watcher are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The history that is not compacted, or what is still in memory.
    #[default]
    History,
    /// The records that the compaction at `end` has kept. They are complete only for this watcher's range.
    Kept { end: Revision },
    /// The archive, up to before `end`.
    Archive { end: Revision },
    /// Whatever is left in the store, which is good only for reading a single known record.
    Remains,
}

impl Origin {
    /// Returns the last revision that can be read here.
    pub(crate) fn last(self) -> Revision {
        match self {
            Origin::Kept { end } | Origin::Archive { end } => end.previous(),
            Origin::History | Origin::Remains => Revision::MAX,
        }
    }

    /// Calls `read` with a view of these changes. Blocks while the disk does.
    pub(crate) fn read<T>(
        self,
        hub: &Hub,
        read: impl FnOnce(&dyn HistoryView) -> Result<T, ReadFailure>,
    ) -> Result<T, ReadFailure> {
        if let Origin::Archive { end } = self {
            let result = hub.archive.as_ref().and_then(|archive| {
                archive.with_view(|view| (end <= view.revisions().end).then(|| read(view)))?
            });
            return result.unwrap_or(Err(ReadFailure::Compacted));
        }

        let history = hub.history.view();
        match (self, history.store()) {
            (Origin::History, _) => read(&*history),
            // A later compaction may have discarded more.
            (Origin::Kept { end }, Some(view)) if view.compacted() == Some(end) => {
                read(&Remains(view))
            }
            (Origin::Remains, Some(view)) => read(&Remains(view)),
            _ => Err(ReadFailure::Compacted),
        }
    }
}

/// The records below the compacted revision that a store still has.
struct Remains<'a>(&'a View);

impl HistoryView for Remains<'_> {
    fn revision(&self) -> Revision {
        self.0.compacted().unwrap_or(Revision::FIRST).previous()
    }

    fn compacted(&self) -> Option<Revision> {
        None
    }

    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        pass_on(self.0.records_between(from, to.next().into())?, take)
    }

    fn changes_since(
        &self,
        range: &KeyInterval,
        from: Revision,
        limit: usize,
    ) -> Option<Vec<ChangeId>> {
        self.0.index().changes_since(range, from, limit)
    }

    fn records(&self, ids: &[ChangeId], max_bytes: usize) -> Result<Vec<Record>, Error> {
        self.0.records(ids, max_bytes)
    }

    fn pair_before(&self, _: &Record) -> Result<Option<KeyValue>, Error> {
        Err(EtcdError::Compacted.into())
    }
}

impl HistoryView for ArchiveView<'_> {
    fn revision(&self) -> Revision {
        self.revisions().end.previous()
    }

    fn compacted(&self) -> Option<Revision> {
        Some(self.revisions().start)
    }

    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        self.records_between(from, to.next().into())
            .and_then(|records| pass_on(records, take))
            .map_err(as_compacted)
    }

    /// Reads the disk, unlike the store's index.
    fn changes_since(
        &self,
        range: &KeyInterval,
        from: Revision,
        limit: usize,
    ) -> Option<Vec<ChangeId>> {
        let revisions = self.revisions().end.get().abs_diff(from.get());
        let worthwhile = (revisions / REVISIONS_PER_ENTRY).max(FEW_ENTRIES);

        // A scan needs no index.
        ArchiveView::changes_since(self, range, from, worthwhile.min(limit as u64) as usize).ok()?
    }

    fn records(&self, ids: &[ChangeId], max_bytes: usize) -> Result<Vec<Record>, Error> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for id in ids {
            let record = self.record(*id).map_err(as_compacted)?;
            bytes += weight(&record);
            records.push(record);
            if bytes > max_bytes {
                break;
            }
        }
        Ok(records)
    }

    fn pair_before(&self, change: &Record) -> Result<Option<KeyValue>, Error> {
        // The change may come from a cache. A pair that has expired since must not look like damage.
        if !self.revisions().contains(&change.id.revision) {
            return Err(EtcdError::Compacted.into());
        }
        ArchiveView::pair_before(self, change).map_err(as_compacted)
    }
}

/// An archive that fails must leave a watcher no worse off than none would.
fn as_compacted(error: Error) -> Error {
    tracing::warn!(%error, "can't read the archive for a watcher: treating its events as compacted");
    EtcdError::Compacted.into()
}
