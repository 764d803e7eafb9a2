//! Reasons why a server can't start or continue.

use std::sync::Arc;
use std::{fmt, io};

use stentor_mvcc::engine::EngineError;
use stentor_node::journal::JournalError;
use stentor_node::{Damage, Halt, InitialCheckError, JoinError, StartError};
use stentor_relay::CopyError;

use super::tls::TlsError;
use crate::config::ConfigError;
#[cfg(feature = "rocksdb")]
use crate::data_dir::DataDirError;
#[cfg(feature = "rocksdb")]
use crate::migration::MigrationError;
use crate::os::fd_limit;

/// Reason why a [`Server`](crate::Server) could not start or has stopped. The message says what to do, in terms of the
/// flags of the program `stentor`.
#[derive(Clone, thiserror::Error)]
#[error(transparent)]
pub struct Error(pub(crate) Arc<ServerFailure>);

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting or a certificate is invalid, or needs a feature of this crate that is disabled. This includes a data
    /// directory of etcd or of `stentor-watch`, and a database that refuses the member.
    Settings,
    /// Another server uses an address or the data directory.
    InUse,
    /// The cluster doesn't admit this member with its settings, or none of its members responds.
    Join,
    /// The member was removed from its cluster.
    Removed,
    /// The data is damaged, and the cluster can't replace it, or the journal has lost data. Starting again doesn't
    /// help. Don't delete the directory.
    Damaged,
    /// Anything else, such as a failed disk or an internal error. Starting again may help.
    Other,
}

impl Error {
    /// Returns the kind of this error.
    pub fn kind(&self) -> ErrorKind {
        match &*self.0 {
            failure if failure.is_damage() || failure.is_loss() => ErrorKind::Damaged,
            ServerFailure::Unrepaired { .. }
            | ServerFailure::Check(InitialCheckError::Differs { .. }) => ErrorKind::Damaged,
            ServerFailure::Config(_)
            | ServerFailure::Tls(_)
            | ServerFailure::Source(_)
            | ServerFailure::AuthenticationOff
            | ServerFailure::IsCopy => ErrorKind::Settings,
            ServerFailure::Io(error) if error.kind() == io::ErrorKind::AddrInUse => {
                ErrorKind::InUse
            }
            #[cfg(feature = "rocksdb")]
            ServerFailure::DataDir(DataDirError::InUse { .. }) => ErrorKind::InUse,
            #[cfg(feature = "rocksdb")]
            ServerFailure::DataDir(
                DataDirError::OfStore { .. }
                | DataDirError::OfEtcd { .. }
                | DataDirError::Sealed { .. }
                | DataDirError::Superseded { .. }
                | DataDirError::OfJournal { .. }
                | DataDirError::OfRaft { .. }
                | DataDirError::OfRelay { .. }
                | DataDirError::RestoreIntoJournal { .. },
            ) => ErrorKind::Settings,
            failure if matches!(failure.of_journal(), Some(JournalError::Database(_))) => {
                ErrorKind::Settings
            }
            ServerFailure::Join(_) => ErrorKind::Join,
            ServerFailure::Removed => ErrorKind::Removed,
            _ => ErrorKind::Other,
        }
    }
}

impl From<ServerFailure> for Error {
    fn from(failure: ServerFailure) -> Error {
        Error(Arc::new(failure))
    }
}

/// Shows the message, since this is what `main` and `unwrap` print.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.kind())
    }
}

/// The cause of an [`Error`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerFailure {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An address can't be bound, or a file or a thread can't be created.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[cfg(feature = "rocksdb")]
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[cfg(feature = "rocksdb")]
    #[error(transparent)]
    Migration(#[from] MigrationError),
    /// A disk in memory can't be opened.
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Member(#[from] StartError),
    #[error(transparent)]
    Check(#[from] InitialCheckError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Descriptors(#[from] fd_limit::TooFew),
    #[error("can't connect to --source: {0:#}")]
    Source(stentor_client::Error),
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// A root password is configured, but can't be applied.
    #[error(
        "--initial-root-password-file is set, but authentication is off, and the password is only applied to a store \
         without keys or accounts. To turn authentication on, run `stentorctl user add root` and `stentorctl auth \
         enable` at a member that runs without that setting, and then start this member again. To serve without a \
         login, remove the setting. See `Requiring a login` in docs/guides/authentication.md"
    )]
    AuthenticationOff,
    /// The store is the copy of another cluster.
    #[error(
        "the data directory contains a copy of another cluster, which only `stentor relay` can use"
    )]
    IsCopy,
    #[error("writes have failed permanently, so the server must be restarted: {0}")]
    Failed(Halt),
    /// The running member has found a violated invariant.
    #[error(
        "the member has stopped, because going on could lose or reorder writes: save its log, and start it again ({0})"
    )]
    Internal(Halt),
    /// The journal doesn't match the entries that the running member has applied.
    #[error(transparent)]
    Journal(JournalError),
    /// The running member has found damage.
    #[error(transparent)]
    Damaged(Halt),
    /// The data is damaged, and the operator must decide how to go on.
    #[error("{damage}; {help}")]
    Unrepaired { damage: String, help: String },
    #[error(
        "this member was removed from its cluster: add it as a new member, with an empty data directory"
    )]
    Removed,
    /// A task panicked. This only occurs in embedded servers, since the binary's panic hook aborts the process.
    #[error("a task of the server has panicked: please report it, and start the server again")]
    Panicked,
}

