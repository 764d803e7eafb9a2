//! Outputs of a replica.

use bytes::Bytes;

use crate::log::LogPosition;
use crate::membership::Membership;
use crate::message::ReplicaMessage;
use crate::payload::Payload;

/// Role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Accepts proposals.
    Leader,
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs an election or a pre-vote.
    Candidate,
}

/// A member's view of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The newest known term.
    pub term: u64,
    /// The known leader, which may be this member.
    pub leader: Option<u64>,
    /// Role of this member.
    pub role: Role,
}

/// A committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    /// Position in the log.
    pub position: LogPosition,
    /// Data that identifies the proposal to its proposer.
    pub context: Bytes,
    /// Content of the entry.
    pub payload: Payload,
}

/// Progress of another member, as known by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// Id of the member.
    pub id: u64,
    /// Index of the last entry known to be replicated to it.
    pub matched: u64,
    /// True if it has responded recently.
    pub recent: bool,
    /// True if it needs a snapshot.
    pub needs_snapshot: bool,
}

/// Receives the outputs of a replica.
pub trait Outputs {
    /// Sends messages to other members. Each may be lost.
    fn send(&mut self, messages: Vec<ReplicaMessage>);
    /// Reports the index and data of an ordinary entry that this member has appended as the leader,
    /// before any other member learns of it.
    fn appended(&mut self, _index: u64, _data: &Bytes) {}
    /// Reports the data of an entry that the next write to the log contains, in any role.
    fn will_write(&mut self, _data: &Bytes) {}
    /// Applies entries in order. Confirm them with [`Replica::applied`](crate::Replica::applied).
    fn commit(&mut self, entries: Vec<CommittedEntry>);
    /// Reports that reads of this round are linearizable once the entry with this index was applied.
    fn may_read(&mut self, round: u64, index: u64);
    /// Reports a change of the term, the leader or the role.
    fn status_changed(&mut self, status: RaftStatus);
    /// Reports that the log was reset to this position. The store received with the message must replace the current
    /// one.
    fn install(&mut self, position: LogPosition, membership: &Membership);
}
