//! Background task that flushes applied entries to disk, so that the log can delete them and a restart doesn't apply
//! them again. It also saves the key index periodically, so that a restart doesn't read all of history.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::histogram::Histogram;
use stentor_state::Store;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::node::Local;
use crate::replication::{Backend, Progress};
use crate::storage::Received;

/// Interval at which to check whether a new checkpoint of the key index is worthwhile.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum pause between two flushes, per entry of `--snapshot-count`. At high write rates, each flush covers more
/// entries instead, because a flush every few milliseconds would slow down all writes.
const PAUSE_PER_ENTRY: Duration = Duration::from_micros(200);

/// Minimum pause between two flushes of a store in memory.
const PAUSE_IN_MEMORY: Duration = Duration::from_millis(100);

/// Time between two syncs of the cache of a journal. A power failure loses the entries of this time.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after an error: a full disk won't free space by itself within moments.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// When to flush the store, and whether to save its key index.
pub(crate) struct Schedule {
    /// Number of applied entries after which the store is flushed.
    flush_after: u64,
    /// Minimum time between two flushes.
    pause: Duration,
    saves_index: bool,
    /// Syncs the engine's own log instead of flushing, since there is no other on this machine.
    syncs: bool,
}

impl Schedule {
    pub(crate) fn new(local: &Local) -> Schedule {
        let settings = &local.settings;
        if settings.is_in_memory {
            // A flush is cheap here, and frees log entries of a megabyte each. No restart will read the index.
            return Schedule { flush_after: 1, pause: PAUSE_IN_MEMORY, saves_index: false, syncs: false };
        }
        let flush_after = settings.snapshot_count;
        let pause = PAUSE_PER_ENTRY.saturating_mul(u32::try_from(flush_after).unwrap_or(u32::MAX));
        Schedule { flush_after, pause: pause.min(CHECK_INTERVAL), saves_index: true, syncs: local.is_on_journal() }
    }
}

/// The task that flushes the store and writes checkpoints of the key index.
pub(crate) struct Checkpoints {
    pub(crate) store: Arc<Store>,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) schedule: Schedule,
    /// Durations of flushes in seconds.
    pub(crate) flush_seconds: Histogram,
}

impl Checkpoints {
    /// Runs until stopped, concurrently with reads and writes.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut syncs = interval(SYNC_INTERVAL);
        syncs.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut next_flush = Instant::now();
        loop {
            let written = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                due = self.flush_due(next_flush), if !self.schedule.syncs => match due.and_then(|()| self.flush()) {
                    Ok(()) => {
                        debug!(index = self.store.view().applied().index, "flushed the store");
                        next_flush = Instant::now() + self.schedule.pause;
                        self.backend.flushed();
                        Ok(())
                    }
                    failed => failed,
                },
                _ = syncs.tick(), if self.schedule.syncs => self.store.engine().sync().map_err(Into::into),
                _ = ticks.tick() => {
                    self.received.tidy();
                    self.checkpoint_index()
                }
            };
            if let Err(error) = written {
                // The failure only makes the next start slower.
                warn!(%error, "can't flush the store: retrying. Until this succeeds, a restart takes longer");
                if stop.run_until_cancelled(sleep(RETRY_DELAY)).await.is_none() {
                    return;
                }
            }
        }
    }

    /// Waits until the log requests a flush, or enough entries were applied.
    async fn flush_due(&self, not_before: Instant) -> Result<(), stentor_mvcc::Error> {
        tokio::select! {
            biased;
            () = self.progress.flush_requested() => Ok(()),
            applied = self.enough_applied(not_before) => applied,
        }
    }

    /// Waits until `not_before`, and then until at least `flush_after` applied entries are not on disk yet.
    async fn enough_applied(&self, not_before: Instant) -> Result<(), stentor_mvcc::Error> {
        sleep_until(not_before).await;
        loop {
            // The engine also flushes by itself when its memory is full.
            let due = self.store.persisted_position()?.index.saturating_add(self.schedule.flush_after);
            if self.store.view().applied().index >= due {
                return Ok(());
            }
            self.progress.flush_due(due).await;
        }
    }

    fn flush(&self) -> Result<(), stentor_mvcc::Error> {
        let start = Instant::now();
        self.store.flush()?;
        self.flush_seconds.observe(start.elapsed().as_secs_f64());
        Ok(())
    }

    fn checkpoint_index(&self) -> Result<(), stentor_mvcc::Error> {
        if self.schedule.saves_index && self.store.wants_index_checkpoint() {
            self.store.checkpoint_index()?;
            debug!(revision = self.store.view().revision().get(), "saved the key index");
        }
        Ok(())
    }
}
