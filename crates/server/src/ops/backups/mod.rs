//! Scheduled snapshots. See docs/guides/backups.md.
//!
//! Time is divided into *periods*, which begin at the multiples of the interval since 1970. A member takes one snapshot
//! in each. The names of the files say which periods have one, so a restart needs no other state.

mod files;

use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::snapshot::RestoreError;
use stentor_node::{Halt, Node, Stopping};
use stentor_state::AlarmKind;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

pub(crate) use self::files::exist;
use self::files::{Partial, RESERVED_BYTES, Series};
use crate::config::{Config, SnapshotConfig};
use crate::ops::metrics::SnapshotMetrics;
use crate::version;

/// Size of the chunks in which a snapshot is read, written and synced.
const CHUNK_BYTES: usize = 4 << 20;

/// Time after which an attempt fails if the member has not caught up with its cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which an attempt fails if a write to its file hasn't finished.
const STALL_TIME: Duration = Duration::from_secs(30);

/// Pause after a failed attempt. It doubles with each further one, up to [`MAX_RETRY_PAUSE`].
const MIN_RETRY_PAUSE: Duration = Duration::from_secs(15);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(15 * 60);

/// Reason why an attempt has failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "this member can't confirm that its data is current: check that it reaches a majority of its cluster"
    )]
    NotCurrent,
    #[error("the members have different data, and no majority shows which is right")]
    Disputed,
    #[error("the cluster has a CORRUPT alarm, so its data may be damaged or outdated")]
    Alarm,
    #[error("the store is a copy of another cluster, without its leases and users")]
    Copy,
    #[error(transparent)]
    Halted(#[from] Halt),
    #[error("can't read the store: {0}")]
    Store(#[from] stentor_mvcc::Error),
    #[error("can't {action} {}: {cause}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("{missing} more bytes must be free: delete old snapshots, or choose a larger disk")]
    NoSpace { missing: u64 },
    #[error(
        "{missing} more bytes must be free, so that {} MiB are left for the member's data on the same file system: \
         delete old snapshots, or choose another disk",
        RESERVED_BYTES >> 20
    )]
    NoSpaceBesideData { missing: u64 },
    #[error("a write took more than {STALL_TIME:?}: check the disk")]
    Stalled,
    #[error("the file differs from what was written, so check the disk: {0}")]
    Unverified(#[source] RestoreError),
    #[error(transparent)]
    Stopping(#[from] Stopping),
}

/// Takes the scheduled snapshots of a member.
pub(crate) struct Scheduler {
    node: Arc<Node>,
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
            node: node.clone(),
            data_dirs: [config.data_dir.clone(), config.wal_dir.clone()],
            metrics: metrics.clone(),
            last_saved_period: None,
        })
    }

    /// Never returns. Cancel safe: the next snapshot replaces an incomplete file.
    pub(crate) async fn run(mut self) {
        let interval_seconds = self.settings.interval.as_secs() as i64;
        self.metrics.interval.set(interval_seconds);
        // Set the metric of the last success now, without waiting for the cluster. An error is ignored here, since the
        // first attempt reports it.
        let _ = self.find_newest(self.now()).await;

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

                    let pause = retry_pause.min(self.rest_of_period(self.now()));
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
        let caught_up = timeout(CATCH_UP_TIMEOUT, self.node.leadership.caught_up()).await;
        caught_up.map_err(|_| Error::NotCurrent)??;
        self.ensure_trusted()?;

        let now = self.now();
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
            let _ = self.blocking(move || series.remove_partial()).await;
        }
        let saved = saved?;

        self.last_saved_period = Some(self.period(now));
        self.metrics.last_success.set(now.as_secs() as i64);
        info!(path = %saved.display(), "saved a scheduled snapshot");

        if let Some(retention) = self.settings.retention
            && let Err(error) = self.blocking(move || series.prune(retention, &saved)).await
        {
            self.metrics.failures.inc();
            warn!(%error, "can't delete old snapshots");
        }
        Ok(self.rest_of_period(self.now()))
    }

    /// Fails if this member's data may be wrong or incomplete, so that its snapshot must not displace older ones.
    fn ensure_trusted(&self) -> Result<(), Error> {
        self.node.integrity.check()?;
        if self.node.integrity.is_disputed() {
            return Err(Error::Disputed);
        }

        let view = self.node.view();
        if view.is_relay() {
            return Err(Error::Copy);
        }
        if view
            .all_alarms()
            .any(|alarm| alarm.kind == AlarmKind::Corrupt)
        {
            return Err(Error::Alarm);
        }
        Ok(())
    }

    /// Returns the time of the newest snapshot on disk, and reports it in the metric. Files of later periods don't
    /// count: a wrong clock must not suspend the schedule.
    async fn find_newest(&self, now: Duration) -> Result<Option<Duration>, Error> {
        let series = self.series();
        let times = self.blocking(move || series.times()).await?;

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
            .blocking(move || Partial::create(&creating, &data_dirs))
            .await?;

        let file = self.write_snapshot(file).await?;
        let revision = self.blocking(move || file.finish()).await?;

        // Damage may have been found in the meantime.
        self.ensure_trusted()?;
        let series = series.clone();
        self.blocking(move || series.commit(now, revision)).await
    }

    /// Takes a snapshot of the store, and writes it to `file` chunk by chunk.
    async fn write_snapshot(&self, mut file: Partial) -> Result<Partial, Error> {
        let mut snapshot = self
            .node
            .maintenance
            .snapshot(version::STENTOR_VERSION)
            .await?;

        loop {
            let (rest_of_snapshot, chunk) = snapshot.next_chunk(CHUNK_BYTES).await?;
            let Some(chunk) = chunk else { return Ok(file) };

            let remaining = rest_of_snapshot.remaining_bytes();
            let mut writing =
                pin!(self.blocking(move || file.append(&chunk, remaining).map(|()| file)));
            let Ok(written) = timeout(STALL_TIME, &mut writing).await else {
                // Drop the snapshot at once, since it holds back compaction. Still wait for the write, so that further
                // attempts don't pile up blocked threads.
                drop(rest_of_snapshot);
                warn!("a scheduled snapshot is stuck: its disk doesn't respond");
                return writing.await.and(Err(Error::Stalled));
            };

            file = written?;
            snapshot = rest_of_snapshot;
        }
    }

    /// Runs a file operation on a blocking thread. `call` must not hold the store, so that a hung disk can't keep the
    /// member from stopping.
    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.node.local.environment.workers.blocking(call).await?
    }

    fn series(&self) -> Series {
        let local = &self.node.local;
        let lineage = self.node.view().lineage().id;
        Series::new(
            &self.settings.directory,
            &local.settings.name,
            local.identity.member_id,
            lineage,
        )
    }

    /// Returns the wall-clock time since 1970.
    fn now(&self) -> Duration {
        Duration::from_millis((self.node.local.environment.wall_unix_ms)())
    }

    fn period(&self, time: Duration) -> u64 {
        time.as_secs() / self.settings.interval.as_secs()
    }

    fn rest_of_period(&self, now: Duration) -> Duration {
        let seconds = self.settings.interval.as_secs();
        Duration::from_secs((self.period(now) + 1).saturating_mul(seconds)).saturating_sub(now)
    }
}
