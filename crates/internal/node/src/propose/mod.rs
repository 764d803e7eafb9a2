//! Proposes entries: gives an entry its time and id, queues it for the log's driver, and waits until it is applied.

mod alarms;
mod attempt;
mod pending;
mod stamps;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message;
use stentor_proto::EtcdError;
use stentor_proto::log_entry::{self, ProposalId};
use stentor_proto::storagepb::member_change::Change as MemberChange;
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_raft::MembershipChange;
use stentor_state::ApplyResponse;
use stentor_transport::metrics::GaugeGuard;
use stentor_transport::timeline::{self, CallStep};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::attempt::WriteAttempt;
pub(crate) use self::pending::{AppliedProposal, Pending, ProposalResult};
pub(crate) use self::stamps::ProposalStage;
use crate::error::ProposeError;
use crate::local_state::LocalState;
use crate::metrics::RequestKind;

/// Maximum number of entries in the queue. Further ones wait.
pub(crate) const MAX_PENDING: usize = 5_000;

/// Maximum size of the large entries in the queue. A queued entry stays there even if its caller is cancelled, so the
/// memory budget of the callers doesn't limit them.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// Entries up to this size are limited only by the length of the queue.
const SMALL_BYTES: usize = 8 << 10;

/// Proposes writes.
#[derive(Clone)]
pub(crate) struct Proposer {
    local: Arc<LocalState>,
    queue: mpsc::Sender<QueuedProposal>,
    /// Free part of [`MAX_QUEUED_BYTES`].
    byte_budget: Arc<Semaphore>,
    pending: Arc<Pending>,
    /// True while there are no other members.
    alone: Arc<AtomicBool>,
}

/// The id and the cost of a proposal, which are filled in as it proceeds.
#[derive(Default)]
pub(crate) struct Receipt {
    /// Set when the proposal is queued.
    id: OnceLock<ProposalId>,
    work: AtomicU64,
}

impl Receipt {
    /// Returns the [work](stentor_mvcc::internal::work) that applying the entry took, even if the store refused it.
    pub(crate) fn work(&self) -> u64 {
        self.work.load(Relaxed)
    }
}

/// An entry that is about to be added to the log.
pub(crate) struct QueuedProposal {
    pub(crate) id: ProposalId,
    /// Membership change contained in the entry.
    pub(crate) change: Option<MembershipChange>,
    pub(crate) data: Bytes,
    /// A large entry's share of [`MAX_QUEUED_BYTES`].
    pub(crate) _byte_permits: Option<OwnedSemaphorePermit>,
}

impl Proposer {
    pub(crate) fn new(
        local: Arc<LocalState>,
        queue: mpsc::Sender<QueuedProposal>,
        pending: Arc<Pending>,
        alone: Arc<AtomicBool>,
    ) -> Proposer {
        Proposer {
            local,
            queue,
            byte_budget: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
            pending,
            alone,
        }
    }

    /// Proposes a write on behalf of the member, and waits for its response. Unless `term` is 0, the write has an effect
    /// only if it enters the log in that term. If the caller is cancelled, the write may still be applied.
    ///
    /// # Errors
    /// Returns `RequestTooLarge`, `RequestTooManyRequests`, `Timeout` (the write may still be applied) or `Stopped`,
    /// the error with which the store refuses the write, or the failure of a member that can't continue.
    pub(crate) async fn propose(&self, term: u64, op: Op) -> Result<ApplyResponse, ProposeError> {
        let entry = LogEntry {
            only_in_term: term,
            by_member: true,
            op: Some(op),
            ..LogEntry::default()
        };
        let deadline = Instant::now() + self.local.settings.time_limit();

        let attempt = WriteAttempt::begin(&self.local.metrics);
        let response = self
            .propose_until(deadline, Box::new(entry), &Receipt::default())
            .await;
        attempt.end(response.as_ref().err());
        response
    }

    /// Like [`Proposer::propose`], for any entry and with a `deadline`. The caller counts failures with a
    /// [`WriteAttempt`].
    pub(crate) async fn propose_until(
        &self,
        deadline: Instant,
        entry: Box<LogEntry>,
        receipt: &Receipt,
    ) -> Result<ApplyResponse, ProposeError> {
        let kind = entry.op.as_ref().and_then(RequestKind::of);
        let begun = Instant::now();
        let _pending = GaugeGuard::increment(&self.local.metrics.server.proposals_pending);

        let response = timeout_at(deadline, self.propose_and_wait(begun, entry, receipt))
            .await
            .unwrap_or_else(|_| Err(EtcdError::Timeout.into()));

        if let Some(kind) = kind {
            let requests = &self.local.metrics.requests;
            requests.completed(kind, response.is_ok(), begun.elapsed());
        }
        response
    }

    /// Adds the timings of a proposal to the current call's timeline, if another task still waits for the
    /// proposal.
    pub(crate) fn record_steps(&self, receipt: &Receipt) {
        if let Some(id) = receipt.id.get() {
            self.pending.record_steps(*id);
        }
    }

