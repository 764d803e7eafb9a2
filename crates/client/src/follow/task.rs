//! The task behind a [`Follow`](crate::Follow), which owns it. It watches, and decides how to recover.
//!
//! ```text
//! position ─► identify ─► catch up ── in sync ─► watch
//!                           │  ▲                  │ ▲
//!            no net changes │  └─── compacted ────┘ │
//!                           ▼                       │
//! no position ──────────► list ─────────────────────┘
//! ```
//!
//! If any phase finds that the store has a different history, the task lists the range again.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::error_policy::ErrorPolicy;
use crate::feed::FeedSender;
use crate::follow::known::{Backlog, DeliveredKeys};
use crate::follow::list::{ListInProgress, ListKind};
use crate::follow::reads::{FIRST_SILENCE, PositionReads};
use crate::follow::update::UpdateDetails;
use crate::keyspace::ClusterIdentity;
use crate::kv::ReadPoint;
use crate::transport::{ClusterSearch, lengthened};
use crate::watch::WatchBuilder;
use crate::{
    Backoff, Client, Error, ErrorKind, Interruption, KeyRange, Result, Revision, Update, Watch,
    WatchControl, WatchItem,
};

/// Maximum delay after a failure, and before a list.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Maximum random delay before a list, since one compaction or restore hits a whole fleet at once. It grows by
/// [`LIST_JITTER_PER_KEY`] for each key.
const LIST_JITTER: Duration = Duration::from_secs(1);
const LIST_JITTER_PER_KEY: Duration = Duration::from_micros(200);

/// Silence after which a subscriber that is catching up also checks whether the range has changed at all, which is
/// expensive.
const LONG_SILENCE: Duration = Duration::from_secs(2);

/// A message from the task to its handle.
pub(crate) enum FollowReport {
    Updates(Vec<(Update, UpdateDetails)>),
    /// A server has confirmed the watcher.
    Watching(WatchControl),
    /// The program has every change, and further changes arrive as they happen.
    InSync,
    /// Changes have stopped arriving, and will resume without anybody's help.
    Interrupted {
        error: Option<Error>,
        since: Instant,
    },
    /// An error needs an operator. The task keeps trying.
    Failed(Error),
}

pub(super) struct FollowTask {
    pub(super) client: Client,
    pub(super) range: KeyRange,
    pub(super) prev_kv: bool,
    pub(super) delivered: DeliveredKeys,
    pub(super) output: FeedSender<FollowReport>,
    pub(super) errors: ErrorPolicy,
}

/// What the task is doing.
pub(super) enum FollowPhase {
    /// Looks for the cluster of the saved position.
    Identify(Option<ClusterSearch>),
    /// Delivers events or net changes up to the store's present revision.
    CatchUp,
    List(ListInProgress),
    Watch,
    /// Ends the stream.
    Refuse(Error),
}

impl FollowTask {
    /// Runs until a permanent error.
    pub(super) async fn run(mut self, mut phase: FollowPhase) -> Result<()> {
        let mut retry_delays = Backoff::default().longest(LONGEST_PAUSE).start();
        let usual_timeout = self.client.core.call_timeout;
        let mut timed_out = 0;
        loop {
            let timeout = usual_timeout.map(|usual| lengthened(usual, timed_out));
            self.client = self.client.with_call_timeout(timeout);

            let point_before = self.delivered.tracker.point();
            let result = match &mut phase {
                FollowPhase::Identify(search) => self.find_cluster(search).await,
                FollowPhase::CatchUp => self.catch_up().await.map(|()| FollowPhase::Watch),
                FollowPhase::List(list) => self.list(list).await.map(|()| FollowPhase::Watch),
                FollowPhase::Watch => self.watch().await,
                FollowPhase::Refuse(error) => return Err(error.clone()),
            };
            if self.delivered.tracker.point() != point_before {
                retry_delays.reset();
                timed_out = 0;
            }
            if result.as_ref().is_err_and(|error| self.is_slow(error)) {
                timed_out += 1;
            }

            match result {
                Ok(next) => phase = next,
                Err(error) if error.is_final() => {
                    return self.errors.record_failure(&error, Instant::now());
                }
                // A read has met the new cluster first. If the history does differ, the next attempt finds that.
                Err(error)
                    if error.kind() == ErrorKind::HistoryReset && self.follow_migration() => {}
                Err(error) => {
                    self.recover(&mut phase, error).await?;
                    let pause = self.client.core.next_retry_delay(&mut retry_delays);
                    sleep(self.errors.limit_pause(pause, Instant::now())).await;
                }
            }
        }
    }

    /// Returns whether a request has timed out although an endpoint is usable, so that more time may help.
    fn is_slow(&self, error: &Error) -> bool {
        match error.kind() {
            ErrorKind::DeadlineExceeded => true,
            // This is the error of a watch that no server has confirmed in time.
            ErrorKind::Unavailable => self.client.core.pool.health().usable().next().is_some(),
            _ => false,
        }
    }

