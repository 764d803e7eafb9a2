//! Scheduled snapshots. See docs/guides/backups.md.
//!
//! Time is divided into *periods*, which begin at the multiples of the interval since 1970. A member takes one snapshot
//! in each. The names of the files say which periods have one, so a restart needs no other state.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stentor_node::Node;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::Error;
use super::files::Series;
use super::writer::{Pace, Writer};
use crate::config::{Config, SnapshotConfig};
use crate::ops::metrics::SnapshotMetrics;

/// Time after which an attempt fails if the member has not caught up with its cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause after a failed attempt. It doubles with each further one, up to [`MAX_RETRY_PAUSE`].
const MIN_RETRY_PAUSE: Duration = Duration::from_secs(15);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(15 * 60);

/// Takes the scheduled snapshots of a member.
pub(crate) struct Scheduler {
    writer: Writer,
    settings: SnapshotConfig,
    /// Directories with the data of the member.
    data_dirs: [PathBuf; 2],
    metrics: SnapshotMetrics,
    /// The last period that is known to have a snapshot.
    last_saved_period: Option<u64>,
}

impl Scheduler {
    /// Returns `None` if the configuration asks for no snapshots.
    pub(crate) fn new(
        node: &Arc<Node>,
        config: &Config,
        metrics: &SnapshotMetrics,
    ) -> Option<Scheduler> {
        Some(Scheduler {
            settings: config.snapshots.clone()?,
            writer: Writer { node: node.clone() },
            data_dirs: [config.data_dir.clone(), config.wal_dir.clone()],
            metrics: metrics.clone(),
            last_saved_period: None,
        })
    }

    /// Never returns. Cancel safe: the next snapshot replaces an incomplete file. `serving` is cancelled once the member
    /// serves clients.
    pub(crate) async fn run(mut self, serving: CancellationToken) {
        let interval_seconds = self.settings.interval.as_secs() as i64;
        self.metrics.interval.set(interval_seconds);
        // Set the metric of the last success now, without waiting for the cluster. An error is ignored here, since the
        // first attempt reports it.
        let _ = self.find_newest(self.writer.now()).await;

        // An earlier snapshot could lack root's password, and would still be the only one of its period.
        if self.writer.node.local.settings.requires_login {
            serving.cancelled().await;
        }

        let mut retry_pause = MIN_RETRY_PAUSE;
        loop {
            let pause = match self.save_if_due().await {
                Ok(pause) => {
                    retry_pause = MIN_RETRY_PAUSE;
                    pause
                }
                Err(error) => {
                    self.metrics.failures.inc();
                    warn!(%error, directory = %self.settings.directory.display(), "a scheduled snapshot has failed");
                    if matches!(error, Error::NotCurrent) {
                        // Retry at once, since the attempt has already waited for `CATCH_UP_TIMEOUT`.
                        continue;
                    }

                    let pause = retry_pause.min(self.rest_of_period(self.writer.now()));
                    retry_pause = (retry_pause * 2).min(MAX_RETRY_PAUSE);
                    pause
                }
            };

            // `sleep` uses the monotonic clock, so jumps of the wall clock can't cause a burst of snapshots.
            sleep(pause).await;
        }
    }

    /// Takes a snapshot, unless the current period has one. Returns the time until the next period.
    async fn save_if_due(&mut self) -> Result<Duration, Error> {
        let caught_up = timeout(CATCH_UP_TIMEOUT, self.writer.node.leadership.caught_up()).await;
        caught_up.map_err(|_| Error::NotCurrent)??;
        self.writer.ensure_trusted()?;

        let now = self.writer.now();
        if self.last_saved_period.is_none() {
            self.last_saved_period = self.find_newest(now).await?.map(|time| self.period(time));
        }
        if self.last_saved_period == Some(self.period(now)) {
            return Ok(self.rest_of_period(now));
        }

        let series = self.series();
        let saved = self.save(&series, now).await;
        if saved.is_err() {
            let series = series.clone();
            // Ignore an error here, in favour of the original one. The next attempt also removes the file.
            let _ = self.writer.blocking(move || series.remove_partial()).await;
        }
        let saved = saved?;

        self.last_saved_period = Some(self.period(now));
        self.metrics.last_success.set(now.as_secs() as i64);
        info!(path = %saved.display(), "saved a scheduled snapshot");

        if let Some(retention) = self.settings.retention
            && let Err(error) = self
                .writer
                .blocking(move || series.prune(retention, &saved))
                .await
        {
            self.metrics.failures.inc();
            warn!(%error, "can't delete old snapshots");
        }
        Ok(self.rest_of_period(self.writer.now()))
    }

    /// Returns the time of the newest snapshot on disk, and reports it in the metric. Files of later periods don't
    /// count: a wrong clock must not suspend the schedule.
    async fn find_newest(&self, now: Duration) -> Result<Option<Duration>, Error> {
        let series = self.series();
        let times = self.writer.blocking(move || series.times()).await?;

        let newest = times
            .into_iter()
            .filter(|time| self.period(*time) <= self.period(now))
            .max();

        let unix_seconds = newest.map_or(0, |time| time.as_secs() as i64);
        self.metrics.last_success.set(unix_seconds);
        Ok(newest)
    }

    /// Writes and verifies a snapshot. Returns its path.
    async fn save(&self, series: &Series, now: Duration) -> Result<PathBuf, Error> {
        let creating = series.clone();
        let data_dirs = self.data_dirs.clone();
        let file = self
            .writer
            .blocking(move || creating.create_partial(&data_dirs))
            .await?;

        let revision = self.writer.write(file, Pace::Full).await?;
        let series = series.clone();
        self.writer
            .blocking(move || series.commit(now, revision))
            .await
    }

    fn series(&self) -> Series {
        let local = &self.writer.node.local;
        let lineage = self.writer.node.view().lineage().id;
        Series::new(
            &self.settings.directory,
            &local.settings.name,
            local.identity.member_id,
            lineage,
        )
    }

    fn period(&self, time: Duration) -> u64 {
        time.as_secs() / self.settings.interval.as_secs()
    }

    fn rest_of_period(&self, now: Duration) -> Duration {
        let seconds = self.settings.interval.as_secs();
        Duration::from_secs((self.period(now) + 1).saturating_mul(seconds)).saturating_sub(now)
    }
}
