use std::fmt;

use crate::{Error, KeyValue, Position, Revision};

/// Item of a [`Follow`](crate::Follow).
///
/// Match it without a wildcard, so that the compiler makes you decide what a gap means for your program.
#[derive(Clone, Debug)]
#[must_use = "an update may be a gap"]
pub enum Update<V = KeyValue> {
    /// The key existed at the start, or was created or changed.
    Put(V),
    /// The key was deleted. The pair has only the key and the revision, which in a gap is the end of the gap.
    Delete(KeyValue),
    /// Changes were missed. The updates up to the next [`Synced`](Self::Synced) are their net difference: a key that came
    /// and went isn't reported, and one that changed several times is reported once.
    Gap(Gap),
    /// The updates so far add up to the content of the range at this position. The store may have moved on since.
    ///
    /// It follows the existing keys, the changes of each revision, and the difference of each gap. It also comes now and
    /// then while only other ranges change.
    Synced(Position),
}

/// Revisions whose changes the server can't deliver any more; see [`Update::Gap`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Gap {
    /// The last revision before the gap.
    pub after: Revision,
    /// The revision that the difference leads to. After a restore, it may be the lower one.
    pub until: Revision,
    /// [`Compacted`](crate::ErrorKind::Compacted) if the changes were discarded,
    /// [`HistoryReset`](crate::ErrorKind::HistoryReset) if the store went back in time, or
    /// [`TooLarge`](crate::ErrorKind::TooLarge) if a revision exceeds a limit on messages.
    pub cause: Error,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "gap between revisions {} and {}: {:#}",
            self.after, self.until, self.cause
        )
    }
}