    /// Reports an error, and switches to the cheapest phase that may get past it.
    async fn recover(&mut self, phase: &mut FollowPhase, error: Error) -> Result<()> {
        tracing::debug!(range = ?self.range, error = format_args!("{error:#}"), "following is interrupted");

        let cause = error.clone();
        match (error.kind(), &mut *phase) {
            // Catching up asks for net changes, which the server may have even for compacted revisions.
            (ErrorKind::Compacted, FollowPhase::Watch) => *phase = FollowPhase::CatchUp,
            (ErrorKind::Compacted, FollowPhase::List(list)) => list.restart(),
            // A watch can't deliver the changes, but comparing a list with the delivered keys finds them.
            (
                ErrorKind::Compacted | ErrorKind::TooLarge,
                FollowPhase::CatchUp | FollowPhase::Watch,
            ) if self.delivered.is_complete() => {
                *phase = FollowPhase::List(ListInProgress::new(ListKind::Gap(cause)));
            }
            // The deletes can't be determined, so the program has to start over.
            (
                ErrorKind::Compacted | ErrorKind::TooLarge,
                FollowPhase::CatchUp | FollowPhase::Watch,
            )
            | (
                ErrorKind::HistoryReset | ErrorKind::FutureRevision,
                FollowPhase::CatchUp | FollowPhase::Watch | FollowPhase::List(_),
            ) => {
                *phase = FollowPhase::List(ListInProgress::new(ListKind::Reset(Some(cause))));
            }
            _ => return self.report_failure(error).await,
        }
        self.report_interruption(Some(error), Instant::now())
            .await?;

        // Spread out the lists of the many subscribers that the same event may have hit.
        if let FollowPhase::List(_) = phase {
            let key_count = u32::try_from(self.delivered.len()).unwrap_or(u32::MAX);
            let max_jitter = (LIST_JITTER + LIST_JITTER_PER_KEY * key_count).min(LONGEST_PAUSE);
            sleep(self.client.core.fork_random().below(max_jitter)).await;
        }
        Ok(())
    }

    /// Returns the cluster that has responded to a read, with its origin.
    pub(super) async fn identity_of(&self, point: ReadPoint) -> ClusterIdentity {
        self.client.core.pool.identity_of(point.cluster.id()).await
    }

    /// Delivers the changes up to the store's present revision.
    ///
    /// The watch has its own stream: net changes need backpressure, which a shared stream can't offer, and other
    /// watchers would hold up its progress notifications.
    async fn catch_up(&mut self) -> Result<()> {
        let present = self.reads().newest_revision(&self.delivered.range).await?;
        self.delivered.defer_synced_until(present.revision);
        self.delivered.expect_changes_until(present.revision);
        if self.delivered.catch_up_target().is_none() {
            return Ok(());
        }

        let mut watch = self.start_watch(self.watch_request().net_changes()).await?;
        while let Some(target) = self.delivered.catch_up_target() {
            match self.next_item_until(&mut watch, target).await? {
                Some(item) => self.handle_item(item, &watch).await?,
                None => {
                    self.delivered.unchanged_until(target);
                    self.delivered.queue_synced();
                }
            }
        }

        self.flush().await
    }

    /// Returns the next item of a watch that is on its way to `target`, or `None` if the range has turned out to be the
    /// same there as at the position.
    async fn next_item_until(
        &self,
        watch: &mut Watch,
        target: Revision,
    ) -> Result<Option<WatchItem>> {
        // Unless the range changed at the target revision, no event shows that it was reached. So ask for a progress
        // notification whenever the watch falls silent.
        let mut silence_timeout = FIRST_SILENCE;
        loop {
            if let Ok(item) = timeout(silence_timeout, watch.next()).await {
                return item.ok_or_else(Error::closed)?.map(Some);
            }
            if silence_timeout >= LONG_SILENCE && self.is_unchanged_until(target).await {
                return Ok(None);
            }
            watch.control().request_progress();
            silence_timeout = (silence_timeout * 2).min(LONGEST_PAUSE);
        }
    }

    /// Returns whether the range has the same pairs at `target` as at the position. With old versions of etcd, and with
    /// proxies that ignore progress requests, nothing else shows that the program has caught up.
    async fn is_unchanged_until(&self, target: Revision) -> bool {
        let reached = self.delivered.tracker.revision().max(Revision::FIRST);
        let is_same = self
            .reads()
            .has_same_pairs(&self.delivered.range, reached, target)
            .await;
        // The error can be ignored: a serious failure also ends the watch, which reports it.
        is_same.unwrap_or(false)
    }

    /// Delivers changes as they happen, until an error.
    async fn watch(&mut self) -> Result<FollowPhase> {
        let mut watch = self.start_watch(self.watch_request()).await?;
        self.errors.record_success();
        self.measure_backlog().await?;

        // If nothing changed since the saved position, the first `Synced` is still due.
        self.delivered.reached(self.delivered.tracker.revision());
        self.flush().await?;

        loop {
            self.output
                .send(FollowReport::Watching(watch.control()))
                .await?;
            self.deliver_until_resumed(&mut watch).await?;
        }
    }

