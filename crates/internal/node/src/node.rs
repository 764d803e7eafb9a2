//! A running member, as its services use it: writes, reads, leases, membership, leadership and maintenance.

mod gauges;
mod leadership;
mod leases;
mod maintenance;
mod members;
mod peer_metrics;
mod progress;
mod relay;
mod stalls;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use stentor_state::{Alarm, AlarmKind, Answer, Caller, Store, View};

use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, CompactionRequest, ResponseHeader};
use stentor_proto::storagepb::{AuthChange, Identity, LogEntry, auth_change::Change, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_raft::Role;
use stentor_state::auth::Request;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub(crate) use self::gauges::PutBytes;
pub use self::leadership::LeaderWatch;
pub(crate) use self::leadership::follow as follow_leader;
pub use self::leases::Granted;
pub use self::maintenance::Snapshot;
pub(crate) use self::members::publish;
pub(crate) use self::peer_metrics::run as measure_members;
pub use self::progress::MemberProgress;
pub(crate) use self::stalls::run as watch_stalls;
use crate::archiver::Archiver;
use crate::auth::{Passwords, Tokens};
use crate::environment::Environment;
use crate::lessor::Lessor;
use crate::metrics::Metrics;
use crate::peers::Peers;
use crate::proposals::{Halt, ProposeError, WriteHealth};
use crate::quota::{self, SpaceQuota};
use crate::reads::ReadAdmission;
use crate::replication::Handle;
use crate::semaphore::FairSemaphore;
use crate::settings::Settings;

/// Maximum number of concurrent calls that read the whole store, for each kind of call. Each one holds a thread.
pub(crate) const MAX_SCANS: usize = 4;

/// A running member.
pub struct Node {
    pub(crate) store: Arc<Store>,
    pub(crate) metrics: Metrics,
    pub(crate) settings: Settings,
    pub(crate) environment: Environment,
    pub(crate) lessor: Arc<Lessor>,
    pub(crate) reads: ReadAdmission,
    /// Limits calls that hash the whole store.
    pub(crate) hashes: FairSemaphore,
    /// Limits defragmentation to one call at a time.
    pub(crate) defragmentations: FairSemaphore,
    pub(crate) passwords: Passwords,
    pub(crate) tokens: Tokens,
    /// Notified when permissions may have changed, which includes each step of a promotion.
    pub(crate) permissions: watch::Sender<()>,
    /// Limits the reading of snapshots. A slow client doesn't block others.
    pub(crate) snapshots: FairSemaphore,
    pub(crate) write_health: Arc<WriteHealth>,
    pub(crate) quota: SpaceQuota,
    pub(crate) replication: Handle,
    pub(crate) identity: Identity,
    /// Newest known term of the source; 0 if there is none.
    pub(crate) source_term: AtomicU64,
    /// True if the source has answered the last periodic call.
    pub(crate) reaches_source: AtomicBool,
    /// True if there has been no leader for three election timeouts.
    pub(crate) leaderless: watch::Sender<bool>,
    /// Held during a membership change, so that only one is made at a time.
    pub(crate) reconfiguring: tokio::sync::Mutex<()>,
    /// Observes the store for as long as the member lives.
    pub(crate) _put_bytes: Arc<PutBytes>,
    pub(crate) compactions: watch::Sender<Revision>,
    pub(crate) space_work: watch::Sender<SpaceWork>,
    /// Keeps compacted history, if the settings ask for it.
    pub(crate) archiver: Option<Archiver>,
}

/// Progress of reclaiming space after compactions.
#[derive(Debug)]
pub(crate) struct SpaceWork {
    pub(crate) finished: Revision,
    /// Error that blocks progress.
    pub(crate) obstacle: Option<ProposeError>,
}

impl Node {
    /// Returns the store. Write to it through the node only.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns the current state of this member, which may lag behind the cluster; see [`Node::read`].
    pub fn view(&self) -> View {
        self.store.view()
    }

    /// Returns the settings with which the member was started.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the clock, randomness and workers.
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Returns the metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the limits for large reads.
    pub fn reads(&self) -> &ReadAdmission {
        &self.reads
    }

    /// Returns a response header with this revision.
    pub fn header(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader { revision: revision.get(), ..self.header_without_revision() }
    }

    /// Returns a response header without a revision.
    pub fn header_without_revision(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision: 0,
            raft_term: self.header_term(),
        }
    }

    /// Returns the ids of this cluster and member.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the other members.
    pub(crate) fn peers(&self) -> &Peers {
        &self.replication.peers
    }

    /// Returns the newest term that this member knows.
    pub fn term(&self) -> u64 {
        self.replication.raft_status.borrow().term
    }

    /// Returns the id of the leader that this member follows, which may be its own.
    pub fn leader(&self) -> Option<u64> {
        self.replication.raft_status.borrow().leader
    }

    /// Returns whether this member is the leader, as far as it knows.
    pub(crate) fn is_leader(&self) -> bool {
        self.replication.raft_status.borrow().role == Role::Leader
    }

    /// Returns the index of the last log entry that this member knows to be committed.
    pub fn committed_index(&self) -> u64 {
        self.replication.progress.committed()
    }

    /// Returns the space quota in bytes, or 0 if there is none.
    pub fn quota_bytes(&self) -> u64 {
        self.quota.bytes()
    }

    /// Returns the number of bytes held by large answers in flight.
    pub fn answer_bytes_in_flight(&self) -> u64 {
        self.reads.in_flight_bytes()
    }

    /// Returns the error that keeps the member from writing, temporary or permanent.
    pub fn write_obstacle(&self) -> Option<Halt> {
        self.write_health.obstacle()
    }

    /// Returns the time since the member could last write, or `None` if it can write.
    pub fn unable_to_write_for(&self) -> Option<Duration> {
        self.write_health.unable_for()
    }

    /// Waits for a failure after which this member can't write until it is restarted. Cancel safe.
    pub async fn failed(&self) -> Halt {
        self.write_health.failed().await
    }

    /// Proposes a write that has passed validation. If the answer refers to pairs that it doesn't contain, the caller
    /// must read them afterwards. Permissions are checked now, and again when the write is applied.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub async fn write(&self, caller: &Caller, op: Op) -> Result<Answer, ProposeError> {
        self.write_within(self.settings.time_limit(), caller, op).await
    }

    /// Like [`Node::write`], but waits for `limit` before it returns `Timeout`. Use it to learn whether a write is
    /// applied after the leader was lost.
    ///
    /// # Errors
    /// Returns the errors of [`Node::write`].
    pub async fn write_within(&self, limit: Duration, caller: &Caller, op: Op) -> Result<Answer, ProposeError> {
        self.authorize(caller, &Request::of_op(&op)).await?;
        let entry = LogEntry {
            time_unix_ms: (self.environment.wall_unix_ms)(),
            user: caller.user().unwrap_or_default().to_owned(),
            by_member: *caller == Caller::Member,
            records_user: self.settings.records_users && caller.user().is_some(),
            op: Some(op),
            ..LogEntry::default()
        };
        self.replication.proposer.propose_within(limit, entry).await
    }

    /// Refuses a request without permission, before it causes any work. The permissions of this member may be outdated,
    /// so it catches up before it refuses a request. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`View::authorize`] and [`Node::read`].
    pub async fn authorize(&self, caller: &Caller, request: &Request<'_>) -> Result<(), ProposeError> {
        if self.view().authorize(caller, request).is_err() {
            self.read(false).await?.authorize(caller, request)?;
        }
        Ok(())
    }

    /// Returns a receiver that is notified when users, roles or authentication were changed.
    pub fn permission_changes(&self) -> watch::Receiver<()> {
        self.permissions.subscribe()
    }

    /// Changes users, roles or authentication. Returns the revision of the store.
    ///
    /// # Errors
    /// Returns the reason why the change was refused, or another [`ProposeError`].
    pub async fn change_auth(&self, caller: &Caller, change: Change) -> Result<Revision, ProposeError> {
        match self.write(caller, Op::Auth(AuthChange { change: Some(change) })).await? {
            Answer::Auth(revision) => Ok(revision),
            answer => Err(ProposeError::unexpected(&answer)),
        }
    }

    /// Waits until this member has applied everything that was acknowledged before this call. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`Node::read`].
    pub async fn catch_up(&self) -> Result<(), ProposeError> {
        self.read(false).await.map(drop)
    }

    /// Waits until a read of the store sees every write that was acknowledged before this call. The only member of a
    /// cluster needn't wait, since it publishes writes before it acknowledges them.
    ///
    /// # Errors
    /// Returns `Timeout` if there is no leader for too long, and `Stopped` if the member is stopping.
    pub(crate) async fn barrier(&self) -> Result<(), ProposeError> {
        Ok(self.replication.barrier.pass().await?)
    }

    /// Returns the state for a read. A linearizable read first waits until this member has applied every write that was
    /// acknowledged before this call; a serializable one gets the current state. Cancel safe.
    ///
    /// # Errors
    /// Returns `NotSupportedForLearner`, `Timeout` or `Stopped` if a linearizable read is not possible.
    pub async fn read(&self, serializable: bool) -> Result<View, ProposeError> {
        if !serializable {
            if self.is_learner() {
                return Err(EtcdError::NotSupportedForLearner.into());
            }
            self.barrier().await?;
        }
        Ok(self.store.view())
    }

    /// Refuses a write that exceeds the quota, and raises the alarm.
    ///
    /// # Errors
    /// Returns `NoSpace` if the write is refused.
    pub async fn check_space(&self, op: &Op) -> Result<(), ProposeError> {
        let view = self.store.view();
        let used = view.used_bytes();
        let quota = self.quota;
        if quota.fits(op, used) {
            return Ok(());
        }
        let overwrites = |put: &stentor_proto::etcdserverpb::PutRequest| {
            view.pair_at(&put.key, view.revision()).is_ok_and(|pair| pair.is_some())
        };
        let overwrites_only = match op {
            Op::Put(put) => overwrites(put),
            Op::Txn(txn) => quota::all_puts(txn, &overwrites),
            _ => false,
        };
        if overwrites_only && quota.fits_head_room(op, used) {
            return Ok(());
        }
        // A write that is too large for an almost empty store is no reason to refuse others.
        if !quota.is_well_above(used) {
            self.raise(Alarm { member_id: self.identity.member_id, kind: AlarmKind::NoSpace }).await;
        }
        Err(EtcdError::NoSpace.into())
    }

    /// Raises an alarm, unless it is already active.
    pub(crate) async fn raise(&self, alarm: Alarm) {
        if self.store.view().all_alarms().any(|a| a == alarm) {
            return;
        }
        let member = format!("{:x}", alarm.member_id);
        warn!(member, alarm = alarm.kind.to_wire().as_str_name(), "raising an alarm");
        self.change_alarm(AlarmAction::Activate, alarm).await;
    }

    /// Raises or clears alarms, and returns the changed ones.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the alarms can't be changed.
    pub async fn change_alarms(&self, caller: &Caller, request: AlarmRequest) -> Result<Vec<Alarm>, ProposeError> {
        match self.write(caller, Op::Alarm(request)).await? {
            Answer::Alarm(alarms) => Ok(alarms),
            answer => Err(ProposeError::unexpected(&answer)),
        }
    }

    async fn change_alarm(&self, action: AlarmAction, alarm: Alarm) {
        let request =
            AlarmRequest { action: action.into(), member_id: alarm.member_id, alarm: alarm.kind.to_wire().into() };
        if let Err(error) = self.change_alarms(&Caller::Member, request).await {
            warn!(%error, "can't raise or disarm an alarm");
        }
    }

    /// Accepts a compaction and starts to reclaim its space.
    ///
    /// # Errors
    /// Returns `Compacted` or `FutureRev` for an invalid revision, or another [`ProposeError`].
    pub(crate) async fn compact(&self, revision: Revision) -> Result<Revision, ProposeError> {
        self.compact_request(&Caller::Member, CompactionRequest { revision: revision.get(), physical: false }).await
    }

    /// Compacts history, and returns the current revision. A physical compaction waits until the space is reclaimed, or
    /// until an error blocks that.
    ///
    /// # Errors
    /// Returns `Compacted` or `FutureRev` for an invalid revision, or another [`ProposeError`].
    pub async fn compact_request(&self, caller: &Caller, request: CompactionRequest) -> Result<Revision, ProposeError> {
        let mut space_work = self.space_work.subscribe();
        let (revision, physical) = (request.revision, request.physical);
        let current = match self.write(caller, Op::Compact(request)).await? {
            Answer::Compact(current) => current,
            answer => return Err(ProposeError::unexpected(&answer)),
        };
        let revision = Revision::new(revision).unwrap_or_default();
        if physical {
            let ended = space_work.wait_for(|work| work.finished >= revision || work.obstacle.is_some()).await;
            // The node holds the sender.
            let ended = ended.map_err(|_| EtcdError::Stopped)?;
            if let Some(obstacle) = ended.obstacle.as_ref().filter(|_| ended.finished < revision) {
                return Err(obstacle.clone());
            }
        }
        Ok(current)
    }

    /// Returns a receiver that is notified of accepted compactions.
    pub(crate) fn compactions(&self) -> watch::Receiver<Revision> {
        self.compactions.subscribe()
    }

    /// Records the error that keeps compactions from reclaiming space.
    pub(crate) fn compaction_stopped(&self, obstacle: ProposeError) {
        self.space_work.send_modify(|work| work.obstacle = Some(obstacle));
    }

    /// Records that the space of all compactions up to `revision` is reclaimed.
    pub(crate) fn compaction_finished(&self, revision: Revision) {
        self.space_work.send_modify(|work| {
            work.finished = revision.max(work.finished);
            work.obstacle = None;
        });
    }

    /// Disarms this member's NOSPACE alarm once compactions or revoked leases have freed enough space, until `stop`.
    pub(crate) async fn lift_space_alarm(self: Arc<Self>, stop: CancellationToken) {
        let own = Alarm { member_id: self.identity.member_id, kind: AlarmKind::NoSpace };
        let (mut compactions, mut leases) = (self.space_work.subscribe(), self.lessor.ended());
        loop {
            let freed = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                freed = compactions.changed() => freed,
                freed = leases.changed() => freed,
            };
            let view = self.store.view();
            let is_free = self.quota.is_well_above(view.used_bytes()) && view.all_alarms().any(|a| a == own);
            drop(view);
            if freed.is_ok() && is_free {
                info!("space is available again: disarming the alarm");
                stop.run_until_cancelled(self.change_alarm(AlarmAction::Deactivate, own)).await;
            }
        }
    }
}
