use stentor_proto::{EtcdError, bug};

use crate::engine::EngineError;
use crate::{ChangeId, RecordError};

/// Errors of a store.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request can't be served in the current state. Nothing was changed. The text is defined by the protocol.
    #[error(transparent)]
    Refused(#[from] EtcdError),
    /// The engine failed. After a failed write the store refuses all further writes; reads continue to work as far as
    /// possible.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A record that the index refers to can't be read.
    #[error("change {at} is not readable ({cause})")]
    Record {
        /// Id of the change.
        at: ChangeId,
        /// Description of the problem.
        cause: String,
    },
    /// A record outside of history is corrupt or contradicts history.
    #[error("the store's records contradict each other ({detail})")]
    Inconsistent {
        /// Description of the problem.
        detail: String,
    },
    /// The data is intact, but a newer version has written it.
    #[error("the data is from a newer version ({detail}): keep it as it is, and run that version")]
    TooNew {
        /// Description of the unsupported feature.
        detail: String,
    },
    /// The program has a bug. Nothing was changed. Retries can fail in the same way.
    #[error("internal error, please report it: {detail}")]
    Bug {
        /// The violated invariant.
        detail: String,
    },
}

impl Error {
    /// Returns true if stored data is damaged, so that neither a retry nor a restart helps. The texts of these
    /// errors give no advice, since only the application knows whether there are other copies of the data.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Error::Engine(EngineError::Corrupt(_))
                | Error::Record { .. }
                | Error::Inconsistent { .. }
        )
    }

    pub(crate) fn missing(at: ChangeId) -> Error {
        Error::Record {
            at,
            cause: "it is missing".to_owned(),
        }
    }

    pub(crate) fn unreadable(at: ChangeId, cause: RecordError) -> Error {
        Error::Record {
            at,
            cause: cause.to_string(),
        }
    }

    /// Reports a violated invariant with [`bug!`](stentor_proto::bug). Returns the error that ends the operation.
    ///
    /// # Panics
    /// In debug builds.
    #[cold]
    #[track_caller]
    pub fn bug(detail: impl Into<String>) -> Error {
        let detail = detail.into();
        bug!("{detail}");
        Error::Bug { detail }
    }

    /// Creates the error for records that are corrupt or contradict each other.
    pub fn inconsistent(detail: impl Into<String>) -> Error {
        Error::Inconsistent {
            detail: detail.into(),
        }
    }
}
