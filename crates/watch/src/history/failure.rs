//! Reasons why events can't be read.

use stentor_mvcc::Error;
use stentor_proto::{EtcdError, Revision};

use crate::engine::HistoryView;
use crate::integrity::InternalError;

/// Reason for a failed read.
#[derive(Clone, Debug)]
pub(crate) enum ReadFailure {
    /// The event was compacted, or expired from the archive. The stream decides again how to serve the watcher.
    Compacted,
    /// The disk or the system has failed, but the data may be intact.
    Unavailable,
    /// An invariant is violated. The stream ends, so that its client resumes.
    Internal,
    /// Reading failed permanently, with this message.
    Failed(String),
}

impl From<Error> for ReadFailure {
    fn from(error: Error) -> ReadFailure {
        if matches!(error, Error::Refused(EtcdError::Compacted)) {
            return ReadFailure::Compacted;
        }
        if matches!(error, Error::Bug { .. }) {
            return ReadFailure::Internal;
        }
        if matches!(error, Error::Engine(_)) && !error.is_damage() {
            tracing::warn!(%error, "can't read history for a watcher: ending its stream, so that it resumes");
            return ReadFailure::Unavailable;
        }
        ReadFailure::Failed(error.to_string())
    }
}

impl From<InternalError> for ReadFailure {
    fn from(_: InternalError) -> ReadFailure {
        ReadFailure::Internal
    }
}

/// Checks that history still contains the revision `from`.
///
/// # Errors
/// Fails if `from` was compacted.
pub(crate) fn ensure_not_compacted(
    history: &dyn HistoryView,
    from: Revision,
) -> Result<(), ReadFailure> {
    if Some(from) < history.compacted() {
        return Err(ReadFailure::Compacted);
    }
    Ok(())
}
