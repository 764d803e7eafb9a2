//! Members that have lost data, and with it the memory of their votes and acknowledgements.
//!
//! The leader commits a new entry without such a member: its *floor*. Everything that was committed with the member's
//! help precedes that entry, and no candidate that holds one of its old votes can win any more. The member continues
//! in the floor's term, and votes only for logs that reach the floor.

use bytes::Bytes;
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use stentor_proto::peerpb::{LogMark, LogSummary};

use super::{Refused, Replica, internals};
use crate::log::LogPosition;
use crate::payload::Payload;
use crate::validation::excludes;

impl Replica {
    /// Proposes a floor for another member, and discards what that member has acknowledged. That member must have
    /// stopped. It may use the floor once [`Replica::has_committed`] returns true for it.
    ///
    /// # Errors
    /// [`Refused::NoLeader`] unless this member is the leader, and `id` is another member. Otherwise as
    /// [`Replica::propose`].
    pub fn propose_floor(&mut self, id: u64) -> Result<LogPosition, Refused> {
        if !self.is_leader() || id == self.id || self.node.raft.prs().get(id).is_none() {
            return Err(Refused::NoLeader);
        }
        self.propose(Bytes::new(), Bytes::new())?;
        let floor = LogPosition {
            term: self.node.raft.term,
            index: self.node.raft.raft_log.last_index(),
        };
        internals::restart_probing(&mut self.node.raft, id, floor.index);
        self.floors.insert(id, floor);
        Ok(floor)
    }

    /// Returns whether this member has committed a floor. A floor that is not committed in its own term is void.
    pub fn has_committed(&self, floor: LogPosition) -> bool {
        self.node.raft.term == floor.term && self.committed() >= floor.index
    }

    /// Undoes an acknowledgement that was sent before a member lost its data, but arrived after
    /// [`Replica::propose_floor`]. The library would never send the acknowledged entries again.
    pub(super) fn undo_stale_acknowledgement(&mut self, message: &Message) {
        if !message.reject || message.msg_type != MessageType::MsgAppendResponse {
            return;
        }
        let raft = &self.node.raft;
        let Some((floor, progress)) = self
            .floors
            .get(&message.from)
            .zip(raft.prs().get(message.from))
        else {
            return;
        };
        let is_current = self.is_leader() && raft.term == floor.term && message.term == floor.term;
        let has_less = message.reject_hint < progress.matched && progress.matched < floor.index;
        if is_current && has_less && progress.state != ProgressState::Snapshot {
            internals::restart_probing(&mut self.node.raft, message.from, message.index + 1);
        }
    }

    /// Returns the [floor](crate::Options::floor).
    pub fn floor(&self) -> LogPosition {
        self.floor
    }

    /// Replaces the floor. The caller must have stored it for the next start.
    pub fn set_floor(&mut self, floor: LogPosition) {
        self.floor = floor;
    }

    /// Prevents this member from voting in any term up to `term`, since it may have voted there and forgotten it. That
    /// survives a crash once the replica has advanced, and is no longer [saving](Replica::is_saving).
    pub fn forfeit_vote(&mut self, term: u64) {
        let raft = &mut self.node.raft;
        raft.become_follower(raft.term.max(term), raft::INVALID_ID);
        internals::spend_vote(raft);
    }

    /// Makes this member vote only for logs that reach `position` as well as the floor. That includes its own log.
    pub fn set_required_log(&mut self, position: LogPosition) {
        self.required = position;
    }

    /// Returns whether this member may campaign, provided that it is a voter.
    pub fn can_campaign(&self) -> bool {
        self.last() >= self.floor.max(self.required)
    }

    /// Returns whether to ignore a message, because it could make this member help to elect a log that is too old.
    pub(super) fn abstains_from(&self, message: &Message) -> bool {
        match message.msg_type {
            // If this member's log is new enough, let the library reject older candidates, so that they learn the term.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let last = LogPosition {
                    term: message.log_term,
                    index: message.index,
                };
                last.max(self.last()) < self.floor.max(self.required)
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
        let progress = self.node.raft.prs().get(id).filter(|_| self.is_leader());
        progress.map_or(0, |progress| progress.matched.min(self.committed()))
    }

    /// Describes the log for [`Replica::contradicts`] on another member. May read from disk.
    pub fn summary(&self) -> LogSummary {
        let mark = |LogPosition { term, index }| {
            Some(LogMark {
                term,
                index,
                checksum: self.checksum(term, index),
            })
        };
        LogSummary {
            term: self.term(),
            committed: mark(self.committed_position()),
            last: mark(self.log().last()),
        }
    }

    /// Returns true if this log and another member's have diverged, which is possible only after a loss of data.
    /// Usually only the member with the longer log can tell. May read from disk.
    pub fn contradicts(&self, other: &LogSummary) -> bool {
        // Raft assumes that entries with the same term and index are equal (Log Matching). But a forgotten vote can
        // give a term a second leader.
        let has_other_data = |mark: &LogMark| {
            mark.checksum.is_some_and(|theirs| {
                self.checksum(mark.term, mark.index)
                    .is_some_and(|own| own != theirs)
            })
        };
        let raft = &self.node.raft;
        let LogMark { term, index, .. } = other.committed.unwrap_or_default();
        // The library returns term 0 for the entries that it doesn't have.
        let lacks_it = index > raft.raft_log.last_index()
            || raft
                .raft_log
                .term(index)
                .is_ok_and(|own| own != 0 && own != term);
        let must_have_it =
            index <= self.committed() || (self.is_leader() && raft.term >= other.term);

        // If their entry was purged here, the start of the log is the closest evidence.
        let theirs = LogPosition { term, index };
        (must_have_it && lacks_it)
            || excludes(self.committed_position(), theirs)
            || excludes(self.log().start(), theirs)
            || other
                .committed
                .iter()
                .chain(&other.last)
                .any(has_other_data)
    }

    /// Returns the checksum of an entry's data, if the log has that entry and can read it.
    fn checksum(&self, term: u64, index: u64) -> Option<u32> {
        let entry = self.log().entries(index, index + 1, 0).ok()?.pop()?;
        if entry.position.term != term {
            return None;
        }
        match Payload::of(entry).ok()? {
            Payload::NoOp => Some(0),
            Payload::Entry(data) | Payload::Change(_, data) => Some(crc32c::crc32c(&data)),
        }
    }
}
