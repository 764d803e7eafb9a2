//! Members that have lost data, and with it the memory of their votes and acknowledgements.
//!
//! The leader commits a new entry without such a member: its *floor*. Everything that was committed with the member's
//! help precedes that entry, and no candidate that holds one of its old votes can win any more. The member starts
//! empty in the floor's term, and takes no part in elections until its log reaches the floor.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, StateRole};

use super::{Refused, Replica};
use crate::log::LogPosition;

impl Replica {
    /// Forgets what another member has acknowledged, and proposes its floor. That member must have stopped. It may use
    /// the floor once [`Replica::has_committed`] returns true for it.
    ///
    /// # Errors
    /// [`Refused::NoLeader`] unless this member leads the other one. Otherwise as [`Replica::propose`].
    pub fn forget(&mut self, id: u64) -> Result<LogPosition, Refused> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader || id == self.id || raft.prs().get(id).is_none() {
            return Err(Refused::NoLeader);
        }
        self.propose(Bytes::new(), Bytes::new())?;
        let floor = LogPosition { term: self.node.raft.term, index: self.node.raft.raft_log.last_index() };
        self.restart_probing(id, floor.index);
        self.floors.insert(id, floor);
        Ok(floor)
    }

    /// Returns whether this member has committed a floor. A floor that is not committed in its own term is void.
    pub fn has_committed(&self, floor: LogPosition) -> bool {
        self.node.raft.term == floor.term && self.committed() >= floor.index
    }

    fn restart_probing(&mut self, id: u64, next: u64) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(id) {
            progress.become_probe();
            (progress.matched, progress.committed_index, progress.next_idx) = (0, 0, next);
        }
    }

    /// Undoes an acknowledgement that was sent before a member lost its data, but arrived after [`Replica::forget`].
    /// The library would never send the acknowledged entries again.
    pub(super) fn forget_again(&mut self, message: &Message) {
        if !message.reject || message.get_msg_type() != MessageType::MsgAppendResponse {
            return;
        }
        let raft = &self.node.raft;
        let Some((floor, progress)) = self.floors.get(&message.from).zip(raft.prs().get(message.from)) else { return };
        let is_current = raft.state == StateRole::Leader && raft.term == floor.term && message.term == floor.term;
        let has_less = message.reject_hint < progress.matched && progress.matched < floor.index;
        if is_current && has_less && progress.state != ProgressState::Snapshot {
            self.restart_probing(message.from, message.index + 1);
        }
    }

    /// Keeps this member out of elections, or lets it take part again. Use it while the member may have lost data.
    pub fn abstain(&mut self, abstains: bool) {
        self.abstains = abstains;
    }

    /// Returns whether this member may vote and stand for election, provided that it is a voter.
    pub fn may_vote(&self) -> bool {
        !self.abstains && self.log().last() >= self.floor
    }

    /// Returns true if this member has lost data, given that it once had the committed entry at `index`. Entries up to
    /// its floor don't count, since their loss is known.
    pub fn has_lost(&self, index: u64) -> bool {
        index > self.node.raft.raft_log.last_index().max(self.floor.index)
    }

    /// Returns the last committed entry that another member has acknowledged to this leader, or 0. That member has the
    /// entry for good, unless it loses data.
    pub fn held_by(&self, id: u64) -> u64 {
        let raft = &self.node.raft;
        let progress = raft.prs().get(id).filter(|_| raft.state == StateRole::Leader);
        progress.map_or(0, |progress| progress.matched.min(self.committed()))
    }

    /// Returns true if this leader lacks an entry that another member, which is in `term`, knows to be committed. That
    /// can happen only after a loss of data.
    pub fn contradicts(&self, term: u64, committed: LogPosition) -> bool {
        let raft = &self.node.raft;
        let differs = committed.index > raft.raft_log.last_index()
            || self.log().term(committed.index).is_ok_and(|own| own != committed.term);
        raft.state == StateRole::Leader && raft.term >= term && differs
    }
}

/// Returns whether a message asks its receiver to take part in an election.
pub(super) fn is_for_election(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow
    )
}
