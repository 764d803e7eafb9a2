use std::sync::atomic::{AtomicU64, Ordering};

/// Number of streams, and of watchers by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Open streams.
    pub streams: u64,
    /// Watchers that were sent every event so far, or wait for a future revision.
    pub synced: u64,
    /// Watchers that are catching up from history.
    pub unsynced: u64,
    /// Watchers with events that their stream can't take at the moment (backpressure).
    pub victims: u64,
    /// Approximate bytes of recent commits and cached history.
    pub bytes: u64,
}

impl Gauges {
    /// Returns the number of watchers in all states.
    pub fn watchers(&self) -> u64 {
        self.synced + self.unsynced + self.victims
    }
}

/// Number of events sent, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentEvents {
    /// Events sent.
    pub events: u64,
    /// Size of the events in bytes, encoded.
    pub bytes: u64,
}

/// Number of cancelled watchers by reason. Watchers that ended with their stream are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Canceled {
    /// Cancelled on request of the client.
    pub by_client: u64,
    /// Cancelled because compaction removed events that they needed.
    pub by_compaction: u64,
}

/// Number of times that a watcher continued although its cursor was below the compacted revision, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Survived {
    /// The watched range had no change in the compacted revisions.
    pub quiet: u64,
    /// The store still had all events, since compaction keeps the newest version of each key.
    pub kept: u64,
    /// The archive had its events.
    pub archive: u64,
    /// The watcher received the net changes instead: the last change of each key.
    pub net_changes: u64,
}

/// Number of changes that were read from history for unsynced watchers, by read strategy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangesRead {
    /// Changes of a watched range, found through the key index.
    pub looked_up: u64,
    /// Consecutive changes of any keys.
    pub scanned: u64,
}

/// Totals over all streams of a hub.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) events: Counter,
    pub(crate) bytes: Counter,
    pub(crate) canceled_by_client: Counter,
    pub(crate) canceled_by_compaction: Counter,
    pub(crate) survived_quiet: Counter,
    pub(crate) survived_kept: Counter,
    pub(crate) survived_archive: Counter,
    pub(crate) survived_net_changes: Counter,
    pub(crate) looked_up: Counter,
    pub(crate) scanned: Counter,
}

/// A count for statistics.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
