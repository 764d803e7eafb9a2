//! Maps times to revisions.
//!
//! Every record has its time, so history is its own index. The jumps of the cluster time divide it into *eras*. Within
//! an era, times never decrease, and a binary search finds the revision of a time.
//!
//! Nobody knows whether the clock was wrong before a jump or after it. The current clock is trusted, and so is each
//! era whose later jumps cancel out.

use stentor_proto::Revision;
use stentor_proto::storagepb::ClockJump;

use crate::View;
use crate::history::{Error, Stamp, Timeline};

/// Difference in milliseconds up to which two clocks agree.
pub const CLOCK_TOLERANCE_MS: i64 = 1_000;

/// A requested time within this many milliseconds of a revision's timestamp may have been copied from that revision.
/// People round to minutes.
const COPIED_WITHIN_MS: u64 = 60_000;

/// The revision that was the newest one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The revision.
    pub revision: Revision,
    /// False if another revision may be the right one, for example because the clock jumped.
    pub is_reliable: bool,
}

/// The part of history between two jumps of the cluster time.
struct Era {
    /// The newest revision when the era began, and when it ended.
    began_at: i64,
    ended_at: i64,
    /// The time when the era began, and when it ended.
    began_ms: u64,
    ended_ms: u64,
    /// True if its clock agrees with the current one.
    is_trusted: bool,
}

/// Returns all eras, newest first.
fn eras(jumps: &[ClockJump]) -> Vec<Era> {
    let mut eras = Vec::new();
    let mut ended_at = i64::MAX;
    let mut ended_ms = u64::MAX;
    let mut jumped_ms = 0_i128;

    // The first era begins with the empty store.
    for jump in jumps.iter().rev().chain([&ClockJump::default()]) {
        let is_trusted = jumped_ms.abs() <= CLOCK_TOLERANCE_MS.into();
        eras.push(Era {
            began_at: jump.revision,
            ended_at,
            began_ms: jump.to_unix_ms,
            ended_ms,
            is_trusted,
        });

        ended_at = jump.revision;
        ended_ms = jump.from_unix_ms;
        jumped_ms += i128::from(jump.to_unix_ms) - i128::from(jump.from_unix_ms);
    }
    eras
}

impl Timeline<'_> {
    /// Returns a revision with its time.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] or [`Error::Future`] if keys can't be read at the revision.
    pub fn stamp(&self, revision: Revision) -> Result<Stamp, Error> {
        self.check_readable(revision)?;
        Ok(Stamp {
            revision,
            unix_ms: self.time_of(revision)?.unwrap_or(0),
        })
    }

    /// Returns the revision that was the newest at a time, in milliseconds since the Unix epoch. `jumps` are the jumps
    /// of the store's clock, oldest first, which divide history into eras. Reads O(log n) records per era.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] if the time is before the [oldest](Timeline::oldest) revision.
    pub fn revision_at(&self, unix_ms: u64, jumps: &[ClockJump]) -> Result<Resolved, Error> {
        let oldest = self.oldest()?;
        let eras = eras(jumps);

        // Prefer an era that includes the time and whose clock agrees with the current clock. Otherwise take the newest
        // era that had begun by then.
        let mut begun = eras.iter().filter(|era| era.began_ms <= unix_ms);
        let trusted = begun
            .clone()
            .find(|era| era.is_trusted && unix_ms <= era.ended_ms);
        let era = trusted
            .or_else(|| begun.next())
            .ok_or(Error::TooOld { oldest })?;
        let revision = self
            .revision_in(era, unix_ms)?
            .ok_or(Error::TooOld { oldest })?;

        // An oldest revision without a timestamp comes from a restore or an import, so it may be newer than the time.
        let is_timeless =
            revision > Revision::FIRST && revision == oldest.revision && oldest.unix_ms == 0;
        // If a restore follows, the time may belong to writes that were lost. A mere skip is no sign of that, since it
        // follows any reboot of a single server.
        let next = revision.next();
        let precedes_skipped = self.is_skipped(next)? && !self.view.skips().contains(next);
        let mut is_reliable = trusted.is_some() && !is_timeless && !precedes_skipped;
        // The user may have copied the time from a revision that was stamped by a wrong clock.
        for other in eras.iter().filter(|other| !other.is_trusted) {
            is_reliable = is_reliable && !self.has_revision_near(other, unix_ms)?;
        }
        Ok(Resolved {
            revision,
            is_reliable,
        })
    }

    /// Returns the newest revision at a time by the clock of an era, unless that revision is no longer kept.
    fn revision_in(&self, era: &Era, unix_ms: u64) -> Result<Option<Revision>, Error> {
        last_revision_where(
            self.oldest_revision(),
            self.newest(),
            |revision| match revision.get() {
                number if number <= era.began_at => Ok(true),
                number if number > era.ended_at => Ok(false),
                _ => Ok(self
                    .time_of(revision)?
                    .is_some_and(|made_ms| made_ms <= unix_ms)),
            },
        )
    }

    /// Returns whether an era has a revision whose timestamp is within [`COPIED_WITHIN_MS`] of `unix_ms`.
    fn has_revision_near(&self, era: &Era, unix_ms: u64) -> Result<bool, Error> {
        let found = self.revision_in(era, unix_ms.saturating_add(COPIED_WITHIN_MS))?;
        let Some(found) = found.filter(|found| found.get() > era.began_at) else {
            return Ok(false);
        };

        let made_ms = self.time_of(found)?;
        Ok(made_ms.is_some_and(|made_ms| made_ms.abs_diff(unix_ms) <= COPIED_WITHIN_MS))
    }

    /// Returns the timestamp of a readable revision. For a revision without changes, such as one that a restore
    /// skipped, returns the timestamp of the next change, if any. An oldest revision without changes has the timestamp
    /// 0.
    fn time_of(&self, revision: Revision) -> Result<Option<u64>, Error> {
        if revision <= self.oldest_revision() {
            return Ok(Some(self.oldest()?.unix_ms));
        }

        let first = self.records_from(revision.into())?.next().transpose()?;
        Ok(first.map(|record| record.time_unix_ms))
    }
}

/// Returns the start of a history: `revision` with its time. The store must still have the changes of that revision.
pub(crate) fn oldest_from(view: &View, revision: Revision) -> Result<Stamp, crate::Error> {
    if revision <= Revision::FIRST {
        return Ok(Stamp {
            revision: Revision::FIRST,
            unix_ms: 0,
        });
    }

    // The end of a skip has no changes. Its state was current by the time of the next change, or else of the last one.
    let (end, unknown_ms) = if view.skips().lead_to(revision) {
        (view.revision().next(), view.latest_unix_ms())
    } else {
        (revision.next(), 0)
    };
    let first = view
        .records_between(revision.into(), end.into())?
        .next()
        .transpose()?;
    Ok(Stamp {
        revision,
        unix_ms: first.map_or(unknown_ms, |record| record.time_unix_ms),
    })
}

/// Returns the last revision in `oldest..=newest` that satisfies `predicate`, which must hold for a prefix of that
/// range. This is a binary search that determines the result bit by bit.
fn last_revision_where(
    oldest: Revision,
    newest: Revision,
    predicate: impl Fn(Revision) -> Result<bool, Error>,
) -> Result<Option<Revision>, Error> {
    let mut found = Revision::ZERO;
    for bit in (0..i64::BITS - 1).rev() {
        if let Some(next) = Revision::new(found.get() | 1 << bit)
            && next <= newest
            && (next < oldest || predicate(next)?)
        {
            found = next;
        }
    }
    Ok((found >= oldest).then_some(found))
}
