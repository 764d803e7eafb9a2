//! Reads the key-value pairs of a range in key order, from the cache of lists and from history.

use std::ops::Range;
use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use prost::encoding::{encode_varint, encoded_len_varint};
use stentor_proto::KeyRange;
use stentor_proto::etcdserverpb::RangeRequest;

use crate::history::record::Record;
use crate::key_index::LeafRange;
use crate::read::list_cache::{CachedLeaf, EMPTY, EncodedLeaf};
use crate::read::source::Source;
use crate::{ChangeId, Error, Segments};

/// Tag of field 2 of `RangeResponse`, a key-value pair.
const PAIR_TAG: u8 = 2 << 3 | 2;

/// Number of records read first, when their size is unknown.
const FIRST_CHUNK: usize = 16;

/// Approximate number of bytes read at a time.
const CHUNK_BYTES: usize = 4 << 20;

/// Maximum number of leaves that are planned at a time.
const MAX_PARTS: usize = 256;

/// Minimum number of keys in a leaf for which its pairs are cached. Fewer are probably not part of a list.
const MIN_LIST: usize = 8;

/// The first key-value pairs of a range, encoded.
#[derive(Clone, Debug, Default)]
pub struct EncodedPairs {
    /// Encoded pairs, each as a field of a `RangeResponse`.
    pub bytes: Segments,
    /// Number of pairs.
    pub keys: usize,
    /// Key of the last pair.
    pub last_key: Option<Bytes>,
    /// True if the range has more pairs.
    pub more: bool,
}

/// Appends pairs until the request's limit, the end of the range or `max_bytes` is reached. Appends at least one, so
/// that a caller always makes progress.
pub(crate) fn append_pairs(
    source: &impl Source,
    request: &RangeRequest,
    max_bytes: usize,
    out: &mut EncodedPairs,
) -> Result<(), Error> {
    let at = source.readable(request.revision)?;
    let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
    let mut pairs = Pairs { source, max_bytes, begin: out.bytes.len(), out };
    if let Some(key) = range.single() {
        if let Some(found) = source.index().get(key, at) {
            pairs.append_small(&source.record(found.change)?);
            pairs.out.last_key = Some(request.key.clone());
        }
        return Ok(());
    }
    let limit = usize::try_from(request.limit).ok().filter(|&n| n > 0).unwrap_or(usize::MAX);
    let mut wanted = Wanted { leaves: source.index().leaves(&range, at), rest: None, left: limit };
    let mut last = None;
    'read: loop {
        let parts = pairs.plan(&mut wanted);
        if parts.is_empty() {
            pairs.out.more = wanted.has_more();
            break;
        }
        let missing: Vec<ChangeId> = parts.iter().flat_map(Part::missing).collect();
        let mut records = source.records(&missing)?.into_iter();
        for part in parts {
            let appended = pairs.append(&part, &mut records)?;
            if let Some(change) = part.changes[..appended].last() {
                last = Some((part.leaf, *change));
            }
            pairs.out.more = appended < part.changes.len();
            if pairs.out.more {
                break 'read;
            }
        }
    }
    let key = last.and_then(|(leaf, last)| leaf.found().find(|(_, change)| *change == last));
    pairs.out.last_key = key.map(|(key, _)| Bytes::copy_from_slice(key));
    Ok(())
}

/// The changes that a read finds, leaf by leaf.
struct Wanted<'a, L> {
    leaves: L,
    /// Remaining changes of the current leaf.
    rest: Option<(LeafRange<'a>, Vec<ChangeId>)>,
    /// Number of keys until the limit of the request.
    left: usize,
}

impl<'a, L: Iterator<Item = LeafRange<'a>>> Wanted<'a, L> {
    /// Returns the next changes, which are in the same leaf.
    fn next(&mut self) -> Option<(LeafRange<'a>, Vec<ChangeId>)> {
        let found = |leaf: LeafRange<'a>| (leaf, leaf.changes());
        self.rest.take().or_else(|| self.leaves.by_ref().map(found).find(|(_, changes)| !changes.is_empty()))
    }

    fn has_more(&mut self) -> bool {
        self.next().is_some()
    }
}

/// Some pairs of a leaf that are read together.
struct Part<'a> {
    leaf: LeafRange<'a>,
    changes: Vec<ChangeId>,
    cached: Option<Arc<CachedLeaf>>,
    /// Position of the pairs in the cached leaf, if all of them are there one after the other.
    run: Option<Range<usize>>,
}

impl Part<'_> {
    /// Returns the cached pair of each change.
    fn known(&self) -> impl Iterator<Item = Option<&[u8]>> {
        self.cached.as_ref().map_or(&EMPTY, |cached| cached).pairs(&self.changes)
    }

    /// Returns the changes whose pairs must be read.
    fn missing(&self) -> impl Iterator<Item = ChangeId> {
        let known = self.run.is_none().then(|| self.known());
        let changes = self.changes.iter().zip(known.into_iter().flatten());
        changes.filter_map(|(change, known)| known.is_none().then_some(*change))
    }
}

