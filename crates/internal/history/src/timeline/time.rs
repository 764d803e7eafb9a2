//! Maps times to revisions.
//!
//! Every record has the time at which its write was proposed, so history is its own index, and a binary search finds
//! the revision of a time. Clocks jump and differ between members, so the times need not be in order. The search
//! therefore visits revisions in a fixed pattern. Where an earlier time turns right, a later one does too, so the result
//! is monotonic for any times, and the same on all members that have the same history.

use stentor_mvcc::View;
use stentor_proto::Revision;

use super::Timeline;
use crate::Error;

/// A revision with the time at which it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The revision.
    pub revision: Revision,
    /// Milliseconds since the Unix epoch; 0 if the time is unknown, as for an empty store.
    pub unix_ms: u64,
}

impl Timeline<'_> {
    /// Returns a revision with its time.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] or [`Error::Future`] if keys can't be read at the revision.
    pub fn stamp(&self, revision: Revision) -> Result<Stamp, Error> {
        self.check(revision)?;
        Ok(Stamp { revision, unix_ms: self.time_of(revision)?.unwrap_or(0) })
    }

    /// Returns the revision that was the newest one at a time, in milliseconds since the Unix epoch. Reads O(log n)
    /// records.
    ///
    /// Even if clocks have jumped, the revision was made at or before that time and the next one after it, and a later
    /// time never has an earlier revision.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] if the time is before the [oldest](Timeline::oldest) revision.
    pub fn revision_at(&self, unix_ms: u64) -> Result<Revision, Error> {
        let oldest = self.oldest()?;
        let was_made = |revision| Ok(self.time_of(revision)?.is_some_and(|made| made <= unix_ms));
        search(oldest.revision, self.newest(), was_made)?.ok_or(Error::TooOld { oldest })
    }

    /// Returns the time of a readable revision. If it has no changes, such as a revision that a restore has skipped,
    /// the next change counts, if there is one. An oldest revision without changes has no known time.
    fn time_of(&self, revision: Revision) -> Result<Option<u64>, Error> {
        if revision <= self.oldest_revision() {
            return Ok(Some(self.oldest()?.unix_ms));
        }
        Ok(self.records_from(revision.into())?.next().transpose()?.map(|record| record.time_unix_ms))
    }
}

/// Returns the oldest revision that the store itself can read.
pub(crate) fn oldest_in_store(view: &View) -> Result<Stamp, stentor_mvcc::Error> {
    let Some(revision) = view.compacted().filter(|compacted| *compacted > Revision::FIRST) else {
        return Ok(Stamp { revision: Revision::FIRST, unix_ms: 0 });
    };
    let first = view.history(revision, revision)?.next().transpose()?;
    Ok(Stamp { revision, unix_ms: first.map_or(0, |record| record.time_unix_ms) })
}

/// Returns the last revision from `oldest` to `newest` for which `was_made` is true. Determines it bit by bit.
fn search(
    oldest: Revision,
    newest: Revision,
    was_made: impl Fn(Revision) -> Result<bool, Error>,
) -> Result<Option<Revision>, Error> {
    let mut found = Revision::ZERO;
    for bit in (0..i64::BITS - 1).rev() {
        let Some(next) = Revision::new(found.get() | 1 << bit).filter(|next| *next <= newest) else { continue };
        if next < oldest || was_made(next)? {
            found = next;
        }
    }
    Ok(Some(found).filter(|found| *found >= oldest))
}
