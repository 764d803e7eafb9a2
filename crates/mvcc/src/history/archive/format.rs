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

use crate::engine::{Batch, Entry, Family, Read};
use crate::history::Stamp;
use crate::key_index::KeyChange;
use crate::{ChangeId, Error, Record};

/// Number of index entries that are skipped one by one. Starting another scan costs about as much.
pub(crate) const SKIP_BY_STEPS: usize = 16;

const STATE: &[u8] = b"archive";
const AGES: &[u8] = b"ages";
const INDEX: u8 = b'k';
const TERMINATOR: [u8; 2] = [0, 0];
const ID_BYTES: usize = 12;

/// Describes what an archive contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) store_id: u64,
    /// The archive has all changes from `start` to before `end`, and the pairs that they have replaced.
    pub(crate) start: ChangeId,
    pub(crate) end: ChangeId,
    /// Oldest revision at which keys can be read.
    pub(crate) oldest: Stamp,
    /// Size of all records and index entries.
    pub(crate) bytes: u64,
    /// `None` until changes were copied.
    pub(crate) seal: Option<Seal>,
}

/// The state of the store when changes were last copied. Only a store that has been in this state has these changes in
/// its past.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seal {
    pub(crate) revision: Revision,
    /// See [`View::history_sum`](crate::View::history_sum).
    pub(crate) sum: u64,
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
    pub(crate) fn load(engine: &dyn Read) -> Result<Option<Extent>, Error> {
        let Some(bytes) = engine.get(Family::Meta, STATE)? else {
            return Ok(None);
        };
        let state = ArchiveState::decode(bytes).ok().and_then(|stored| {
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
                seal: (seal != Seal::default()).then_some(seal),
            })
        });
        state
            .map(Some)
            .ok_or_else(|| Error::inconsistent("the state of the archive is malformed"))
    }
}

/// Returns the ages of the changes.
pub(super) fn ages(engine: &dyn Read) -> Result<ArchiveAges, Error> {
    ArchiveAges::decode(engine.get(Family::Meta, AGES)?.unwrap_or_default())
        .map_err(|_| malformed(AGES))
}

/// Changes of an archive that are written atomically, with the state after them.
pub(super) struct Update {
    batch: Batch,
    pub(super) state: Extent,
}

impl Update {
    pub(super) fn new(state: Extent) -> Update {
        Update {
            batch: Batch::default(),
            state,
        }
    }

    pub(super) fn add(&mut self, record: &Record) {
        let encoded = record.encode();
        let entry = index_key(record.key(), record.id);
        self.state.bytes += stored_bytes(&encoded, &entry);
        self.batch
            .put(Family::History, record.id.to_bytes(), encoded);
        self.batch
            .put(Family::Meta, entry, vec![u8::from(record.is_delete())]);
    }

    pub(super) fn remove(&mut self, record: &Record) {
        let entry = index_key(record.key(), record.id);
        self.state.bytes = self
            .state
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
        } = self.state;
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
pub(crate) fn record(engine: &dyn Read, id: ChangeId) -> Result<Option<Record>, Error> {
    let stored = engine.get(Family::History, &id.to_bytes())?;
    stored
        .map(|bytes| Record::decode(id, bytes).map_err(|cause| Error::unreadable(id, cause)))
        .transpose()
}

/// Iterates over the records from `from` to before `before`.
pub(crate) fn records(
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
pub(crate) fn changes_of<'a>(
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
pub(crate) fn index_bounds(range: &KeyInterval) -> (Vec<u8>, Vec<u8>) {
    let from = escaped(range.start());
    let to = match range.end() {
        RangeEnd::Single => after_key(range.start()),
        RangeEnd::Before(end) => escaped(end.max(range.start())),
        RangeEnd::Unbounded => vec![INDEX + 1],
    };
    (from, to)
}

/// Returns the position in the index at which the changes of a key up to a revision begin.
pub(crate) fn index_position(key: &[u8], at: Revision) -> Vec<u8> {
    index_key(
        key,
        ChangeId {
            revision: at,
            sub: u32::MAX,
        },
    )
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

/// Returns the key and the change of an index entry.
pub(crate) fn parse_entry((entry, value): Entry) -> Result<(Bytes, KeyChange), Error> {
    let parse = || {
        let (rest, inverted) = entry.split_last_chunk::<ID_BYTES>()?;
        let id = ChangeId::from_bytes(&inverted.map(|byte| !byte))?;
        let mut escaped = rest
            .strip_prefix(&[INDEX])?
            .strip_suffix(&TERMINATOR)?
            .iter();
        let mut key = Vec::with_capacity(escaped.len());
        while let Some(&byte) = escaped.next() {
            key.push(byte);
            if byte == 0 && escaped.next() != Some(&0xff) {
                return None;
            }
        }
        Some((
            key.into(),
            KeyChange {
                id,
                tombstone: *value.first()? != 0,
            },
        ))
    };
    parse().ok_or_else(|| malformed(&entry))
}

fn malformed(key: &[u8]) -> Error {
    Error::inconsistent(format!("the archive has the key {}", key.escape_ascii()))
}
