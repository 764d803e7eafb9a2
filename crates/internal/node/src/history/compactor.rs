//! Compacts history, on request or automatically, and reclaims its space in the background.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_conventions::bug;
use stentor_mvcc::internal::{CompactionLead, ProgressLog};
use stentor_mvcc::{CompactionStep, Skips};
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::{EtcdError, Revision};
use stentor_state::{ApplyResponse, Caller};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::admission::{BacklogReport, TICK};
use crate::effects::{Effect, Signal};
use crate::error::{Halt, ProposeError};
use crate::leases::Lessor;
use crate::local_state::LocalState;
use crate::log_backend::Backend;
use crate::reads::Reads;
use crate::settings::AutoCompaction;
use crate::writes::Writes;

/// Polling interval while reads of compacted revisions are still running.
const WAIT_FOR_READERS: Duration = Duration::from_millis(2);

/// Delay of space reclamation after an error: a full disk won't free space by itself within moments.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Rate at which writes are admitted while reclaiming is a whole compaction behind, relative to the rate of reclaiming.
const WRITES_PER_RECLAIMED: f64 = 0.8;

/// Interval of revision-based compaction.
const REVISION_PERIOD: Duration = Duration::from_secs(5 * 60);

/// Compacts history, and reclaims its space.
pub struct Compactor {
    local: Arc<LocalState>,
    writes: Arc<Writes>,
    pub(crate) compacted: Arc<Signal>,
    reclaimed: watch::Sender<Reclaimed>,
    /// Notified when a compaction has deleted its records.
    deleted: Notify,
}

/// Progress of reclaiming space after compactions.
#[derive(Debug)]
struct Reclaimed {
    finished: Revision,
    /// Error that blocks progress.
    blocker: Option<ProposeError>,
}

impl Compactor {
    /// Returns a signal for the effects after which there may be space to reclaim, or history to archive. The
    /// archive waits for the lineage, which begins with a change of the members in a new cluster.
    pub(crate) fn signal() -> Signal {
        Signal::new(|effect| {
            matches!(
                effect,
                Effect::Compacted
                    | Effect::LineageBegun
                    | Effect::MembersChanged
                    | Effect::StoreReplaced
            )
        })
    }

    pub(crate) fn new(
        local: Arc<LocalState>,
        writes: Arc<Writes>,
        compacted: Arc<Signal>,
    ) -> Compactor {
        let reclaimed = watch::Sender::new(Reclaimed {
            finished: local.store.compaction_finished(),
            blocker: None,
        });
        Compactor {
            local,
            writes,
            compacted,
            reclaimed,
            deleted: Notify::new(),
        }
    }

