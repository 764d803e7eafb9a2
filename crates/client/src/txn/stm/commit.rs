use crate::txn::stm::sets::{Sets, pairs_by_key};
use crate::txn::{CompletedTxn, get};
use crate::{Client, Error, ErrorKind, Result, Revision};

/// Outcome of a run.
pub(super) enum CommitResult {
    /// Committed, at this revision.
    Done(Revision),
    /// The commit failed because another client changed the data. The next run starts with the values known from this
    /// one.
    Conflict(Sets),
}

/// Applies all writes atomically, if the keys that were read have not changed.
pub(super) async fn commit(client: &Client, sets: Sets) -> Result<CommitResult> {
    if sets.writes.is_empty() {
        return Ok(CommitResult::Done(sets.first.unwrap_or(Revision::ZERO)));
    }
    let keys = sets.keys();
    let txn = client
        .txn()
        .when_all(sets.conditions())
        .then_all(sets.steps())
        .or_else_all(keys.iter().map(get));
    let sent = if sets.at_most_once() {
        txn.send_guarded().await
    } else {
        txn.send_once().await
    };
    let CompletedTxn {
        outcome,
        maybe_applied_before,
        endpoint,
    } = sent?;
    if outcome.succeeded {
        return Ok(CommitResult::Done(outcome.revision));
    }
    let now = pairs_by_key(keys, outcome.results)?;
    if maybe_applied_before && !sets.is_certainly_not_applied(&now) {
        let text = "the keys that were read were changed, by a commit without a response or by another client";
        return Err(Error::with(ErrorKind::Ambiguous, text).at(&endpoint));
    }
    Ok(CommitResult::Conflict(Sets::after_conflict(
        now,
        outcome.revision,
    )))
}
