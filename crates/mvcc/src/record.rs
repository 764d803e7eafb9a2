//! A change as stored in history and delivered as an event.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use stentor_proto::Revision;
use stentor_proto::mvccpb::KeyValue;

use crate::engine::EngineEntry;
use crate::{ChangeId, Error, RecordError};

/// Kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// The key was set.
    Put,
    /// The key was deleted. History contains a tombstone.
    Delete,
}

/// A change of a key.
///
/// The key-value pair is encoded as in events and responses: the complete `KeyValue` for a put, and one with only key
/// and mod_revision for a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Position in history.
    pub id: ChangeId,
    /// Kind of the change.
    pub kind: ChangeKind,
    /// Wall-clock time of the transaction, in milliseconds since the Unix epoch.
    pub time_unix_ms: u64,
    /// The replaced change of the same key, including tombstones. `None` for the first change, or if the earlier one
    /// was compacted.
    pub previous: Option<ChangeId>,
    /// The user who made the change, if that was [recorded](crate::Group::set_user).
    pub user: Option<Arc<str>>,
    pair: Bytes,
    /// Start and end of the key in `pair`.
    key_at: (u32, u32),
}

const PUT: u8 = 0;
const DELETE: u8 = 1;
/// Flag in the byte with the kind: the name of a user precedes the pair.
const HAS_USER: u8 = 2;
const _: () = assert!((PUT | DELETE) & HAS_USER == 0);

/// Tag of field 1, the key, which is encoded first.
const KEY_TAG: u8 = 0x0a;
/// Tag of field 3, the revision of the change.
const MOD_REVISION_TAG: u8 = 0x18;
/// Maximum size of the fields before the pair, without the name of a user: the kind, and four varints.
const MAX_HEAD_BYTES: usize = 1 + 10 + 10 + 5 + 5;

impl Record {
    /// Creates a record for a put. The pair's mod_revision must be `id.revision`.
    pub fn put(
        id: ChangeId,
        time_unix_ms: u64,
        previous: Option<ChangeId>,
        pair: &KeyValue,
    ) -> Record {
        Record::build(id, ChangeKind::Put, time_unix_ms, previous, pair)
    }

    /// Creates a record for a delete.
    pub fn delete(
        id: ChangeId,
        time_unix_ms: u64,
        previous: Option<ChangeId>,
        key: Bytes,
    ) -> Record {
        let pair = KeyValue {
            key,
            mod_revision: id.revision.get(),
            ..KeyValue::default()
        };
        Record::build(id, ChangeKind::Delete, time_unix_ms, previous, &pair)
    }

    fn build(
        id: ChangeId,
        kind: ChangeKind,
        time_unix_ms: u64,
        previous: Option<ChangeId>,
        pair: &KeyValue,
    ) -> Record {
        let key_start = 1 + encoded_len_varint(pair.key.len() as u64);
        let key_at = (key_start as u32, (key_start + pair.key.len()) as u32);
        Record {
            id,
            kind,
            time_unix_ms,
            previous,
            user: None,
            pair: pair.encode_to_vec().into(),
            key_at,
        }
    }

    /// Returns the changed key.
    pub fn key(&self) -> &[u8] {
        // The position is in bounds: keys are never empty, and both constructors derive the position from the pair.
        &self.pair[self.key_at.0 as usize..self.key_at.1 as usize]
    }

    /// Returns the changed key, sharing the record's memory.
    pub fn key_bytes(&self) -> Bytes {
        self.pair.slice_ref(self.key())
    }

    /// Returns the pair as an encoded `KeyValue`.
    pub fn encoded_pair(&self) -> &Bytes {
        &self.pair
    }

    /// Decodes the pair.
    ///
    /// # Errors
    /// Returns [`Error::Record`] if the pair is invalid.
    pub fn pair(&self) -> Result<KeyValue, Error> {
        KeyValue::decode(self.pair.clone())
            .map_err(|_| Error::unreadable(self.id, RecordError::Pair))
    }

    /// Returns whether the key was deleted.
    pub fn is_delete(&self) -> bool {
        self.kind == ChangeKind::Delete
    }

    /// Returns the [replaced change](Record::previous), unless it belongs to the same transaction.
    #[inline]
    pub(crate) fn previous_in_earlier_revision(&self) -> Option<ChangeId> {
        self.previous
            .filter(|previous| previous.revision < self.id.revision)
    }

