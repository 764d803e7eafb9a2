use crate::txn::stm::sets::{ReadWriteSets, pairs_by_key};
use crate::txn::{CompletedTxn, get};
use crate::{Client, Conditional, Error, ErrorKind, Result, Revision};

/// Outcome of a run.
pub(super) enum CommitResult {
    /// Committed, at this revision.
    Done(Revision),
    /// Another client changed the keys. Contains their current values, with which the next run starts.
    Conflict(ReadWriteSets),
}

/// Applies all writes atomically, if the keys that were read have not changed.
pub(super) async fn commit(client: &Client, sets: ReadWriteSets) -> Result<CommitResult> {
    if sets.writes.is_empty() {
        return Ok(CommitResult::Done(
            sets.read_revision.unwrap_or(Revision::ZERO),
        ));
    }

    let keys = sets.keys();
    // The failure branch reads all keys, which saves the next run a round trip.
    let txn = client
        .txn()
        .when_all(sets.conditions())
        .then_all(sets.steps())
        .or_else_all(keys.iter().map(get));

    let sent = if sets.applies_at_most_once() {
        txn.send_guarded().await
    } else {
        txn.send_once().await
    };
    let CompletedTxn {
        outcome,
        maybe_applied_before,
        endpoint,
    } = sent?;

    let outcome = match outcome {
        Conditional::Done(outcome) => return Ok(CommitResult::Done(outcome.revision)),
        Conditional::Lost(outcome) => outcome,
    };

    let current = pairs_by_key(keys, outcome.results)?;
    if maybe_applied_before && !sets.is_certainly_not_applied(&current) {
        let text = "the keys that were read were changed, by a commit without a response or by another client";
        return Err(Error::with(ErrorKind::Ambiguous, text).at(&endpoint));
    }

    let sets = ReadWriteSets::after_conflict(current, outcome.revision);
    Ok(CommitResult::Conflict(sets))
}
