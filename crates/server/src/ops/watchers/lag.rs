//! How far a watcher is behind the store.

use stentor_mvcc::Skips;
use stentor_proto::Revision;
use stentor_watch::engine::{StoreRevisions, StreamReport, WatcherReport};

/// Lag of a watcher, or of the slowest watcher of a stream, relative to the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WatcherLag {
    /// Number of revisions that the watcher has not processed yet. Most of them may not match its range.
    pub(crate) revisions: u64,
    /// Milliseconds since the oldest undelivered event was committed; 0 if there is none.
    pub(crate) ms: u64,
}

impl WatcherLag {
    /// Returns the larger value for each field.
    #[must_use]
    pub(crate) fn max(self, other: WatcherLag) -> WatcherLag {
        WatcherLag {
            revisions: self.revisions.max(other.revisions),
            ms: self.ms.max(other.ms),
        }
    }
}

/// Reference point for computing lags.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now<'a> {
    /// Latest revision.
    pub(crate) revision: Revision,
    /// The revisions that don't count, because the store has jumped over them.
    pub(crate) skips: &'a Skips,
    /// Wall-clock time in milliseconds since 1970.
    pub(crate) unix_ms: u64,
}

impl Now<'_> {
    pub(super) fn at(tip: StoreRevisions, skips: &Skips, unix_ms: u64) -> Now<'_> {
        Now {
            revision: tip.revision,
            skips,
            unix_ms,
        }
    }

    /// Computes the lag of a watcher whose next revision to process is `cursor`.
    fn lag(self, cursor: Revision, behind_since_unix_ms: Option<u64>) -> WatcherLag {
        WatcherLag {
            revisions: self.skips.count(cursor.previous(), self.revision),
            ms: behind_since_unix_ms.map_or(0, |since| self.unix_ms.saturating_sub(since)),
        }
    }

    /// Returns the lag of the stream's slowest watcher.
    pub(super) fn of_stream(self, report: &StreamReport) -> WatcherLag {
        if report.watchers == 0 {
            WatcherLag::default()
        } else {
            self.lag(report.cursor, report.behind_since_unix_ms)
        }
    }

    pub(super) fn of_watcher(self, report: &WatcherReport) -> WatcherLag {
        self.lag(report.cursor, report.behind_since_unix_ms)
    }
}