/// Appends pairs from the cache of lists and from history.
struct Pairs<'a, S> {
    source: &'a S,
    max_bytes: usize,
    /// Length of the output before the first pair.
    begin: usize,
    out: &'a mut EncodedPairs,
}

impl<S: Source> Pairs<'_, S> {
    /// Returns the next leaves to read. Many are read together, since history is faster to read in order.
    fn plan<'a>(&self, wanted: &mut Wanted<'a, impl Iterator<Item = LeafRange<'a>>>) -> Vec<Part<'a>> {
        let (mut parts, mut room) = (Vec::new(), self.step());
        while room > 0 && wanted.left > 0 && parts.len() < MAX_PARTS {
            let Some((leaf, mut changes)) = wanted.next() else { break };
            let cached = self.source.lists().and_then(|lists| lists.get(leaf.leaf_id()));
            let mut count = changes.len().min(wanted.left);
            let run = cached.as_ref().and_then(|cached| cached.run(&changes[..count]));
            if run.is_none() {
                count = count.min(room);
                room -= count;
            }
            if count < changes.len() {
                wanted.rest = Some((leaf, changes.split_off(count)));
            }
            wanted.left -= count;
            parts.push(Part { leaf, changes, cached, run });
        }
        parts
    }

    /// Returns how many records to read next: about as many as fit, judging by the pairs so far.
    fn step(&self) -> usize {
        let keys = self.out.keys;
        if keys == 0 {
            return FIRST_CHUNK;
        }
        let length = self.out.bytes.len();
        let room = self.max_bytes.saturating_sub(length).min(CHUNK_BYTES);
        // The next pairs may be larger.
        (room / ((length - self.begin) / keys).max(1) + 1).min(4 * keys)
    }

    /// Appends pairs until the next one exceeds the size limit. `records` contains the missing ones. Returns how many
    /// were appended.
    fn append(&mut self, part: &Part<'_>, records: &mut vec::IntoIter<Record>) -> Result<usize, Error> {
        let count = part.changes.len();
        if let (Some(cached), Some(run)) = (&part.cached, &part.run)
            && self.out.bytes.len() + run.len() <= self.max_bytes
        {
            cached.append_run(run.clone(), &mut self.out.bytes);
            self.out.keys += count;
            return Ok(count);
        }
        let read =
            records.as_slice().iter().take(part.missing().count()).map(|record| encoded_len(record.encoded_pair()));
        let length = read.sum::<usize>() + part.known().flatten().map(<[u8]>::len).sum::<usize>();
        let (before, mut buffer, mut ends) =
            (self.out.bytes.len(), Vec::with_capacity(length), Vec::with_capacity(count));
        for known in part.known() {
            match known {
                Some(pair) => buffer.extend_from_slice(pair),
                None => {
                    let record = records.next().ok_or_else(|| Error::bug("fewer records were read than asked for"))?;
                    append_pair(record.encoded_pair(), &mut buffer);
                }
            }
            if self.out.keys + ends.len() > 0 && before + buffer.len() > self.max_bytes {
                buffer.truncate(ends.last().copied().unwrap_or(0));
                break;
            }
            ends.push(buffer.len());
        }
        let appended = ends.len();
        self.out.keys += appended;
        if appended < MIN_LIST {
            self.out.bytes.tail().extend_from_slice(&buffer);
            return Ok(appended);
        }
        let buffer = Bytes::from(buffer);
        let is_whole = appended == count && part.run.is_none();
        let read = is_whole.then(|| EncodedLeaf::new(part.changes.clone(), ends, buffer.clone()));
        match read.and_then(|read| self.cache(part, read)) {
            Some(cached) => cached.append_all(&mut self.out.bytes),
            None => self.out.bytes.push(buffer),
        }
        Ok(appended)
    }

    fn append_small(&mut self, record: &Record) {
        append_pair(record.encoded_pair(), self.out.bytes.tail());
        self.out.keys += 1;
    }

    /// Adds pairs that were read to the cached ones of their leaf. Returns the leaf if it has only these pairs.
    fn cache(&self, part: &Part<'_>, read: EncodedLeaf) -> Option<Arc<CachedLeaf>> {
        let lists = self.source.lists().filter(|lists| lists.accepts(&read))?;
        // A read at an old revision must not replace newer pairs.
        let whole = part.leaf.whole_leaf()?;
        let id = part.leaf.leaf_id();
        // Another part of the same leaf may have been added in the meantime.
        if let Some(cached) = lists.get(id).filter(|_| !read.has_all(&whole)) {
            lists.insert(id, read.merge(&cached, &whole));
            return None;
        }
        lists.insert(id, read)
    }
}

/// Returns the length of a pair as a field of a `RangeResponse`.
fn encoded_len(pair: &[u8]) -> usize {
    1 + encoded_len_varint(pair.len() as u64) + pair.len()
}

/// Appends a pair as a field of a `RangeResponse`.
fn append_pair(pair: &[u8], out: &mut Vec<u8>) {
    out.push(PAIR_TAG);
    encode_varint(pair.len() as u64, out);
    out.extend_from_slice(pair);
}
