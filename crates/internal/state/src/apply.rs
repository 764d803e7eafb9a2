//! Evaluates log entries.

use stentor_mvcc::{Error, Responses};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};

use crate::auth::{Caller, Request};
use crate::tables::Group;
use crate::{Answer, Input, Outcome};

/// Evaluates one entry. Refusing an entry is a valid outcome: the entry then has no effect. After an error, the whole
/// group must be discarded.
///
/// Key-value pairs that only the answer needs are read later, or not at all if no caller awaits the answer.
pub(crate) fn evaluate(group: &mut Group<'_>, input: &dyn Input) -> Result<Outcome, Error> {
    let entry: &LogEntry = input.entry();
    let is_awaited = input.is_awaited();
    let Some(op) = &entry.op else {
        // Every member ignores this entry, for example because its proposer was no longer the leader.
        return Ok(Ok(Answer::Nothing));
    };
    // Permissions may have changed since the entry was proposed.
    let auth = &group.extension.auth;
    if auth.is_enabled()
        && let Err(refusal) = auth.authorize(&Caller::of_entry(entry), &Request::of_op(op), group.attachments())
    {
        return Ok(Err(refusal));
    }
    if let Some(refusal) = group.extension.alarms.refuse(group, op) {
        return Ok(Err(refusal));
    }
    if let Some(refusal) = crate::relayed::refuse(group, op) {
        return Ok(Err(refusal));
    }
    // Entries can overtake each other, and the clocks of their proposers differ a little.
    let responses = if is_awaited { Responses::Awaited } else { Responses::Dropped };
    group.begin(entry.time_unix_ms.max(group.latest_unix_ms), responses);
    if entry.records_user {
        group.set_user(&entry.user);
    }
    match run(group, op) {
        Ok(answer) => Ok(Ok(answer)),
        Err(Error::Refused(error)) => Ok(Err(error)),
        Err(error) => Err(error),
    }
}

fn run(group: &mut Group<'_>, op: &Op) -> Result<Answer, Error> {
    match op {
        Op::Put(put) => group.put(put).map(Answer::Put),
        Op::DeleteRange(delete) => group.delete_range(delete).map(Answer::DeleteRange),
        Op::Txn(txn) => group.txn(txn).map(Answer::Txn),
        Op::Compact(compact) => group.compact(compact.revision).map(Answer::Compact),
        Op::LeaseGrant(grant) => crate::lease::grant(group, grant),
        Op::LeaseRevoke(revoke) => crate::lease::revoke(group, revoke.id),
        Op::LeaseCheckpoint(request) => Ok(crate::lease::checkpoint(group, &request.checkpoints)),
        Op::Alarm(request) => Ok(crate::alarm::change(group, request)),
        Op::Member(change) => crate::member::change(group, change),
        Op::Auth(change) => crate::auth::change(group, change),
        Op::Relayed(relayed) => crate::relayed::apply(group, relayed),
        Op::ClockJump(jump) => Ok(crate::clock::jump(group, *jump)),
        Op::JournalCursor(cursor) => Ok(crate::journal::advance(group, *cursor)),
        Op::Promotion(step) => crate::promotion::apply(group, step),
        Op::BeginLineage(begin) => crate::lineage::apply(group, begin),
    }
}
