//! How far a watcher is behind the store.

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
pub(super) struct Now {
    /// Latest revision.
    pub(crate) revision: Revision,
    /// Wall-clock time in milliseconds since 1970.
    pub(crate) unix_ms: u64,
}

impl Now {
    pub(super) fn at(tip: StoreRevisions, unix_ms: u64) -> Now {
        Now {
            revision: tip.revision,
            unix_ms,
        }
    }

    /// Computes the lag of a watcher whose next revision to process is `cursor`.
    fn lag(self, cursor: Revision, behind_since_unix_ms: Option<u64>) -> WatcherLag {
        let revisions = self.revision.next().get().saturating_sub(cursor.get());
        WatcherLag {
            revisions: u64::try_from(revisions).unwrap_or(0),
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
