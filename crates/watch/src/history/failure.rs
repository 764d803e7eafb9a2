//! Reasons why events can't be read.

use stentor_mvcc::Error;
use stentor_proto::Revision;

use crate::HistoryView;
use crate::integrity::InternalError;

/// Reason for a failed read.
#[derive(Clone, Debug)]
pub(crate) enum ReadFailure {
    /// Compaction at this revision has removed the event.
    Compacted(Revision),
    /// Reading failed, with this message.
    Failed(String),
}

impl From<Error> for ReadFailure {
    fn from(error: Error) -> ReadFailure {
        ReadFailure::Failed(error.to_string())
    }
}

impl From<InternalError> for ReadFailure {
    fn from(_: InternalError) -> ReadFailure {
        ReadFailure::Failed("stentor: internal error".to_owned())
    }
}

/// Checks that history still contains the revision `from`.
///
/// # Errors
/// Fails if `from` was compacted.
pub(crate) fn ensure_kept(history: &dyn HistoryView, from: Revision) -> Result<(), ReadFailure> {
    let compacted = history.compacted().filter(|&compacted| from < compacted);
    compacted.map_or(Ok(()), |compacted| Err(ReadFailure::Compacted(compacted)))
}