    /// Compacts history, and returns the current revision. A physical compaction waits until the space is reclaimed, or
    /// until an error blocks that.
    ///
    /// # Errors
    /// Returns `Compacted` or `FutureRev` for an invalid revision, or another [`ProposeError`].
    pub fn compact<'a>(
        &'a self,
        caller: &'a Caller,
        request: CompactionRequest,
    ) -> BoxFuture<'a, Result<Revision, ProposeError>> {
        Box::pin(async move {
            let revision = request.revision;
            let physical = request.physical;

            let current = match self.writes.write(caller, Op::Compact(request)).await? {
                ApplyResponse::Compact(current) => current,
                other => return Err(ProposeError::unexpected(&other)),
            };

            if physical {
                let Some(revision) = Revision::new(revision) else {
                    return Err(bug!("history was compacted at revision {revision}").into());
                };
                self.until_reclaimed(revision).await?;
            }
            Ok(current)
        })
    }

    /// Waits until the space of the history before `revision` is reclaimed, or until an error blocks that.
    async fn until_reclaimed(&self, revision: Revision) -> Result<(), ProposeError> {
        let mut reclaimed = self.reclaimed.subscribe();
        let ended = reclaimed
            .wait_for(|progress| progress.finished >= revision || progress.blocker.is_some())
            .await;
        // The sender lives as long as `self`.
        let ended = ended.map_err(|_| EtcdError::Stopped)?;

        match &ended.blocker {
            Some(blocker) if ended.finished < revision => Err(blocker.clone()),
            _ => Ok(()),
        }
    }

    /// Disarms this member's NOSPACE alarm once compactions, revoked leases or deleted accounts have freed enough space.
    pub(crate) async fn lift_space_alarm(
        self: Arc<Self>,
        lessor: Arc<Lessor>,
        mut accounts: watch::Receiver<()>,
    ) {
        let own_alarm = self.local.space_alarm();
        let mut compactions = self.reclaimed.subscribe();
        let mut leases = lessor.ended();

        loop {
            let freed = tokio::select! {
                biased;
                freed = compactions.changed() => freed,
                freed = leases.changed() => freed,
                freed = accounts.changed() => freed,
            };

            if freed.is_ok() && self.is_space_alarm_obsolete() {
                info!("space is available again: disarming the alarm");
                self.writes
                    .proposer
                    .change_alarm(AlarmAction::Deactivate, own_alarm)
                    .await;
            }
        }
    }

    /// Returns whether this member's NOSPACE alarm is active although there is plenty of space.
    fn is_space_alarm_obsolete(&self) -> bool {
        let view = self.local.view();
        let own_alarm = self.local.space_alarm();
        self.local.settings.quota.is_well_above(view.used_bytes())
            && view.all_alarms().any(|alarm| alarm == own_alarm)
    }

    /// Records the error that keeps compactions from reclaiming space.
    fn compaction_stopped(&self, blocker: ProposeError) {
        self.reclaimed
            .send_modify(|progress| progress.blocker = Some(blocker));
    }

    /// Records that the space of all compactions up to `revision` is reclaimed.
    fn compaction_finished(&self, revision: Revision) {
        self.reclaimed.send_modify(|progress| {
            progress.finished = revision.max(progress.finished);
            progress.blocker = None;
        });
    }

    /// Limits the writes of this member's clients to an equal part of `rate` revisions per second.
    /// If all members fall behind, the cluster then writes at that rate at most.
    fn slow_writes(&self, rate: f64) {
        let members = self.local.other_members().len() + 1;
        let nanos_per_event = (1e9 * members as f64 / rate) as u64;
        self.local.backpressure.report(BacklogReport {
            nanos_per_event,
            // The maximum keeps this backlog from being evicted in favour of watch streams.
            late_millis: u64::MAX,
            ..BacklogReport::default()
        });
    }

    /// Reclaims the space of accepted compactions until stopped.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let store = &self.local.store;
        let settings = &self.local.settings;
        let metrics = &self.local.metrics.mvcc;
        let mut compactions = self.compacted.subscribe();
        // Report the compactions that were completed before a restart.
        self.compaction_finished(store.compaction_finished());

        let mut progress = None;
        let mut speed = ReclaimSpeed::default();
        while !stop.is_cancelled() {
            let begun = Instant::now();
            let step = store.compact_step(settings.compaction_batch_limit);

            let pause = match step {
                Ok(CompactionStep::Worked {
                    scanned,
                    found,
                    deleted,
                    lead,
                }) => {
                    let log = progress.get_or_insert_with(|| {
                        ProgressLog::new("freeing the space of compacted history", "changes", 0)
                    });
                    log.add((scanned + deleted) as u64);
                    metrics.db_compaction_keys.inc_by(deleted as u64);

                    // If reclaiming is a whole compaction behind, limit writes to less than its speed.
                    if let CompactionLead::Overtaken { revisions } = lead
                        && let Some(rate) = speed.add(revisions, begun.elapsed())
                    {
                        self.slow_writes(rate * WRITES_PER_RECLAIMED);
                    }

                    // Reclaiming pauses only while it is ahead of the writes.
                    if lead != CompactionLead::Ahead {
                        yield_now().await;
                        continue;
                    }

                    // Only obsolete records delay writes: once when they leave the index, and once when they are
                    // deleted. So a whole batch of them gets half of the pause each time.
                    let batch = settings.compaction_batch_limit as f64;
                    let share = ((found + deleted) as f64 / (2.0 * batch)).min(1.0);
                    settings.compaction_sleep_interval.mul_f64(share)
                }
                Ok(CompactionStep::Waiting) => WAIT_FOR_READERS,
                Ok(CompactionStep::Finished(revision)) => {
                    progress = None;
                    self.announce_finished(revision);
                    Duration::ZERO
                }
                Ok(CompactionStep::Idle) => {
                    stop.run_until_cancelled(compactions.changed()).await;
                    continue;
                }
                // The engine was interrupted by the shutdown.
                Err(_) if stop.is_cancelled() => break,
                Err(error) => {
                    error!(%error, "can't free the space of compacted history: retrying");
                    self.compaction_stopped(ProposeError::Halted(Halt::Store(error)));
                    RETRY_DELAY
                }
            };
            stop.run_until_cancelled(sleep(pause)).await;
        }

        self.compaction_stopped(EtcdError::Stopped.into());
    }

    /// Reports that a compaction has deleted its records, and wakes the tasks that wait for that.
    fn announce_finished(&self, revision: Revision) {
        let metrics = &self.local.metrics.mvcc;
        info!(revision = revision.get(), "finished scheduled compaction");
        let now_unix_seconds = self.local.clock.unix_ms() / 1000;
        metrics
            .db_compaction_last
            .set(i64::try_from(now_unix_seconds).unwrap_or(i64::MAX));

        self.compaction_finished(revision);
        self.deleted.notify_one();
    }

    /// Lets the log and the store's files shrink after each compaction, until stopped. Rewriting files can take minutes,
    /// and neither the next compaction nor the end of a NOSPACE alarm should wait for that.
    pub(crate) async fn shrink_files(
        self: Arc<Self>,
        backend: Arc<dyn Backend>,
        reads: Arc<Reads>,
        stop: CancellationToken,
    ) {
        while let Some(()) = stop.run_until_cancelled(self.deleted.notified()).await {
            backend.purge_log();

            // Rewriting files copies the history that slow readers pin, which could fill the disk. Wait until
            // those that pin too much are evicted.
            let settled = reads.slow_readers().settled();
            if stop.run_until_cancelled(settled).await.is_none() {
                return;
            }

            let store = self.local.store.clone();
            let workers = self.local.environment.workers;
            let shrunk = workers.blocking(move || store.shrink_files()).await;
            // A shutdown interrupts the engine.
            if let Ok(Err(error)) = shrunk
                && !stop.is_cancelled()
            {
                warn!(%error, "can't shrink the store's files: retrying after the next compaction");
            }
        }
    }

    /// Compacts history automatically, as configured, until stopped.
    pub(crate) async fn run_automatic(self: Arc<Self>) {
        let mut policy = match self.local.settings.auto_compaction {
            AutoCompaction::Off => return,
            AutoCompaction::Periodic(retention) => CompactionPolicy::periodic(retention),
            AutoCompaction::Revisions(keep) => CompactionPolicy::Revisions { keep },
        };
        let mut ticks = interval(policy.check_interval());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        loop {
            ticks.tick().await;
            let view = self.local.view();
            let Some(revision) = policy.due_revision(view.revision(), view.skips(), Instant::now())
            else {
                continue;
            };

            if !self.local.is_leader() {
                // Only the leader compacts. A follower tracks the leader's compactions, so that it catches up
                // on a missed one soon after it becomes the leader.
                policy.leader_compacted(view.compacted().unwrap_or_default(), Instant::now());
                continue;
            }

            let request = CompactionRequest {
                revision: revision.get(),
                physical: false,
            };
            let compacted = self.compact(&Caller::Member, request).await;

            // The revision may already have been compacted by another caller.
            if matches!(
                compacted,
                Ok(_) | Err(ProposeError::Etcd(EtcdError::Compacted))
            ) {
                policy.record_compaction(Instant::now());
            }

            match compacted {
                Ok(_) => info!(revision = revision.get(), "automatic compaction started"),
                Err(error) => {
                    info!(revision = revision.get(), %error, "automatic compaction was refused")
                }
            }
        }
    }
}

