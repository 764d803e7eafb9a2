//! The records of an archive in its engine.
//!
//! | family | key | value |
//! |---|---|---|
//! | history | id of a change | its record, as in the store |
//! | meta | `k`, the escaped key, two zeros, the inverted id of a change | 1 for a deletion, otherwise 0 |
//! | meta | `archive` | [`ArchiveState`] |
//! | meta | `ages` | [`ArchiveAges`] |
//!
//! The entries with `k` are the index. They sort by key, and the changes of a key from newest to oldest. A zero in a key
//! is escaped as `00 ff`, so that the changes of `a` come before those of `a\0`.

use std::ops::Range;

use bytes::Bytes;
use prost::Message as _;
use stentor_proto::storagepb::{ArchiveAges, ArchiveState};
use stentor_proto::{KeyInterval, RangeEnd, Revision};

use super::stamp::Stamp;
use crate::engine::{Batch, EngineEntry, Family, Read};
use crate::key_index::KeyChange;
use crate::{ChangeId, Error, Record};

/// Number of index entries that are skipped one by one. Starting another scan costs about as much.
pub(super) const SKIP_BY_STEPS: usize = 16;

const STATE: &[u8] = b"archive";
const AGES: &[u8] = b"ages";
const INDEX: u8 = b'k';
const TERMINATOR: [u8; 2] = [0, 0];
const ID_BYTES: usize = 12;

/// Describes what an archive contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) store_id: u64,
    /// The archive has all changes from `start` to before `end`, and the pairs that they have replaced.
    pub(super) start: ChangeId,
    pub(super) end: ChangeId,
    /// Oldest revision at which keys can be read.
    pub(super) oldest: Stamp,
    /// Size of all records and index entries.
    pub(super) bytes: u64,
    /// `None` until changes were copied.
    pub(super) seal: Option<Seal>,
}

/// The store's revision and history checksum when changes were last copied. The archive belongs to a store's history
/// only if the store has the same checksum at that revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seal {
    pub(super) revision: Revision,
    /// See [`View::history_sum`](crate::View::history_sum).
    pub(super) sum: u64,
}

impl Extent {
    /// Returns the revisions of which no change is missing.
    pub(super) fn revisions(&self) -> Range<Revision> {
        match self.start.sub {
            0 => self.start.revision..self.end.revision,
            _ => self.start.revision.next()..self.end.revision,
        }
    }

    /// Returns the state of an archive, or `None` if the engine is empty.
    pub(super) fn load(engine: &dyn Read) -> Result<Option<Extent>, Error> {
        let Some(bytes) = engine.get(Family::Meta, STATE)? else {
            return Ok(None);
        };

        match Extent::decode(bytes) {
            Some(extent) => Ok(Some(extent)),
            None => Err(Error::inconsistent("the state of the archive is malformed")),
        }
    }

    fn decode(bytes: Bytes) -> Option<Extent> {
        let stored = ArchiveState::decode(bytes).ok()?;
        let seal = Seal {
            revision: Revision::new(stored.seal_revision)?,
            sum: stored.seal_sum,
        };

        Some(Extent {
            store_id: stored.store_id,
            start: ChangeId {
                revision: Revision::new(stored.start_revision)?,
                sub: stored.start_sub,
            },
            end: ChangeId {
                revision: Revision::new(stored.end_revision)?,
                sub: stored.end_sub,
            },
            oldest: Stamp {
                revision: Revision::new(stored.oldest_revision)?,
                unix_ms: stored.oldest_unix_ms,
            },
            bytes: stored.bytes,
            // A missing seal is stored as zeros.
            seal: (seal != Seal::default()).then_some(seal),
        })
    }
}

/// Returns the ages of the changes.
pub(super) fn ages(engine: &dyn Read) -> Result<ArchiveAges, Error> {
    ArchiveAges::decode(engine.get(Family::Meta, AGES)?.unwrap_or_default())
        .map_err(|_| malformed_entry_error(AGES))
}

/// Changes of an archive that are written atomically, with the state after them.
pub(super) struct ArchiveUpdate {
    batch: Batch,
    pub(super) extent: Extent,
}

impl ArchiveUpdate {
    pub(super) fn new(extent: Extent) -> ArchiveUpdate {
        ArchiveUpdate {
            batch: Batch::default(),
            extent,
        }
    }

    pub(super) fn add(&mut self, record: &Record) {
        let encoded = record.encode();
        let entry = index_key(record.key(), record.id);
        self.extent.bytes += stored_bytes(&encoded, &entry);

        self.batch
            .put(Family::History, record.id.to_bytes(), encoded);
        self.batch
            .put(Family::Meta, entry, vec![u8::from(record.is_delete())]);
    }

    pub(super) fn remove(&mut self, record: &Record) {
        let entry = index_key(record.key(), record.id);
        self.extent.bytes = self
            .extent
            .bytes
            .saturating_sub(stored_bytes(&record.encode(), &entry));

        self.batch.delete(Family::History, record.id.to_bytes());
        self.batch.delete(Family::Meta, entry);
    }

    pub(super) fn set_ages(&mut self, ages: &ArchiveAges) {
        self.batch.put(Family::Meta, AGES, ages.encode_to_vec());
    }

