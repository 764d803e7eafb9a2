//! Messages and events about other members, which the driver of the replica processes.

use stentor_proto::peerpb::{WitnessRequest, WitnessResponse};
use stentor_raft::log::LogPosition;
use stentor_raft::{Follower, InvalidMessage, Message};
use tokio::sync::oneshot;

use super::received_store::ReceivedStore;
use super::witnesses::Testimony;

/// Message or event concerning other members.
pub(crate) enum Event {
    /// Raft message.
    Message(Message),
    /// Asks whether the replica would accept this message now.
    Validate(Message, oneshot::Sender<Result<(), InvalidMessage>>),
    /// A received store, complete on disk.
    Received(Message, ReceivedStore),
    /// A message to this member could not be sent.
    Unreachable(u64),
    /// The transfer of a snapshot to this member has ended. The flag is true if it was delivered.
    SnapshotSent(u64, bool),
    /// Requests a leadership transfer to this voter.
    Transfer(u64),
    /// This member is about to stop, and no longer takes over leadership.
    DeclineLeadership,
    /// The store was flushed, so the log can delete more entries.
    Flushed,
    /// Requests the progress of the other members. Empty unless this is the leader.
    Followers(oneshot::Sender<(u64, Vec<Follower>)>),
    /// Requests a floor for a member that has lost its data. Not answered if this member can't commit one.
    Rejoin(u64, oneshot::Sender<LogPosition>),
    /// A caller claims that this member has had the entry with this index. Answered if nothing contradicts that.
    Held(u64, oneshot::Sender<()>),
    /// Requests what the replica knows about the log of another member.
    Witness(u64, WitnessRequest, oneshot::Sender<WitnessResponse>),
    /// Answers from the other members about a suspected loss of data.
    Testimony(Testimony),
}

impl Event {
    /// Returns an upper bound of the bytes added to the next log write.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Event::Message(message) => message.entry_bytes(),
            _ => 0,
        }
    }
}
