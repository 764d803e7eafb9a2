//! How far the log is committed and applied.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use tokio::sync::{Notify, watch};

/// Wakes a task when a given entry is applied. Costs one comparison for each group of entries.
#[derive(Debug)]
struct Milestone {
    index: AtomicU64,
    reached: Notify,
}

impl Default for Milestone {
    fn default() -> Milestone {
        Milestone {
            index: AtomicU64::new(u64::MAX),
            reached: Notify::new(),
        }
    }
}

impl Milestone {
    fn applied(&self, index: u64) {
        if self.index.load(Ordering::SeqCst) <= index {
            self.reached.notify_one();
        }
    }
}

/// How far the log is committed, applied and flushed. Waking a task would add much to the latency of a single write, so
/// the applier does that only at entries that a task waits for.
#[derive(Debug, Default)]
pub(crate) struct LogProgress {
    applied: AtomicU64,
    durable: AtomicU64,
    /// Index of the last log entry that this member knows to be committed.
    committed: AtomicU64,
    /// Index of the last deleted log entry, after which the log starts.
    log_start: AtomicU64,
    /// Time of the last applied entry that has asked for a compaction, or 0.
    compacted_unix_ms: AtomicU64,
    log_pulses: AtomicU64,
    /// True if Raft's log was stuck at the watchdog's last check.
    pub(crate) is_log_stalled: watch::Sender<bool>,
    /// Size in bytes of the committed entries that wait for the applier.
    waiting_bytes: AtomicUsize,
    /// Entry that the driver waits for.
    awaited: Milestone,
    /// Entry after which the store is flushed.
    flush: Milestone,
    /// Notified if the log is too large, or has been the only copy of an entry for too long.
    flush_request: Notify,
}

impl LogProgress {
    pub(crate) fn new(applied: u64) -> LogProgress {
        LogProgress {
            applied: applied.into(),
            committed: applied.into(),
            ..LogProgress::default()
        }
    }

    /// Returns the index of the last log entry that this member knows to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_committed(&self, index: u64) -> Result<(), Violation> {
        let previous = self.committed();
        invariant!(
            index >= previous,
            "the commit index has fallen from {previous} to {index}"
        )?;
        self.committed.store(index, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the index of an entry that the store would still have after a crash. It may lag by
    /// seconds, but asking the store can take a sync.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Relaxed)
    }

    pub(crate) fn set_durable(&self, index: u64) {
        self.durable.store(index, Ordering::Relaxed);
    }

    /// Returns the index of the last deleted log entry, after which the log starts.
    pub(crate) fn log_start(&self) -> u64 {
        self.log_start.load(Ordering::Relaxed)
    }

    pub(crate) fn set_log_start(&self, index: u64) {
        self.log_start.store(index, Ordering::Relaxed);
    }

    pub(crate) fn compacted_unix_ms(&self) -> u64 {
        self.compacted_unix_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn set_compacted_unix_ms(&self, time: u64) {
        self.compacted_unix_ms.store(time, Ordering::Relaxed);
    }

    /// Returns how often Raft's log has shown that it works: by finishing a write, or by having none
    /// at a tick.
    pub(crate) fn log_pulses(&self) -> u64 {
        self.log_pulses.load(Ordering::Relaxed)
    }

    pub(crate) fn count_log_pulse(&self) {
        self.log_pulses.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_waiting(&self, bytes: usize) {
        self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn remove_waiting(&self, bytes: usize) -> Result<(), Violation> {
        // If the count wrapped around, the driver would never take entries again.
        let waiting = self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        invariant!(
            bytes <= waiting,
            "the applier has taken {bytes} bytes of entries, but only {waiting} were waiting"
        )
    }

    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::SeqCst)
    }

    /// Sets the entry that [`LogProgress::reached`] waits for; `None` for no entry.
    pub(crate) fn set_awaited(&self, index: Option<u64>) {
        self.await_entry(&self.awaited, index.unwrap_or(u64::MAX));
    }

    fn await_entry(&self, milestone: &Milestone, index: u64) {
        milestone.index.store(index, Ordering::SeqCst);
        // The entry may have been applied just before.
        milestone.applied(self.applied());
    }

    /// Waits until the entry set by [`LogProgress::set_awaited`] is applied. Cancel safe.
    pub(crate) async fn reached(&self) {
        self.awaited.reached.notified().await;
    }

    /// Waits until the entry at `index` is applied. Only one task may wait at a time. Cancel safe.
    pub(crate) async fn flush_due(&self, index: u64) {
        self.await_entry(&self.flush, index);
        while self.applied() < index {
            self.flush.reached.notified().await;
        }
        self.flush.index.store(u64::MAX, Ordering::SeqCst);
    }

    pub(crate) fn request_flush(&self) {
        self.flush_request.notify_one();
    }

    /// Waits until the log needs a flush of the store, however few entries were applied. Cancel safe.
    pub(crate) async fn flush_requested(&self) {
        self.flush_request.notified().await;
    }

    pub(crate) fn set_applied(&self, index: u64) {
        self.applied.store(index, Ordering::SeqCst);
        self.awaited.applied(index);
        self.flush.applied(index);
    }
}
