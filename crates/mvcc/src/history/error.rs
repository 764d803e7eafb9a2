use stentor_proto::Revision;

use super::Stamp;
use crate::engine::EngineError;

/// Errors of reading history.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// That part of history is no longer kept.
    #[error("history starts at revision {}: choose a later moment", oldest.revision)]
    TooOld {
        /// The oldest revision that can be read.
        oldest: Stamp,
    },
    /// The store has not reached the revision.
    #[error("the newest revision is {newest}: choose an earlier one")]
    Future {
        /// The newest revision.
        newest: Revision,
    },
    /// The store has skipped the revision. A client may have seen it before writes were lost.
    #[error(
        "revision {revision} was skipped with others around it, after a reboot or a restore: choose the revision of a change"
    )]
    Skipped {
        /// The revision that was asked for.
        revision: Revision,
    },
    /// The store or the archive can't be read.
    #[error(transparent)]
    Store(#[from] crate::Error),
}

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Error {
        Error::Store(error.into())
    }
}