    /// Encodes the record. It is stored under [`ChangeId::to_bytes`].
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.max_encoded_len());
        self.encode_to(&mut out);
        out.into()
    }

    /// Returns an upper bound for the size of the encoded record, in bytes.
    pub(crate) fn max_encoded_len(&self) -> usize {
        MAX_HEAD_BYTES + self.user.as_ref().map_or(0, |user| user.len()) + self.pair.len()
    }

    /// Appends the encoded record.
    pub(crate) fn encode_to(&self, out: &mut Vec<u8>) {
        encode_head(
            self.kind,
            self.time_unix_ms,
            self.previous,
            self.user.as_deref(),
            out,
        );
        out.extend_from_slice(&self.pair);
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// Returns a [`RecordError`] if the data is invalid.
    pub fn decode(id: ChangeId, mut bytes: Bytes) -> Result<Record, RecordError> {
        let RecordParts {
            kind,
            time_unix_ms,
            previous,
            user,
            pair,
            key_at,
        } = RecordParts::parse(&bytes)?;
        let user = user.map(|user| String::from_utf8_lossy(user).into());

        bytes.advance(bytes.len() - pair.len());
        Ok(Record {
            id,
            kind,
            time_unix_ms,
            previous,
            user,
            pair: bytes,
            key_at,
        })
    }

    /// Returns the encoded pair within an encoded record. Fails if [`Record::decode`] would.
    pub(crate) fn pair_in(bytes: &[u8]) -> Result<&[u8], RecordError> {
        RecordParts::parse(bytes).map(|parts| parts.pair)
    }

    /// Decodes an entry of history in the engine.
    pub(crate) fn from_entry((key, value): EngineEntry) -> Result<Record, Error> {
        let id = id_of(&key)?;
        Record::decode(id, value).map_err(|e| Error::unreadable(id, e))
    }

    /// Returns the size in bytes as counted by the space quota: the record's key in the engine, and its pair.
    pub fn logical_bytes(&self) -> u64 {
        logical_bytes(&self.pair)
    }
}

/// A borrowed view of an encoded record, for scans that don't need an owned [`Record`].
pub(crate) struct RecordParts<'a> {
    kind: ChangeKind,
    time_unix_ms: u64,
    pub(crate) previous: Option<ChangeId>,
    user: Option<&'a [u8]>,
    pub(crate) pair: &'a [u8],
    key_at: (u32, u32),
}

impl<'a> RecordParts<'a> {
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Result<RecordParts<'a>, RecordError> {
        let first = bytes.try_get_u8().map_err(|_| RecordError::Short)?;
        let kind = match first & !HAS_USER {
            PUT => ChangeKind::Put,
            DELETE => ChangeKind::Delete,
            _ => return Err(RecordError::UnknownKind(first)),
        };

        let time_unix_ms = varint(&mut bytes)?;
        let revision = varint(&mut bytes)?;
        let previous = match Revision::new(revision) {
            Some(revision) if revision > Revision::ZERO => Some(ChangeId {
                revision,
                sub: varint(&mut bytes)?,
            }),
            _ => None,
        };
        let user = if first & HAS_USER != 0 {
            Some(user(&mut bytes)?)
        } else {
            None
        };

        Ok(RecordParts {
            kind,
            time_unix_ms,
            previous,
            user,
            pair: bytes,
            key_at: key_position(bytes).ok_or(RecordError::Pair)?,
        })
    }

    /// Parses an entry of history in the engine.
    pub(crate) fn of_entry(
        key: &[u8],
        value: &'a [u8],
    ) -> Result<(ChangeId, RecordParts<'a>), Error> {
        let id = id_of(key)?;
        let parts = RecordParts::parse(value).map_err(|e| Error::unreadable(id, e))?;
        Ok((id, parts))
    }

    /// Like [`Record::key`].
    pub(crate) fn key(&self) -> &'a [u8] {
        &self.pair[self.key_at.0 as usize..self.key_at.1 as usize]
    }

    /// Returns the encoded pair, unless the change is a deletion.
    pub(crate) fn put(&self) -> Option<&'a [u8]> {
        (self.kind == ChangeKind::Put).then_some(self.pair)
    }

    /// Like [`Record::logical_bytes`].
    pub(crate) fn logical_bytes(&self) -> u64 {
        logical_bytes(self.pair)
    }
}

fn id_of(key: &[u8]) -> Result<ChangeId, Error> {
    ChangeId::from_bytes(key)
        .ok_or_else(|| Error::inconsistent(format!("history has the key {}", key.escape_ascii())))
}