/// Not `#[from]`, which would repeat the message as the source.
impl From<stentor_client::Error> for ServerFailure {
    fn from(error: stentor_client::Error) -> ServerFailure {
        ServerFailure::Source(error)
    }
}

impl From<Halt> for ServerFailure {
    fn from(halt: Halt) -> ServerFailure {
        match halt {
            Halt::Journal(error) => ServerFailure::Journal(error),
            halt if halt.is_damage() => ServerFailure::Damaged(halt),
            halt if halt.is_internal() => ServerFailure::Internal(halt),
            // `Failed` would advise a restart, which doesn't help here.
            halt if halt.is_too_new() => ServerFailure::Member(StartError::Halted(halt)),
            halt => ServerFailure::Failed(halt),
        }
    }
}

impl ServerFailure {
    /// Returns true if stored data is damaged, and no repair was tried yet.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            #[cfg(feature = "rocksdb")]
            ServerFailure::DataDir(error) => error.is_damage(),
            ServerFailure::Check(InitialCheckError::Store(error)) => error.is_damage(),
            ServerFailure::Member(StartError::Damaged(_))
            | ServerFailure::Join(JoinError::Damaged(_)) => true,
            ServerFailure::Damaged(_) => true,
            _ => false,
        }
    }

    /// Returns true if the store or the log needs a newer release.
    pub(super) fn is_too_new(&self) -> bool {
        match self {
            #[cfg(feature = "rocksdb")]
            ServerFailure::DataDir(
                DataDirError::TooNew { .. }
                | DataDirError::Store(stentor_mvcc::Error::TooNew { .. }),
            ) => true,
            ServerFailure::Member(StartError::Store(error)) => {
                matches!(error, stentor_mvcc::Error::TooNew { .. })
            }
            ServerFailure::Member(StartError::Halted(halt)) => halt.is_too_new(),
            _ => false,
        }
    }

    /// Returns the damage that the node reported. `None` for other failures, including a damaged directory layout.
    pub(super) fn finding(&self) -> Option<Damage> {
        match self {
            ServerFailure::Member(StartError::Damaged(damage))
            | ServerFailure::Join(JoinError::Damaged(damage)) => Some(damage.clone()),
            ServerFailure::Damaged(halt) => halt.damage(),
            _ => None,
        }
    }

    /// Returns true if reading the disk again may make this damage disappear, because the disk failed only briefly.
    /// Damage found by comparing with other members is permanent, and a start without those members would overlook it.
    pub(super) fn may_be_transient(&self) -> bool {
        !matches!(
            self.finding(),
            Some(Damage::Empty | Damage::Diverged { .. } | Damage::Conflict { .. })
        )
    }

    /// Returns true if this damage gives no reason to distrust the log.
    pub(super) fn leaves_log_intact(&self) -> bool {
        match self {
            #[cfg(feature = "rocksdb")]
            ServerFailure::DataDir(error) => error.is_of_store(),
            ServerFailure::Check(InitialCheckError::Store(_)) => true,
            _ => self.finding().as_ref().is_some_and(concerns_only_store),
        }
    }

    /// Returns the error for this damage if it can't be repaired.
    pub(crate) fn unrepaired(&self, help: impl fmt::Display) -> ServerFailure {
        ServerFailure::Unrepaired {
            damage: self.to_string(),
            help: help.to_string(),
        }
    }
}

fn concerns_only_store(damage: &Damage) -> bool {
    match damage {
        Damage::Store(_) | Damage::StoreMissing | Damage::StoreNotReplaced => true,
        // A store that ends before the log begins is outdated. If it is ahead of the log, the log is at fault.
        Damage::StoreOutsideLog { applied, start, .. } => applied.index < start.index,
        _ => false,
    }
}
