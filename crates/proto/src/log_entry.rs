//! Binary format of a replicated log entry.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | version of the format |
//! | 8 | id of the proposing member, big endian |
//! | 8 | number of the proposal on that member, big endian |
//! | rest | [`LogEntry`] |
//!
//! A member that doesn't understand an entry must stop: the others apply it, so skipping it would make the members
//! diverge. [`decode`] therefore rejects unknown operations. [`introduced_in`] keeps new operations out of the log
//! until all members know them.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use crate::storagepb::log_entry::Op;
use crate::storagepb::{LogEntry, auth_change, member_change};

/// Version of the format.
const VERSION: u8 = 1;

/// Size of version, member and number in bytes.
const HEAD: usize = 1 + 8 + 8;

/// Identifies a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ProposalId {
    /// The member that received the client's request.
    pub member_id: u64,
    /// Unique per member, also across restarts.
    pub number: u64,
}

/// Errors of decoding a log entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogEntryError {
    /// The entry was written by a newer version.
    #[error(
        "the log has an entry of version {0}, but this program supports only version {VERSION}: run a newer version"
    )]
    TooNew(u8),
    /// The entry has an operation from a newer version.
    #[error(
        "the log has an entry of a type that this version doesn't support: run a newer version"
    )]
    UnknownKind,
    /// The entry is truncated or corrupt.
    #[error("the log has an entry that can't be read ({0})")]
    Malformed(String),
}

/// Encodes an entry.
pub fn encode(id: ProposalId, entry: &LogEntry) -> Bytes {
    let mut bytes = BytesMut::with_capacity(HEAD + entry.encoded_len());
    bytes.put_u8(VERSION);
    bytes.put_u64(id.member_id);
    bytes.put_u64(id.number);
    entry.encode_raw(&mut bytes);
    bytes.freeze()
}

/// Splits the proposal id from an encoded entry. Pass the rest to [`decode`].
///
/// # Errors
/// [`LogEntryError`]. The member must stop, since others may be able to read the entry.
pub fn split(mut bytes: Bytes) -> Result<(ProposalId, Bytes), LogEntryError> {
    match bytes.try_get_u8() {
        Ok(VERSION) => {}
        Ok(version) if version > VERSION => return Err(LogEntryError::TooNew(version)),
        _ => return Err(LogEntryError::Malformed("no version".to_owned())),
    }

    match (bytes.try_get_u64(), bytes.try_get_u64()) {
        (Ok(member_id), Ok(number)) => Ok((ProposalId { member_id, number }, bytes)),
        _ => Err(LogEntryError::Malformed("no proposer".to_owned())),
    }
}

/// Decodes the rest of an entry, as returned by [`split`].
///
/// # Errors
/// [`LogEntryError::Malformed`], [`LogEntryError::UnknownKind`].
pub fn decode(rest: Bytes) -> Result<LogEntry, LogEntryError> {
    let entry = LogEntry::decode(rest).map_err(|e| LogEntryError::Malformed(e.to_string()))?;
    match &entry.op {
        Some(op) if introduced_in(op).is_some() => Ok(entry),
        _ => Err(LogEntryError::UnknownKind),
    }
}

/// Returns the cluster version that an operation needs, or `None` if this program doesn't know the operation.
///
/// A new kind of operation, or a new field that changes the effect of one, needs the next version: older members would
/// stop at the former, and overlook the latter.
pub fn introduced_in(op: &Op) -> Option<u32> {
    use auth_change::Change as Auth;
    use member_change::Change as Member;

    // No wildcards, so that a new kind doesn't compile until it has a version.
    Some(match op {
        Op::BeginEpoch(_) => 2,
        Op::Relayed(relayed) if relayed.epochs.is_some() => 2,
        Op::Put(_)
        | Op::DeleteRange(_)
        | Op::Txn(_)
        | Op::Compact(_)
        | Op::LeaseGrant(_)
        | Op::LeaseRevoke(_)
        | Op::LeaseCheckpoint(_)
        | Op::Alarm(_)
        | Op::Freeze(_)
        | Op::Relayed(_)
        | Op::ClockJump(_)
        | Op::JournalCursor(_)
        | Op::BeginLineage(_) => 1,
        Op::Member(member) => match member.change.as_ref()? {
            Member::Add(_)
            | Member::Remove(_)
            | Member::Promote(_)
            | Member::UpdatePeerUrls(_)
            | Member::Publish(_)
            | Member::Arrive(_)
            | Member::Depart(_) => 1,
        },
        Op::Auth(auth) => match auth.change.as_ref()? {
            Auth::Enable(_)
            | Auth::Disable(_)
            | Auth::UserAdd(_)
            | Auth::UserDelete(_)
            | Auth::UserChangePassword(_)
            | Auth::UserGrantRole(_)
            | Auth::UserRevokeRole(_)
            | Auth::RoleAdd(_)
            | Auth::RoleDelete(_)
            | Auth::RoleGrantPermission(_)
            | Auth::RoleRevokePermission(_)
            | Auth::Login(_) => 1,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb::PutRequest;

    #[test]
    fn log_entries_survive_encoding_and_invalid_ones_are_refused() {
        let put = PutRequest {
            key: "k".into(),
            value: "v".into(),
            lease: 3,
            ..Default::default()
        };
        let entry = LogEntry {
            time_unix_ms: 17,
            user: "alice".into(),
            only_in_term: 4,
            by_member: true,
            records_user: true,
            op: Some(Op::Put(put)),
        };
        let id = ProposalId {
            member_id: 7,
            number: u64::MAX,
        };

        let bytes = encode(id, &entry);
        assert_eq!(
            bytes[..HEAD],
            *b"\x01\0\0\0\0\0\0\0\x07\xff\xff\xff\xff\xff\xff\xff\xff"
        );
        let (found, rest) = split(bytes.clone()).unwrap();
        assert_eq!((found, decode(rest.clone())), (id, Ok(entry)));

        assert!(matches!(
            decode(rest.slice(..rest.len() - 1)),
            Err(LogEntryError::Malformed(_))
        ));
        assert_eq!(
            split(Bytes::from_static(&[2, 1])),
            Err(LogEntryError::TooNew(2))
        );

        // prost decodes an unknown operation as an empty message.
        assert_eq!(decode(Bytes::new()), Err(LogEntryError::UnknownKind));
        for op in [Op::Member(Default::default()), Op::Auth(Default::default())] {
            let entry = LogEntry {
                op: Some(op),
                ..LogEntry::default()
            };
            assert_eq!(
                decode(entry.encode_to_vec().into()),
                Err(LogEntryError::UnknownKind)
            );
        }

        for cut in [0, 1, HEAD - 1] {
            assert!(matches!(
                split(bytes.slice(..cut)),
                Err(LogEntryError::Malformed(_))
            ));
        }
    }
}
