//! Keeps a recent snapshot at `member/snap/db`, because many backup jobs copy that file of etcd. See
//! docs/guides/backups.md.
//!
//! The time until a backup is replaced grows with its size, so that a store of any size spends about the same small
//! share of its disk's time on this.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use stentor_conventions::db_backup::{Database, Label};
use stentor_node::Node;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::Error;
use super::db_folder::DbFolder;
use super::writer::{Pace, Writer};
use crate::config::Config;
use crate::ops::metrics::SnapshotMetrics;

/// Time for which a backup may lack changes, for each MiB of its size, and at least.
const AGE_PER_MIB: Duration = Duration::from_secs(10);

/// Time for which a backup of any size may lack changes.
const MAX_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// Time between two looks at the file and the free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A backup is dated this much earlier than it is taken: see [`Label::unix_ms`].
const BACKDATING: Duration = Duration::from_secs(1);

/// After a failed attempt, the pause is this many times as long as the attempt.
const RETRY_FACTOR: u32 = 100;

/// Size of the largest store whose backup is brought up to date when the member stops.
const MAX_BYTES_AT_STOP: u64 = 64 << 20;

/// Time after which a stopping member gives that up.
const MAX_TIME_AT_STOP: Duration = Duration::from_secs(3);

/// Returns the time for which a backup of this size may lack changes.
fn max_age(bytes: u64) -> Duration {
    let mib = u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
    AGE_PER_MIB.saturating_mul(mib.max(1)).min(MAX_AGE)
}

/// Maintains the backup at `member/snap/db`.
pub(crate) struct DbBackup {
    writer: Writer,
    folder: Arc<DbFolder>,
    is_enabled: bool,
    /// 1 from a failure until the file is up to date again.
    failing: Gauge,
    /// Time before which no attempt follows a failed one.
    next_attempt: Instant,
}

impl DbBackup {
    /// Returns `None` unless the member has a data directory. Relays and members on a journal have only a cache there.
    pub(crate) fn new(
        node: &Arc<Node>,
        config: &Config,
        metrics: &SnapshotMetrics,
    ) -> Option<DbBackup> {
        if config.node.is_in_memory || config.relay.is_some() || config.journal.is_some() {
            return None;
        }

        Some(DbBackup {
            writer: Writer { node: node.clone() },
            folder: Arc::new(DbFolder::open(&config.data_dir)?),
            is_enabled: config.db_backup,
            failing: metrics.db_backup_failing.clone(),
            next_attempt: Instant::now(),
        })
    }

