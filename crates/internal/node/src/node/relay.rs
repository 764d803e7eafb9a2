//! Writes and state of a relay.

use std::sync::atomic::Ordering;

use futures::future::join_all;
use prost::Message as _;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use stentor_proto::storagepb::{LogEntry, PromotionRecord, PromotionStep, Relayed, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_raft::{RaftStatus, Role};
use stentor_state::{Answer, Caller};
use tokio::time::timeout;

use super::Node;
use crate::proposals::ProposeError;

/// Space in a message between members for everything but its largest entry.
const BATCH_BYTES: usize = 3 << 20;

impl Node {
    /// Applies changes of its source. Returns the revision of the store. Repeating a call has
    /// no effect, so it is safe after a timeout.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the leader or was promoted, `RequestTooLarge` if the changes exceed
    /// [`Node::max_entry_bytes`], or another [`ProposeError`] if the write fails or its result is unknown.
    pub async fn apply_relayed(&self, changes: Relayed) -> Result<Revision, ProposeError> {
        if self.max_entry_bytes().is_some_and(|limit| changes.encoded_len() > limit) {
            return Err(EtcdError::RequestTooLarge.into());
        }
        let entry = LogEntry {
            time_unix_ms: (self.environment.wall_unix_ms)(),
            // The lists of two leaders must not be mixed.
            only_in_term: self.leader_term().ok_or(EtcdError::NotLeader)?,
            by_member: true,
            op: Some(Op::Relayed(changes)),
            ..LogEntry::default()
        };
        match self.replication.proposer.propose(entry).await? {
            Answer::Relayed(revision) => Ok(revision),
            Answer::Nothing => Err(EtcdError::NotLeader.into()),
            answer => Err(ProposeError::unexpected(&answer)),
        }
    }

    /// Returns the maximum size in bytes of a log entry that the other members accept, or `None` if there are none.
    pub fn max_entry_bytes(&self) -> Option<usize> {
        let limit = self.settings.max_message_bytes() - BATCH_BYTES;
        (self.view().members().iter().count() > 1).then_some(limit)
    }

    /// Returns the current term if this member is the leader.
    pub fn leader_term(&self) -> Option<u64> {
        leader_term(&self.replication.raft_status.borrow())
    }

    /// Waits until [`Node::leader_term`] differs from `term`. Cancel safe.
    pub async fn leader_term_changed(&self, term: Option<u64>) {
        let mut status = self.replication.raft_status.clone();
        if status.wait_for(|status| leader_term(status) != term).await.is_err() {
            // The driver has ended, which callers learn in other ways.
            std::future::pending::<()>().await;
        }
    }

    /// Proposes a step of a promotion, and returns the state afterwards. A step that doesn't fit the state has no
    /// effect, so it is safe to repeat a call.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub async fn advance_promotion(&self, step: Step) -> Result<PromotionRecord, ProposeError> {
        if self.max_entry_bytes().is_some_and(|limit| step.encoded_len() > limit) {
            return Err(EtcdError::RequestTooLarge.into());
        }
        match self.write(&Caller::Member, Op::Promotion(PromotionStep { step: Some(step) })).await? {
            Answer::Promotion(state) => Ok(state),
            answer => Err(ProposeError::unexpected(&answer)),
        }
    }

    /// Returns the state of the promotion on this member, which may lag behind the cluster.
    pub fn promotion(&self) -> PromotionRecord {
        self.store.promotion()
    }

    /// Returns whether this member has taken over from its source.
    pub fn is_promoted(&self) -> bool {
        self.promotion().phase() == Phase::Promoted
    }

    /// Waits until the state of the promotion satisfies a condition, and returns it. Cancel safe.
    pub async fn wait_for_promotion(&self, condition: impl Fn(PromotionRecord) -> bool) -> PromotionRecord {
        let mut changes = self.permissions.subscribe();
        loop {
            let state = self.promotion();
            if condition(state) {
                return state;
            }
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// Waits until this member has taken over from its source. Cancel safe.
    pub async fn promoted(&self) {
        self.wait_for_promotion(|state| state.phase() == Phase::Promoted).await;
    }

    /// Records whether the source answers this member, for [`Node::other_member_with_source`].
    pub fn set_reaches_source(&self, reaches: bool) {
        self.reaches_source.store(reaches, Ordering::Relaxed);
    }

    /// Returns the name of another member that reaches the source. Members that don't answer within an
    /// election timeout are left out. Cancel safe.
    pub async fn other_member_with_source(&self) -> Option<String> {
        let view = self.view();
        let others = view.members().iter().filter(|member| member.id != self.identity().member_id);
        let answers = others.map(|member| async move {
            let answer = timeout(self.settings.election_timeout, self.peers().reaches_source(member.id)).await;
            matches!(answer, Ok(Ok(true))).then(|| member.name.clone())
        });
        join_all(answers).await.into_iter().flatten().next()
    }

    /// Records a term of the source.
    pub fn saw_source_term(&self, term: u64) {
        self.source_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Returns the term for response headers. Clients may treat a lower term than before as a sign of a stale member,
    /// so a relay shows the term of the source, and continues above it after a promotion.
    pub fn header_term(&self) -> u64 {
        let promotion = self.promotion();
        match self.source_term.load(Ordering::Relaxed) {
            term if term > 0 && promotion.phase() != Phase::Promoted => term,
            _ => self.term().saturating_add(promotion.source_term),
        }
    }
}

fn leader_term(status: &RaftStatus) -> Option<u64> {
    (status.role == Role::Leader).then_some(status.term)
}
