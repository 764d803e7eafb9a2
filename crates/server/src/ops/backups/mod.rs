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
const CATCH_UP_TIME: Duration = Duration::from_secs(60);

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
    data: [PathBuf; 2],
    metrics: SnapshotMetrics,
    /// The last period that is known to have a snapshot.
    done: Option<u64>,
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
            data: [config.data_dir.clone(), config.wal_dir.clone()],
            metrics: metrics.clone(),
            done: None,
        })
    }

    /// Never returns. Cancel safe: the next snapshot replaces an incomplete file.
    pub(crate) async fn run(mut self) {
        self.metrics
            .interval
            .set(self.settings.interval.as_secs() as i64);
        // The metric must not wait for the cluster. If this fails, so does the first attempt, which reports it.
        let _ = self.find_newest(self.now()).await;
        let mut retry_pause = MIN_RETRY_PAUSE;
        loop {
            let pause = match self.attempt().await {
                Ok(pause) => {
                    retry_pause = MIN_RETRY_PAUSE;
                    pause
                }
                Err(error) => {
                    self.metrics.failures.inc();
                    warn!(%error, directory = %self.settings.directory.display(), "a scheduled snapshot has failed");
                    if matches!(error, Error::NotCurrent) {
                        // The attempt has waited, and the next one does too.
                        continue;
                    }
                    let pause = retry_pause.min(self.rest_of_period(self.now()));
                    retry_pause = (retry_pause * 2).min(MAX_RETRY_PAUSE);
                    pause
                }
            };
            // This uses the monotonic clock, so jumps of the time can't cause a burst of snapshots.
            sleep(pause).await;
        }
    }

    /// Takes a snapshot, unless the current period has one. Returns the time until the next period.
    async fn attempt(&mut self) -> Result<Duration, Error> {
        let caught_up = timeout(CATCH_UP_TIME, self.node.leadership.caught_up()).await;
        caught_up.map_err(|_| Error::NotCurrent)??;
        self.ensure_trusted()?;
        let now = self.now();
        if self.done.is_none() {
            self.done = self.find_newest(now).await?.map(|time| self.period(time));
        }
        if self.done == Some(self.period(now)) {
            return Ok(self.rest_of_period(now));
        }

        let series = self.series();
        let saved = self.save(&series, now).await;
        if saved.is_err() {
            let series = series.clone();
            // The first error is the one to report, and the next attempt removes the file too.
            let _ = self.blocking(move || series.remove_partial()).await;
        }
        let saved = saved?;
        self.done = Some(self.period(now));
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

    /// Fails if a snapshot of this member must not replace older ones.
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
        self.metrics
            .last_success
            .set(newest.map_or(0, |time| time.as_secs() as i64));
        Ok(newest)
    }

    /// Writes and verifies a snapshot. Returns its path.
    async fn save(&self, series: &Series, now: Duration) -> Result<PathBuf, Error> {
        let creating = series.clone();
        let data = self.data.clone();
        let file = self
            .blocking(move || Partial::create(&creating, &data))
            .await?;
        let file = self.fill(file).await?;
        let revision = self.blocking(move || file.finish()).await?;
        // Damage may have been found in the meantime.
        self.ensure_trusted()?;
        let series = series.clone();
        self.blocking(move || series.commit(now, revision)).await
    }

    async fn fill(&self, mut file: Partial) -> Result<Partial, Error> {
        let mut snapshot = self
            .node
            .maintenance
            .snapshot(version::STENTOR_VERSION)
            .await?;
        loop {
            let (rest, chunk) = snapshot.next_chunk(CHUNK_BYTES).await?;
            let Some(chunk) = chunk else { return Ok(file) };
            let remaining = rest.remaining_bytes();
            let mut writing =
                pin!(self.blocking(move || file.append(&chunk, remaining).map(|()| file)));
            let Ok(written) = timeout(STALL_TIME, &mut writing).await else {
                // Compaction waits for the snapshot. We wait for the write, so that blocked threads don't pile up.
                drop(rest);
                warn!("a scheduled snapshot is stuck: its disk doesn't respond");
                return writing.await.and(Err(Error::Stalled));
            };
            file = written?;
            snapshot = rest;
        }
    }

    /// Runs file operations. They never hold the store, so a disk that hangs doesn't keep the member from stopping.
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

    /// Returns the cluster time since 1970.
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
