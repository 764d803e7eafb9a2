//! Evaluates log entries.

use stentor_mvcc::{Error, Responses};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_proto::{EtcdError, Revision};

use crate::auth::AccessRequest;
use crate::tables::ApplyGroup;
use crate::{
    ApplyInput, ApplyOutcome, ApplyResponse, Caller, alarm, auth, clock, epochs, freeze, journal,
    lease, lineage, member, relayed,
};

/// Evaluates one entry.
///
/// `Ok(Err(_))` means that the entry was refused and had no effect, so the group can continue. After an outer `Err`,
/// the whole group must be discarded.
///
/// Key-value pairs that only the response needs are read later, or not at all if no caller awaits the response.
pub(crate) fn evaluate(
    group: &mut ApplyGroup<'_>,
    input: &dyn ApplyInput,
) -> Result<ApplyOutcome, Error> {
    let entry = input.entry();
    let Some(op) = &entry.op else {
        // Every member ignores this entry, for example because its proposer was no longer the leader.
        return Ok(Ok(ApplyResponse::NoOp));
    };
    if let Err(refusal) = admit(group, entry, op) {
        return Ok(Err(refusal));
    }

    let responses = if input.is_awaited() {
        Responses::Awaited
    } else {
        Responses::Dropped
    };
    // Keep the timestamps of changes from going backwards: entries can overtake each other, and the clocks of their
    // proposers differ a little.
    group.begin(entry.time_unix_ms.max(group.latest_unix_ms), responses);
    if entry.records_user {
        group.set_user(&entry.user);
    }

    match run(group, op, entry.time_unix_ms) {
        Ok(response) => Ok(Ok(response)),
        Err(Error::Refused(error)) => Ok(Err(error)),
        Err(error) => Err(error),
    }
}

/// Checks that permissions, alarms, a freeze and the role of the store allow an entry's operation.
fn admit(group: &ApplyGroup<'_>, entry: &LogEntry, op: &Op) -> Result<(), EtcdError> {
    // Permissions may have changed since the entry was proposed.
    let auth = &group.extension.auth;
    if auth.is_enabled() {
        let caller = Caller::of_entry(entry);
        auth.authorize(&caller, &AccessRequest::of_op(op), group.attachments())?;
    }

    if let Some(refusal) = freeze::refuse(group, op) {
        return Err(refusal);
    }
    if let Some(refusal) = group.extension.alarms.refuse(group, op) {
        return Err(refusal);
    }
    if let Some(refusal) = relayed::refuse(group, op) {
        return Err(refusal);
    }
    Ok(())
}

fn run(group: &mut ApplyGroup<'_>, op: &Op, unix_ms: u64) -> Result<ApplyResponse, Error> {
    match op {
        Op::Put(put) => group.put(put).map(ApplyResponse::Put),
        Op::DeleteRange(delete) => group.delete_range(delete).map(ApplyResponse::DeleteRange),
        Op::Txn(txn) => group.txn(txn).map(ApplyResponse::Txn),
        Op::Compact(compact) => {
            // As in etcd, a negative revision counts as compacted.
            let revision = Revision::new(compact.revision).ok_or(EtcdError::Compacted)?;
            group.compact(revision).map(ApplyResponse::Compact)
        }
        Op::LeaseGrant(grant) => lease::grant(group, grant),
        Op::LeaseRevoke(revoke) => lease::revoke(group, revoke.id),
        Op::LeaseCheckpoint(request) => Ok(lease::checkpoint(group, &request.checkpoints)),
        Op::Alarm(request) => Ok(alarm::change(group, request)),
        Op::Freeze(change) => Ok(freeze::change(group, *change)),
        Op::Member(change) => member::change(group, change),
        Op::Auth(change) => auth::change(group, change),
        Op::Relayed(relayed) => relayed::apply(group, relayed),
        Op::ClockJump(jump) => Ok(clock::jump(group, *jump)),
        Op::JournalCursor(cursor) => Ok(journal::advance(group, *cursor)),
        Op::BeginLineage(begin) => lineage::apply(group, begin, unix_ms),
        Op::BeginEpoch(begin) => epochs::begin(group, *begin, unix_ms),
    }
}
