//! Keeps the archive of compacted history up to date, and lets calls read it.
//!
//! A compaction makes history unreadable at once, but the store holds its records until the thread `archive` has copied
//! and flushed them. After a crash, unflushed changes are therefore copied again.

mod compactor;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_mvcc::engine::EngineError;
use stentor_mvcc::history::{
    Archive, ArchiveDisk, CLOCK_TOLERANCE_MS, Error, Resolved, Step, Timeline,
};
use stentor_mvcc::internal::ProgressLog;
use stentor_proto::{EtcdError, Revision};
use stentor_state::View;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

pub use self::compactor::Compactor;
use crate::effects::Signal;
use crate::error::ProposeError;
use crate::local::LocalState;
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
    /// Readers of a store that is compacted up to this revision needn't wait for the archive.
    ready_for: watch::Sender<Revision>,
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
                ready_for: watch::Sender::default(),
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
        let Some(Archiver { archive, ready_for }) = &self.archiver else {
            return;
        };
        let metrics = &self.local.metrics.history;
        let mut compactions = compacted.subscribe();
        // A store that was restored or salvaged has a new log. A forced one continues its own history.
        let store_id = self.local.identity.log_id();
        let started = Instant::now();
        let mut is_failing = false;
        let mut progress = None::<ProgressLog>;
        loop {
            let step = archive.step(self.local.store.mvcc(), store_id, started.elapsed());
            let end = match step {
                // Readers must wait until the store has caught up with the archive, or until there is a new archive.
                Ok(Step::Ahead | Step::SetAside(_)) => Revision::ZERO,
                _ => archive.end().unwrap_or(Revision::MAX),
            };
            let before = ready_for.send_replace(end);
            let compacted = self.local.view().compacted().unwrap_or_default();
            match &progress {
                _ if end >= compacted => progress = None,
                None => {
                    let revisions = compacted.get().abs_diff(end.get());
                    progress = Some(ProgressLog::new(
                        "archiving compacted history",
                        "revisions",
                        revisions,
                    ));
                }
                Some(progress) if end > before => progress.add(end.get().abs_diff(before.get())),
                Some(_) => {}
            }
            match step {
                Ok(Step::Worked) => yield_now().await,
                Ok(Step::Ahead) => match self.reads.read(Consistency::Linearizable).await.map(drop)
                {
                    Ok(()) => archive.store_has_caught_up(),
                    Err(_) => sleep(self.local.settings.heartbeat_interval).await,
                },
                Ok(Step::SetAside(reason)) => {
                    warn!(
                        %reason,
                        "can't use the compacted history: it was moved to `history.aside` below the data directory, \
                         and is kept anew from now on"
                    );
                    metrics.discarded();
                }
                Ok(Step::Removed) => {
                    warn!(
                        "the disk is nearly full: compacted history was removed, so that writes can continue"
                    );
                    metrics.discarded();
                }
                Ok(Step::Idle { oldest, bytes }) => {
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

    /// Returns a linearizable view for [`History::with_timeline`]. After a compaction, waits until its history has been
    /// copied. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`Reads::read`], and `Timeout` if copying makes no progress.
    pub fn read(&self) -> BoxFuture<'_, Result<View, ProposeError>> {
        Box::pin(async move {
            let view = self.reads.read(Consistency::Linearizable).await?;
            if let Some(archiver) = &self.archiver {
                let compacted = view.compacted().unwrap_or_default();
                loop {
                    let copied = *archiver.ready_for.borrow();
                    if copied >= compacted {
                        break;
                    }
                    let advances = until(archiver.ready_for.subscribe(), move |revision| {
                        *revision > copied
                    });
                    timeout(self.local.settings.time_limit(), advances)
                        .await
                        .map_err(|_| EtcdError::Timeout)?;
                }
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
        view: &View,
        timeline: &Timeline<'_>,
        unix_ms: u64,
    ) -> Result<Resolved, Error> {
        let Resolved {
            revision,
            is_reliable,
        } = timeline.revision_at(unix_ms, view.clock_jumps())?;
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
        view: &View,
        mut read: impl FnMut(&Timeline<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match &self.archiver {
            Some(archiver) => archiver.archive.read(view, read),
            None => read(&Timeline::new(view)),
        }
    }
}
