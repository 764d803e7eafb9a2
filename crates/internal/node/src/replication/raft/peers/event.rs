//! The driver's queue: what the links, the gRPC service and the rest of the member tell it or ask it.

use stentor_proto::peerpb::{CompareLogsResponse, LogSummary, ProgressResponse};
use stentor_raft::log::LogPosition;
use stentor_raft::{InvalidMessage, Membership, ReplicaMessage};
use tokio::sync::oneshot;

use crate::storage::ReceivedStore;

/// An input of the driver. A `u64` is the id of the other member.
pub(crate) enum Event {
    /// A control message of Raft.
    Message(ReplicaMessage),
    /// Asks whether the replica would accept this message now.
    Validate(ReplicaMessage, oneshot::Sender<Result<(), InvalidMessage>>),
    /// A store was received.
    Received(Box<StoreOffer>),
    /// The member can't be reached.
    Unreachable(u64),
    /// The member has responded that it has no data at all.
    Empty(u64),
    /// The transfer of a snapshot to the member has ended. The flag is true if it was delivered.
    SnapshotSent(u64, bool),
    /// Requests a leadership transfer to this voter.
    Transfer(u64),
    /// This member is about to stop, and no longer takes over leadership.
    DeclineLeadership,
    /// The store was flushed or has shrunk, so the log can delete more entries.
    Purge,
    /// Requests the progress of the other members. Empty unless this is the leader.
    Followers(oneshot::Sender<ProgressResponse>),
    /// Requests a minimum vote position for a member that has lost its data. The sender is dropped if this member can't
    /// commit one.
    Rejoin(u64, oneshot::Sender<LogPosition>),
    /// Requests a summary of the log, and a committed entry that the given member is known to have had.
    Summary(u64, oneshot::Sender<(LogSummary, u64)>),
    /// Requests this member's report for a peer that has this log.
    CompareLogs(u64, LogSummary, oneshot::Sender<CompareLogsResponse>),
    /// The report of a peer that had the entry `durable_index` before it was asked. The reply is whether the logs
    /// conflict.
    Report {
        peer: u64,
        durable_index: u64,
        response: Box<CompareLogsResponse>,
        reply: oneshot::Sender<bool>,
    },
    /// The leader has committed a minimum vote position for this member.
    MinVotePosition(LogPosition),
    /// Requests that the known rivals are written to the store. The reply comes once that was tried.
    StoreRivals(oneshot::Sender<()>),
}

/// A store that another member has sent, and that is complete on disk.
pub(crate) struct StoreOffer {
    /// The leader's message, unless this member has asked for the store.
    pub(crate) message: Option<ReplicaMessage>,
    pub(crate) position: LogPosition,
    pub(crate) membership: Membership,
    pub(crate) store: ReceivedStore,
}
