//! Compacts history, on request or automatically, and reclaims its space in the background.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_mvcc::CompactionStep;
use stentor_mvcc::internal::{CompactionLead, ProgressLog};
use stentor_proto::bug;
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

use crate::admission::Backlog;
use crate::admission::TICK;
use crate::backend::Backend;
use crate::effects::{Effect, Signal};
use crate::error::{Halt, ProposeError};
use crate::leases::Lessor;
use crate::local::LocalState;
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
            let mut reclaimed = self.reclaimed.subscribe();
            let revision = request.revision;
            let physical = request.physical;
            let current = match self.writes.write(caller, Op::Compact(request)).await? {
                ApplyResponse::Compact(current) => current,
                other => return Err(ProposeError::unexpected(&other)),
            };
            if physical {
                let Some(revision) = Revision::new(revision) else {
                    bug!("history was compacted at revision {revision}");
                    return Err(ProposeError::Internal);
                };
                let ended = reclaimed
                    .wait_for(|work| work.finished >= revision || work.blocker.is_some())
                    .await;
                // The sender lives as long as `self`.
                let ended = ended.map_err(|_| EtcdError::Stopped)?;
                if let Some(blocker) = ended.blocker.as_ref().filter(|_| ended.finished < revision)
                {
                    return Err(blocker.clone());
                }
            }
            Ok(current)
        })
    }

    /// Disarms this member's NOSPACE alarm once compactions or revoked leases have freed enough space.
    pub(crate) async fn lift_space_alarm(self: Arc<Self>, lessor: Arc<Lessor>) {
        let own = self.local.space_alarm();
        let mut compactions = self.reclaimed.subscribe();
        let mut leases = lessor.ended();
        loop {
            let freed = tokio::select! {
                biased;
                freed = compactions.changed() => freed,
                freed = leases.changed() => freed,
            };
            let view = self.local.view();
            let is_free = self.local.settings.quota.is_well_above(view.used_bytes())
                && view.all_alarms().any(|a| a == own);
            drop(view);
            if freed.is_ok() && is_free {
                info!("space is available again: disarming the alarm");
                self.writes
                    .proposer
                    .change_alarm(AlarmAction::Deactivate, own)
                    .await;
            }
        }
    }

    /// Records the error that keeps compactions from reclaiming space.
    fn compaction_stopped(&self, blocker: ProposeError) {
        self.reclaimed
            .send_modify(|work| work.blocker = Some(blocker));
    }

    /// Records that the space of all compactions up to `revision` is reclaimed.
    fn compaction_finished(&self, revision: Revision) {
        self.reclaimed.send_modify(|work| {
            work.finished = revision.max(work.finished);
            work.blocker = None;
        });
    }

    /// Limits the writes of this member's clients to an equal part of `rate` revisions per second.
    /// If all members fall behind, the cluster then writes at that rate at most.
    fn slow_writes(&self, rate: f64) {
        let members = self.local.other_members().len() + 1;
        let nanos_per_event = (1e9 * members as f64 / rate) as u64;
        self.local.backpressure.report(Backlog {
            nanos_per_event,
            late_millis: u64::MAX,
            ..Backlog::default()
        });
    }

    /// Reclaims the space of accepted compactions until stopped.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut compactions = self.compacted.subscribe();
        // Reports compactions that were completed before a restart.
        self.compaction_finished(self.local.store.compaction_finished());
        let mut progress = None;
        let mut speed = Speed::default();
        while !stop.is_cancelled() {
            let begun = Instant::now();
            let pause = match self
                .local
                .store
                .compact_step(self.local.settings.compaction_batch_limit)
            {
                Ok(CompactionStep::Worked {
                    scanned,
                    deleted,
                    lead,
                }) => {
                    let begin =
                        || ProgressLog::new("freeing the space of compacted history", "changes", 0);
                    progress.get_or_insert_with(begin).add(scanned as u64);
                    self.local
                        .metrics
                        .mvcc
                        .db_compaction_keys
                        .inc_by(deleted as u64);
                    if let CompactionLead::Overtaken { revisions } = lead
                        && let Some(rate) = speed.add(revisions, begun.elapsed())
                    {
                        self.slow_writes(rate * WRITES_PER_RECLAIMED);
                    }
                    if lead != CompactionLead::Ahead {
                        yield_now().await;
                        continue;
                    }
                    // Only deleting delays writes, so the pause is proportional to what was deleted.
                    let share = deleted.min(scanned) as f64 / scanned.max(1) as f64;
                    self.local.settings.compaction_sleep_interval.mul_f64(share)
                }
                Ok(CompactionStep::Waiting) => WAIT_FOR_READERS,
                Ok(CompactionStep::Finished(revision)) => {
                    progress = None;
                    info!(revision = revision.get(), "finished scheduled compaction");
                    let now = self.local.clock.unix_ms() / 1000;
                    self.local
                        .metrics
                        .mvcc
                        .db_compaction_last
                        .set(i64::try_from(now).unwrap_or(i64::MAX));
                    self.compaction_finished(revision);
                    self.deleted.notify_one();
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

    /// Lets the log and the store's files shrink after each compaction, until stopped. Rewriting files can take minutes,
    /// and neither the next compaction nor the end of a NOSPACE alarm should wait for that.
    pub(crate) async fn shrink_files(
        self: Arc<Self>,
        backend: Arc<dyn Backend>,
        reads: Arc<Reads>,
        stop: CancellationToken,
    ) {
        while stop
            .run_until_cancelled(self.deleted.notified())
            .await
            .is_some()
        {
            backend.purge_log();

            // A rewrite copies the history that slow readers keep, which could fill the disk.
            let settled = reads.slow_readers().settled();
            if stop.run_until_cancelled(settled).await.is_none() {
                return;
            }

            let store = self.local.store.clone();
            let shrunk = self
                .local
                .environment
                .workers
                .blocking(move || store.shrink_files())
                .await;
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
            AutoCompaction::Periodic(retention) => Policy::periodic(retention),
            AutoCompaction::Revisions(keep) => Policy::Revisions { keep },
        };
        let mut ticks = interval(policy.look_every());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let view = self.local.view();
            let Some(revision) = policy.look(view.revision(), Instant::now()) else {
                continue;
            };
            if !self.local.is_leader() {
                // Only the leader compacts. If it fails, this member should take over soon.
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
                policy.done(Instant::now());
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
struct Speed {
    revisions: u64,
    time: Duration,
}

impl Speed {
    /// Adds a step. Returns the revisions per second whenever a [`TICK`] is complete.
    fn add(&mut self, revisions: u64, time: Duration) -> Option<f64> {
        self.revisions += revisions;
        self.time += time;
        let Speed { revisions, time } = (self.time >= TICK).then(|| std::mem::take(self))?;
        Some(revisions as f64 / time.as_secs_f64())
    }
}

/// Decides when to compact, and at which revision.
#[derive(Debug)]
enum Policy {
    /// Keeps the history of the last `retention`. The policy samples the current revision regularly, and compacts at
    /// the newest sample that is older than that.
    Periodic {
        retention: Duration,
        period: Duration,
        seen: VecDeque<(Instant, Revision)>,
        /// Newest sample that is older than `retention`; `before` is its value at the previous check.
        old: Option<Revision>,
        before: Option<Revision>,
        last: Option<Instant>,
    },
    /// Keeps the last `keep` revisions.
    Revisions { keep: u64 },
}

impl Policy {
    fn periodic(retention: Duration) -> Policy {
        let period = retention.min(Duration::from_secs(3600));
        Policy::Periodic {
            retention,
            period,
            seen: VecDeque::new(),
            old: None,
            before: None,
            last: None,
        }
    }

    fn look_every(&self) -> Duration {
        match self {
            // Ten samples per period ensure that history is kept too long by at most a tenth of the period.
            Policy::Periodic { period, .. } => (*period / 10).max(Duration::from_millis(1)),
            Policy::Revisions { .. } => REVISION_PERIOD,
        }
    }

    /// Returns the revision to compact at, if any, until [`done`](Self::done) is called.
    fn look(&mut self, current: Revision, now: Instant) -> Option<Revision> {
        match self {
            Policy::Revisions { keep } => {
                let keep = i64::try_from(*keep).unwrap_or(i64::MAX);
                Revision::new(current.get() - keep).filter(|r| *r > Revision::ZERO)
            }
            Policy::Periodic {
                retention,
                period,
                seen,
                old,
                before,
                last,
            } => {
                seen.push_back((now, current));
                *before = *old;
                while let Some(&(at, revision)) = seen.front() {
                    if now.duration_since(at) < *retention {
                        break;
                    }
                    *old = Some(revision);
                    seen.pop_front();
                }
                let due = last.is_none_or(|last| now.duration_since(last) >= *period);
                old.filter(|_| due)
            }
        }
    }

    /// Records that the due compaction was made.
    fn done(&mut self, now: Instant) {
        if let Policy::Periodic { last, .. } = self {
            *last = Some(now);
        }
    }

    /// Records that the leader has compacted history up to `compacted`. Members take their samples at different times,
    /// so it is enough if the leader has reached the revision that was due at the previous check.
    fn leader_compacted(&mut self, compacted: Revision, now: Instant) {
        if let Policy::Periodic {
            before: Some(before),
            ..
        } = self
            && compacted >= *before
        {
            self.done(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn periodic_compaction_keeps_recent_history() {
        let start = Instant::now();
        let mut policy = Policy::periodic(Duration::from_secs(3 * 3600));
        let mut compactions = Vec::new();
        for look in 0..200i64 {
            // The policy is checked every six minutes, with ten revisions in between.
            let now = start + Duration::from_secs(360) * look as u32;
            if let Some(revision) = policy.look(Revision::new(1 + 10 * look).unwrap(), now) {
                compactions.push((look, revision.get()));
                policy.done(now);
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
        let [mut first, mut second] = [(); 2].map(|()| Policy::periodic(Duration::from_secs(600)));
        let mut compacted = Revision::ZERO;
        let mut compactions = Vec::new();
        for look in 0..60i64 {
            let now = start + Duration::from_secs(60) * look as u32;
            let leads = look < 30;
            for (policy, leads, later) in [(&mut first, leads, 0), (&mut second, !leads, 30)] {
                let now = now + Duration::from_secs(later);
                let current = Revision::new(1 + 60 * look + later as i64).unwrap();
                match policy.look(current, now) {
                    Some(revision) if leads => {
                        compacted = revision;
                        compactions.push((look, revision.get()));
                        policy.done(now);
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
        let mut policy = Policy::Revisions { keep: 100 };
        assert_eq!(
            policy.look(Revision::new(100).unwrap(), Instant::now()),
            None
        );
        assert_eq!(
            policy.look(Revision::new(150).unwrap(), Instant::now()),
            Revision::new(50)
        );
    }
}
