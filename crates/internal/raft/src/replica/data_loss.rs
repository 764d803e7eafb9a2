//! Safety for members that lost their data, and so forgot their votes and acknowledgements.
//!
//! The leader commits a new entry without such a member. The entry's position is the member's *minimum vote position*.
//! Everything that was committed with the member's help precedes that entry, and no candidate that holds one of its old
//! votes can win any more. The member continues in that entry's term, and votes only for logs that reach it.

use bytes::Bytes;
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use stentor_proto::peerpb::{LogMark, LogSummary};

use super::{ProposalRefusal, Replica, internals};
use crate::log::LogPosition;
use crate::validation::are_incompatible;

impl Replica {
    /// Proposes an empty entry whose position becomes the [minimum vote
    /// position](crate::ReplicaOptions::min_vote_position) of member `id`, and discards that member's
    /// acknowledgements.
    ///
    /// The member must have stopped. It may use the position once [`Replica::has_committed`] returns true.
    ///
    /// # Errors
    /// [`ProposalRefusal::NoLeader`] unless this member is the leader, and `id` is another member. Otherwise as
    /// [`Replica::propose`].
    pub fn propose_min_vote_position(&mut self, id: u64) -> Result<LogPosition, ProposalRefusal> {
        if !self.is_leader() || id == self.id || self.node.raft.prs().get(id).is_none() {
            return Err(ProposalRefusal::NoLeader);
        }

        self.propose(Bytes::new(), Bytes::new())?;
        let position = LogPosition {
            term: self.node.raft.term,
            index: self.node.raft.raft_log.last_index(),
        };

        internals::restart_probing(&mut self.node.raft, id, position.index);
        self.proposed_min_vote_positions.insert(id, position);
        Ok(position)
    }

    /// Returns whether this member has committed a minimum vote position. A position that is not committed in its own
    /// term is void.
    pub fn has_committed(&self, position: LogPosition) -> bool {
        self.node.raft.term == position.term && self.committed() >= position.index
    }

    /// Undoes an acknowledgement that was sent before a member lost its data, but arrived after
    /// [`Replica::propose_min_vote_position`]. The library would never send the acknowledged entries again.
    pub(super) fn undo_stale_acknowledgement(&mut self, message: &Message) {
        if !message.reject || message.msg_type != MessageType::MsgAppendResponse {
            return;
        }
        let raft = &self.node.raft;
        let Some(position) = self.proposed_min_vote_positions.get(&message.from) else {
            return;
        };
        let Some(progress) = raft.prs().get(message.from) else {
            return;
        };

        let is_same_leadership =
            self.is_leader() && raft.term == position.term && message.term == position.term;
        // `reject_hint` is the last index that the member may have, and `matched` the last that it
        // acknowledged.
        let lacks_acknowledged_entries =
            message.reject_hint < progress.matched && progress.matched < position.index;
        if is_same_leadership
            && lacks_acknowledged_entries
            && progress.state != ProgressState::Snapshot
        {
            internals::restart_probing(&mut self.node.raft, message.from, message.index + 1);
        }
    }

    /// Returns the [minimum vote position](crate::ReplicaOptions::min_vote_position).
    pub fn min_vote_position(&self) -> LogPosition {
        self.min_vote_position
    }

    /// Replaces the minimum vote position. The caller must have stored it for the next start.
    pub fn set_min_vote_position(&mut self, position: LogPosition) {
        self.min_vote_position = position;
    }

    /// Prevents this member from voting in any term up to `term`, since it may have cast a vote and forgotten
    /// it. The change is durable after the next [`Replica::advance`], once [`Replica::is_saving`] returns
    /// false.
    pub fn forfeit_vote(&mut self, term: u64) {
        let raft = &mut self.node.raft;
        raft.become_follower(raft.term.max(term), raft::INVALID_ID);
        internals::spend_vote(raft);
    }

    /// Makes this member vote only for candidates, itself included, whose log reaches `position`. The minimum
    /// vote position applies as well.
    pub fn set_required_log(&mut self, position: LogPosition) {
        self.required_log = position;
    }

    /// Returns whether this member may campaign, provided that it is a voter.
    pub fn can_campaign(&self) -> bool {
        self.last() >= self.min_vote_position.max(self.required_log)
    }

    /// Returns whether to ignore a message, because it could make this member help to elect a log that is too old.
    pub(super) fn abstains_from(&self, message: &Message) -> bool {
        match message.msg_type {
            // If this member's log is new enough, let the library reject older candidates, so that they learn the term.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let candidate_last = LogPosition {
                    term: message.log_term,
                    index: message.index,
                };
                candidate_last.max(self.last()) < self.min_vote_position.max(self.required_log)
            }
            MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow => !self.can_campaign(),
            _ => false,
        }
    }

    /// Returns the last committed entry that another member has acknowledged to this leader, or 0. Committed entries
    /// are never truncated, so that member can lack it only after losing data.
    pub fn acknowledged_by(&self, id: u64) -> u64 {
        match self.node.raft.prs().get(id) {
            Some(progress) if self.is_leader() => progress.matched.min(self.committed()),
            _ => 0,
        }
    }

    /// Describes the log for [`Replica::contradicts`] on another member.
    pub fn summary(&self) -> LogSummary {
        LogSummary {
            term: self.term(),
            committed: Some(self.log_mark(self.committed_position())),
            last: Some(self.log_mark(self.log().last())),
        }
    }

    fn log_mark(&self, position: LogPosition) -> LogMark {
        let LogPosition { term, index } = position;
        LogMark {
            term,
            index,
            checksum: self.log().checksum(position),
        }
    }

    /// Returns true if this log and another member's have diverged, which is possible only after a loss of data.
    /// Usually only the member with the longer log can tell.
    pub fn contradicts(&self, other: &LogSummary) -> bool {
        let LogMark { term, index, .. } = other.committed.unwrap_or_default();
        let their_committed = LogPosition { term, index };

        // A leader has every entry that was committed up to its term (Leader Completeness).
        let must_have_entry =
            index <= self.committed() || (self.is_leader() && self.term() >= other.term);
        if must_have_entry && self.lacks_entry(their_committed) {
            return true;
        }

        // Terms never decrease in a log, which reveals a conflict even at different indexes. If their entry
        // was purged here, the start of this log is the nearest position to compare with.
        if are_incompatible(self.committed_position(), their_committed)
            || are_incompatible(self.log().start(), their_committed)
        {
            return true;
        }

        // Raft assumes that entries with the same term and index are equal (Log Matching). But a forgotten vote can
        // give a term a second leader.
        let mut marks = other.committed.iter().chain(&other.last);
        marks.any(|mark| self.has_other_data(mark))
    }

    /// Returns whether the log ends before this position, or has an entry of another term there.
    fn lacks_entry(&self, position: LogPosition) -> bool {
        let log = &self.node.raft.raft_log;
        if position.index > log.last_index() {
            return true;
        }

        // The library returns term 0 for purged entries.
        log.term(position.index)
            .is_ok_and(|our_term| our_term != 0 && our_term != position.term)
    }

    /// Returns whether the log has an entry with the mark's term and index, but with another checksum.
    fn has_other_data(&self, mark: &LogMark) -> bool {
        let Some(theirs) = mark.checksum else {
            return false;
        };
        let LogMark { term, index, .. } = *mark;
        self.log()
            .checksum(LogPosition { term, index })
            .is_some_and(|ours| ours != theirs)
    }
}
