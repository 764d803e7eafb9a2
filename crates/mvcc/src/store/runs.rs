//! Sorted runs: keys in order with their changes, encoded compactly.
//!
//! A checkpoint of the index is one run, and a [`KeySorter`] turns history into further runs. The index is built by merging
//! them. Runs have no values, and only a checkpoint is ever written to disk.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::mem;
use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};
use stentor_proto::Revision;

use crate::key_index::{Generation, KeyChange};
use crate::{ChangeId, Error, LeaseId, Record};

/// Size in bytes at which a block is finished.
const BLOCK_BYTES: usize = 128 << 10;

/// Size in bytes of the changes that are sorted at once.
const BATCH_BYTES: usize = 16 << 20;

/// A run that can be read once. Each block is dropped as soon as it was decoded.
pub(crate) struct KeyRun {
    pub(crate) blocks: Box<dyn Iterator<Item = Result<Vec<u8>, Malformed>> + Send>,
    /// Number of keys, which reveals a missing block.
    pub(crate) keys: u64,
}

/// A run can't be read or decoded.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the changes of a key are malformed")]
pub(crate) struct Malformed;

impl From<Malformed> for Error {
    fn from(malformed: Malformed) -> Error {
        Error::inconsistent(malformed.to_string())
    }
}

/// The generation and the lease of an existing key.
pub(crate) type Live = (Generation, Option<LeaseId>);

/// A key in a run.
#[derive(Default)]
pub(crate) struct RunKey {
    pub(crate) key: Vec<u8>,
    /// Newest first.
    pub(crate) changes: Vec<KeyChange>,
    /// `None` if the newest change is a tombstone.
    pub(crate) live: Option<Live>,
}

/// Encodes keys, which must be in order, as blocks.
#[derive(Default)]
pub(crate) struct RunEncoder {
    block: Vec<u8>,
    last_key: Vec<u8>,
}

impl RunEncoder {
    /// Adds a key with its changes, newest first. Returns the block if it is full.
    ///
    /// A key is encoded as these fields, with numbers as varints:
    ///
    /// - The length of the prefix shared with the previous key of the block.
    /// - The length of the rest of the key, and that rest.
    /// - The number of changes.
    /// - For each change: `delta << 1 | is_tombstone`, and the sub-revision. `delta` is the revision for the newest
    ///   change, and otherwise the distance to the next newer change.
    /// - Live keys only: newest revision minus create revision, version, lease ID.
    pub(crate) fn push(
        &mut self,
        key: &[u8],
        changes: &[KeyChange],
        live: Option<Live>,
    ) -> Option<Vec<u8>> {
        let out = &mut self.block;
        let shared = self
            .last_key
            .iter()
            .zip(key)
            .take_while(|(a, b)| a == b)
            .count();
        encode_varint(shared as u64, out);
        encode_varint((key.len() - shared) as u64, out);
        out.extend_from_slice(&key[shared..]);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(&key[shared..]);

        encode_varint(changes.len() as u64, out);
        let mut newer_revision = None;
        for change in changes {
            let revision = change.id.revision.get() as u64;
            let delta =
                newer_revision.map_or(revision, |newer_revision: u64| newer_revision - revision);
            encode_varint(delta << 1 | u64::from(change.tombstone), out);
            encode_varint(change.id.sub.into(), out);
            newer_revision = Some(revision);
        }

        if let (Some((generation, lease)), Some(newest)) = (live, changes.first()) {
            let age = newest.id.revision.get() - generation.create.get();
            encode_varint(age as u64, out);
            encode_varint(generation.version as u64, out);
            encode_varint(lease.map_or(0, LeaseId::get) as u64, out);
        }

        if out.len() < BLOCK_BYTES {
            None
        } else {
            self.finish()
        }
    }

    /// Returns the current block, unless it is empty.
    pub(crate) fn finish(&mut self) -> Option<Vec<u8>> {
        let block = (!self.block.is_empty()).then(|| self.block.clone());
        self.block.clear();
        self.last_key.clear();
        block
    }
}

