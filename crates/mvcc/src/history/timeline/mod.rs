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
pub use changes::Change;
pub use range::Difference;
pub use search::{Match, Search, Searched};
pub(crate) use time::oldest_from;
pub use time::{CLOCK_TOLERANCE_MS, Resolved, Stamp};

use super::Error;
use super::archive::format::{self, Extent};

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

    /// Adds the snapshot of an archive, unless there is a gap between them or it has nothing older.
    pub(crate) fn with_archive(
        view: &'a View,
        archive: &'a dyn Read,
    ) -> Result<Timeline<'a>, Error> {
        let timeline = Timeline::new(view);
        let extends = |state: &Extent| {
            (state.oldest.revision.next()..=state.end.revision).contains(&timeline.compacted)
        };
        let archive = Extent::load(archive)?
            .filter(extends)
            .map(|state| (archive, state));
        Ok(Timeline {
            archive,
            ..timeline
        })
    }

    /// Returns the oldest revision at which keys can be read.
    ///
    /// # Errors
    /// Returns an error if its time can't be read.
    pub fn oldest(&self) -> Result<Stamp, Error> {
        match self.archive {
            Some((_, state)) => Ok(state.oldest),
            None => Ok(oldest_from(self.view, self.compacted)?),
        }
    }

    /// Returns the newest revision.
    pub fn newest(&self) -> Revision {
        self.view.revision()
    }

    fn oldest_revision(&self) -> Revision {
        self.archive
            .map_or(self.compacted.max(Revision::FIRST), |(_, state)| {
                state.oldest.revision
            })
    }

    /// Returns the position from which all changes are kept.
    pub fn start(&self) -> ChangeId {
        self.archive
            .map_or(self.compacted.into(), |(_, state)| state.start)
    }

    /// Checks that keys can be read at a revision.
    fn check(&self, at: Revision) -> Result<(), Error> {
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

    /// Returns whether the store has jumped over a revision. The revision at which a jump ends has no changes either,
    /// but the store has been there, and the next revision has some.
    fn is_skipped(&self, revision: Revision) -> Result<bool, Error> {
        let is_inside = revision > self.oldest_revision() && revision < self.newest();
        Ok(is_inside && !self.has_changes(revision)? && !self.has_changes(revision.next())?)
    }

    fn has_changes(&self, revision: Revision) -> Result<bool, Error> {
        let first = self.records_from(revision.into())?.next().transpose()?;
        Ok(first.is_some_and(|record| record.id.revision == revision))
    }

    /// Returns the archive, if it is needed to read at a revision.
    fn archive_at(&self, at: Revision) -> Option<&'a dyn Read> {
        self.archive
            .filter(|_| at < self.compacted)
            .map(|(archive, _)| archive)
    }

    fn record(&self, id: ChangeId) -> Result<Record, Error> {
        if let Some(archive) = self.archive_at(id.revision)
            && let Some(record) = format::record(archive, id)?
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
            .map(|archive| format::records(archive, from, compacted));
        let stored = self
            .view
            .records_between(from.max(compacted), self.newest().next().into())?;
        Ok(archived
            .transpose()?
            .into_iter()
            .flatten()
            .chain(stored)
            .map(|record| Ok(record?)))
    }
}

/// Returns the put that a change has replaced, or `None` if it has created its key.
pub(crate) fn replaced(record: &Record) -> Result<Option<ChangeId>, crate::Error> {
    let has_existed = record.is_delete() || record.pair()?.version > 1;
    Ok(record.previous.filter(|_| has_existed))
}