    /// Returns the size of the batch so far, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.batch.bytes()
    }

    pub(super) fn into_batch(mut self) -> Batch {
        let Extent {
            store_id,
            start,
            end,
            oldest,
            bytes,
            seal,
        } = self.extent;
        let seal = seal.unwrap_or_default();
        let stored = ArchiveState {
            store_id,
            start_revision: start.revision.get(),
            start_sub: start.sub,
            end_revision: end.revision.get(),
            end_sub: end.sub,
            oldest_revision: oldest.revision.get(),
            oldest_unix_ms: oldest.unix_ms,
            bytes,
            seal_revision: seal.revision.get(),
            seal_sum: seal.sum,
        };

        self.batch.put(Family::Meta, STATE, stored.encode_to_vec());
        self.batch
    }
}

fn stored_bytes(encoded: &[u8], entry: &[u8]) -> u64 {
    (ID_BYTES + encoded.len() + entry.len() + 1) as u64
}

/// Returns the record of a change, if the archive has it.
pub(super) fn record(engine: &dyn Read, id: ChangeId) -> Result<Option<Record>, Error> {
    let Some(bytes) = engine.get(Family::History, &id.to_bytes())? else {
        return Ok(None);
    };

    let record = Record::decode(id, bytes).map_err(|cause| Error::unreadable(id, cause))?;
    Ok(Some(record))
}

/// Iterates over the records from `from` to before `before`.
pub(super) fn records(
    engine: &dyn Read,
    from: ChangeId,
    before: ChangeId,
) -> Result<impl Iterator<Item = Result<Record, Error>>, Error> {
    let scan = engine.scan(
        Family::History,
        &from.to_bytes(),
        Some(&before.max(from).to_bytes()),
    )?;
    Ok(scan.map(|entry| Record::from_entry(entry?)))
}

/// Iterates over the changes of a key up to a revision, newest first.
pub(super) fn changes_of<'a>(
    engine: &'a dyn Read,
    key: &[u8],
    at: Revision,
) -> Result<impl Iterator<Item = Result<KeyChange, Error>> + use<'a>, Error> {
    let scan = engine.scan(
        Family::Meta,
        &index_position(key, at),
        Some(&after_key(key)),
    )?;
    Ok(scan.map(|entry| Ok(parse_entry(entry?)?.1)))
}

/// Returns the bounds of the index entries of a range.
pub(super) fn index_bounds(range: &KeyInterval) -> (Vec<u8>, Vec<u8>) {
    let from = escaped(range.start());
    let to = match range.end() {
        RangeEnd::Single => after_key(range.start()),
        RangeEnd::Before(end) => escaped(end.max(range.start())),
        RangeEnd::Unbounded => vec![INDEX + 1],
    };
    (from, to)
}

/// Returns the position in the index at which the changes of a key up to a revision begin.
pub(super) fn index_position(key: &[u8], at: Revision) -> Vec<u8> {
    let last_possible = ChangeId {
        revision: at,
        sub: u32::MAX,
    };
    index_key(key, last_possible)
}

/// Returns the position in the index after all changes of a key.
pub(super) fn after_key(key: &[u8]) -> Vec<u8> {
    let mut position = escaped(key);
    position.extend([0, 1]);
    position
}

fn index_key(key: &[u8], id: ChangeId) -> Vec<u8> {
    let mut entry = escaped(key);
    entry.extend(TERMINATOR);
    entry.extend(id.to_bytes().map(|byte| !byte));
    entry
}

fn escaped(key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(1 + key.len() + TERMINATOR.len() + ID_BYTES);
    escaped.push(INDEX);
    for &byte in key {
        escaped.push(byte);
        if byte == 0 {
            escaped.push(0xff);
        }
    }
    escaped
}

/// Reverses [`escaped`]. Returns `None` if the bytes are malformed.
fn unescaped(escaped: &[u8]) -> Option<Bytes> {
    let mut bytes = escaped.strip_prefix(&[INDEX])?.iter();
    let mut key = Vec::with_capacity(bytes.len());
    while let Some(&byte) = bytes.next() {
        key.push(byte);
        if byte == 0 && bytes.next() != Some(&0xff) {
            return None;
        }
    }
    Some(key.into())
}

/// Returns the key and the change of an index entry.
pub(super) fn parse_entry((entry, value): EngineEntry) -> Result<(Bytes, KeyChange), Error> {
    decode_entry(&entry, &value).ok_or_else(|| malformed_entry_error(&entry))
}

fn decode_entry(entry: &[u8], value: &[u8]) -> Option<(Bytes, KeyChange)> {
    let (rest, inverted) = entry.split_last_chunk::<ID_BYTES>()?;
    let id = ChangeId::from_bytes(&inverted.map(|byte| !byte))?;
    let key = unescaped(rest.strip_suffix(&TERMINATOR)?)?;
    let tombstone = *value.first()? != 0;
    Some((key, KeyChange { id, tombstone }))
}

fn malformed_entry_error(key: &[u8]) -> Error {
    Error::inconsistent(format!("the archive has the key {}", key.escape_ascii()))
}
