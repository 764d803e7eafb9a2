//! The changes of a key or a range, in the order of time.

use stentor_proto::{KeyInterval, Revision};

use super::replaced;
use crate::history::archive_format;
use crate::history::page::{PageBuilder, pair_bytes};
use crate::history::{Error, Page, Timeline};
use crate::{ChangeId, Record};

/// A change with the put that it replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineChange {
    /// The change.
    pub record: Record,
    /// `None` if the change created its key, or if replaced puts were not requested.
    pub replaced: Option<Record>,
}

impl Timeline<'_> {
    /// Returns the kept changes of a key up to a revision, newest first. Of several changes in one revision, it returns
    /// the last one.
    ///
    /// # Errors
    /// Returns an error if a record can't be read.
    pub fn versions(
        &self,
        key: &[u8],
        up_to: Revision,
        limit: usize,
    ) -> Result<Page<Record, Revision>, Error> {
        let index = self.view.index();
        let entry = index.entries_in(&KeyInterval::key(key.to_vec())).next();
        let stored = entry
            .into_iter()
            .flat_map(|entry| entry.changes().map(|change| change.id));
        // The index may still list compacted changes whose records are gone. The store keeps only the newest of them.
        let stored = stored.take_while(|id| id.revision >= self.compacted);
        let last_compacted = index
            .get(key, self.compacted.previous())
            .map(|found| found.change);

        let archived_up_to = up_to.min(self.compacted.previous());
        let archived = self
            .archive
            .map(|(archive, _)| archive_format::changes_of(archive, key, archived_up_to))
            .transpose()?;
        let archived = archived
            .into_iter()
            .flatten()
            .map(|change| change.map(|change| change.id));

        let mut page = PageBuilder::new(limit);
        let mut up_to = up_to;
        for id in stored.chain(last_compacted).map(Ok).chain(archived) {
            let id = id?;
            if id.revision > up_to {
                continue;
            }
            if page.is_full() {
                return Ok(page.finish(Some(id.revision)));
            }

            let record = self.record(id)?;
            let bytes = pair_bytes([&record]);
            page.push(record, bytes);
            // Skip the other changes of this revision, and a change that both the store and the archive list.
            up_to = id.revision.previous();
        }
        Ok(page.finish(None))
    }

    /// Returns the changes of a range from a position on, oldest first. A page may end within a revision.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] if some of these changes are gone, [`Error::Future`] if the position is after the next
    /// revision, and [`Error::Skipped`] if it lies between two skipped revisions.
    pub fn changes(
        &self,
        range: &KeyInterval,
        from: ChangeId,
        with_replaced: bool,
        limit: usize,
    ) -> Result<Page<TimelineChange, ChangeId>, Error> {
        let from = from.max(Revision::FIRST.into());
        self.check_start(from)?;

        let mut page = PageBuilder::new(limit);
        for record in self.records_from(from)? {
            let record = record?;
            if page.is_full() {
                return Ok(page.finish(Some(record.id)));
            }
            page.charge_scan(pair_bytes([&record]));
            if range.contains(record.key()) {
                self.add_change(&mut page, record, with_replaced)?;
            }
        }
        Ok(page.finish(None))
    }

    /// Checks that all changes from a position on can be read.
    fn check_start(&self, from: ChangeId) -> Result<(), Error> {
        if from > self.newest().next().into() {
            return Err(Error::Future {
                newest: self.newest(),
            });
        }
        if from < self.start() {
            return Err(Error::TooOld {
                oldest: self.oldest()?,
            });
        }

        // A position among skipped revisions means that the caller may have seen writes that were lost, as in a
        // restore. No later change would undo those writes for the caller.
        let last_seen = from.revision.previous();
        if self.is_skipped(last_seen)? && self.is_skipped(from.revision)? {
            return Err(Error::Skipped {
                revision: last_seen,
            });
        }
        Ok(())
    }

    pub(super) fn add_change(
        &self,
        page: &mut PageBuilder<TimelineChange>,
        record: Record,
        with_replaced: bool,
    ) -> Result<(), Error> {
        let replaced = if with_replaced && let Some(put) = replaced(&record)? {
            Some(self.record(put)?)
        } else {
            None
        };

        let bytes = pair_bytes(replaced.iter().chain([&record]));
        page.push(TimelineChange { record, replaced }, bytes);
        Ok(())
    }
}
