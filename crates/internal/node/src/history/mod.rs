//! Keeps the archive of compacted history up to date, and lets calls read it.
//!
//! A compaction makes history unreadable at once, but the store keeps the records until the `archive` thread
//! has copied and flushed them. After a crash, unflushed changes are therefore copied again.

mod compactor;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_mvcc::engine::EngineError;
use stentor_mvcc::history::{
    Archive, ArchiveDisk, ArchiveStep, CLOCK_TOLERANCE_MS, Error, Resolved, Timeline,
};
use stentor_mvcc::internal::ProgressLog;
use stentor_proto::{EtcdError, Revision};
use stentor_state::StateView;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

pub use self::compactor::Compactor;
use crate::effects::Signal;
use crate::error::ProposeError;
use crate::local_state::LocalState;
use crate::reads::{Consistency, Reads};
use crate::wait::until;

/// Interval at which old changes are removed and free space is checked.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// Delay before an archive that has failed is opened again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads history by time, including compacted history if the settings keep it.
pub struct History {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    archiver: Option<Archiver>,
}

/// The archive of a member.
struct Archiver {
    archive: Arc<Archive>,
    /// History before this revision is archived, so its readers needn't wait.
    archive_end: watch::Sender<Revision>,
}

impl Archiver {
    /// Waits until the history up to `compacted` was copied. Cancel safe.
    ///
    /// # Errors
    /// Returns `Timeout` if copying makes no progress for `time_limit`.
    async fn until_copied(
        &self,
        compacted: Revision,
        time_limit: Duration,
    ) -> Result<(), EtcdError> {
        loop {
            let copied = *self.archive_end.borrow();
            if copied >= compacted {
                return Ok(());
            }

            let advanced = until(self.archive_end.subscribe(), move |now| *now > copied);
            if timeout(time_limit, advanced).await.is_err() {
                return Err(EtcdError::Timeout);
            }
        }
    }
}

impl History {
    pub(crate) fn new(
        local: Arc<LocalState>,
        reads: Arc<Reads>,
        disk: Arc<dyn ArchiveDisk>,
    ) -> Result<History, EngineError> {
        let mut archiver = None;
        if let Some(retention) = local.settings.history_retention {
            let archive = Archive::new(local.store.mvcc(), disk, retention)?;
            archiver = Some(Archiver {
                archive: Arc::new(archive),
                archive_end: watch::Sender::default(),
            });
        } else if disk.exists() {
            warn!(
                "compacted history was kept, but --history-retention is not set. To continue it, restart with that \
                 flag before the next compaction. Otherwise, delete `history` in the data directory"
            );
        }

        Ok(History {
            local,
            reads,
            archiver,
        })
    }

    /// Returns the archive, if the settings keep one.
    pub fn archive(&self) -> Option<Arc<Archive>> {
        Some(self.archiver.as_ref()?.archive.clone())
    }

