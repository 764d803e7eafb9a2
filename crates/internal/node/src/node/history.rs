//! Keeps the archive of compacted history up to date, and lets calls read it. See docs/design/history.md.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_history::{Archive, ArchiveDisk, Error, Retention, Step, Timeline};
use stentor_proto::storagepb::Identity;
use stentor_proto::{EtcdError, Revision};
use stentor_state::{Store, View};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::local::Local;
use super::reads::{Consistency, Reads};
use crate::effects::Signal;
use crate::proposals::ProposeError;

/// Interval at which old changes are removed and free space is checked.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// Delay before an archive that has failed is started again.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Reads history by time, including compacted history if the settings keep it.
pub struct History {
    local: Arc<Local>,
    reads: Arc<Reads>,
    archiver: Option<Archiver>,
}

/// The archive of a member.
struct Archiver {
    archive: Archive,
    /// Readers of a store that is compacted up to this revision needn't wait for the archive.
    ready_for: watch::Sender<Revision>,
}

impl Archiver {
    /// Holds the store's history for an archive. Without a `retention`, removes the archive of an earlier run, which
    /// the next compaction would make useless.
    fn new(
        store: &Store,
        identity: &Identity,
        disk: Arc<dyn ArchiveDisk>,
        retention: Option<Retention>,
    ) -> Option<Archiver> {
        let Some(retention) = retention else {
            if let Err(error) = disk.remove() {
                warn!(%error, "can't remove the compacted history that was kept before");
            }
            return None;
        };
        // A restored or rebuilt store has a new log.
        let archive = Archive::new(store.mvcc(), identity.log_id(), disk, retention);
        Some(Archiver { archive, ready_for: watch::Sender::default() })
    }
}

impl History {
    pub(crate) fn new(local: Arc<Local>, reads: Arc<Reads>, disk: Arc<dyn ArchiveDisk>) -> History {
        let archiver = Archiver::new(&local.store, &local.identity, disk, local.settings.history_retention);
        History { local, reads, archiver }
    }

    /// Copies compacted history and removes old history until stopped. Ends at once if there is no archive.
    pub(crate) async fn run_archiver(self: Arc<Self>, compacted: Arc<Signal>, stop: CancellationToken) {
        let Some(Archiver { archive, ready_for }) = &self.archiver else { return };
        let metrics = &self.local.metrics.history;
        let mut compactions = compacted.subscribe();
        let working = async {
            let mut is_failing = false;
            loop {
                let step = archive.step(self.local.store.mvcc(), (self.local.environment.wall_unix_ms)());
                ready_for.send_replace(archive.end().unwrap_or(Revision::MAX));
                let was_failing = mem::replace(&mut is_failing, step.is_err());
                match step {
                    Ok(Step::Worked) => yield_now().await,
                    Ok(Step::Restarted) => {
                        info!("the store was replaced: the history that was kept of it is dropped");
                        metrics.discarded();
                    }
                    Ok(Step::Idle { oldest, bytes }) => {
                        metrics.set(oldest, bytes);
                        // The sender lives as long as `compacted`.
                        let _ = timeout(IDLE_PERIOD, compactions.changed()).await;
                    }
                    Err(_) if was_failing => sleep(RETRY_DELAY).await,
                    Err(error) => {
                        warn!(
                            %error,
                            "can't keep compacted history: it is dropped, and kept again as soon as possible"
                        );
                        metrics.discarded();
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
        };
        stop.run_until_cancelled(working).await;
    }

    /// Returns a linearizable view for [`History::with_timeline`]. After a compaction, waits until its history has been
    /// copied. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`Reads::read`], and `Timeout` if copying takes too long.
    pub fn read(&self) -> BoxFuture<'_, Result<View, ProposeError>> {
        Box::pin(async move {
            let view = self.reads.read(Consistency::Linearizable).await?;
            if let Some(archiver) = &self.archiver {
                let compacted = view.compacted().unwrap_or_default();
                let mut ready_for = archiver.ready_for.subscribe();
                let is_ready = async { ready_for.wait_for(|revision| *revision >= compacted).await.is_ok() };
                timeout(self.local.settings.time_limit(), is_ready).await.map_err(|_| EtcdError::Timeout)?;
            }
            Ok(view)
        })
    }

    /// Reads the history of a view, including compacted history if it is kept. Blocks while it reads from disk.
    ///
    /// # Errors
    /// Returns the error of `read`, or an error if the archive can't be read.
    pub fn with_timeline<T>(
        &self,
        view: &View,
        read: impl FnOnce(&Timeline<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match &self.archiver {
            Some(archiver) => archiver.archive.read(view, read),
            None => read(&Timeline::new(view)),
        }
    }
}
