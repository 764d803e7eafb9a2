//! Checks the log entries that other members send. Members apply what is in the log, so an entry that can't be read
//! would stop each of them, again at every start.

use stentor_mvcc::check;
use stentor_proto::EtcdError;
use stentor_proto::log_entry::{self, LogEntryError};
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::storagepb::member_change::Change;
use stentor_raft::{Payload, ReplicaError, ReplicaMessage};

use crate::propose::membership_change_of;

/// Reason for rejecting the entries of a message.
#[derive(Debug, thiserror::Error)]
pub(super) enum EntryError {
    #[error(transparent)]
    Unreadable(#[from] LogEntryError),
    #[error(transparent)]
    Change(#[from] ReplicaError),
    /// The entry would give the log and the store different members.
    #[error("an entry makes different membership changes in the log and in the store")]
    Mismatch,
    /// The entry contains an invalid request. Correct members check requests before they propose them.
    #[error("invalid proposal: {0}")]
    Refused(#[from] EtcdError),
}

/// Checks that this member can apply all entries of a message.
pub(super) fn check_entries(message: &ReplicaMessage) -> Result<(), EntryError> {
    for payload in message.payloads() {
        let (change, data) = match payload? {
            Payload::NoOp => continue,
            Payload::Entry(data) => (None, data),
            Payload::Change(change, data) => (Some(change), data),
        };
        let (_, body) = log_entry::split(data)?;
        let entry = log_entry::decode(body)?;

        if membership_change_of(&entry) != change || entry.op.as_ref().is_some_and(is_journal_only)
        {
            return Err(EntryError::Mismatch);
        }
        if message.is_proposal()
            && let Some(op) = &entry.op
        {
            check_request(op)?;
        }
    }
    Ok(())
}

/// Returns whether only members on a journal use an operation.
fn is_journal_only(op: &Op) -> bool {
    match op {
        Op::Member(member) => matches!(member.change, Some(Change::Arrive(_) | Change::Depart(_))),
        op => matches!(op, Op::JournalCursor(_)),
    }
}

/// Applies the checks for client requests, except for the number of operations in a transaction, which each member
/// configures separately.
fn check_request(op: &Op) -> Result<(), EtcdError> {
    match op {
        Op::Put(put) => check::put(put),
        Op::DeleteRange(delete) => check::delete_range(delete),
        Op::Txn(txn) => check::txn(txn, usize::MAX),
        // Only a member without others proposes this.
        Op::BeginLineage(begin) if begin.is_fork => Err(EtcdError::PermissionDenied),
        // Only a leader proposes this.
        Op::BeginEpoch(_) => Err(EtcdError::PermissionDenied),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use stentor_proto::etcdserverpb::PutRequest;
    use stentor_proto::log_entry::ProposalId;
    use stentor_proto::peerpb::{RaftChange, RaftEntry, RaftMessage};
    use stentor_proto::storagepb::{LogEntry, MemberChange};

    use super::*;

    fn encoded(op: Op) -> Bytes {
        log_entry::encode(
            ProposalId {
                member_id: 1,
                number: 2,
            },
            &LogEntry {
                op: Some(op),
                ..LogEntry::default()
            },
        )
    }

    fn check(data: Bytes, change: Option<RaftChange>) -> Result<(), EntryError> {
        const PROPOSE: u32 = 2;
        let entries = vec![RaftEntry {
            data,
            change,
            ..RaftEntry::default()
        }];
        check_entries(
            &ReplicaMessage::from_wire(RaftMessage {
                kind: PROPOSE,
                entries,
                ..RaftMessage::default()
            })
            .unwrap(),
        )
    }

    #[test]
    fn proposals_that_would_halt_every_member_are_rejected() {
        let put = |key: &'static str| {
            encoded(Op::Put(PutRequest {
                key: key.into(),
                ..PutRequest::default()
            }))
        };
        assert!(check(put("k"), None).is_ok());
        assert!(matches!(
            check(put(""), None),
            Err(EntryError::Refused(EtcdError::EmptyKey))
        ));
        let cut = put("k").slice(..20);
        assert!(matches!(
            check(cut, None),
            Err(EntryError::Unreadable(LogEntryError::Malformed(_)))
        ));
        assert!(matches!(
            check("\u{9}".into(), None),
            Err(EntryError::Unreadable(LogEntryError::TooNew(9)))
        ));
    }

    #[test]
    fn log_and_store_apply_the_same_membership_change() {
        let remove = |id| {
            encoded(Op::Member(MemberChange {
                change: Some(Change::Remove(id)),
                ..Default::default()
            }))
        };
        let change = |member_id| Some(RaftChange { kind: 2, member_id });
        assert!(check(remove(7), change(7)).is_ok());
        for (data, change) in [
            (remove(7), change(8)),
            (remove(7), None),
            (encoded(Op::Put(put())), change(7)),
        ] {
            assert!(matches!(check(data, change), Err(EntryError::Mismatch)));
        }
    }

    fn put() -> PutRequest {
        PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        }
    }
}
