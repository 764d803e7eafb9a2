//! Writes a snapshot of a member's store to a file.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use stentor_node::Node;
use stentor_state::AlarmKind;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::files::Partial;
use super::{Error, STALL_TIME};
use crate::version;

/// How much of the disk and the processors a snapshot takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Full,
    /// Works in short steps, for a quarter of the time.
    Gentle,
}

impl Pace {
    /// Returns the size of the chunks in which a snapshot is read, written and synced.
    fn chunk_bytes(self) -> usize {
        match self {
            Pace::Full => 4 << 20,
            Pace::Gentle => 1 << 20,
        }
    }
}

/// The steps that all backups of a member share.
pub(super) struct Writer {
    pub(super) node: Arc<Node>,
}

impl Writer {
    /// Fails if this member's data may be wrong or incomplete, so that its snapshot must not displace older ones.
    pub(super) fn ensure_trusted(&self) -> Result<(), Error> {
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

    /// Writes a snapshot to `file` and verifies it. Returns its revision. Cancel safe.
    pub(super) async fn write(&self, file: Partial, pace: Pace) -> Result<i64, Error> {
        let file = self.write_chunks(file, pace).await?;
        let revision = self.blocking(move || file.finish()).await?;

        // Damage may have been found in the meantime.
        self.ensure_trusted()?;
        Ok(revision)
    }

    async fn write_chunks(&self, mut file: Partial, pace: Pace) -> Result<Partial, Error> {
        let mut snapshot = self
            .node
            .maintenance
            .snapshot(version::STENTOR_VERSION)
            .await?;
        if pace == Pace::Gentle {
            // Compaction must not wait for the pauses.
            snapshot.detach();
        }

        loop {
            let begun = Instant::now();
            let (rest_of_snapshot, chunk) = snapshot.next_chunk(pace.chunk_bytes()).await?;
            let Some(chunk) = chunk else { return Ok(file) };

            let remaining = rest_of_snapshot.remaining_bytes();
            let mut writing =
                pin!(self.blocking(move || file.append(&chunk, remaining).map(|()| file)));
            let Ok(written) = timeout(STALL_TIME, &mut writing).await else {
                // Drop the snapshot at once, since it keeps compacted history on disk. Still wait for the write, so that
                // further attempts don't pile up blocked threads.
                drop(rest_of_snapshot);
                warn!("a snapshot is stuck: its disk doesn't respond");
                return writing.await.and(Err(Error::Stalled));
            };

            file = written?;
            snapshot = rest_of_snapshot;
            if pace == Pace::Gentle {
                sleep(3 * begun.elapsed()).await;
            }
        }
    }

    /// Runs a file operation on a blocking thread. `call` must not hold the store, so that a hung disk can't keep the
    /// member from stopping.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.node.local.environment.workers.blocking(call).await?
    }

    /// Returns the wall-clock time since 1970.
    pub(super) fn now(&self) -> Duration {
        Duration::from_millis((self.node.local.environment.wall_unix_ms)())
    }
}
