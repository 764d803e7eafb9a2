//! The path of a write, from a service to the proposer.
//!
//! [`Writes::admit`] takes a write through the first four of these steps, and [`Writes::propose`] through the last:
//!
//! 1. **Quota and validation.** A write that can't be stored fails before it waits for anything. The quota comes first,
//!    so that a put which fails both checks gets the same error as from etcd. For transactions and lease grants, the
//!    caller takes this step, starting with [`Writes::check_space`].
//! 2. **Permissions, and an estimate of the work.** This precedes all queues, or a client without permission could
//!    delay the others.
//! 3. **Backpressure.** The write waits if it adds to a backlog of watchers or of compaction. It holds no permit yet, so
//!    it doesn't delay writes of other keys.
//! 4. **The applier's gate.** The write takes permits for its work, and holds them until it is applied or
//!    [stranded](crate::propose). This is the last gate that reorders writes, so that no permit is held while waiting for
//!    another client.
//! 5. **The log.** The write waits in a queue, first in and first out, until there is a leader and the log has room.
//!
//! docs/design/admission.md also shows the gates that a write has passed before it arrives here.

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

use crate::admission::{ApplierGate, Growth, WritePermit, work_of};
use crate::error::{Halt, ProposeError};
use crate::local_state::LocalState;
use crate::propose::{Proposer, WriteAttempt};
use crate::reads::Reads;

/// Proposes writes.
pub struct Writes {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    applier: Arc<ApplierGate>,
    pub(crate) proposer: Proposer,
}

/// A write that has passed all gates but the log. It may outlive its call, since its memory is limited: first by its
/// permit, and then as that of a stranded proposal.
pub struct AdmittedWrite {
    entry: Box<LogEntry>,
    permit: WritePermit,
}

/// The resources of the writes that are on their way to the store. A write returns them when it ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WritesInFlight {
    /// Permits of the applier's gate, in units of work.
    pub permits: usize,
    /// True if both light and heavy writes have to wait at that gate.
    pub is_gate_full: bool,
    /// Size in bytes of the committed entries that wait for the applier.
    pub unapplied_bytes: usize,
}

impl Writes {
    pub(crate) fn new(local: Arc<LocalState>, reads: Arc<Reads>, proposer: Proposer) -> Writes {
        let quota_bytes = i64::try_from(local.settings.quota.left(0)).unwrap_or(i64::MAX);
        local.metrics.server.quota_backend_bytes.set(quota_bytes);

        let settings = &local.settings;
        let kept_value_bytes = if local.is_on_journal() {
            settings.max_request_bytes
        } else {
            0
        };
        Writes {
            applier: Arc::new(ApplierGate::new(
                settings.applier_gate_divisor,
                kept_value_bytes,
            )),
            local,
            reads,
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
        let entry = self.entry_of(caller, op);
        async move {
            let limit = self.local.settings.time_limit();
            let admitted = self.admit_entry(limit, caller, entry).await?;
            self.propose(admitted).await
        }
    }

    /// The first half of [`Writes::write`]: waits until the write may be proposed. The write times out after `limit`. A
    /// long limit lets the caller learn whether it was applied although the leader was lost.
    ///
    /// Call this in the task of the client's connection. There the write counts for its client, its memory is charged to
    /// its call, and it is dropped with that call. Cancel safe.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write is refused or times out. It is then never applied.
    pub fn admit(
        &self,
        limit: Duration,
        caller: &Caller,
        op: Op,
    ) -> impl Future<Output = Result<AdmittedWrite, ProposeError>> {
        self.admit_entry(limit, caller, self.entry_of(caller, op))
    }

    /// The second half of [`Writes::write`]: proposes the write, and waits until it is applied.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub async fn propose(&self, write: AdmittedWrite) -> Result<ApplyResponse, ProposeError> {
        let attempt = WriteAttempt::begin(&self.local.metrics);
        let response = self
            .proposer
            .propose_until(write.permit.deadline, write.entry, Some(write.permit))
            .await;
        attempt.end(response.as_ref().err());
        response
    }

    /// The entry is boxed, or each future that it passes through would reserve room for it and copy it.
    fn entry_of(&self, caller: &Caller, op: Op) -> Box<LogEntry> {
        Box::new(LogEntry {
            user: caller.user().unwrap_or_default().to_owned(),
            by_member: *caller == Caller::Member,
            records_user: self.local.settings.records_users && caller.user().is_some(),
            op: Some(op),
            ..LogEntry::default()
        })
    }

    /// See the [module documentation](self) for the order of the steps.
    async fn admit_entry(
        &self,
        limit: Duration,
        caller: &Caller,
        entry: Box<LogEntry>,
    ) -> Result<AdmittedWrite, ProposeError> {
        let Some(op) = &entry.op else {
            return Err(bug!("a write has no operation").into());
        };

        // 1. Quota and validation.
        if let Op::Put(put) = op {
            self.check_space(Growth::Put(put)).await?;
            check::put(put)?;
        } else {
            let bytes = self.local.view().check_limits(op)?;
            self.check_space(Growth::Accounts(bytes)).await?;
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
        let delay = self.local.backpressure.admit(op, &self.local.metrics).await;

        // 4. The applier's gate. After a delay the estimate may be outdated, and only the slow way repeats it.
        let permit = match delay {
            None => self.applier.try_enter(limit, &entry, work),
            Some(_) => None,
        };
        let permit = match permit {
            Some(permit) => Ok(permit),
            // Boxed, so that it doesn't enlarge the future of every write.
            None => Box::pin(self.wait_for_applier(limit, &entry, work)).await,
        };

        attempt.end(permit.as_ref().err());
        Ok(AdmittedWrite {
            entry,
            permit: permit?,
        })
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

    async fn wait_for_applier(
        &self,
        limit: Duration,
        entry: &LogEntry,
        work: u64,
    ) -> Result<WritePermit, ProposeError> {
        // A write that would be refused, for example because the disk is full, must not time out here instead.
        self.proposer.check(entry)?;
        let permit = self
            .applier
            .enter(&self.local.store, limit, entry, work)
            .await?;

        // The writes that were ahead of this one may have reached a limit.
        if let Some(op) = &entry.op {
            self.local.view().check_limits(op)?;
        }
        Ok(permit)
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

    /// Returns what the writes that are on their way to the store hold now.
    pub fn in_flight(&self) -> WritesInFlight {
        WritesInFlight {
            permits: self.applier.permits_in_use(),
            is_gate_full: self.applier.is_full(),
            unapplied_bytes: self.local.progress.waiting_bytes(),
        }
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
