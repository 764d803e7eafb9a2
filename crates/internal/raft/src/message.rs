//! Messages between members.

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};

use crate::error::ReplicaError;
use crate::log::LogPosition;
use crate::membership::Membership;
use crate::payload::Payload;
use crate::storage;

/// A Raft message to another member. It may be lost or reordered, and also duplicated unless it [is a
/// proposal](ReplicaMessage::is_proposal), but must not be modified.
#[derive(Clone, Debug)]
pub struct ReplicaMessage(pub(crate) eraftpb::Message);

/// The context of a vote that [vouches](ReplicaMessage::vouches). The library gives votes no context, and ignores it.
const VOUCHES: &[u8] = b"vouches";

/// The two classes of messages. Each should have a connection of its own, so that control messages
/// never queue behind entries.
///
/// Raft is safe in any order of delivery, but it repeats work unless each lane keeps its order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Heartbeats, votes, acknowledgements and read indexes. They are all small.
    Control,
    /// Appends, forwarded proposals, and the messages that shouldn't overtake them.
    Entries,
}

impl ReplicaMessage {
    /// Returns the lane on which the message should travel.
    pub fn lane(&self) -> Lane {
        match self.0.msg_type {
            // If an empty append overtook entries, the follower would report them as lost.
            MessageType::MsgAppend | MessageType::MsgPropose => Lane::Entries,
            // The successor of a leader needs its last entries to win the election.
            MessageType::MsgTimeoutNow => Lane::Entries,
            // A follower ignores the commit of an entry that it doesn't have yet.
            MessageType::MsgReadIndexResp if self.is_commit_notice() => Lane::Entries,
            _ => Lane::Control,
        }
    }

    /// Returns whether the message only tells a follower of a commit: it responds to no request for a read index.
    pub fn is_commit_notice(&self) -> bool {
        self.0.msg_type == MessageType::MsgReadIndexResp && self.entry_bytes() == 0
    }

    /// Id of the receiver.
    pub fn to(&self) -> u64 {
        self.0.to
    }

    /// Id of the sender.
    pub fn from(&self) -> u64 {
        self.0.from
    }

    /// Term of the sender.
    pub fn term(&self) -> u64 {
        self.0.term
    }

    /// Returns whether the message announces a snapshot. The receiver must have the snapshot before it processes the
    /// message.
    pub fn is_snapshot(&self) -> bool {
        self.0.msg_type == MessageType::MsgSnapshot
    }

    /// Returns the position and the membership of the announced snapshot.
    pub fn snapshot(&self) -> Option<(LogPosition, Membership)> {
        if !self.is_snapshot() {
            return None;
        }

        let metadata = self.0.get_snapshot().get_metadata();
        let position = LogPosition {
            term: metadata.term,
            index: metadata.index,
        };
        Some((position, Membership::from_raft(metadata.get_conf_state())))
    }

    /// Returns whether the message contains log entries. It is sent again if it is lost.
    pub fn has_entries(&self) -> bool {
        self.0.msg_type == MessageType::MsgAppend && !self.0.entries.is_empty()
    }

    /// Size in bytes of the contained entries or proposals, without overhead.
    pub fn entry_bytes(&self) -> usize {
        self.0.entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// Returns true if the leader transfers leadership to the receiver, which starts an election at once.
    pub fn is_timeout_now(&self) -> bool {
        self.0.msg_type == MessageType::MsgTimeoutNow
    }

    /// Returns whether the message grants or refuses a vote in an election.
    pub fn is_vote(&self) -> bool {
        self.0.msg_type == MessageType::MsgRequestVoteResponse
    }

    /// Returns whether the message grants a vote, whose sender knows that it has forgotten no entry.
    pub fn vouches(&self) -> bool {
        self.is_vote() && !self.0.reject && self.0.context == VOUCHES
    }

    /// Makes a vote [vouch](ReplicaMessage::vouches). Has no effect on other messages.
    pub fn set_vouches(&mut self) {
        if self.is_vote() {
            self.0.context = Bytes::from_static(VOUCHES);
        }
    }

    /// Returns the contents of its entries or proposals.
    ///
    /// # Errors
    /// [`ReplicaError::Change`] for each membership change that can't be decoded.
    pub fn payloads(&self) -> impl Iterator<Item = Result<Payload, ReplicaError>> + '_ {
        // Read requests and their responses have an entry too, but it only identifies the request.
        let entries = if self.has_entries() || self.is_proposal() {
            self.0.get_entries()
        } else {
            &[]
        };
        entries
            .iter()
            .map(|entry| Payload::of(storage::from_raft(entry)))
    }

    /// Returns whether the message forwards proposals to the leader. Sending it twice would propose them twice, so it
    /// must not be repeated if its delivery is unknown.
    pub fn is_proposal(&self) -> bool {
        self.0.msg_type == MessageType::MsgPropose
    }

    /// Updates a snapshot message to the position and membership of the store that is actually sent, which
    /// may have advanced since the message was created. The receiver continues from this position. Has no
    /// effect on other messages.
    pub fn set_snapshot(&mut self, applied: LogPosition, membership: &Membership) {
        if self.is_snapshot() {
            self.0.set_snapshot(storage::snapshot(applied, membership));
        }
    }
}
