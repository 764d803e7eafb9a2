//! Interface to the monitored streams, so that tests can simulate any state.

use stentor_mvcc::Skips;
use stentor_watch::engine::{Hub, StoreRevisions, StreamReport, WatcherReport, WatcherState};

use crate::ops::metrics::MemberMetrics;

/// Returns the name of a state for log lines and reports.
pub(crate) fn state_name(state: WatcherState) -> &'static str {
    match state {
        WatcherState::Synced => "synced",
        WatcherState::Unsynced => "unsynced",
        WatcherState::Victim => "blocked",
    }
}

/// The open streams of a member. Implemented by the hub, and by tests.
pub(crate) trait Streams: Send + Sync {
    /// Type of a stream.
    type Stream: MonitoredStream;

    /// Starts a new sample; see [`Hub::begin_sample`].
    fn begin_sample(&self) {}

    /// Returns the current state of the store.
    fn revisions(&self) -> StoreRevisions;

    /// Returns the revisions that the store has jumped over.
    fn skips(&self) -> Skips {
        Skips::default()
    }

    /// Returns the number of bytes of history in memory.
    fn held_bytes(&self) -> u64;

    /// Returns all open streams.
    fn streams(&self) -> Vec<Self::Stream>;

    /// Updates the counters that cover all streams, including closed ones.
    fn count(&self, _metrics: &MemberMetrics) {}
}

/// A stream that can be monitored.
pub(crate) trait MonitoredStream {
    /// Returns the totals of the stream.
    fn report(&self) -> StreamReport;

    /// Visits the watchers of the stream. The stream delivers no events meanwhile.
    fn watchers(&self, visit: &mut dyn FnMut(WatcherReport));
}

impl Streams for Hub {
    type Stream = stentor_watch::engine::WatchStreamHandle;

    fn begin_sample(&self) {
        Hub::begin_sample(self);
    }

    fn revisions(&self) -> StoreRevisions {
        Hub::revisions(self)
    }

    fn skips(&self) -> Skips {
        Hub::skips(self)
    }

    fn held_bytes(&self) -> u64 {
        Hub::held_bytes(self)
    }

    fn streams(&self) -> Vec<Self::Stream> {
        Hub::streams(self)
    }

    fn count(&self, metrics: &MemberMetrics) {
        metrics.count_watching(self);
    }
}

impl MonitoredStream for stentor_watch::engine::WatchStreamHandle {
    fn report(&self) -> StreamReport {
        stentor_watch::engine::WatchStreamHandle::report(self)
    }

    fn watchers(&self, visit: &mut dyn FnMut(WatcherReport)) {
        stentor_watch::engine::WatchStreamHandle::watchers(self, visit);
    }
}