/// A run that is being written to memory.
#[derive(Default)]
struct RunBuffer {
    encoder: RunEncoder,
    blocks: Vec<Vec<u8>>,
    keys: u64,
}

impl RunBuffer {
    fn push(&mut self, key: &[u8], changes: &[KeyChange], live: Option<Live>) {
        self.blocks.extend(self.encoder.push(key, changes, live));
        self.keys += 1;
    }

    /// Returns the run and its size in bytes.
    fn finish(mut self) -> (KeyRun, usize) {
        self.blocks.extend(self.encoder.finish());
        let bytes = self.blocks.iter().map(Vec::len).sum();
        let run = KeyRun {
            blocks: Box::new(self.blocks.into_iter().map(Ok)),
            keys: self.keys,
        };
        (run, bytes)
    }
}

/// Sorts changes by key. They may come in any order.
pub(crate) struct KeySorter {
    batch_bytes: usize,
    /// The keys of `batch`, one after the other.
    keys: Vec<u8>,
    batch: Vec<Unsorted>,
    runs: Vec<KeyRun>,
    /// Size of the runs in bytes, now and after they were last merged.
    bytes: usize,
    merged_bytes: usize,
}

/// A change in the current batch of a [`KeySorter`].
struct Unsorted {
    key: Range<usize>,
    id: ChangeId,
    live: Option<Live>,
}

impl Unsorted {
    /// Returns the changed key, given the keys of the batch.
    #[inline]
    fn key_in<'a>(&self, keys: &'a [u8]) -> &'a [u8] {
        &keys[self.key.clone()]
    }
}

impl Default for KeySorter {
    fn default() -> KeySorter {
        KeySorter {
            batch_bytes: BATCH_BYTES,
            keys: Vec::new(),
            batch: Vec::new(),
            runs: Vec::new(),
            bytes: 0,
            merged_bytes: 0,
        }
    }
}

impl KeySorter {
    /// Adds a change. Fails if its record is malformed.
    pub(crate) fn add(&mut self, record: &Record) -> Result<(), Error> {
        let start = self.keys.len();
        self.keys.extend_from_slice(record.key());
        self.batch.push(Unsorted {
            key: start..self.keys.len(),
            id: record.id,
            live: live(record)?,
        });

        if self.keys.len() + size_of_val(&self.batch[..]) < self.batch_bytes {
            return Ok(());
        }
        self.sort_batch();

        // A key that changes often is repeated in many runs. Merging them whenever their size has doubled limits that.
        if self.bytes > 2 * self.merged_bytes.max(2 * self.batch_bytes) {
            let (run, bytes) = merged(mem::take(&mut self.runs))?;
            self.runs = vec![run];
            self.bytes = bytes;
            self.merged_bytes = bytes;
        }
        Ok(())
    }

    /// Returns runs with all changes.
    pub(crate) fn finish(mut self) -> Vec<KeyRun> {
        self.sort_batch();
        self.runs
    }

    /// Turns the current batch into a run.
    fn sort_batch(&mut self) {
        let keys = &self.keys;
        self.batch.sort_unstable_by(|a, b| {
            a.key_in(keys)
                .cmp(b.key_in(keys))
                .then_with(|| b.id.cmp(&a.id))
        });

        let mut buffer = RunBuffer::default();
        let mut changes = Vec::new();
        for key_changes in self.batch.chunk_by(|a, b| a.key_in(keys) == b.key_in(keys)) {
            changes.clear();
            changes.extend(key_changes.iter().map(|change| KeyChange {
                id: change.id,
                tombstone: change.live.is_none(),
            }));
            let newest = &key_changes[0];
            buffer.push(newest.key_in(keys), &changes, newest.live);
        }

        let (run, bytes) = buffer.finish();
        self.bytes += bytes;
        self.runs.push(run);
        self.keys.clear();
        self.batch.clear();
    }
}

/// Merges runs into one in memory. Also returns its size in bytes.
pub(crate) fn merged(runs: Vec<KeyRun>) -> Result<(KeyRun, usize), Malformed> {
    let mut merge = Merge::new(runs)?;
    let mut buffer = RunBuffer::default();
    while let Some(item) = merge.next()? {
        buffer.push(&item.key, &item.changes, item.live);
    }
    Ok(buffer.finish())
}

