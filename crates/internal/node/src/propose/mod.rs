//! Proposes entries: gives an entry its time and id, queues it for the log's driver, and waits until it is applied.
//!
//! A proposal is *stranded* if it was sent, but this member may never apply it: the leader has changed, the connection
//! to the leader has broken, or the store was replaced. **A stranded proposal holds up no other write.** It gives up its
//! place in every gate, but its caller goes on waiting, since it may still be applied. See
//! docs/design/admission.md#when-the-leader-is-lost.

mod alarms;
mod attempt;
mod pending;
mod proposal;
mod stamps;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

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
use stentor_transport::{Gate, Permits, WaitingCall};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::attempt::WriteAttempt;
use self::pending::NewProposal;
pub(crate) use self::pending::{AppliedProposal, Pending, ProposalResult};
use self::proposal::Proposal;
pub(crate) use self::stamps::ProposalStage;
use self::stamps::Stamps;
use crate::admission::WritePermit;
use crate::error::ProposeError;
use crate::local_state::LocalState;
use crate::metrics::RequestKind;

/// Maximum number of entries in the queue, as in etcd. A further write waits for room, as it would for the log.
pub(crate) const MAX_PENDING: usize = 5_000;

/// Proposes writes.
#[derive(Clone)]
pub(crate) struct Proposer {
    local: Arc<LocalState>,
    queue: mpsc::Sender<QueuedProposal>,
    pending: Arc<Pending>,
    /// True while there are no other members.
    alone: Arc<AtomicBool>,
}

/// An entry that is about to be added to the log.
pub(crate) struct QueuedProposal {
    pub(crate) id: ProposalId,
    /// Membership change contained in the entry.
    pub(crate) change: Option<MembershipChange>,
    pub(crate) data: Bytes,
    /// The permits of a client's write. Without a leader, an entry stays in the queue after its write has timed out. It
    /// keeps its permits for as long, since nothing else limits the memory of such entries.
    pub(crate) _permits: Option<Arc<Permits>>,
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
        let response = self.propose_until(deadline, Box::new(entry), None).await;
        attempt.end(response.as_ref().err());
        response
    }

    /// Like [`Proposer::propose`], for any entry, with a `deadline`, and with the `permit` of a client. The caller
    /// counts failures with a [`WriteAttempt`].
    pub(crate) async fn propose_until(
        &self,
        deadline: Instant,
        entry: Box<LogEntry>,
        permit: Option<WritePermit>,
    ) -> Result<ApplyResponse, ProposeError> {
        let kind = entry.op.as_ref().and_then(RequestKind::of);
        let begun = Instant::now();
        let _pending = GaugeGuard::increment(&self.local.metrics.server.proposals_pending);

        let response = timeout_at(deadline, self.propose_and_wait(begun, entry, permit))
            .await
            .unwrap_or_else(|_| Err(EtcdError::Timeout.into()));

        if let Some(kind) = kind {
            let requests = &self.local.metrics.requests;
            requests.completed(kind, response.is_ok(), begun.elapsed());
        }
        response
    }

    /// Returns a number that changes whenever proposals may have been stranded.
    pub(crate) fn strandings(&self) -> u64 {
        self.pending.strandings()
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

    /// Checks that an entry may be proposed now.
    pub(crate) fn check(&self, entry: &LogEntry) -> Result<(), ProposeError> {
        // Two operations are exempt from the size limit: a relayed revision can't be split, however many keys it
        // deletes, and the lessor limits the size of its checkpoints itself.
        let is_limited = !matches!(entry.op, Some(Op::Relayed(_) | Op::LeaseCheckpoint(_)));
        if is_limited && entry.encoded_len() > self.local.settings.max_request_bytes {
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
        Ok(())
    }

    /// Gives an entry its time and id, queues it once there is room, and waits for the response without a time limit.
    async fn propose_and_wait(
        &self,
        begun: Instant,
        mut entry: Box<LogEntry>,
        permit: Option<WritePermit>,
    ) -> Result<ApplyResponse, ProposeError> {
        // The system time is only a placeholder if the cluster time isn't known yet. It is replaced below.
        let cluster_time = self.local.clock.at(begun);
        entry.time_unix_ms = cluster_time.unwrap_or_else(|| self.local.clock.unix_ms());
        self.check(&entry)?;

        let first_step = self.first_step();
        let step = timeline::enter(first_step);
        let (stamps, queued_call) = match first_step {
            CallStep::Queue => (Stamps::queued(begun), Some(WaitingCall::at(Gate::Log))),
            _ => (Stamps::default(), None),
        };
        if cluster_time.is_none() {
            // Boxed, so that this rare case doesn't enlarge the future of every write.
            Box::pin(self.wait_for_clock(&entry)).await;
            entry.time_unix_ms = self.local.clock.unix_ms();
        }

        let slot = self.queue.reserve().await.map_err(|_| EtcdError::Stopped)?;
        let id = self.pending.next_id();
        let change = membership_change_of(&entry);
        let data = log_entry::encode(id, &entry);
        let (sender, response) = oneshot::channel();
        let shared_permits = permit.as_ref().map(WritePermit::share);

        // Register before sending: the driver drops unregistered proposals as abandoned.
        let new_proposal = NewProposal {
            entry,
            bytes: data.len(),
            response: sender,
            permit,
            queued_call,
            stamps,
        };
        let ticket = self.pending.wait(id, new_proposal)?;
        // Waiting proposals fail when the member halts, but this one may have arrived just afterwards.
        if let Some(halt) = self.local.health.blocker() {
            return Err(halt.into());
        }
        slot.send(QueuedProposal {
            id,
            change,
            data,
            _permits: shared_permits,
        });

        let applied = Proposal { ticket, response }.applied().await?;
        // End the step when the entry was applied, so that this task's wake-up delay isn't attributed to the
        // applier.
        step.end_at(applied.at);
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
