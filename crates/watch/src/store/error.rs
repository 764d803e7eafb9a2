use std::path::PathBuf;

use stentor_mvcc::Store;
use stentor_proto::kv::InvalidKeys;
use stentor_proto::{EtcdError, Revision};

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Error of a store or a watch.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The history that is needed was compacted. A watch that ends with this error has missed changes: start again with
    /// [`list_then_watch`](crate::WatchableStore::list_then_watch).
    #[error("history before revision {compact_revision} has been compacted")]
    #[non_exhaustive]
    Compacted {
        /// The oldest revision that can be read or watched.
        compact_revision: Revision,
    },
    /// The store has not reached the revision. If it was saved earlier, the store was replaced since.
    #[error("the store has only reached revision {current}")]
    #[non_exhaustive]
    FutureRevision {
        /// The newest revision.
        current: Revision,
    },
    /// The request is invalid. Nothing was changed.
    #[error("invalid argument: {0}")]
    InvalidArgument(&'static str),
    /// A watch had no event in time. It can be used again.
    #[error("no event arrived in time")]
    DeadlineExceeded,
    /// The last clone of the store was dropped, so the watch has ended.
    #[error("the store is closed")]
    Closed,
    /// The directory is open, in this or another process.
    #[error("{} is in use: clone the store that is open, or stop the other process", .0.display())]
    InUse(PathBuf),
    /// The directory belongs to a server of Stentor or etcd. Nothing was changed.
    #[error("{} has the data of a server: connect to that with stentor-client, or choose another directory", .0.display())]
    OfServer(PathBuf),
    /// The directory has other files, and no store. Nothing was changed.
    #[error("{} is not empty, and has no store: choose a new directory", .0.display())]
    NotEmpty(PathBuf),
    /// The directory can't be read or created, or a thread can't be started.
    #[error("can't {doing}")]
    #[non_exhaustive]
    Io {
        /// The operation that failed.
        doing: String,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// The disk has failed or is full, or data is damaged. A write that fails like this may have been applied, and all
    /// further writes are refused until the store is opened again.
    #[error(transparent)]
    Storage(Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    pub(crate) fn storage(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        Error::Storage(error.into())
    }

    /// Converts an error of an operation on this store.
    pub(crate) fn of(store: &Store, error: impl Into<stentor_mvcc::Error>) -> Error {
        use stentor_mvcc::Error::Refused;
        match error.into() {
            Refused(EtcdError::Compacted) => Error::Compacted {
                compact_revision: store.view().compacted().unwrap_or_default(),
            },
            Refused(EtcdError::FutureRev) => Error::FutureRevision {
                current: store.view().revision(),
            },
            Refused(EtcdError::EmptyKey) => Error::InvalidArgument("the key is empty"),
            Refused(EtcdError::DuplicateKey) => {
                Error::InvalidArgument("the transaction writes a key twice")
            }
            Refused(EtcdError::TooManyOps) => {
                Error::InvalidArgument("the transaction has too many operations")
            }
            Refused(EtcdError::KeyNotFound) => {
                Error::InvalidArgument("a put keeps the value or lease of a missing key")
            }
            other => Error::storage(other),
        }
    }
}

#[doc(hidden)]
impl From<InvalidKeys> for Error {
    fn from(error: InvalidKeys) -> Error {
        Error::InvalidArgument(match error {
            InvalidKeys::Inverted(_) => "the range ends before it begins",
            InvalidKeys::Other(text) => text,
        })
    }
}
