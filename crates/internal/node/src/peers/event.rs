//! Messages and events about other members, which the driver of the replica processes.

use stentor_proto::peerpb::{LogSummary, ProgressResponse, WitnessResponse};
use stentor_raft::log::LogPosition;
use stentor_raft::{InvalidMessage, Membership, Message};
use tokio::sync::oneshot;

use super::received_store::ReceivedStore;

/// Message or event concerning other members.
pub(crate) enum Event {
    /// Raft message.
    Message(Message),
    /// Asks whether the replica would accept this message now.
    Validate(Message, oneshot::Sender<Result<(), InvalidMessage>>),
    /// A received store, complete on disk, with its position and membership. It has no message if this member has
    /// asked for it.
    Received(Option<Message>, Box<(LogPosition, Membership)>, ReceivedStore),
    /// A message to this member could not be sent.
    Unreachable(u64),
    /// This member has answered that it has no data at all.
    Empty(u64),
    /// The transfer of a snapshot to this member has ended. The flag is true if it was delivered.
    SnapshotSent(u64, bool),
    /// Requests a leadership transfer to this voter.
    Transfer(u64),
    /// This member is about to stop, and no longer takes over leadership.
    DeclineLeadership,
    /// The store was flushed, so the log can delete more entries.
    Flushed,
    /// Requests the progress of the other members. Empty unless this is the leader.
    Followers(oneshot::Sender<ProgressResponse>),
    /// Requests a floor for a member that has lost its data. Not answered if this member can't commit one.
    Rejoin(u64, oneshot::Sender<LogPosition>),
    /// Requests a summary of the log, and a committed entry that the given member is known to have had.
    Summary(u64, oneshot::Sender<(LogSummary, u64)>),
    /// Requests the answer to a member with this log.
    Witness(u64, LogSummary, oneshot::Sender<WitnessResponse>),
    /// The response of a member that had the entry `held` before it was asked. The answer is whether the logs conflict.
    Testimony { witness: u64, held: u64, response: Box<WitnessResponse>, answer: oneshot::Sender<bool> },
    /// The leader has committed a floor for this member.
    Floor(LogPosition),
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
