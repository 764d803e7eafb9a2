//! Presents the changes below the compacted revision as a [`HistoryView`], so that they are read like any others.

use std::ops::ControlFlow;

use stentor_mvcc::history::ArchiveView;
use stentor_mvcc::{ChangeId, Error, Record, View};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::chunk::record_bytes;
use super::failure::ReadFailure;
use super::visit_records;
use crate::engine::{HistoryView, Hub};

/// Limits a search of the archive's index to one entry per this many revisions that a scan would read. The search is
/// repeated for each chunk, so it pays off only for narrow ranges.
const REVISIONS_PER_ENTRY: u64 = 16;

/// Number of entries that a search of the archive's index may always visit.
const FEW_ENTRIES: u64 = 32;

/// Where the next events of a watcher are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EventOrigin {
    /// The history that is not compacted, or what is still in memory.
    #[default]
    History,
    /// The records that survived the compaction at `end`. They are complete only for this watcher's range.
    Kept { end: Revision },
    /// The archive, for revisions below `end`.
    Archive { end: Revision },
    /// Any records that survived compaction. They may be incomplete, so this serves only to read a single known record.
    Remains,
}

impl EventOrigin {
    /// Returns the last revision that can be read here.
    pub(crate) fn last_revision(self) -> Revision {
        match self {
            EventOrigin::Kept { end } | EventOrigin::Archive { end } => end.previous(),
            EventOrigin::History | EventOrigin::Remains => Revision::MAX,
        }
    }

    /// Calls `read` with a view of this origin. May block on the disk.
    pub(crate) fn read<T>(
        self,
        hub: &Hub,
        read: impl FnOnce(&dyn HistoryView) -> Result<T, ReadFailure>,
    ) -> Result<T, ReadFailure> {
        if let EventOrigin::Archive { end } = self {
            return read_archive(hub, end, read);
        }

        let history = hub.history.view();
        match (self, history.store()) {
            (EventOrigin::History, _) => read(&*history),
            // The records are complete only until the next compaction, which may discard some of them.
            (EventOrigin::Kept { end }, Some(view)) if view.compacted() == Some(end) => {
                read(&Remains(view))
            }
            (EventOrigin::Remains, Some(view)) => read(&Remains(view)),
            _ => Err(ReadFailure::Compacted),
        }
    }
}

/// Calls `read` with a view of the archive. Fails as compacted unless the archive is open and reaches up to `end`.
fn read_archive<T>(
    hub: &Hub,
    end: Revision,
    read: impl FnOnce(&dyn HistoryView) -> Result<T, ReadFailure>,
) -> Result<T, ReadFailure> {
    let Some(archive) = &hub.archive else {
        return Err(ReadFailure::Compacted);
    };

    let result = archive.with_view(|view| {
        if view.revisions().end < end {
            return Err(ReadFailure::Compacted);
        }
        read(view)
    });
    result.unwrap_or(Err(ReadFailure::Compacted))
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
        visit_records(self.0.records_between(from, to.next().into())?, take)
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
            .and_then(|records| visit_records(records, take))
            .map_err(unreadable_as_compacted)
    }

    /// Reads the disk, unlike the store's index.
    fn changes_since(
        &self,
        range: &KeyInterval,
        from: Revision,
        limit: usize,
    ) -> Option<Vec<ChangeId>> {
        let revisions = self.revisions().end.get().abs_diff(from.get());
        let worthwhile_entries = (revisions / REVISIONS_PER_ENTRY).max(FEW_ENTRIES);
        let limit = worthwhile_entries.min(limit as u64) as usize;

        // If the index can't be read, the watcher falls back to a scan, which doesn't need it.
        ArchiveView::changes_since(self, range, from, limit).ok()?
    }

    fn records(&self, ids: &[ChangeId], max_bytes: usize) -> Result<Vec<Record>, Error> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for id in ids {
            let record = self.record(*id).map_err(unreadable_as_compacted)?;
            bytes += record_bytes(&record);
            records.push(record);
            if bytes > max_bytes {
                break;
            }
        }
        Ok(records)
    }

    fn pair_before(&self, change: &Record) -> Result<Option<KeyValue>, Error> {
        // `change` may come from a cache, and may have expired from the archive since. Report that as a compaction
        // rather than as damage.
        if !self.revisions().contains(&change.id.revision) {
            return Err(EtcdError::Compacted.into());
        }
        ArchiveView::pair_before(self, change).map_err(unreadable_as_compacted)
    }
}

/// Treats a failure of the archive as a compaction, so that a watcher is no worse off than without an archive.
fn unreadable_as_compacted(error: Error) -> Error {
    tracing::warn!(%error, "can't read the archive for a watcher: treating its events as compacted");
    EtcdError::Compacted.into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use stentor_mvcc::history::{Archive, ArchiveStep, MemoryDisk, Retention};

    use super::*;
    use crate::tests::{at, empty_store, put_key};

    /// The archive may have been set aside and begun again since the watcher was sent there.
    #[test]
    fn an_archive_that_ends_too_early_is_not_read() {
        let store = empty_store();
        let retention = Retention {
            age: Duration::from_secs(3_600),
            quota_bytes: u64::MAX,
        };
        let disk = Arc::new(MemoryDisk::default());
        let archive = Arc::new(Archive::new(&store, disk, retention).unwrap());
        let hub = Hub::with_archive(&store, Some(archive.clone()), Default::default());

        for _ in 2..=5 {
            put_key(&store, "k", 0);
        }
        store.compact(at(4)).unwrap();
        let step = || archive.step(&store, 1, Duration::ZERO).unwrap();
        step();
        while !matches!(step(), ArchiveStep::Idle { .. }) {}

        let last_before = |end| EventOrigin::Archive { end }.read(&hub, |view| Ok(view.revision()));
        assert_eq!(last_before(at(4)).unwrap(), at(3));
        assert!(matches!(last_before(at(5)), Err(ReadFailure::Compacted)));
    }
}
