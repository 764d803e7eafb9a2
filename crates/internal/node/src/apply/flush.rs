//! Background task that flushes applied entries to disk, so that the log can delete them and a restart doesn't apply
//! them again. Until then the log is their only copy, so even a single entry is flushed within seconds.
//!
//! It also saves the key index periodically, so that a restart doesn't read all of history.

use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::Error;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::backend::Backend;
use crate::local::LocalState;
use crate::storage::Received;

/// Interval at which to check whether a new checkpoint of the key index is worthwhile, and whether entries have waited
/// for a flush since the last check.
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

/// Flushes the store and saves its key index until stopped, concurrently with reads and writes.
pub(crate) async fn run(
    local: Arc<LocalState>,
    backend: Arc<dyn Backend>,
    received: Arc<dyn Received>,
    stop: CancellationToken,
) {
    let LocalState {
        store, settings, ..
    } = &*local;
    let (flush_after, pause) = if settings.is_in_memory {
        // A flush is cheap here, and frees log entries of a megabyte each.
        (1, PAUSE_IN_MEMORY)
    } else {
        let pause = PAUSE_PER_ENTRY
            .saturating_mul(u32::try_from(settings.snapshot_count).unwrap_or(u32::MAX));
        (settings.snapshot_count, pause.min(CHECK_INTERVAL))
    };
    // On a journal, the store is a cache without a local log. It syncs the engine's own log instead of flushing.
    let is_cache = local.is_on_journal() && !settings.is_in_memory;
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut syncs = interval(SYNC_INTERVAL);
    syncs.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut next_flush = Instant::now();
    let mut applied_at_check = 0;
    loop {
        let written = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            flushed = flush_when_due(&local, next_flush, flush_after), if !is_cache => flushed.inspect(|()| {
                next_flush = Instant::now() + pause;
                backend.purge_log();
            }),
            _ = syncs.tick(), if is_cache => store.engine().sync().map_err(Into::into),
            _ = ticks.tick() => {
                received.tidy();
                let due = std::mem::replace(&mut applied_at_check, store.view().applied().index);
                if !is_cache && publish_durable(&local).is_ok_and(|durable| durable < due) {
                    local.progress.request_flush();
                }
                checkpoint_index(&local)
            }
        };
        if let Err(error) = written {
            // The log still has the entries.
            warn!(%error, "can't flush the store: retrying. Until this succeeds, a restart takes longer");
            stop.run_until_cancelled(sleep(RETRY_DELAY)).await;
        }
    }
}

/// Flushes the store when that is requested, or after `not_before` once that many applied `entries` are not on disk.
/// Cancel safe.
async fn flush_when_due(
    local: &LocalState,
    not_before: Instant,
    entries: u64,
) -> Result<(), Error> {
    let LocalState {
        store,
        progress,
        metrics,
        ..
    } = local;
    let enough_applied = async {
        sleep_until(not_before).await;
        loop {
            // The engine also flushes by itself when its memory is full.
            let due = publish_durable(local)?.saturating_add(entries);
            if store.view().applied().index >= due {
                return Ok::<_, Error>(());
            }
            progress.flush_due(due).await;
        }
    };
    tokio::select! {
        biased;
        () = progress.flush_requested() => {}
        applied = enough_applied => applied?,
    }
    let start = Instant::now();
    store.flush()?;
    metrics
        .disk
        .snap_fsync_duration
        .observe(start.elapsed().as_secs_f64());
    debug!(index = store.view().applied().index, "flushed the store");
    publish_durable(local).map(drop)
}

/// Returns the last entry that the store has on disk, and tells the log's driver, which must not wait for a disk itself.
pub(crate) fn publish_durable(local: &LocalState) -> Result<u64, Error> {
    let index = local.store.persisted_position()?.index;
    local.progress.set_durable(index);
    Ok(index)
}

fn checkpoint_index(
    LocalState {
        store, settings, ..
    }: &LocalState,
) -> Result<(), Error> {
    // No restart will read the index of a store in memory.
    if !settings.is_in_memory && store.wants_index_checkpoint() {
        store.checkpoint_index()?;
        debug!(
            revision = store.view().revision().get(),
            "saved the key index"
        );
    }
    Ok(())
}
