//! Handles proposals: appends them, forwards them to the leader, or defers them.

use bytes::Bytes;
use raft::GetEntriesContext;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::{ProposalRefusal, Replica, decode_committed, internals};
use crate::membership::MembershipChange;
use crate::payload::Payload;

/// Maximum size in bytes of several proposals that are forwarded in one message.
const MAX_JOINED_BYTES: usize = 1 << 20;

/// Caches whether a pending membership change removes this leader from the voters. Valid as long as the term
/// and the index of the last pending change stay the same.
#[derive(Clone, Copy)]
pub(super) struct LeavingCheck {
    term: u64,
    pending_index: u64,
    is_leaving: bool,
}

impl Replica {
    /// Proposes an entry, directly or through the leader. `Ok` doesn't mean that it will be committed.
    ///
    /// # Errors
    /// [`ProposalRefusal`]: the entry will not be committed. Without an error it may still be lost.
    pub fn propose(&mut self, context: Bytes, data: Bytes) -> Result<(), ProposalRefusal> {
        self.propose_entry(Entry {
            data,
            context,
            ..Entry::default()
        })
    }

    /// Like [`Replica::propose`], for a membership change. The leader defers it until the previous change was applied.
    ///
    /// # Errors
    /// As [`Replica::propose`].
    pub fn propose_change(
        &mut self,
        context: Bytes,
        change: MembershipChange,
        data: Bytes,
    ) -> Result<(), ProposalRefusal> {
        let data = change
            .encode(data)
            .map_err(|_| ProposalRefusal::Overloaded)?;
        let entry = Entry {
            entry_type: EntryType::EntryConfChange,
            data,
            context,
            ..Entry::default()
        };

        if self.follows_pending_change(&entry) && !self.is_leaving() {
            return if self.deferred.add(entry) {
                Ok(())
            } else {
                Err(ProposalRefusal::Overloaded)
            };
        }
        self.propose_entry(entry)
    }

    fn propose_entry(&mut self, entry: Entry) -> Result<(), ProposalRefusal> {
        if self.is_stalled() || self.is_leaving() {
            return Err(ProposalRefusal::NoLeader);
        }

        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.id,
            entries: vec![entry].into(),
            ..Message::default()
        };

        // The library has one error for all refusals, so the reason is derived from this member's state.
        let is_leader = self.is_leader();
        let is_transferring = self.is_transferring_leadership();
        match self.node.raft.step(message) {
            Ok(()) => Ok(()),
            Err(_) if is_leader && !is_transferring => {
                internals::clear_refused_change(&mut self.node.raft);
                Err(ProposalRefusal::Overloaded)
            }
            Err(_) => Err(ProposalRefusal::NoLeader),
        }
    }

    /// Proposes an entry forwarded by another member as this member's own, because a later leader accepts no proposals
    /// on behalf of a third member. If that is not possible now, defers the entry, since its proposer wouldn't learn of
    /// a refusal.
    pub(super) fn propose_for_another(&mut self, from: u64, entry: Entry) {
        let is_deferred = if !self.is_leader() && self.node.raft.leader_id == from {
            // The sender considers this member the leader, and vice versa. Without a delay, the proposal would bounce
            // between them.
            self.deferred.add_for_later(entry)
        } else if self.follows_pending_change(&entry) || self.propose_entry(entry.clone()).is_err()
        {
            self.deferred.add(entry)
        } else {
            return;
        };

        if !is_deferred {
            tracing::debug!("dropped a proposal of another member: too many are waiting");
        }
    }

    /// Returns whether the entry is a membership change that follows an unapplied one. The library would replace it by
    /// an empty entry.
    fn follows_pending_change(&self, entry: &Entry) -> bool {
        entry.entry_type == EntryType::EntryConfChange
            && self.is_leader()
            && self.node.raft.has_pending_conf()
    }

    /// Proposes the deferred entries, if possible now.
    pub(super) fn propose_deferred(&mut self) {
        if self.deferred.is_empty()
            || self.node.raft.leader_id == raft::INVALID_ID
            || self.is_transferring_leadership()
        {
            return;
        }

        let mut is_refused = false;
        for proposal in self.deferred.take() {
            // After the first refusal, put the remaining proposals back untried. There may be thousands, and
            // this function runs again soon.
            if is_refused
                || !self.deferred.is_due(&proposal)
                || self.follows_pending_change(&proposal.entry)
            {
                self.deferred.put_back(proposal);
            } else if self.propose_entry(proposal.entry.clone()).is_err() {
                self.deferred.put_back(proposal);
                is_refused = true;
            }
        }
    }

    /// Returns whether a pending change removes this leader from the voters. No entry may follow such a change: the
    /// last remaining voter may never hear of the commit, and can then be elected only if it has all entries.
    fn is_leaving(&mut self) -> bool {
        let raft = &self.node.raft;
        if !self.is_leader() || !raft.has_pending_conf() {
            return false;
        }

        let term = raft.term;
        let pending_index = raft.pending_conf_index;
        if let Some(cached) = self.leaving
            && cached.term == term
            && cached.pending_index == pending_index
        {
            return cached.is_leaving;
        }

        let is_leaving = self.loses_vote_by(pending_index);
        self.leaving = Some(LeavingCheck {
            term,
            pending_index,
            is_leaving,
        });
        is_leaving
    }

    /// Returns whether an unapplied entry up to this index removes this member or makes it a learner.
    fn loses_vote_by(&self, index: u64) -> bool {
        let log = &self.node.raft.raft_log;
        let first = log.applied + 1;
        let last = index.min(log.last_index());
        if first > last {
            return false;
        }

        // Without a size limit, the storage fills in only the membership changes.
        let pending = log.slice(first, last + 1, None, GetEntriesContext::empty(false));
        for entry in pending.unwrap_or_default() {
            if let Ok(entry) = decode_committed(entry)
                && let Payload::Change(change, _) = entry.payload
                && let MembershipChange::Remove(id) | MembershipChange::AddLearner(id) = change
                && id == self.id
            {
                return true;
            }
        }
        false
    }

    /// Returns the index of the membership change that must be applied before deferred proposals can continue, if any.
    pub fn blocking_change(&self) -> Option<u64> {
        let raft = &self.node.raft;
        let waits = !self.deferred.is_empty() && self.is_leader() && raft.has_pending_conf();
        waits.then_some(raft.pending_conf_index)
    }
}

/// Merges adjacent proposal messages for the same member. Thousands may have waited for a leader, and the
/// connection to a member queues only a limited number of messages.
pub(super) fn join_proposals(messages: Vec<Message>) -> Vec<Message> {
    let proposals = messages.iter().filter(|message| is_proposal(message));
    if proposals.count() < 2 {
        return messages;
    }

    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    let mut free_bytes = 0;
    for mut message in messages {
        let message_bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        match joined.last_mut() {
            Some(last)
                if is_proposal(last)
                    && is_proposal(&message)
                    && last.to == message.to
                    && message_bytes <= free_bytes =>
            {
                free_bytes -= message_bytes;
                last.mut_entries().extend(message.take_entries());
            }
            _ => {
                free_bytes = MAX_JOINED_BYTES.saturating_sub(message_bytes);
                joined.push(message);
            }
        }
    }
    joined
}

fn is_proposal(message: &Message) -> bool {
    message.msg_type == MessageType::MsgPropose
}
