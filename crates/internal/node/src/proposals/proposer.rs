//! Proposes entries: numbers an entry, passes it on and waits for its answer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use stentor_metrics::GaugeGuard;
use stentor_proto::EtcdError;
use stentor_proto::log_entry::{self, ProposalId};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_raft::Change;
use stentor_state::{Answer, Store};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::error::ProposeError;
use super::health::WriteHealth;
use super::pending::Pending;
use crate::cluster;
use crate::metrics::{Metrics, RequestKind};

/// Limits of proposals and warnings.
pub(crate) struct Limits {
    pub(crate) max_request_bytes: usize,
    /// Maximum time of a proposal or a linearizable read.
    pub(crate) time_limit: Duration,
    /// Groups that take longer than this to apply are logged.
    pub(crate) slow: Duration,
}

/// Proposes writes.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Proposal>,
    pending: Arc<Pending>,
    store: Arc<Store>,
    max_request_bytes: usize,
    time_limit: Duration,
    health: Arc<WriteHealth>,
    metrics: Metrics,
}

/// An entry that is about to be added to the log.
pub(crate) struct Proposal {
    pub(crate) id: ProposalId,
    /// Membership change contained in the entry.
    pub(crate) change: Option<Change>,
    pub(crate) data: Bytes,
}

impl Proposer {
    pub(crate) fn new(
        queue: mpsc::Sender<Proposal>,
        pending: Arc<Pending>,
        store: Arc<Store>,
        limits: &Limits,
        health: Arc<WriteHealth>,
        metrics: &Metrics,
    ) -> Proposer {
        Proposer {
            queue,
            pending,
            store,
            max_request_bytes: limits.max_request_bytes,
            time_limit: limits.time_limit,
            health,
            metrics: metrics.clone(),
        }
    }

    /// Proposes a write and waits for its answer. If the caller is cancelled, the write may still be applied.
    ///
    /// # Errors
    /// Returns `RequestTooLarge`, `RequestTooManyRequests`, `Timeout` (the write may still be applied) or `Stopped`,
    /// the error with which the store refuses the write, or the failure of a member that can't continue.
    pub(crate) async fn propose(&self, entry: LogEntry) -> Result<Answer, ProposeError> {
        self.propose_within(self.time_limit, entry).await
    }

    /// Like [`Proposer::propose`], but returns `Timeout` only after `limit`.
    pub(crate) async fn propose_within(&self, limit: Duration, entry: LogEntry) -> Result<Answer, ProposeError> {
        let (kind, begun) = (entry.op.as_ref().and_then(RequestKind::of), Instant::now());
        let answer = self.propose_and_wait(limit, entry).await;
        if let Some(kind) = kind {
            self.metrics.requests.answered(kind, answer.is_ok(), begun.elapsed());
        }
        answer
    }

    async fn propose_and_wait(&self, limit: Duration, entry: LogEntry) -> Result<Answer, ProposeError> {
        // A revision of the source can't be split, however many keys it deletes. Nor can a promotion.
        let is_limited = !matches!(entry.op, Some(Op::Relayed(_) | Op::Promotion(_)));
        if is_limited && entry.encoded_len() > self.max_request_bytes {
            return Err(EtcdError::RequestTooLarge.into());
        }
        let (needed, cluster) = (entry.op.as_ref().and_then(log_entry::introduced_in), self.store.version());
        if let Some(needed) = needed.filter(|needed| *needed > cluster) {
            return Err(ProposeError::NeedsVersion { needed, cluster });
        }
        if let Some(halt) = self.health.obstacle() {
            return Err(halt.into());
        }
        let place = self.queue.try_reserve().map_err(|e| match e {
            mpsc::error::TrySendError::Full(()) => EtcdError::RequestTooManyRequests,
            mpsc::error::TrySendError::Closed(()) => EtcdError::Stopped,
        })?;
        let id = self.pending.next_id();
        let change = cluster::change_of(&entry);
        let data = log_entry::encode(id, &entry);
        let (answer, answered) = oneshot::channel();
        let ticket = self.pending.wait(id, entry, answer);
        let _ticket = ticket.ok_or(EtcdError::RequestTooManyRequests)?;
        // Waiting proposals fail when the member halts, but this one may have arrived just afterwards.
        if let Some(halt) = self.health.obstacle() {
            return Err(halt.into());
        }
        place.send(Proposal { id, change, data });
        let _pending = GaugeGuard::increment(&self.metrics.server.proposals_pending);
        match timeout(limit, answered).await {
            Ok(Ok(Ok(outcome))) => Ok(outcome?),
            Ok(Ok(Err(halt))) => Err(halt.into()),
            Ok(Err(_)) => Err(EtcdError::Stopped.into()),
            Err(_) => {
                self.metrics.server.proposals_failed.inc();
                Err(EtcdError::Timeout.into())
            }
        }
    }
}