/// Measures the speed of reclaiming. Only the steps count, so waiting for a backup never slows a write.
#[derive(Default)]
struct ReclaimSpeed {
    revisions: u64,
    time: Duration,
}

impl ReclaimSpeed {
    /// Adds a step. Returns the revisions per second whenever a [`TICK`] is complete.
    fn add(&mut self, revisions: u64, time: Duration) -> Option<f64> {
        self.revisions += revisions;
        self.time += time;
        if self.time < TICK {
            return None;
        }

        let ReclaimSpeed { revisions, time } = std::mem::take(self);
        Some(revisions as f64 / time.as_secs_f64())
    }
}

/// Decides when to compact, and at which revision.
#[derive(Debug)]
enum CompactionPolicy {
    /// Keeps the history of the last `retention`. The policy samples the current revision regularly, and compacts at
    /// the newest sample that is older than that.
    Periodic {
        retention: Duration,
        /// Minimum time between two compactions.
        period: Duration,
        /// The samples that are younger than `retention`, oldest first.
        samples: VecDeque<(Instant, Revision)>,
        /// Newest sample that is older than `retention`.
        expired: Option<Revision>,
        /// The value of `expired` at the previous check; see [`CompactionPolicy::leader_compacted`].
        previously_expired: Option<Revision>,
        compacted_at: Option<Instant>,
    },
    /// Keeps the last `keep` revisions.
    Revisions { keep: u64 },
}

impl CompactionPolicy {
    fn periodic(retention: Duration) -> CompactionPolicy {
        let period = retention.min(Duration::from_secs(3600));
        CompactionPolicy::Periodic {
            retention,
            period,
            samples: VecDeque::new(),
            expired: None,
            previously_expired: None,
            compacted_at: None,
        }
    }