    /// Returns the timeline step to which a proposal's wait is attributed until it reaches a
    /// [`ProposalStage`].
    fn first_step(&self) -> CallStep {
        if self.local.is_on_journal() {
            CallStep::Database
        } else if self.alone.load(Relaxed) {
            // The driver leaves proposals in the queue during a sync.
            CallStep::Sync
        } else {
            CallStep::Queue
        }
    }

    /// Waits until this member knows the cluster time, if the entry needs it. Its own clock may be wrong.
    async fn wait_for_clock(&self, entry: &LogEntry) {
        if let Some(
            Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::LeaseRevoke(_) | Op::Relayed(_),
        ) = entry.op
        {
            tokio::select! {
                biased;
                () = self.local.clock.until_set() => {}
                () = self.queue.closed() => {}
            }
        }
    }

    /// Checks that an entry may be proposed now. Returns its size in bytes, or 0 if its size isn't limited.
    fn check(&self, entry: &LogEntry) -> Result<usize, ProposeError> {
        // Two operations are exempt from the size limit: a relayed revision can't be split, however many keys it
        // deletes, and the lessor limits the size of its checkpoints itself.
        let is_limited = !matches!(entry.op, Some(Op::Relayed(_) | Op::LeaseCheckpoint(_)));
        let bytes = if is_limited { entry.encoded_len() } else { 0 };
        if bytes > self.local.settings.max_request_bytes {
            return Err(EtcdError::RequestTooLarge.into());
        }

        let cluster = self.local.store.version();
        if let Some(needed) = entry.op.as_ref().and_then(log_entry::introduced_in)
            && needed > cluster
        {
            return Err(ProposeError::NeedsVersion { needed, cluster });
        }

        if let Some(halt) = self.local.health.blocker() {
            return Err(halt.into());
        }
        Ok(bytes)
    }

    /// Gives an entry its time and id, queues it once there is room, and waits for the response without a time limit.
    async fn propose_and_wait(
        &self,
        begun: Instant,
        mut entry: Box<LogEntry>,
        receipt: &Receipt,
    ) -> Result<ApplyResponse, ProposeError> {
        // The system time is only a placeholder if the cluster time isn't known yet. It is replaced below.
        let cluster_time = self.local.clock.at(begun);
        entry.time_unix_ms = cluster_time.unwrap_or_else(|| self.local.clock.unix_ms());
        let bytes = self.check(&entry)?;

        let step = timeline::enter(self.first_step());
        let mut byte_permits = None;
        if bytes > SMALL_BYTES {
            let permits = bytes.min(MAX_QUEUED_BYTES) as u32;
            // The semaphore is never closed.
            byte_permits = self
                .byte_budget
                .clone()
                .acquire_many_owned(permits)
                .await
                .ok();
        }
        if cluster_time.is_none() {
            // Boxed, so that this rare case doesn't enlarge the future of every write.
            Box::pin(self.wait_for_clock(&entry)).await;
            entry.time_unix_ms = self.local.clock.unix_ms();
        }

        let slot = self.queue.reserve().await.map_err(|_| EtcdError::Stopped)?;
        let id = *receipt.id.get_or_init(|| self.pending.next_id());
        let change = membership_change_of(&entry);
        let data = log_entry::encode(id, &entry);
        let (sender, response) = oneshot::channel();

        // Register before sending: the driver drops unregistered proposals as abandoned.
        let ticket = self.pending.wait(id, entry, sender);
        // Waiting proposals fail when the member halts, but this one may have arrived just afterwards.
        if let Some(halt) = self.local.health.blocker() {
            return Err(halt.into());
        }
        slot.send(QueuedProposal {
            id,
            change,
            data,
            _byte_permits: byte_permits,
        });

        let applied = response.await.map_err(|_| EtcdError::Stopped)??;
        drop(ticket);
        // End the step when the entry was applied, so that this task's wake-up delay isn't attributed to the
        // applier.
        step.end_at(applied.at);
        receipt.work.store(applied.work, Relaxed);
        Ok(applied.outcome?)
    }
}

/// Returns how an entry changes the voters or learners, if it does.
pub(crate) fn membership_change_of(entry: &LogEntry) -> Option<MembershipChange> {
    let Some(Op::Member(change)) = &entry.op else {
        return None;
    };

    match change.change.as_ref()? {
        MemberChange::Add(member) if member.is_learner => {
            Some(MembershipChange::AddLearner(member.id))
        }
        MemberChange::Add(member) => Some(MembershipChange::AddVoter(member.id)),
        MemberChange::Remove(id) => Some(MembershipChange::Remove(*id)),
        MemberChange::Promote(id) => Some(MembershipChange::AddVoter(*id)),
        MemberChange::UpdatePeerUrls(_)
        | MemberChange::Publish(_)
        | MemberChange::Arrive(_)
        | MemberChange::Depart(_) => None,
    }
}
