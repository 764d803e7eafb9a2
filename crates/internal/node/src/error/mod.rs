//! Reasons why a member can't start, why it halts, and why a write fails.

mod damage;
mod journal;
#[cfg(feature = "jwt")]
mod jwt;
mod start;

use std::sync::Arc;

use stentor_conventions::bug;
use stentor_conventions::invariants::Violation;
use stentor_mvcc::Error;
use stentor_mvcc::engine::EngineError;
use stentor_proto::EtcdError;
use stentor_proto::log_entry::LogEntryError;
use stentor_raft::ReplicaError;
use stentor_raft::log::{LogError, ReadError};
use stentor_state::{ApplyResponse, OverLimit};

pub use self::damage::Damage;
pub use self::journal::JournalError;
#[cfg(feature = "jwt")]
pub use self::jwt::JwtError;
pub use self::start::StartError;

/// Without signed tokens, there are no keys that can be wrong.
#[cfg(not(feature = "jwt"))]
pub type KeyError = std::convert::Infallible;
/// Reason why the keys for signed tokens can't be used.
#[cfg(feature = "jwt")]
pub type KeyError = JwtError;

/// Reason why a member can't write or apply entries. Unless it is [transient](Halt::is_transient), the member must be
/// restarted. Writes that were in progress may be applied after the restart.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Halt {
    /// The store can't continue.
    #[error(transparent)]
    Store(#[from] Error),
    /// The log can't continue.
    #[error(transparent)]
    Log(#[from] Arc<ReplicaError>),
    /// The journal can't continue.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The log has an entry that this version can't read.
    #[error(transparent)]
    Entry(#[from] LogEntryError),
    /// The data of the member is damaged.
    #[error(transparent)]
    Damaged(Damage),
    /// An invariant of the member is violated. It stops, since going on could lose or reorder writes.
    #[error(transparent)]
    Internal(#[from] Violation),
}

impl Halt {
    /// Returns true for a lack of disk space or file descriptors: a retry may succeed without a restart. If the store
    /// can't recover, the retry fails with another error.
    pub fn is_transient(&self) -> bool {
        match self {
            Halt::Store(Error::Engine(EngineError::Full(_) | EngineError::TooManyFiles(_))) => true,
            Halt::Log(error) => matches!(**error, ReplicaError::Stalled(_)),
            _ => false,
        }
    }

    /// Returns true if stored data is damaged, so that a restart does not help either.
    pub fn is_damage(&self) -> bool {
        self.damage().is_some()
    }

    /// Returns true if the member has found a violated invariant, so that nothing in its memory can be trusted.
    pub fn is_internal(&self) -> bool {
        match self {
            Halt::Internal(_) | Halt::Store(Error::Bug { .. }) => true,
            Halt::Log(error) => matches!(**error, ReplicaError::Internal(_)),
            _ => false,
        }
    }

    /// Returns true if the data is intact, but needs a newer release.
    pub fn is_too_new(&self) -> bool {
        matches!(
            self,
            Halt::Store(Error::TooNew { .. })
                | Halt::Entry(LogEntryError::TooNew(_) | LogEntryError::UnknownKind)
        )
    }

    /// Returns the damage that has caused this failure, if any.
    pub fn damage(&self) -> Option<Damage> {
        match self {
            Halt::Store(error) if error.is_damage() => Some(Damage::Store(error.clone())),
            Halt::Log(error) => match **error {
                ReplicaError::Read(ReadError::Corrupt { .. })
                | ReplicaError::Log(LogError::Corrupt { .. })
                | ReplicaError::StoreOutsideLog { .. }
                | ReplicaError::InvalidHardState { .. } => Some(Damage::Log(error.clone())),
                _ => None,
            },
            Halt::Damaged(damage) => Some(damage.clone()),
            Halt::Store(_) | Halt::Journal(_) | Halt::Entry(_) | Halt::Internal(_) => None,
        }
    }
}

/// Reason why a write or a linearizable read failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// Error of the protocol: the write was refused, there were too many requests, it timed out, or the member is
    /// stopping.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// The member can't write. After a permanent failure, only a restart shows whether the write was stored.
    #[error(transparent)]
    Halted(#[from] Halt),
    /// Some members wouldn't understand the write.
    #[error(
        "stentor: this request needs cluster version {needed}, but the cluster has version {cluster}: upgrade or \
         remove its older members"
    )]
    NeedsVersion {
        /// Version that introduced this kind of write.
        needed: u32,
        /// Version of the cluster.
        cluster: u32,
    },
    /// The write would exceed a limit of users, roles or alarms.
    #[error(transparent)]
    OverLimit(#[from] OverLimit),
    /// The membership can't be changed by a request.
    #[error(
        "stentor: the members of a cluster on a journal are those that run: start or stop one instead"
    )]
    MembersComeAndGo,
    /// An invariant that concerns only this call is violated. A write may have been applied.
    #[error("internal error: see the log of this member, and report it")]
    Internal(#[from] Violation),
}

impl ProposeError {
    /// Reports a response that does not belong to its operation.
    pub fn unexpected(response: &ApplyResponse) -> ProposeError {
        bug!("unexpected response to a proposal: {response:?}").into()
    }
}
