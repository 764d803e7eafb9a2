use std::sync::atomic::{AtomicU64, Ordering};

/// Number of streams, and of watchers by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Open streams.
    pub streams: u64,
    /// Watchers that have received every event so far, or wait for a future revision.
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
pub struct Sent {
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

/// Number of changes that were read from history for unsynced watchers, by the way in which they were found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangesRead {
    /// Changes of a watched range, which the key index has found.
    pub looked_up: u64,
    /// Consecutive changes of any keys.
    pub scanned: u64,
}

/// Totals over all streams of a hub.
#[derive(Default)]
pub(crate) struct Totals {
    events: AtomicU64,
    bytes: AtomicU64,
    canceled_by_client: AtomicU64,
    canceled_by_compaction: AtomicU64,
    looked_up: AtomicU64,
    scanned: AtomicU64,
}

impl Totals {
    /// Adds what a stream has sent since its last report.
    pub(crate) fn report_sent(&self, was: Sent, is: Sent) {
        if was.events != is.events {
            self.events.fetch_add(is.events - was.events, Ordering::Relaxed);
            self.bytes.fetch_add(is.bytes - was.bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn count_canceled_by_client(&self) {
        self.canceled_by_client.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_canceled_by_compaction(&self) {
        self.canceled_by_compaction.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_looked_up(&self, changes: usize) {
        self.looked_up.fetch_add(changes as u64, Ordering::Relaxed);
    }

    pub(crate) fn count_scanned(&self, changes: usize) {
        self.scanned.fetch_add(changes as u64, Ordering::Relaxed);
    }

    pub(crate) fn changes_read(&self) -> ChangesRead {
        ChangesRead { looked_up: self.looked_up.load(Ordering::Relaxed), scanned: self.scanned.load(Ordering::Relaxed) }
    }

    pub(crate) fn sent(&self) -> Sent {
        Sent { events: self.events.load(Ordering::Relaxed), bytes: self.bytes.load(Ordering::Relaxed) }
    }

    pub(crate) fn canceled(&self) -> Canceled {
        Canceled {
            by_client: self.canceled_by_client.load(Ordering::Relaxed),
            by_compaction: self.canceled_by_compaction.load(Ordering::Relaxed),
        }
    }
}
