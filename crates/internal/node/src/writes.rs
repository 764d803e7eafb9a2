//! The path of a write, from a service to the proposer.
//!
//! `Writes::admit_and_propose` takes a write through these steps:
//!
//! 1. **Quota and validation.** A write that can't be stored fails before it waits for anything. The quota comes first,
//!    so that a put which fails both checks gets the same error as from etcd. For transactions and lease grants, the
//!    caller takes this step, starting with [`Writes::check_space`].
//! 2. **Permissions, and an estimate of the work.** This precedes all queues, or a client without permission could
//!    delay the others.
//! 3. **Backpressure.** The write waits if it adds to a backlog of watchers or of compaction. It holds no permit yet, so
//!    it doesn't delay writes of other keys.
//! 4. **The client's turn.** This limits the work in flight, and is held until the write is applied. It is the last
//!    limit, so that a turn isn't spent waiting for another one.
//! 5. **The proposer's queue.** The queue is first in, first out, so whatever reorders writes must come before it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_conventions::bug;
use stentor_mvcc::check;
use stentor_mvcc::internal::work;
use stentor_proto::etcdserverpb::{AlarmRequest, PutRequest};
use stentor_proto::storagepb::{LogEntry, Relayed, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_state::auth::AccessRequest;
use stentor_state::{Alarm, ApplyResponse, Caller, StateView};
use stentor_transport::timeline::{self, CallStep, CallTimeline};
use tokio::time::Instant;

use crate::admission::{Growth, WriteTurns, work_of};
use crate::error::{Halt, ProposeError};
use crate::local_state::LocalState;
use crate::propose::{Proposer, Receipt, WriteAttempt};
use crate::reads::Reads;

/// Proposes writes.
pub struct Writes {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    turns: Arc<WriteTurns>,
    pub(crate) proposer: Proposer,
}

impl Writes {
    pub(crate) fn new(local: Arc<LocalState>, reads: Arc<Reads>, proposer: Proposer) -> Writes {
        let quota_bytes = i64::try_from(local.settings.quota.left(0)).unwrap_or(i64::MAX);
        local.metrics.server.quota_backend_bytes.set(quota_bytes);

        Writes {
            local,
            reads,
            turns: Arc::new(WriteTurns::new()),
            proposer,
        }
    }

    /// Proposes a write, and waits until it is applied. The caller must have validated any write other than a put.
    /// Permissions are checked now, and again when the write is applied. If the caller is cancelled, the write may still
    /// be applied.
    ///
    /// The response may refer to key-value pairs instead of containing them. They are read when it is encoded.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub fn write(
        &self,
        caller: &Caller,
        op: Op,
    ) -> impl Future<Output = Result<ApplyResponse, ProposeError>> {
        self.write_within(self.local.settings.time_limit(), caller, op)
    }

    /// Like [`Writes::write`], but times out after `limit`. A longer limit lets the caller learn whether a write was
    /// applied although the leader was lost.
    ///
    /// # Errors
    /// Returns the errors of [`Writes::write`].
    pub fn write_within(
        &self,
        limit: Duration,
        caller: &Caller,
        op: Op,
    ) -> impl Future<Output = Result<ApplyResponse, ProposeError>> {
        // Box the entry now. Otherwise each future that it passes through would reserve room for it and copy it.
        let entry = Box::new(LogEntry {
            user: caller.user().unwrap_or_default().to_owned(),
            by_member: *caller == Caller::Member,
            records_user: self.local.settings.records_users && caller.user().is_some(),
            op: Some(op),
            ..LogEntry::default()
        });
        self.admit_and_propose(limit, caller, entry)
    }

    /// See the [module documentation](self) for the order of the steps.
    async fn admit_and_propose(
        &self,
        limit: Duration,
        caller: &Caller,
        entry: Box<LogEntry>,
    ) -> Result<ApplyResponse, ProposeError> {
        let Some(op) = &entry.op else {
            bug!("a write has no operation");
            return Err(ProposeError::Internal);
        };

        // 1. Quota and validation.
        if let Op::Put(put) = op {
            self.check_space(Growth::Put(put)).await?;
            check::put(put)?;
        }

        // 2. Permissions, and an estimate of the work.
        let (allowed, work) = self
            .reads
            .inline(|| self.authorize_and_estimate(caller, op))
            .await;
        if allowed.is_err() {
            // This member's permissions may be outdated, so check again after catching up.
            self.reads
                .authorize(caller, &AccessRequest::of_op(op))
                .await?;
        }

        // During an outage, a write may be stuck in any of the remaining steps.
        let attempt = WriteAttempt::begin(&self.local.metrics);

        // 3. Backpressure.
        self.local.backpressure.admit(op, &self.local.metrics).await;

        // 4. The client's turn, which most writes don't need.
        let Some(bypass) = self.turns.try_bypass(&entry, work) else {
            // Boxed, so that it doesn't enlarge the future of every write.
            let response = Box::pin(self.propose_in_turn(limit, entry, work)).await;
            attempt.end(response.as_ref().err());
            return response;
        };

        // 5. The proposer's queue.
        let response = self
            .proposer
            .propose_until(Instant::now() + limit, entry, &Receipt::default())
            .await;
        bypass.end();
        attempt.end(response.as_ref().err());
        response
    }

    /// Checks the permissions for a write against this member's state, and estimates the work of applying it.
    fn authorize_and_estimate(&self, caller: &Caller, op: &Op) -> (Result<(), EtcdError>, u64) {
        let view = self.local.view();
        // The applier repeats this check, so its cost counts as work of the write.
        let (allowed, authorization_work) =
            work::measure(|| view.authorize(caller, &AccessRequest::of_op(op)));
        (
            allowed,
            work_of(&view, op).saturating_add(authorization_work),
        )
    }

    /// Waits for the client's turn, and holds it until the write is applied.
    async fn propose_in_turn(
        &self,
        limit: Duration,
        entry: Box<LogEntry>,
        estimated_work: u64,
    ) -> Result<ApplyResponse, ProposeError> {
        let step = timeline::enter(CallStep::Admission);
        let turn = self
            .turns
            .wait(&self.local.store, limit, &entry, estimated_work)
            .await?;
        drop(step);

        let proposer = self.proposer.clone();
        let receipt = Arc::new(Receipt::default());
        // If the call is cancelled, its timeline is reported before the task below ends, so record the steps
        // so far on drop.
        let _steps = scopeguard::guard(receipt.clone(), |receipt| {
            self.proposer.record_steps(&receipt)
        });

        // The write is applied even if its caller is cancelled, so a separate task holds the turn until then.
        let proposal = tokio::spawn(CallTimeline::current().scope(async move {
            let response = proposer.propose_until(turn.deadline, entry, &receipt).await;
            turn.end(receipt.work(), response.as_ref().err());
            response
        }));
        proposal.await.unwrap_or(Err(EtcdError::Stopped.into()))
    }

    /// Applies changes of a relay's source. Returns the revision of the store. Repeating a call has no effect,
    /// so it is safe after a timeout.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub fn apply_relayed(&self, changes: Relayed) -> BoxFuture<'_, Result<Revision, ProposeError>> {
        Box::pin(async move {
            match self.proposer.propose(0, Op::Relayed(changes)).await? {
                ApplyResponse::Relayed(revision) => Ok(revision),
                other => Err(ProposeError::unexpected(&other)),
            }
        })
    }

    /// Returns the error that keeps the member from writing, temporary or permanent.
    pub fn blocker(&self) -> Option<Halt> {
        self.local.health.blocker()
    }

    /// Returns for how long the member has been unable to write, or `None` if it can write.
    pub fn unable_to_write_for(&self) -> Option<Duration> {
        self.local.health.unable_for()
    }

    /// Waits for a failure after which this member can't write until it is restarted. Cancel safe.
    pub async fn failed(&self) -> Halt {
        self.local.health.failed().await
    }

    /// Returns the space quota in bytes, or 0 if there is none.
    pub fn quota_bytes(&self) -> u64 {
        self.local.settings.quota.bytes()
    }

    /// Refuses a write that exceeds the quota, and raises the alarm.
    ///
    /// # Errors
    /// Returns `NoSpace` if the write is refused.
    pub async fn check_space(&self, growth: Growth<'_>) -> Result<(), ProposeError> {
        let view = self.local.view();
        let quota = self.local.settings.quota;
        let used = view.used_bytes();
        if quota.fits(growth, used) {
            return Ok(());
        }

        // Small overwrites may exceed the quota, since some clients must write before they can compact.
        if quota.fits_head_room(growth, used) && growth.all_puts(&|put| overwrites(&view, put)) {
            return Ok(());
        }

        // The alarm blocks all writes, so one oversized write to a store with plenty of room must not raise it.
        if !quota.is_well_above(used) {
            self.proposer.raise_alarm(self.local.space_alarm()).await;
        }
        Err(EtcdError::NoSpace.into())
    }

    /// Raises or clears alarms, and returns the changed ones.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the alarms can't be changed.
    pub fn change_alarms<'a>(
        &'a self,
        caller: &'a Caller,
        request: AlarmRequest,
    ) -> BoxFuture<'a, Result<Vec<Alarm>, ProposeError>> {
        Box::pin(async move {
            match self.write(caller, Op::Alarm(request)).await? {
                ApplyResponse::Alarm(alarms) => Ok(alarms),
                other => Err(ProposeError::unexpected(&other)),
            }
        })
    }
}

/// Returns whether the key of a put exists.
fn overwrites(view: &StateView, put: &PutRequest) -> bool {
    matches!(view.pair_at(&put.key, view.revision()), Ok(Some(_)))
}
