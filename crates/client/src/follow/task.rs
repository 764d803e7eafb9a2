//! The task behind a [`Follow`](crate::Follow), which owns it. It watches, and decides how to recover.
//!
//! ```text
//! position ─► identify ─► catch up ── in step ─► watch
//!                           │  ▲                  │ ▲
//!            no net changes │  └─── compacted ────┘ │
//!                           ▼                       │
//! no position ──────────► list ─────────────────────┘
//! ```
//!
//! Any step that finds another history leads to a list.

use std::time::Duration;

use stentor_proto::introspectionpb::DescentRequest;
use tokio::time::{Instant, sleep, timeout};

use crate::error_policy::ErrorPolicy;
use crate::feed::Output;
use crate::follow::known::Known;
use crate::follow::list::{List, Opening};
use crate::follow::reads::Reads;
use crate::follow::update::Details;
use crate::keyspace::KnownCluster;
use crate::watch::WatchBuilder;
use crate::{
    Backoff, Client, Error, ErrorKind, Interruption, KeyRange, Result, Revision, Update, Watch,
    WatchControl, WatchItem,
};

/// Maximum delay after a failure, and before a list.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Time over which followers spread their lists, since one compaction or restore hits a whole fleet. It grows with the
/// cost of the list.
const SPREAD: Duration = Duration::from_secs(1);
const SPREAD_PER_KEY: Duration = Duration::from_micros(200);

/// Silence after which a follower that is catching up requests a progress notification. It doubles with each request.
const FIRST_SILENCE: Duration = Duration::from_millis(10);

/// Silence after which it also compares the range, which is expensive.
const LONG_SILENCE: Duration = Duration::from_secs(2);

/// A message from the task to its handle.
pub(crate) enum Report {
    Updates(Vec<(Update, Details)>),
    /// Changes arrive as they happen.
    Watching(WatchControl),
    /// Changes have stopped arriving, and will resume without anybody's help.
    Interrupted {
        error: Option<Error>,
        since: Instant,
    },
    /// An error needs an operator. The task keeps trying.
    Failed(Error),
}

pub(super) struct Task {
    pub(super) client: Client,
    pub(super) range: KeyRange,
    pub(super) prev_kv: bool,
    pub(super) known: Known,
    pub(super) output: Output<Report>,
    pub(super) errors: ErrorPolicy,
}

/// The next step of the task.
pub(super) enum Step {
    /// Compares the cluster with that of the saved position.
    Identify,
    /// Delivers events or net changes up to the store's present revision.
    CatchUp,
    List(List),
    Watch,
    /// Ends the stream.
    Refuse(Error),
}

impl Task {
    /// Runs until a permanent error.
    pub(super) async fn run(mut self, mut step: Step) -> Result<()> {
        let mut pauses = Backoff::default().longest(LONGEST_PAUSE).start();
        loop {
            let before = self.known.tracker.point();
            let result = match &mut step {
                Step::Identify => self.identify().await,
                Step::CatchUp => self.catch_up().await.map(|()| Step::Watch),
                Step::List(list) => self.list(list).await.map(|()| Step::Watch),
                Step::Watch => self.watch().await,
                Step::Refuse(error) => return Err(error.clone()),
            };
            if self.known.tracker.point() != before {
                pauses.reset();
            }

            match result {
                Ok(next) => step = next,
                Err(error) if error.is_final() => {
                    return self.errors.failed(&error, Instant::now());
                }
                Err(error) => {
                    self.recover(&mut step, error).await?;
                    let pause = self.client.core.pause(&mut pauses);
                    sleep(self.errors.limit_pause(pause, Instant::now())).await;
                }
            }
        }
    }

    /// Reports an error, and changes to the cheapest step that may get past it.
    async fn recover(&mut self, step: &mut Step, error: Error) -> Result<()> {
        tracing::debug!(range = ?self.range, error = format_args!("{error:#}"), "following is interrupted");
        let cause = error.clone();
        match (error.kind(), &mut *step) {
            (ErrorKind::Compacted, Step::Watch) => *step = Step::CatchUp,
            (ErrorKind::Compacted, Step::List(overtaken)) => overtaken.restart(),
            (ErrorKind::Compacted | ErrorKind::TooLarge, Step::CatchUp | Step::Watch)
                if self.known.is_complete() =>
            {
                *step = Step::List(List::new(Opening::Gap(cause)));
            }
            (ErrorKind::Compacted | ErrorKind::TooLarge, Step::CatchUp | Step::Watch)
            | (
                ErrorKind::HistoryReset | ErrorKind::FutureRevision,
                Step::CatchUp | Step::Watch | Step::List(_),
            ) => {
                *step = Step::List(List::new(Opening::Reset(Some(cause))));
            }
            _ => return self.failed(error).await,
        }
        self.interrupted(Some(error), Instant::now()).await?;

        if let Step::List(_) = step {
            let keys = u32::try_from(self.known.len()).unwrap_or(u32::MAX);
            let spread = (SPREAD + SPREAD_PER_KEY * keys).min(LONGEST_PAUSE);
            sleep(self.client.core.fork_random().below(spread)).await;
        }
        Ok(())
    }