    /// Delivers the items of a watch that a server has just confirmed, until it has resumed after an interruption.
    async fn deliver_until_resumed(&mut self, watch: &mut Watch) -> Result<()> {
        let mut has_reported_sync = false;
        loop {
            if self.delivered.backlog == Backlog::None && !has_reported_sync {
                self.output.send(FollowReport::InSync).await?;
                has_reported_sync = true;
            }

            let item = if let Backlog::Until(end) = self.delivered.backlog {
                let Some(item) = self.next_item_until(watch, end).await? else {
                    self.delivered.unchanged_until(end);
                    continue;
                };
                item
            } else {
                watch.next().await.ok_or_else(Error::closed)??
            };

            let has_resumed = matches!(item, WatchItem::Resumed { .. });
            self.handle_item(item, watch).await?;
            if has_resumed {
                return Ok(());
            }
        }
    }

    /// After an interruption, finds out up to which revision changes may be missing.
    async fn measure_backlog(&mut self) -> Result<()> {
        if self.delivered.backlog == Backlog::Unknown {
            let present = self.reads().newest_revision(&self.delivered.range).await?;
            self.delivered.expect_changes_until(present.revision);
        }
        Ok(())
    }

    fn watch_request(&self) -> WatchBuilder {
        let request = self
            .client
            .watch(self.range.clone())
            .after(self.delivered.tracker.point())
            .progress()
            .notices();
        if self.prev_kv {
            request.prev_kv()
        } else {
            request
        }
    }

    /// Starts a watch, and checks that the store still has the history that the program has seen.
    async fn start_watch(&mut self, request: WatchBuilder) -> Result<Watch> {
        match request.await {
            Err(error) if error.kind() != ErrorKind::Compacted => Err(error),
            // Check only once the watcher exists: if the store is replaced after the check, the stream breaks, and the
            // check is repeated. Also check after `Compacted`, since comparing a list with the delivered keys assumes
            // the same history.
            started => {
                self.check_history().await?;
                started
            }
        }
    }

    async fn handle_item(&mut self, item: WatchItem, watch: &Watch) -> Result<()> {
        self.delivered.tracker.set_epoch(watch.epoch());
        match item {
            WatchItem::Events(batch) => self.delivered.apply_batch(batch),
            WatchItem::Progress(revision) => self.delivered.reached(revision),
            WatchItem::Gap => self.delivered.begin_gap(Error::new(ErrorKind::Compacted)),
            WatchItem::NetChanges(events) => self.delivered.apply_net_changes(events),
            WatchItem::Interrupted(Interruption::Broken { error, since }) => {
                self.report_interruption(Some(error), since.into()).await?;
            }
            WatchItem::Interrupted(_) => self.report_interruption(None, Instant::now()).await?,
            WatchItem::Resumed { .. } => {
                self.check_history().await?;
                self.measure_backlog().await?;
            }
            #[cfg(feature = "raw")]
            WatchItem::Response(_) => {}
        }
        self.flush().await
    }

    /// Moves the position to the client's cluster, if that continues the etcd of the position. Returns whether it has
    /// moved.
    fn follow_migration(&mut self) -> bool {
        let migration = self.client.core.pool.migration();
        migration.is_some_and(|migration| self.delivered.tracker.migrate(migration))
    }

    async fn check_history(&mut self) -> Result<()> {
        // This precedes the first event of a new cluster, whose revision the migration wouldn't cover.
        self.follow_migration();
        let DeliveredKeys { tracker, range, .. } = &self.delivered;
        if !tracker.is_part_of(range, &self.reads()).await? {
            return Err(self.delivered.history_mismatch_error());
        }

        // The position lacks the origin if the first request for it has failed.
        let cluster = self.identity_of(self.delivered.tracker.point()).await;
        self.delivered.tracker.complete_cluster(cluster);
        Ok(())
    }

    fn reads(&self) -> PositionReads {
        PositionReads::new(&self.client, self.delivered.tracker.point().cluster)
    }

    /// Reports an error as an interruption, or as a failure if it needs an operator.
    async fn report_failure(&mut self, error: Error) -> Result<()> {
        let now = Instant::now();
        match self.errors.record_failure(&error, now) {
            Ok(()) => self.report_interruption(Some(error), now).await,
            Err(error) => {
                self.delivered.backlog = Backlog::Unknown;
                self.output.send(FollowReport::Failed(error)).await
            }
        }
    }

    pub(super) async fn report_interruption(
        &mut self,
        error: Option<Error>,
        since: Instant,
    ) -> Result<()> {
        self.delivered.backlog = Backlog::Unknown;
        self.output
            .send(FollowReport::Interrupted { error, since })
            .await
    }

    /// Sends the queued updates. Waits while the program is far behind.
    pub(super) async fn flush(&mut self) -> Result<()> {
        let updates = std::mem::take(&mut self.delivered.updates);
        if updates.is_empty() {
            return Ok(());
        }
        self.output.send(FollowReport::Updates(updates)).await
    }
}
