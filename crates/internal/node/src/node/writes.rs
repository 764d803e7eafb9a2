//! Writes through the log, and what keeps a member from writing: its quota and its disk.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_mvcc::work;
use stentor_proto::bug;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, PutRequest};
use stentor_proto::storagepb::{LogEntry, Relayed, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_state::auth::Request;
use stentor_state::{Alarm, AlarmKind, Answer, Caller};
use tracing::warn;

use super::local::Local;
use super::reads::Reads;
use crate::proposals::{Halt, ProposeError, Proposer};
use crate::quota::Growth;
use crate::replication::Handle;
use crate::shares::{Proposals, work_of};

/// Proposes writes.
pub struct Writes {
    local: Arc<Local>,
    reads: Arc<Reads>,
    proposer: Proposer,
    proposals: Arc<Proposals>,
}

impl Writes {
    pub(crate) fn new(local: Arc<Local>, reads: Arc<Reads>, replication: &Handle) -> Writes {
        let quota = local.settings.quota;
        local.metrics.server.quota_backend_bytes.set(i64::try_from(quota.left(0)).unwrap_or(i64::MAX));
        let proposer = replication.proposer.clone();
        let proposals = Arc::new(Proposals::new(proposer.clone()));
        Writes { local, reads, proposer, proposals }
    }

    /// Proposes a write that has passed validation. If the answer refers to pairs that it doesn't contain, the caller
    /// must read them afterwards. Permissions are checked now, and again when the write is applied. An expensive write
    /// first waits for the turn of its client.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub fn write(&self, caller: &Caller, op: Op) -> impl Future<Output = Result<Answer, ProposeError>> {
        self.write_within(self.local.settings.time_limit(), caller, op)
    }

    /// Like [`Writes::write`], but waits for `limit` before it returns `Timeout`. Use it to learn whether a write is
    /// applied after the leader was lost.
    ///
    /// # Errors
    /// Returns the errors of [`Writes::write`].
    pub fn write_within(
        &self,
        limit: Duration,
        caller: &Caller,
        op: Op,
    ) -> impl Future<Output = Result<Answer, ProposeError>> {
        // Boxed at once, since each future that it passes through would reserve room for it and copy it.
        let entry = Box::new(LogEntry {
            user: caller.user().unwrap_or_default().to_owned(),
            by_member: *caller == Caller::Member,
            records_user: self.local.settings.records_users && caller.user().is_some(),
            op: Some(op),
            ..LogEntry::default()
        });
        self.propose(limit, caller, entry)
    }

    async fn propose(&self, limit: Duration, caller: &Caller, entry: Box<LogEntry>) -> Result<Answer, ProposeError> {
        let Some(op) = &entry.op else {
            bug!("a write has no operation");
            return Err(ProposeError::Internal);
        };
        let examine = || {
            let view = self.local.view();
            // The applier repeats this check.
            let (allowed, checking) = work::measure(|| view.authorize(caller, &Request::of_op(op)));
            (allowed, work_of(&view, op).saturating_add(checking))
        };
        let (allowed, work) = self.reads.in_place(examine).await;
        if allowed.is_err() {
            self.reads.authorize(caller, &Request::of_op(op)).await?;
        }
        self.local.backpressure.admit(op, &self.local.metrics).await;
        self.proposals.propose(&self.local.store, limit, entry, work).await
    }

    /// Applies changes of a relay's source. Returns the revision of the store. Repeating a call has no effect,
    /// so it is safe after a timeout.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub fn apply_relayed(&self, changes: Relayed) -> BoxFuture<'_, Result<Revision, ProposeError>> {
        Box::pin(async move {
            match self.proposer.propose(0, Op::Relayed(changes)).await? {
                Answer::Relayed(revision) => Ok(revision),
                answer => Err(ProposeError::unexpected(&answer)),
            }
        })
    }

    /// Returns the error that keeps the member from writing, temporary or permanent.
    pub fn obstacle(&self) -> Option<Halt> {
        self.local.health.obstacle()
    }

    /// Returns the time since the member could last write, or `None` if it can write.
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
        let overwrites = |put: &PutRequest| view.pair_at(&put.key, view.revision()).is_ok_and(|pair| pair.is_some());
        if quota.fits(growth, used) || quota.fits_head_room(growth, used) && growth.all_puts(&overwrites) {
            return Ok(());
        }
        // A write that is too large for an almost empty store is no reason to refuse others.
        if !quota.is_well_above(used) {
            self.raise(self.space_alarm()).await;
        }
        Err(EtcdError::NoSpace.into())
    }

    pub(super) fn space_alarm(&self) -> Alarm {
        Alarm { member_id: self.local.id(), kind: AlarmKind::NoSpace }
    }

    /// Raises an alarm, unless it is already active.
    pub(crate) fn raise(&self, alarm: Alarm) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.local.view().all_alarms().any(|a| a == alarm) {
                return;
            }
            let member = format!("{:x}", alarm.member_id);
            warn!(member, alarm = alarm.kind.to_wire().as_str_name(), "raising an alarm");
            self.change_alarm(AlarmAction::Activate, alarm).await;
        })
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
                Answer::Alarm(alarms) => Ok(alarms),
                answer => Err(ProposeError::unexpected(&answer)),
            }
        })
    }

    pub(super) async fn change_alarm(&self, action: AlarmAction, alarm: Alarm) {
        let request =
            AlarmRequest { action: action.into(), member_id: alarm.member_id, alarm: alarm.kind.to_wire().into() };
        if let Err(error) = self.change_alarms(&Caller::Member, request).await {
            warn!(%error, "can't raise or disarm an alarm");
        }
    }
}