/// Returns the [size](Record::logical_bytes) of a record with this encoded pair.
pub(crate) fn logical_bytes(pair: &[u8]) -> u64 {
    (pair.len() + size_of::<[u8; 12]>()) as u64
}

/// Appends the part of an encoded record that precedes its pair.
pub(crate) fn encode_head(
    kind: ChangeKind,
    time_unix_ms: u64,
    previous: Option<ChangeId>,
    user: Option<&str>,
    out: &mut Vec<u8>,
) {
    let kind = match kind {
        ChangeKind::Put => PUT,
        ChangeKind::Delete => DELETE,
    };
    let user_flag = if user.is_some() { HAS_USER } else { 0 };
    out.push(kind | user_flag);
    encode_varint(time_unix_ms, out);

    // Encodes a missing previous change as 0, since there are no changes at revision 0.
    let (revision, sub) = previous.map_or((0, 0), |p| (p.revision.get() as u64, p.sub));
    encode_varint(revision, out);
    if revision != 0 {
        encode_varint(sub.into(), out);
    }

    if let Some(user) = user {
        encode_varint(user.len() as u64, out);
        out.extend_from_slice(user.as_bytes());
    }
}

/// Appends the encoded pair of a tombstone: the same bytes as in [`Record::delete`], without an allocation.
pub(crate) fn encode_deleted_pair(key: &[u8], revision: Revision, out: &mut Vec<u8>) {
    out.push(KEY_TAG);
    encode_varint(key.len() as u64, out);
    out.extend_from_slice(key);
    out.push(MOD_REVISION_TAG);
    encode_varint(revision.get() as u64, out);
}

fn varint<T: TryFrom<u64>>(bytes: &mut &[u8]) -> Result<T, RecordError> {
    decode_varint(bytes)
        .ok()
        .and_then(|n| n.try_into().ok())
        .ok_or(RecordError::Short)
}

fn user<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], RecordError> {
    let len = varint::<usize>(bytes)?;
    bytes.split_off(..len).ok_or(RecordError::Short)
}

/// Finds the key within an encoded pair.
fn key_position(pair: &[u8]) -> Option<(u32, u32)> {
    let mut rest = pair.strip_prefix(&[KEY_TAG])?;
    // A corrupt length can have any value.
    let len = varint::<usize>(&mut rest)
        .ok()
        .filter(|len| (1..=rest.len()).contains(len))?;

    let start = pair.len() - rest.len();
    Some((start.try_into().ok()?, (start + len).try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(revision: i64, sub: u32) -> ChangeId {
        ChangeId {
            revision: Revision::new(revision).unwrap(),
            sub,
        }
    }

    #[test]
    fn records_survive_encoding() {
        let pair = KeyValue {
            key: Bytes::from(vec![7; 300]),
            create_revision: 3,
            mod_revision: 9,
            version: 4,
            value: "v".into(),
            lease: -5,
        };
        for record in [
            Record::put(id(9, 2), 1_700_000_000_000, Some(id(8, 0)), &pair),
            Record::put(id(9, 2), 0, None, &pair),
            Record {
                user: Some("älice".into()),
                ..Record::put(id(9, 2), 0, None, &pair)
            },
            Record::delete(id(9, 2), 5, Some(id(9, 1)), "k".into()),
        ] {
            let back = Record::decode(record.id, record.encode()).unwrap();
            assert_eq!(back, record);
            assert_eq!(
                Record::pair_in(&record.encode()),
                Ok(&record.encoded_pair()[..])
            );
            assert_eq!(back.key(), back.pair().unwrap().key);
        }
    }

    #[test]
    fn corrupt_records_are_errors() {
        let good = Record::delete(id(9, 2), 5, Some(id(9, 1)), "key".into());
        let good = Record {
            user: Some("alice".into()),
            ..good
        }
        .encode();

        for len in 0..good.len() {
            // A pair that is truncated after its key is detected only when it is decoded.
            let cut = Record::decode(id(9, 2), good.slice(..len));
            assert!(
                cut.is_err() || cut.is_ok_and(|r| r.key() == b"key"),
                "cut at {len}"
            );
        }

        assert_eq!(
            Record::decode(id(1, 0), Bytes::from_static(&[9, 0, 0])),
            Err(RecordError::UnknownKind(9))
        );
        let longest = [&[PUT, 0, 0, KEY_TAG][..], &[0xff; 9], &[1], b"key"].concat();
        assert_eq!(
            Record::decode(id(1, 0), longest.into()),
            Err(RecordError::Pair)
        );
    }
}