/// Returns the generation and the lease of a put.
fn live(record: &Record) -> Result<Option<Live>, Error> {
    if record.is_delete() {
        return Ok(None);
    }

    let pair = record.pair()?;
    let create = Revision::new(pair.create_revision).ok_or_else(|| {
        Error::inconsistent(format!(
            "change {} has a negative create revision",
            record.id
        ))
    })?;
    let generation = Generation {
        create,
        version: pair.version,
    };
    Ok(Some((generation, LeaseId::new(pair.lease))))
}

/// Yields each key of several runs once, in order, with the changes from all of them.
pub(crate) struct Merge {
    /// The next key is on top.
    cursors: BinaryHeap<Box<RunCursor>>,
    item: RunKey,
}

impl Merge {
    pub(crate) fn new(runs: Vec<KeyRun>) -> Result<Merge, Malformed> {
        let mut cursors = BinaryHeap::new();
        for run in runs {
            let mut cursor = Box::new(RunCursor {
                run,
                block: Vec::new(),
                read: 0,
                item: RunKey::default(),
            });
            if cursor.advance()? {
                cursors.push(cursor);
            }
        }
        Ok(Merge {
            cursors,
            item: RunKey::default(),
        })
    }

    /// Returns the next key.
    pub(crate) fn next(&mut self) -> Result<Option<&RunKey>, Malformed> {
        let RunKey { key, changes, live } = &mut self.item;
        changes.clear();
        let mut is_sorted = true;

        // Collect the changes from all runs that have the lowest key. The run with the newest change comes first.
        while let Some(mut top) = self.cursors.peek_mut() {
            if !changes.is_empty() && top.item.key != *key {
                break;
            }

            if let Some(oldest) = changes.last() {
                is_sorted &= top.item.changes[0] < *oldest;
                changes.extend_from_slice(&top.item.changes);
            } else {
                key.clone_from(&top.item.key);
                mem::swap(changes, &mut top.item.changes);
                *live = top.item.live;
            }

            if !top.advance()? {
                PeekMut::pop(top);
            }
        }

        if changes.is_empty() {
            return Ok(None);
        }
        if !is_sorted {
            changes.sort_unstable_by(|a, b| b.cmp(a));
        }
        Ok(Some(&self.item))
    }
}

/// A position in a run.
struct RunCursor {
    /// The blocks after the current one, and the number of keys that are left.
    run: KeyRun,
    block: Vec<u8>,
    /// Number of bytes of the block that were decoded.
    read: usize,
    item: RunKey,
}

impl RunCursor {
    /// Decodes the next key, which has at least one change. Returns false at the end.
    fn advance(&mut self) -> Result<bool, Malformed> {
        while self.read == self.block.len() {
            let Some(block) = self.run.blocks.next() else {
                return if self.run.keys == 0 {
                    Ok(false)
                } else {
                    Err(Malformed)
                };
            };
            self.block = block?;
            self.read = 0;
            self.item.key.clear();
        }
        self.run.keys = self.run.keys.checked_sub(1).ok_or(Malformed)?;

        let rest = &mut &self.block[self.read..];
        take_key(rest, &mut self.item.key)?;
        take_changes(rest, &mut self.item.changes)?;
        let newest = self.item.changes.first().ok_or(Malformed)?;
        self.item.live = take_live(rest, *newest)?;

        self.read = self.block.len() - rest.len();
        Ok(true)
    }
}

impl Ord for RunCursor {
    /// Orders cursors for a max-heap: the lowest key is the greatest. Among equal keys, the newest change is.
    fn cmp(&self, other: &RunCursor) -> Ordering {
        other
            .item
            .key
            .cmp(&self.item.key)
            .then_with(|| self.item.changes.first().cmp(&other.item.changes.first()))
    }
}

