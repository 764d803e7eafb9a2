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
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_raft::Change;
use stentor_state::ApplyResponse;
use stentor_transport::metrics::GaugeGuard;
use stentor_transport::timeline::{self, Step};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::attempt::Attempt;
pub(crate) use self::pending::{Applied, Pending};
pub(crate) use self::stamps::Stage;
use crate::cluster;
use crate::error::ProposeError;
use crate::local::LocalState;
use crate::metrics::RequestKind;

/// Maximum number of entries in the queue. Further ones wait.
pub(crate) const MAX_PENDING: usize = 5_000;

/// Maximum size of the large entries in the queue. A queued entry stays there even if its caller is cancelled, so the
/// memory budget of the callers doesn't limit them.
const QUEUED_BYTES: usize = 32 << 20;

/// Entries up to this size are limited only by the length of the queue.
const SMALL_BYTES: usize = 8 << 10;

/// Proposes writes.
#[derive(Clone)]
pub(crate) struct Proposer {
    local: Arc<LocalState>,
    queue: mpsc::Sender<Proposal>,
    /// Free part of [`QUEUED_BYTES`].
    room: Arc<Semaphore>,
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
pub(crate) struct Proposal {
    pub(crate) id: ProposalId,
    /// Membership change contained in the entry.
    pub(crate) change: Option<Change>,
    pub(crate) data: Bytes,
    /// A large entry's share of [`QUEUED_BYTES`].
    pub(crate) _room: Option<OwnedSemaphorePermit>,
}

impl Proposer {
    pub(crate) fn new(
        local: Arc<LocalState>,
        queue: mpsc::Sender<Proposal>,
        pending: Arc<Pending>,
        alone: Arc<AtomicBool>,
    ) -> Proposer {
        Proposer {
            local,
            queue,
            room: Arc::new(Semaphore::new(QUEUED_BYTES)),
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

        let attempt = Attempt::begin(&self.local.metrics);
        let response = self
            .propose_until(deadline, Box::new(entry), &Receipt::default())
            .await;
        attempt.end(response.as_ref().err());
        response
    }

    /// Like [`Proposer::propose`], for any entry and with a `deadline`. The caller counts failures with an [`Attempt`].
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
            self.local
                .metrics
                .requests
                .completed(kind, response.is_ok(), begun.elapsed());
        }
        response
    }

    /// Adds the steps of a proposal to the current call, if another task still waits for it.
    pub(crate) fn record_steps(&self, receipt: &Receipt) {
        if let Some(id) = receipt.id.get() {
            self.pending.record_steps(*id);
        }
    }

    /// Returns the step of a proposal that has reached no [`Stage`] yet.
    fn first_step(&self) -> Step {
        if self.local.is_on_journal() {
            Step::Database
        } else if self.alone.load(Relaxed) {
            // The driver leaves proposals in the queue during a sync.
            Step::Sync
        } else {
            Step::Queue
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

    async fn propose_and_wait(
        &self,
        begun: Instant,
        mut entry: Box<LogEntry>,
        receipt: &Receipt,
    ) -> Result<ApplyResponse, ProposeError> {
        let time = self.local.clock.at(begun);
        entry.time_unix_ms = time.unwrap_or_else(|| self.local.clock.unix_ms());
        // Two operations are exempt from the size limit: a relayed revision can't be split, however many keys it
        // deletes, and the lessor limits the size of its checkpoints itself.
        let is_limited = !matches!(entry.op, Some(Op::Relayed(_) | Op::LeaseCheckpoint(_)));
        let bytes = if is_limited { entry.encoded_len() } else { 0 };
        if bytes > self.local.settings.max_request_bytes {
            return Err(EtcdError::RequestTooLarge.into());
        }
        let needed = entry.op.as_ref().and_then(log_entry::introduced_in);
        let cluster = self.local.store.version();
        if let Some(needed) = needed.filter(|needed| *needed > cluster) {
            return Err(ProposeError::NeedsVersion { needed, cluster });
        }
        if let Some(halt) = self.local.health.blocker() {
            return Err(halt.into());
        }

        let step = timeline::enter(self.first_step());
        let mut room = None;
        if bytes > SMALL_BYTES {
            // The semaphore is never closed.
            room = self
                .room
                .clone()
                .acquire_many_owned(bytes.min(QUEUED_BYTES) as u32)
                .await
                .ok();
        }
        if time.is_none() {
            // Boxed, so that this rare case doesn't enlarge the future of every write.
            Box::pin(self.wait_for_clock(&entry)).await;
            entry.time_unix_ms = self.local.clock.unix_ms();
        }
        let slot = self.queue.reserve().await.map_err(|_| EtcdError::Stopped)?;
        let id = *receipt.id.get_or_init(|| self.pending.next_id());
        let change = cluster::change_of(&entry);
        let data = log_entry::encode(id, &entry);
        let (sender, applied) = oneshot::channel();
        // Register before sending: the driver drops unregistered proposals as abandoned.
        let ticket = self.pending.wait(id, entry, sender);
        // Waiting proposals fail when the member halts, but this one may have arrived just afterwards.
        if let Some(halt) = self.local.health.blocker() {
            return Err(halt.into());
        }
        slot.send(Proposal {
            id,
            change,
            data,
            _room: room,
        });
        let (outcome, work, applied_at) = applied.await.map_err(|_| EtcdError::Stopped)??;

        drop(ticket);
        // The time that this task took to wake up isn't the applier's.
        step.end_at(applied_at);
        receipt.work.store(work, Relaxed);
        Ok(outcome?)
    }
}
