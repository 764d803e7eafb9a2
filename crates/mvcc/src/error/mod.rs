//! Errors of the store, of its records and of its engine.

pub(crate) mod engine;

use stentor_conventions::bug;
use stentor_conventions::invariants::Violation;
use stentor_proto::EtcdError;

use self::engine::EngineError;
use crate::ChangeId;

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
    /// The data is intact, but was written by a newer version.
    #[error("the data is from a newer version ({detail}): keep it as it is, and run that version")]
    TooNew {
        /// Description of the unsupported feature.
        detail: String,
    },
    /// The program has a bug. Nothing was changed. Retries can fail in the same way. A copy of the store in another
    /// process may not have failed, so a member that gets this error for an entry of its log must stop.
    #[error("internal error, please report it: {detail}")]
    Bug {
        /// The violated invariant.
        detail: String,
    },
    /// Like [`Error::Bug`], but the failure follows from the request and the stored data alone, so every copy of the
    /// store fails in the same way. The group can be evaluated again without this request.
    #[error("internal error, please report it: {detail}")]
    BugInRequest {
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

    /// Reports a violated invariant with [`bug!`](stentor_conventions::bug). Returns the error that ends the operation.
    ///
    /// # Panics
    /// In debug builds.
    #[cold]
    #[track_caller]
    pub fn bug(detail: impl Into<String>) -> Error {
        let detail = bug!("{}", detail.into()).detail().to_owned();
        Error::Bug { detail }
    }

    /// Creates an [`Error::BugInRequest`]. The check must not depend on anything that differs between members, such as
    /// the shape of an index, a setting, or who waits for the response: a member that alone refused a write would lose
    /// it.
    #[cold]
    pub fn bug_in_request(violation: Violation) -> Error {
        let detail = violation.detail().to_owned();
        Error::BugInRequest { detail }
    }

    /// Creates the error for records that are corrupt or contradict each other.
    pub fn inconsistent(detail: impl Into<String>) -> Error {
        Error::Inconsistent {
            detail: detail.into(),
        }
    }
}

/// Errors of decoding a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The data is truncated, or a length exceeds it.
    #[error("the record is cut short")]
    Short,
    /// The kind is unknown to this version.
    #[error("the record has the unknown kind {0}")]
    UnknownKind(u8),
    /// The pair is not a valid `KeyValue` with a key.
    #[error("the record's pair is malformed")]
    Pair,
}