    fn check_interval(&self) -> Duration {
        match self {
            // Ten samples per period ensure that history is kept too long by at most a tenth of the period.
            CompactionPolicy::Periodic { period, .. } => {
                (*period / 10).max(Duration::from_millis(1))
            }
            CompactionPolicy::Revisions { .. } => REVISION_PERIOD,
        }
    }

    /// Samples the `current` revision, and returns the revision to compact at if a compaction is due.
    ///
    /// A periodic compaction stays due until [`Self::record_compaction`] is called, so a failed one is
    /// retried.
    fn due_revision(&mut self, current: Revision, skips: &Skips, now: Instant) -> Option<Revision> {
        match self {
            CompactionPolicy::Revisions { keep } => {
                let keep = i64::try_from(*keep).unwrap_or(i64::MAX);
                Some(skips.step(current, -keep)).filter(|revision| *revision > Revision::ZERO)
            }
            CompactionPolicy::Periodic {
                retention,
                period,
                samples,
                expired,
                previously_expired,
                compacted_at,
            } => {
                samples.push_back((now, current));

                // Find the newest sample that is older than the retention. Followers compare the leader's
                // compactions with the previous result.
                *previously_expired = *expired;
                while let Some(&(at, revision)) = samples.front()
                    && now.duration_since(at) >= *retention
                {
                    *expired = Some(revision);
                    samples.pop_front();
                }

                let is_due = compacted_at.is_none_or(|at| now.duration_since(at) >= *period);
                if is_due { *expired } else { None }
            }
        }
    }

    /// Records that the due compaction was made.
    fn record_compaction(&mut self, now: Instant) {
        if let CompactionPolicy::Periodic { compacted_at, .. } = self {
            *compacted_at = Some(now);
        }
    }

    /// Records that the leader has compacted history up to `compacted`. Members take their samples at different times,
    /// so it is enough if the leader has reached the revision that was due at the previous check.
    fn leader_compacted(&mut self, compacted: Revision, now: Instant) {
        if let CompactionPolicy::Periodic {
            previously_expired: Some(due),
            ..
        } = self
            && compacted >= *due
        {
            self.record_compaction(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::introspectionpb::Skip;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn periodic_compaction_keeps_recent_history() {
        let start = Instant::now();
        let mut policy = CompactionPolicy::periodic(Duration::from_secs(3 * 3600));
        let mut compactions = Vec::new();
        for check in 0..200i64 {
            // The policy is checked every six minutes, with ten revisions in between.
            let now = start + Duration::from_secs(360) * check as u32;
            if let Some(revision) = policy.due_revision(
                Revision::new(1 + 10 * check).unwrap(),
                &Skips::default(),
                now,
            ) {
                compactions.push((check, revision.get()));
                policy.record_compaction(now);
            }
        }
        // First after three hours, then every hour, at the revision of three hours before.
        assert_eq!(compactions[..3], [(30, 1), (40, 101), (50, 201)]);
    }

    /// Two members check half a minute apart. The second one becomes the leader when the first one should have
    /// compacted.
    #[tokio::test(start_paused = true)]
    async fn a_new_leader_continues_the_compaction_schedule() {
        let start = Instant::now();
        let [mut first, mut second] =
            [(); 2].map(|()| CompactionPolicy::periodic(Duration::from_secs(600)));
        let mut compacted = Revision::ZERO;
        let mut compactions = Vec::new();

        for check in 0..60i64 {
            let now = start + Duration::from_secs(60) * check as u32;
            let leads = check < 30;
            for (policy, leads, later) in [(&mut first, leads, 0), (&mut second, !leads, 30)] {
                let now = now + Duration::from_secs(later);
                let current = Revision::new(1 + 60 * check + later as i64).unwrap();
                match policy.due_revision(current, &Skips::default(), now) {
                    Some(revision) if leads => {
                        compacted = revision;
                        compactions.push((check, revision.get()));
                        policy.record_compaction(now);
                    }
                    Some(_) => policy.leader_compacted(compacted, now),
                    None => {}
                }
            }
        }

        assert_eq!(
            compactions,
            [(10, 1), (20, 601), (30, 1231), (40, 1831), (50, 2431)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn revision_based_compaction_keeps_the_configured_number() {
        let mut policy = CompactionPolicy::Revisions { keep: 100 };
        let skips = Skips::new(&[Skip {
            after: 160,
            to: 5_000,
        }]);

        for (current, due) in [
            (100, None),
            (150, Some(50)),
            (5_000, Some(60)),
            (5_100, Some(160)),
            (5_101, Some(5_001)),
        ] {
            let found =
                policy.due_revision(Revision::new(current).unwrap(), &skips, Instant::now());
            assert_eq!(found.map(Revision::get), due, "{current}");
        }
    }
}
