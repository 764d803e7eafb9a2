//! The changes of a key or a range, in the order of time.

use stentor_proto::{KeyInterval, Revision};

use super::replaced;
use crate::history::archive::format;
use crate::history::page::{PageBuilder, size};
use crate::history::{Error, Page, Timeline};
use crate::{ChangeId, Record};

/// A change with the put that it has replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The change.
    pub record: Record,
    /// `None` if the change has created its key, or if this was not requested.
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
            .map(|(archive, _)| format::changes_of(archive, key, archived_up_to))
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
            let bytes = size([&record]);
            page.push(record, bytes);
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
    ) -> Result<Page<Change, ChangeId>, Error> {
        let from = from.max(Revision::FIRST.into());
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
        // The caller may have seen writes that were lost, and no change would take those back.
        if self.is_skipped(from.revision.previous())? && self.is_skipped(from.revision)? {
            return Err(Error::Skipped {
                revision: from.revision.previous(),
            });
        }
        let mut page = PageBuilder::new(limit);
        for record in self.records_from(from)? {
            let record = record?;
            if page.is_full() {
                return Ok(page.finish(Some(record.id)));
            }
            page.examine(size([&record]));
            if range.contains(record.key()) {
                self.add_change(&mut page, record, with_replaced)?;
            }
        }
        Ok(page.finish(None))
    }

    pub(super) fn add_change(
        &self,
        page: &mut PageBuilder<Change>,
        record: Record,
        with_replaced: bool,
    ) -> Result<(), Error> {
        let replaced = if with_replaced {
            replaced(&record)?
        } else {
            None
        };
        let replaced = replaced.map(|put| self.record(put)).transpose()?;
        let bytes = size(replaced.iter().chain([&record]));
        page.push(Change { record, replaced }, bytes);
        Ok(())
    }
}
