//! Reads the history of a store and its archive as one.

mod browse;
mod changes;
mod keys;
mod range;
mod recent;
mod search;
mod time;

use stentor_proto::Revision;

use crate::engine::Read;
use crate::{ChangeId, Record, View};

pub use browse::TreeEntry;
pub use changes::TimelineChange;
pub use range::Difference;
pub use search::{Match, Search, Searched};
pub(crate) use time::oldest_from;
pub use time::{CLOCK_TOLERANCE_MS, Resolved};

use super::archive_format::{self, Extent};
use super::{Error, Stamp};

/// The history of a store up to a [`View`]. Get one that includes compacted history from
/// [`Archive::read`](crate::history::Archive::read).
///
/// Methods that return a [`Page`](crate::history::Page) take the maximum number of its items as `limit`. All methods return
/// [`Error::Store`] if the store or the archive can't be read, and those that read at a revision return
/// [`Error::Skipped`] if the store has jumped over it. The [module](super) has an example.
pub struct Timeline<'a> {
    view: &'a View,
    /// The store has the changes from this revision on, and the archive has earlier ones.
    compacted: Revision,
    archive: Option<(&'a dyn Read, Extent)>,
}

impl<'a> Timeline<'a> {
    /// Returns the history that the store has not compacted.
    pub fn new(view: &'a View) -> Timeline<'a> {
        Timeline {
            view,
            compacted: view.compacted().unwrap_or_default(),
            archive: None,
        }
    }

    /// Returns the history of the store and its archive. Ignores the archive if it ends before the store's history
    /// begins, or adds nothing older.
    pub(crate) fn with_archive(
        view: &'a View,
        archive: &'a dyn Read,
    ) -> Result<Timeline<'a>, Error> {
        let mut timeline = Timeline::new(view);
        if let Some(extent) = Extent::load(archive)?
            && (extent.oldest.revision.next()..=extent.end.revision).contains(&timeline.compacted)
        {
            timeline.archive = Some((archive, extent));
        }
        Ok(timeline)
    }

    /// Returns the oldest revision at which keys can be read.
    ///
    /// # Errors
    /// Returns an error if its time can't be read.
    pub fn oldest(&self) -> Result<Stamp, Error> {
        match self.archive {
            Some((_, extent)) => Ok(extent.oldest),
            None => Ok(oldest_from(self.view, self.compacted)?),
        }
    }

    /// Returns the newest revision.
    pub fn newest(&self) -> Revision {
        self.view.revision()
    }

    fn oldest_revision(&self) -> Revision {
        match self.archive {
            Some((_, extent)) => extent.oldest.revision,
            None => self.compacted.max(Revision::FIRST),
        }
    }

    /// Returns the position from which all changes are kept.
    pub fn start(&self) -> ChangeId {
        match self.archive {
            Some((_, extent)) => extent.start,
            None => self.compacted.into(),
        }
    }

    /// Checks that keys can be read at a revision.
    fn check_readable(&self, at: Revision) -> Result<(), Error> {
        if at > self.newest() {
            return Err(Error::Future {
                newest: self.newest(),
            });
        }
        if at < self.oldest_revision() {
            return Err(Error::TooOld {
                oldest: self.oldest()?,
            });
        }
        if self.is_skipped(at)? {
            return Err(Error::Skipped { revision: at });
        }
        Ok(())
    }

    /// Returns whether the store jumped over a revision, as it does after a restore.
    ///
    /// The store doesn't record the jump of a restore, so this is inferred. A skipped revision has no changes. The
    /// target of a jump has none either, but it is followed by a revision that has, or by a recorded skip.
    fn is_skipped(&self, revision: Revision) -> Result<bool, Error> {
        let skips = self.view.skips();
        if skips.contains(revision) {
            return Ok(true);
        }
        if skips.lead_to(revision) || skips.contains(revision.next()) {
            return Ok(false);
        }

        let is_inside = revision > self.oldest_revision() && revision < self.newest();
        Ok(is_inside && !self.has_changes(revision)? && !self.has_changes(revision.next())?)
    }

    fn has_changes(&self, revision: Revision) -> Result<bool, Error> {
        let first = self.records_from(revision.into())?.next().transpose()?;
        Ok(first.is_some_and(|record| record.id.revision == revision))
    }

    /// Returns the archive, if it is needed to read at a revision.
    fn archive_at(&self, at: Revision) -> Option<&'a dyn Read> {
        match self.archive {
            Some((archive, _)) if at < self.compacted => Some(archive),
            _ => None,
        }
    }

    fn record(&self, id: ChangeId) -> Result<Record, Error> {
        if let Some(archive) = self.archive_at(id.revision)
            && let Some(record) = archive_format::record(archive, id)?
        {
            return Ok(record);
        }
        Ok(self.view.record(id)?)
    }

    /// Iterates over all changes from a position on.
    fn records_from(
        &self,
        from: ChangeId,
    ) -> Result<impl Iterator<Item = Result<Record, Error>> + use<'a>, Error> {
        let compacted = self.compacted.into();
        let archived = self
            .archive_at(from.revision)
            .map(|archive| archive_format::records(archive, from, compacted));
        let stored = self
            .view
            .records_between(from.max(compacted), self.newest().next().into())?;

        let archived = archived.transpose()?.into_iter().flatten();
        Ok(archived.chain(stored).map(|record| Ok(record?)))
    }
}

/// Returns the put that a change replaced, or `None` if the change created its key.
pub(crate) fn replaced(record: &Record) -> Result<Option<ChangeId>, crate::Error> {
    let has_existed = record.is_delete() || record.pair()?.version > 1;
    Ok(if has_existed { record.previous } else { None })
}
