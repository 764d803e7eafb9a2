//! Reads an archive in the order of its changes, for watchers.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyInterval, Revision};

use crate::engine::{Family, Read};
use crate::history::archive_format::{self, Extent, SKIP_BY_STEPS};
use crate::history::timeline::replaced;
use crate::{ChangeId, Error, Record};

/// A snapshot of an [`Archive`](super::Archive). If a read finds damage, the archive is set aside at its next step.
pub struct ArchiveView<'a> {
    engine: &'a dyn Read,
    revisions: Range<Revision>,
    is_damaged: &'a AtomicBool,
}

impl<'a> ArchiveView<'a> {
    pub(super) fn new(engine: &'a dyn Read, is_damaged: &'a AtomicBool) -> Option<ArchiveView<'a>> {
        let extent = note_damage(is_damaged, Extent::load(engine)).ok()??;
        Some(ArchiveView {
            engine,
            revisions: extent.revisions(),
            is_damaged,
        })
    }

    /// Returns the revisions that can be read. The results for others are incomplete.
    pub fn revisions(&self) -> Range<Revision> {
        self.revisions.clone()
    }

    /// Iterates over the changes from `from` to before `before`.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails, also from the iterator.
    pub fn records_between(
        &self,
        from: ChangeId,
        before: ChangeId,
    ) -> Result<impl Iterator<Item = Result<Record, Error>>, Error> {
        let records = note_damage(
            self.is_damaged,
            archive_format::records(self.engine, from, before),
        )?;
        Ok(records.map(|record| note_damage(self.is_damaged, record)))
    }

    /// Returns the record of a change.
    ///
    /// # Errors
    /// Returns [`Error::Record`] if it is missing, or an error of the storage engine.
    pub fn record(&self, id: ChangeId) -> Result<Record, Error> {
        let record = archive_format::record(self.engine, id)
            .and_then(|found| found.ok_or_else(|| Error::missing(id)));
        note_damage(self.is_damaged, record)
    }

    /// Returns the state of a changed key at the end of the previous revision.
    ///
    /// # Errors
    /// Returns the errors of [`ArchiveView::record`].
    pub fn pair_before(&self, change: &Record) -> Result<Option<KeyValue>, Error> {
        // A transaction can change a key several times.
        let mut first = change.clone();
        while let Some(earlier) = first.previous
            && earlier.revision == change.id.revision
        {
            first = self.record(earlier)?;
        }

        match replaced(&first)? {
            Some(put) => Ok(Some(self.record(put)?.pair()?)),
            None => Ok(None),
        }
    }

    /// Returns the changes of `range` from revision `from` on, in no particular order. Gives up and returns `None` after
    /// `limit` entries of the index, which include some older changes.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn changes_since(
        &self,
        range: &KeyInterval,
        from: Revision,
        limit: usize,
    ) -> Result<Option<Vec<ChangeId>>, Error> {
        note_damage(self.is_damaged, self.search(range, from, limit))
    }

    /// Implements [`ArchiveView::changes_since`].
    fn search(
        &self,
        range: &KeyInterval,
        from: Revision,
        limit: usize,
    ) -> Result<Option<Vec<ChangeId>>, Error> {
        let (start, end) = archive_format::index_bounds(range);
        let mut scan = self.engine.scan(Family::Meta, &start, Some(&end))?;
        let mut found = Vec::new();
        let mut older_entries = 0;

        for _ in 0..=limit {
            let Some(entry) = scan.next() else {
                return Ok(Some(found));
            };
            let (key, change) = archive_format::parse_entry(entry?)?;
            if change.id.revision >= from {
                found.push(change.id);
                continue;
            }

            // The index lists a key's changes newest first, so its remaining changes are too old as well. Seeking past
            // them costs more than a step, so seek only once per `SKIP_BY_STEPS` old entries.
            older_entries += 1;
            if older_entries % SKIP_BY_STEPS == 0 {
                scan =
                    self.engine
                        .scan(Family::Meta, &archive_format::after_key(&key), Some(&end))?;
            }
        }
        Ok(None)
    }
}

fn note_damage<T>(is_damaged: &AtomicBool, result: Result<T, Error>) -> Result<T, Error> {
    if result.as_ref().is_err_and(Error::is_damage) {
        is_damaged.store(true, Ordering::Relaxed);
    }
    result
}