    /// Copies compacted history and removes old history until stopped. Ends at once if there is no archive.
    pub(crate) async fn run_archiver(self: Arc<Self>, compacted: Arc<Signal>) {
        let Some(Archiver {
            archive,
            archive_end,
        }) = &self.archiver
        else {
            return;
        };

        let metrics = &self.local.metrics.history;
        let mut compactions = compacted.subscribe();
        // The archive recognizes its store by the id of the log. A restored or salvaged store has a new log,
        // and so a different history. After `--force-new-cluster`, both the log and the history continue.
        let store_id = self.local.identity.log_id();
        let started = Instant::now();
        let mut is_failing = false;
        let mut progress = None;

        loop {
            let step = archive.step(self.local.store.mvcc(), store_id, started.elapsed());
            // Publish how far the archive reaches. `ZERO` makes readers of compacted history wait, and `MAX`
            // makes none wait.
            let end = match step {
                // Readers must wait until the store has caught up with the archive, or until there is a new archive.
                Ok(ArchiveStep::Ahead | ArchiveStep::SetAside(_)) => Revision::ZERO,
                _ => archive.end().unwrap_or(Revision::MAX),
            };
            let previous_end = archive_end.send_replace(end);
            self.log_archiving(&mut progress, previous_end, end);

            match step {
                Ok(ArchiveStep::Worked) => yield_now().await,
                Ok(ArchiveStep::Ahead) => {
                    // The archive has revisions that the store lacks. A linearizable read rules out that the
                    // store is merely lagging.
                    let has_caught_up = self.reads.read(Consistency::Linearizable).await.is_ok();
                    if has_caught_up {
                        archive.store_has_caught_up();
                    } else {
                        sleep(self.local.settings.heartbeat_interval).await;
                    }
                }
                Ok(ArchiveStep::SetAside(reason)) => {
                    warn!(
                        %reason,
                        "can't use the compacted history: it was moved to `history.aside` below the data directory, \
                         and is kept anew from now on"
                    );
                    metrics.discarded();
                }
                Ok(ArchiveStep::Removed) => {
                    warn!(
                        "the disk is nearly full: compacted history was removed, so that writes can continue"
                    );
                    metrics.discarded();
                }
                Ok(ArchiveStep::Idle { oldest, bytes }) => {
                    if mem::take(&mut is_failing) {
                        info!("compacted history is kept again");
                    }
                    metrics.set(oldest, bytes);
                    // The sender lives as long as `compacted`.
                    let _ = timeout(IDLE_PERIOD, compactions.changed()).await;
                }
                Err(error) => {
                    if !mem::replace(&mut is_failing, true) {
                        warn!(
                            %error,
                            "can't keep or read compacted history: retrying. To begin anew, move `history` out of \
                             the data directory"
                        );
                    }
                    metrics.failed();
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Logs progress after a step moved the end of the archive from `previous_end` to `end`. `progress` is
    /// `Some` only while compacted history remains to be archived.
    fn log_archiving(
        &self,
        progress: &mut Option<ProgressLog>,
        previous_end: Revision,
        end: Revision,
    ) {
        let compacted = self.local.view().compacted().unwrap_or_default();
        if end >= compacted {
            *progress = None;
            return;
        }

        match progress {
            None => {
                let revisions = compacted.get().abs_diff(end.get());
                let log = ProgressLog::new("archiving compacted history", "revisions", revisions);
                *progress = Some(log);
            }
            Some(log) if end > previous_end => log.add(end.get().abs_diff(previous_end.get())),
            Some(_) => {}
        }
    }

    /// Returns a linearizable view for [`History::with_timeline`]. After a compaction, waits until its history has been
    /// copied. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`Reads::read`], and `Timeout` if copying makes no progress.
    pub fn read(&self) -> BoxFuture<'_, Result<StateView, ProposeError>> {
        Box::pin(async move {
            let view = self.reads.read(Consistency::Linearizable).await?;

            if let Some(archiver) = &self.archiver {
                let compacted = view.compacted().unwrap_or_default();
                let time_limit = self.local.settings.time_limit();
                archiver.until_copied(compacted, time_limit).await?;
            }
            Ok(view)
        })
    }

    /// Returns the revision that was the newest one at a time, in milliseconds since 1970. `timeline` is that of `view`.
    ///
    /// # Errors
    /// Returns the errors of [`Timeline::revision_at`].
    pub fn revision_at(
        &self,
        view: &StateView,
        timeline: &Timeline<'_>,
        unix_ms: u64,
    ) -> Result<Resolved, Error> {
        let Resolved {
            revision,
            is_reliable,
        } = timeline.revision_at(unix_ms, view.clock_jumps())?;

        // The times of changes never decrease, so one that is dated in the future freezes the times of later
        // changes.
        let clock = &self.local.clock;
        let is_stuck =
            view.latest_unix_ms() > clock.unix_ms().saturating_add_signed(CLOCK_TOLERANCE_MS);
        Ok(Resolved {
            revision,
            is_reliable: is_reliable && !clock.is_doubtful() && !is_stuck,
        })
    }

    /// Reads the history of a view, including compacted history if it is kept. Blocks while it reads from disk.
    ///
    /// # Errors
    /// Returns the error of `read`, or an error if the archive can't be read.
    pub fn with_timeline<T>(
        &self,
        view: &StateView,
        mut read: impl FnMut(&Timeline<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match &self.archiver {
            Some(archiver) => archiver.archive.read(view, read),
            None => read(&Timeline::new(view)),
        }
    }
}