    /// Refuses a cluster to which the client wouldn't have moved from that of the position. A new client belongs to
    /// whichever responds first. Later moves are its own decision.
    async fn identify(&mut self) -> Result<Step> {
        let any_cluster = Reads::new(&self.client, KnownCluster::default());
        let found = any_cluster.present(&self.known.range).await?.cluster.id();
        let saved = self.known.tracker.cluster_id();
        if saved == 0 {
            self.known.tracker.set_cluster_id(found);
            return Ok(Step::CatchUp);
        }

        let pool = &self.client.core.pool;
        if found == 0 || pool.identity().has_belonged_to(saved) {
            return Ok(Step::CatchUp);
        }

        let problem = if let Some(endpoint) = pool.endpoint_of(saved).await {
            format!(
                "although {endpoint} still leads to the former. Remove the endpoints of the wrong cluster"
            )
        } else if pool.accepts_any_successor() || self.descends(found, saved).await? {
            return Ok(Step::CatchUp);
        } else {
            "which isn't known to be restored from it. Check the endpoints. If they are right, start without the position".to_owned()
        };
        let text = format!(
            "the position is of cluster {saved:x}, but the client has reached cluster {found:x}, {problem}"
        );
        Ok(Step::Refuse(Error::with_only(
            ErrorKind::OtherCluster,
            text,
        )))
    }

    /// Returns whether a cluster says that it was restored from another one. etcd doesn't tell.
    async fn descends(&self, cluster_id: u64, ancestor: u64) -> Result<bool> {
        let request = DescentRequest {
            cluster_id,
            ancestors: vec![ancestor],
        };
        match self.client.read(request).await {
            Ok(response) => Ok(response.descends),
            Err(error) if error.is_recoverable() => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Uses a stream of its own: a gap can't be paused on a shared one, and other watchers would hold up its progress.
    async fn catch_up(&mut self) -> Result<()> {
        let present = self.reads().present(&self.known.range).await?;
        self.known.catch_up_with(present.revision);
        if self.known.target().is_none() {
            return Ok(());
        }

        let mut watch = self.start(self.watch_request().net_changes()).await?;
        let mut silence = FIRST_SILENCE;
        while let Some(target) = self.known.target() {
            if let Ok(item) = timeout(silence, watch.next()).await {
                self.take(item.ok_or_else(Error::closed)??).await?;
                silence = FIRST_SILENCE;
            } else if silence >= LONG_SILENCE && self.has_content_of(target).await {
                self.known.mark();
            } else {
                watch.control().request_progress();
                silence = (silence * 2).min(LONGEST_PAUSE);
            }
        }
        self.flush().await
    }

    /// Returns whether the range evidently has the same pairs at `target` as at the position. With old versions of etcd and
    /// with proxies that ignore progress requests, only this shows that the program has caught up.
    async fn has_content_of(&self, target: Revision) -> bool {
        let reached = self.known.tracker.revision().max(Revision::FIRST);
        let is_same = self
            .reads()
            .is_same(&self.known.range, reached, target)
            .await;
        // A failure that matters ends the watch too.
        is_same.unwrap_or(false)
    }

    /// Delivers changes as they happen, until an error.
    async fn watch(&mut self) -> Result<Step> {
        let mut watch = self.start(self.watch_request()).await?;
        self.errors.succeeded();

        // A program that has missed nothing still waits for its first mark.
        self.known.reached(self.known.tracker.revision());
        self.flush().await?;
        self.output.send(Report::Watching(watch.control())).await?;

        loop {
            let item = watch.next().await.ok_or_else(Error::closed)??;
            let has_resumed = matches!(item, WatchItem::Resumed { .. });
            self.take(item).await?;
            if has_resumed {
                self.output.send(Report::Watching(watch.control())).await?;
            }
        }
    }

    fn watch_request(&self) -> WatchBuilder {
        let request = self
            .client
            .watch(self.range.clone())
            .after(self.known.tracker.point())
            .progress()
            .notices();
        if self.prev_kv {
            request.prev_kv()
        } else {
            request
        }
    }

    async fn start(&self, request: WatchBuilder) -> Result<Watch> {
        match request.await {
            Err(error) if error.kind() != ErrorKind::Compacted => Err(error),
            // Only now that the watcher exists: if the store is replaced after the check, its stream breaks again. The
            // difference after a compaction relies on the check too.
            started => self.check_history().await.and(started),
        }
    }

    async fn take(&mut self, item: WatchItem) -> Result<()> {
        match item {
            WatchItem::Events(batch) => self.known.events(batch),
            WatchItem::Progress(revision) => self.known.reached(revision),
            WatchItem::Gap => self.known.begin_gap(Error::new(ErrorKind::Compacted)),
            WatchItem::NetChanges(events) => self.known.net_changes(events),
            WatchItem::Interrupted(Interruption::Broken { error, since }) => {
                self.interrupted(Some(error), since.into()).await?;
            }
            WatchItem::Interrupted(_) => self.interrupted(None, Instant::now()).await?,
            WatchItem::Resumed { .. } => self.check_history().await?,
            #[cfg(feature = "raw")]
            WatchItem::Response(_) => {}
        }
        self.flush().await
    }

    async fn check_history(&self) -> Result<()> {
        if self.known.tracker.is_part_of(&self.reads()).await? {
            Ok(())
        } else {
            Err(self.known.contradicted())
        }
    }

    fn reads(&self) -> Reads {
        Reads::new(&self.client, self.known.tracker.point().cluster)
    }

    async fn failed(&mut self, error: Error) -> Result<()> {
        let now = Instant::now();
        match self.errors.failed(&error, now) {
            Ok(()) => self.interrupted(Some(error), now).await,
            Err(error) => self.output.send(Report::Failed(error)).await,
        }
    }

    async fn interrupted(&self, error: Option<Error>, since: Instant) -> Result<()> {
        self.output.send(Report::Interrupted { error, since }).await
    }

    /// Sends the queued updates. Waits while the program is far behind.
    pub(super) async fn flush(&mut self) -> Result<()> {
        let updates = std::mem::take(&mut self.known.updates);
        if updates.is_empty() {
            return Ok(());
        }
        self.output.send(Report::Updates(updates)).await
    }
}