impl PartialOrd for RunCursor {
    fn partial_cmp(&self, other: &RunCursor) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for RunCursor {
    fn eq(&self, other: &RunCursor) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for RunCursor {}

/// Decodes a key into `key`, which holds the previous key of the block.
fn take_key(rest: &mut &[u8], key: &mut Vec<u8>) -> Result<(), Malformed> {
    let shared = take::<usize>(rest)?;
    let suffix = take::<usize>(rest)?;
    if shared > key.len() {
        return Err(Malformed);
    }

    key.truncate(shared);
    key.extend_from_slice(rest.split_off(..suffix).ok_or(Malformed)?);
    Ok(())
}

/// Decodes the changes of a key, replacing the content of `changes`.
fn take_changes(rest: &mut &[u8], changes: &mut Vec<KeyChange>) -> Result<(), Malformed> {
    changes.clear();
    for _ in 0..take::<u64>(rest)? {
        let packed = take::<u64>(rest)?;
        let delta = (packed >> 1) as i64;
        let tombstone = packed & 1 == 1;

        let revision = changes
            .last()
            .map_or(delta, |newer| newer.id.revision.get() - delta);
        let id = ChangeId {
            revision: Revision::new(revision).ok_or(Malformed)?,
            sub: take(rest)?,
        };
        changes.push(KeyChange { id, tombstone });
    }
    Ok(())
}

/// Decodes the generation and the lease of a key, which are present unless its newest change is a tombstone.
fn take_live(rest: &mut &[u8], newest: KeyChange) -> Result<Option<Live>, Malformed> {
    if newest.tombstone {
        return Ok(None);
    }

    let age = take::<i64>(rest)?;
    let create = Revision::new(newest.id.revision.get() - age).ok_or(Malformed)?;
    let version = take(rest)?;
    let lease = LeaseId::new(take::<u64>(rest)? as i64);
    Ok(Some((Generation { create, version }, lease)))
}

/// Decodes a number.
pub(crate) fn take<T: TryFrom<u64>>(rest: &mut &[u8]) -> Result<T, Malformed> {
    decode_varint(rest)
        .ok()
        .and_then(|n| T::try_from(n).ok())
        .ok_or(Malformed)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::seq::SliceRandom;
    use rand::{RngExt, SeedableRng};
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn changes_in_any_order_are_merged_by_key_in_little_memory() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut model = BTreeMap::<Vec<u8>, (Vec<KeyChange>, Option<Live>)>::new();
        let mut records = Vec::new();
        for n in 0..20_000 {
            let id = ChangeId {
                revision: Revision::new(2 + n / 3).unwrap(),
                sub: n as u32 % 3,
            };
            let key = format!("{}/{}", rng.random_range(0..200), "k".repeat(1000));
            let pair = KeyValue {
                key: key.into(),
                create_revision: 2,
                version: n,
                lease: n % 3 - 1,
                ..Default::default()
            };
            let record = match rng.random_bool(0.2) {
                true => Record::delete(id, 0, None, pair.key),
                false => Record::put(id, 0, None, &pair),
            };

            let (changes, newest) = model.entry(record.key().to_vec()).or_default();
            changes.insert(
                0,
                KeyChange {
                    id,
                    tombstone: record.is_delete(),
                },
            );
            *newest = live(&record).unwrap();
            records.push(record);
        }
        records.shuffle(&mut rng);

        let mut sorter = KeySorter {
            batch_bytes: 50_000,
            ..KeySorter::default()
        };
        for record in &records {
            sorter.add(record).unwrap();
            assert!(sorter.bytes < 600_000, "the keys alone have 20 MB");
        }

        let mut merge = Merge::new(sorter.finish()).unwrap();
        for (key, (changes, live)) in model {
            let item = merge.next().unwrap().unwrap();
            assert_eq!(
                (&item.key, &item.changes, item.live),
                (&key, &changes, live)
            );
        }
        assert!(merge.next().unwrap().is_none());
    }

    #[test]
    fn a_key_cannot_share_more_than_the_previous_key_has() {
        let mut key = b"ab".to_vec();
        take_key(&mut &[2, 1, b'c'][..], &mut key).unwrap();
        assert_eq!(key, b"abc");

        assert!(take_key(&mut &[4, 1, b'd'][..], &mut key).is_err());
    }
}