    /// Runs until the member stops. Until it is `serving`, its store may be incomplete, so no backup is taken.
    pub(crate) async fn run(mut self, serving: CancellationToken, stop: CancellationToken) {
        let mut cleared = self.in_folder(DbFolder::remove_partial).await;
        if !self.is_enabled {
            cleared = cleared.and(self.in_folder(DbFolder::withdraw).await);
        }
        if let Err(error) = cleared {
            warn!(%error, "can't remove an old backup from member/snap");
        }
        if !self.is_enabled {
            return;
        }

        while !stop.is_cancelled() {
            let is_serving = serving.is_cancelled();
            let begun = Instant::now();
            if let Err(error) = self.maintain(is_serving, &stop).await {
                self.next_attempt =
                    Instant::now() + AGE_PER_MIB.max(RETRY_FACTOR * begun.elapsed());
                self.handle_failure(error).await;
            }

            tokio::select! {
                () = stop.cancelled() => {}
                () = serving.cancelled(), if !is_serving => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }

        if serving.is_cancelled()
            && let Err(error) = self.save_last_changes().await
        {
            self.handle_failure(error).await;
        }
    }

    /// Replaces the backup if that is due. Fails if the member needs its room.
    async fn maintain(&self, is_serving: bool, stop: &CancellationToken) -> Result<(), Error> {
        let found = self.in_folder(DbFolder::inspect).await?;
        if let Database::Own { bytes, .. } = found
            && self
                .in_folder(move |folder| Ok(folder.is_crowded_by(bytes)))
                .await?
        {
            return Err(Error::DiskNearlyFull);
        }

        if self.is_current(&found) {
            self.report_success();
        } else if is_serving && Instant::now() >= self.next_attempt && self.is_due(&found) {
            self.save(Pace::Gentle, stop.cancelled()).await?;
        }
        Ok(())
    }

    /// Brings the backup of a small store up to date, since the database of a stopped etcd has all writes.
    async fn save_last_changes(&self) -> Result<(), Error> {
        if self.is_current(&self.in_folder(DbFolder::inspect).await?) {
            return Ok(());
        }
        if self.writer.node.view().logical_bytes() > MAX_BYTES_AT_STOP {
            info!("member/snap/db lacks the last writes: only the whole folder `member` has them");
            return Ok(());
        }

        match self.save(Pace::Full, sleep(MAX_TIME_AT_STOP)).await? {
            Outcome::Saved => Ok(()),
            Outcome::Interrupted => Err(Error::NoTimeAtStop),
        }
    }

    fn is_current(&self, found: &Database) -> bool {
        matches!(found, Database::Own { label: Some(label), .. } if label.state == self.state())
    }

    /// Returns whether a backup that isn't current must be replaced now.
    fn is_due(&self, found: &Database) -> bool {
        let Database::Own {
            bytes,
            label: Some(label),
        } = found
        else {
            return true;
        };

        // A backup from the future has an unknown age. One from another lineage has writes that the store has lost.
        let age = self
            .writer
            .now()
            .checked_sub(Duration::from_millis(label.unix_ms));
        let is_recent = age.is_some_and(|age| age + CHECK_INTERVAL < max_age(*bytes));
        !is_recent || !label.state.starts_with(&self.lineage())
    }

    fn lineage(&self) -> String {
        format!("lineage={:016x}", self.writer.node.view().lineage().id)
    }

    /// Describes what a backup would contain. The position in the log is of no use here, since it also advances while
    /// the store is idle.
    fn state(&self) -> String {
        let view = self.writer.node.view();
        format!(
            "{} revision={} compacted={} leases={} accounts={} authentication={}",
            self.lineage(),
            view.revision().get(),
            view.compacted().unwrap_or_default().get(),
            view.leases().len(),
            view.auth().revision(),
            view.auth().is_enabled()
        )
    }

    /// Replaces the backup, unless `interruption` ends first.
    async fn save(
        &self,
        pace: Pace,
        interruption: impl Future<Output = ()>,
    ) -> Result<Outcome, Error> {
        self.writer.ensure_trusted()?;
        // The label comes before the snapshot, so that it never promises more than the snapshot has.
        let label = Label {
            unix_ms: self.writer.now().saturating_sub(BACKDATING).as_millis() as u64,
            state: self.state(),
        };
        let bytes = self.writer.node.view().logical_bytes();
        let file = self.in_folder(move |folder| folder.create(bytes)).await?;

        // Only this step is cancelled. Any other would go on in its thread, and get in the way of the next attempt.
        let written = tokio::select! {
            written = self.writer.write(file, pace) => Some(written?),
            () = interruption => None,
        };
        if written.is_none() {
            self.in_folder(DbFolder::remove_partial).await?;
            return Ok(Outcome::Interrupted);
        }

        self.in_folder(move |folder| folder.commit(&label)).await?;
        self.report_success();
        Ok(Outcome::Saved)
    }

    fn report_success(&self) {
        if self.failing.set(0) != 0 {
            info!("member/snap/db is a current backup again");
        }
    }

    /// Cleans up after a failure, and reports it.
    async fn handle_failure(&self, error: Error) {
        // Ignore an error here, in favour of the original one. The next attempt also removes the file.
        let _ = self.in_folder(DbFolder::remove_partial).await;
        let was_failing = self.failing.set(1) != 0;

        // A lack of room can last for ever, and the backup would age unnoticed. After any other failure it stays, since
        // it may be the last good copy of the data.
        if !error.is_lack_of_room() {
            if !was_failing {
                warn!(%error, "can't update member/snap/db, so copies of that file lack recent writes");
            }
            return;
        }

        let had_backup = matches!(
            self.in_folder(DbFolder::inspect).await,
            Ok(Database::Own { .. })
        );
        match self.in_folder(DbFolder::withdraw).await {
            Err(error) => warn!(%error, "can't remove the outdated backup at member/snap/db"),
            Ok(()) if had_backup || !was_failing => warn!(
                "the disk has no room for a backup at member/snap/db, so copies of that file hold no data: free some \
                 space, or back up with `stentorctl snapshot save` and set --db-backup=false"
            ),
            Ok(()) => {}
        }
    }

    async fn in_folder<T: Send + 'static>(
        &self,
        call: impl FnOnce(&DbFolder) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let folder = self.folder.clone();
        self.writer.blocking(move || call(&folder)).await
    }
}

/// How an attempt without an error has ended.
enum Outcome {
    Saved,
    Interrupted,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greatest_age_grows_with_the_size_up_to_a_day() {
        let seconds = [0, 1 << 20, 60 << 20, 1 << 30, 9 << 30, u64::MAX]
            .map(|bytes| max_age(bytes).as_secs());
        assert_eq!(seconds, [10, 10, 600, 10_240, 86_400, 86_400]);
    }
}
