//! Errors of a replica.

use stentor_conventions::invariants::Violation;

use crate::log::{LogError, LogPosition, ReadError};

/// Error of a replica. After any error but [`ReplicaError::Stalled`] the member must be restarted.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The log can't be written.
    #[error("the log can't be written ({0}): check the disk, then restart")]
    Log(#[source] LogError),
    /// The log needs disk space or a file descriptor. Nothing is lost: run the
    /// [next write](super::Replica::next_write) later.
    #[error(transparent)]
    Stalled(LogError),
    /// An entry can't be read.
    #[error("the log can't be read: {0}")]
    Read(ReadError),
    /// The store's position is not covered by the log.
    #[error("the store has applied entry {}, but the log contains only entries {} to {}", .applied.index, .first, .last)]
    StoreOutsideLog {
        /// Position of the store.
        applied: LogPosition,
        /// Index of the first entry in the log.
        first: u64,
        /// Index of the last entry in the log.
        last: u64,
    },
    /// The persisted term or commit index is impossible. The library would panic.
    #[error(
        "the log contradicts itself: it has term {term} and commit index {commit}, but its last entry is {last}"
    )]
    InvalidHardState {
        /// Newest persisted term.
        term: u64,
        /// Persisted commit index.
        commit: u64,
        /// Index of the last entry in the log.
        last: u64,
    },
    /// The Raft library returned an error, which means a bug in this program.
    #[error("the Raft library has failed: {0}")]
    Library(String),
    /// An invariant is violated. What it guards was neither sent nor written.
    #[error(transparent)]
    Internal(#[from] Violation),
    /// A committed entry contains an invalid membership change.
    #[error("entry {index} of the log contains an unreadable membership change: {cause}")]
    Change {
        /// Index of the entry.
        index: u64,
        /// Description of the problem.
        cause: String,
    },
}

impl From<LogError> for ReplicaError {
    fn from(error: LogError) -> ReplicaError {
        match error {
            LogError::Exhausted(_) => ReplicaError::Stalled(error),
            LogError::Internal(violation) => ReplicaError::Internal(violation),
            _ => ReplicaError::Log(error),
        }
    }
}

/// Reason for refusing a proposal. A refused proposal is never committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposalRefusal {
    /// There is no leader, or it is transferring leadership or being removed, or this member's log is stalled.
    #[error("there is no leader")]
    NoLeader,
    /// Too many uncommitted entries are waiting (backpressure).
    #[error("too many entries are waiting to be committed")]
    Overloaded,
}
