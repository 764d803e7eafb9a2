//! Reads the key-value pairs of a range in key order, from the cache of lists and from history.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::RangeRequest;

use super::batch::{self, Batch, append_pair_head};
use super::limits::Cancellable;
use super::list_cache::{CachedLeaf, EMPTY, EncodedLeaf};
use super::source::Source;
use crate::key_index::LeafRange;
use crate::{ChangeId, Error, Record, Segments};

/// Number of records read first, when their size is unknown.
const FIRST_BATCH: usize = 16;

/// Maximum expected size of a batch in bytes. Each batch may have to read all blocks of history in which the range has
/// pairs, so there should be few.
const BATCH_BYTES: usize = 256 << 20;

/// Approximate memory for each pair of a batch in bytes, in addition to the pair.
const BATCH_OVERHEAD: usize = 48;

/// Number of leaves at which a batch ends if nearly all of their pairs are cached.
const CACHED_PARTS: usize = 256;

/// Number of missing pairs for which a batch may have one more leaf.
const MISSING_PER_PART: usize = 4;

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
    source: Cancellable<'_>,
    request: &RangeRequest,
    max_bytes: usize,
    out: &mut EncodedPairs,
) -> Result<(), Error> {
    let at = source.readable(request.revision)?;
    let range = KeyInterval::from_wire(request.key.clone(), request.range_end.clone());
    let mut pairs = Pairs { source, max_bytes, begin: out.bytes.len(), out };
    if let Some(key) = range.single() {
        if let Some(found) = source.index().get(key, at) {
            pairs.append_single(&source.record(found.change)?);
            pairs.out.last_key = Some(request.key.clone());
        }
        return Ok(());
    }
    let limit = usize::try_from(request.limit).ok().filter(|&n| n > 0).unwrap_or(usize::MAX);
    let mut wanted = Wanted { leaves: source.index().leaves(&range, at), rest: None, left: limit };
    let mut last = None;
    'read: loop {
        let (parts, batch) = pairs.plan(&mut wanted);
        if parts.is_empty() {
            pairs.out.more = wanted.next().is_some();
            break;
        }
        let mut groups = batch.read(source, pairs.pair_bytes().unwrap_or(0), pairs.room())?;
        for part in parts {
            // A group is left out only if the earlier ones have filled the answer.
            let appended = groups.next().map_or(Ok(0), |read| pairs.append(&part, read))?;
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

    /// Puts the cached pairs and those that were read in key order. Returns them with the end of each.
    fn join(&self, read: batch::Pairs) -> Result<(Vec<u8>, Vec<usize>), Error> {
        if read.spans.len() == self.changes.len() && read.is_in_order() {
            return Ok((read.bytes, read.spans.iter().map(|span| span.end).collect()));
        }
        let length = read.bytes.len() + self.known().flatten().map(<[u8]>::len).sum::<usize>();
        let mut buffer = Vec::with_capacity(length);
        let mut ends = Vec::with_capacity(self.changes.len());
        let mut missing = read.spans.into_iter().map(|span| &read.bytes[span]);
        for known in self.known() {
            let pair = known.or_else(|| missing.next());
            buffer.extend_from_slice(pair.ok_or_else(|| Error::bug("fewer pairs were read than asked for"))?);
            ends.push(buffer.len());
        }
        Ok((buffer, ends))
    }
}

/// Appends pairs from the cache of lists and from history.
struct Pairs<'a> {
    source: Cancellable<'a>,
    max_bytes: usize,
    /// Length of the output before the first pair.
    begin: usize,
    out: &'a mut EncodedPairs,
}

impl Pairs<'_> {
    /// Returns the next leaves to read, about as many as fit, and a group of missing changes for each.
    fn plan<'a>(&self, wanted: &mut Wanted<'a, impl Iterator<Item = LeafRange<'a>>>) -> (Vec<Part<'a>>, Batch) {
        let mut parts = Vec::new();
        let mut batch = Batch::default();
        let mut room = match self.pair_bytes() {
            Some(bytes) => self.room().min(BATCH_BYTES) / (bytes + BATCH_OVERHEAD) + 1,
            None => FIRST_BATCH,
        };
        while room > 0 && wanted.left > 0 && parts.len() < CACHED_PARTS + batch.len() / MISSING_PER_PART {
            let Some((leaf, mut changes)) = wanted.next() else { break };
            let cached = self.source.state.lists.get(leaf.leaf_id());
            let mut count = changes.len().min(wanted.left);
            let run = cached.as_ref().and_then(|cached| cached.run(&changes[..count]));
            if run.is_none() {
                count = count.min(room);
            }
            if count < changes.len() {
                wanted.rest = Some((leaf, changes.split_off(count)));
            }
            room = room.saturating_sub(count);
            wanted.left -= count;
            let part = Part { leaf, changes, cached, run };
            batch.push(part.missing());
            parts.push(part);
        }
        (parts, batch)
    }

    /// Returns the number of bytes until the size limit.
    fn room(&self) -> usize {
        self.max_bytes.saturating_sub(self.out.bytes.len())
    }

    /// Returns the average size of the pairs so far in bytes.
    fn pair_bytes(&self) -> Option<usize> {
        (self.out.bytes.len() - self.begin).checked_div(self.out.keys)
    }

    /// Appends pairs until the next one exceeds the size limit. `read` contains the missing ones. Returns how many were
    /// appended.
    fn append(&mut self, part: &Part<'_>, read: batch::Pairs) -> Result<usize, Error> {
        let count = part.changes.len();
        if let (Some(cached), Some(run)) = (&part.cached, &part.run)
            && self.out.bytes.len() + run.len() <= self.max_bytes
        {
            cached.append_run(run.clone(), &mut self.out.bytes);
            self.out.keys += count;
            return Ok(count);
        }
        let (mut buffer, mut ends) = part.join(read)?;
        let fitting = ends.partition_point(|end| *end <= self.room());
        let appended = fitting.max(usize::from(self.out.keys == 0));
        ends.truncate(appended);
        buffer.truncate(ends.last().copied().unwrap_or(0));
        self.out.keys += appended;
        if appended < MIN_LIST {
            self.out.bytes.tail().extend_from_slice(&buffer);
            return Ok(appended);
        }
        buffer.shrink_to_fit();
        let buffer = Bytes::from(buffer);
        let is_whole = appended == count && part.run.is_none();
        let read = is_whole.then(|| EncodedLeaf::new(part.changes.clone(), ends, buffer.clone()));
        match read.and_then(|read| self.cache(part, read)) {
            Some(cached) => cached.append_all(&mut self.out.bytes),
            None => self.out.bytes.push(buffer),
        }
        Ok(appended)
    }

    fn append_single(&mut self, record: &Record) {
        append_pair_head(record.encoded_pair(), self.out.bytes.tail());
        self.out.bytes.push(record.encoded_pair().clone());
        self.out.keys += 1;
    }

    /// Adds pairs that were read to the cached ones of their leaf. Returns the leaf if it has only these pairs.
    fn cache(&self, part: &Part<'_>, read: EncodedLeaf) -> Option<Arc<CachedLeaf>> {
        let lists = Some(&self.source.state.lists).filter(|lists| lists.accepts(&read))?;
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

#[cfg(feature = "rocksdb")]
#[cfg(test)]
mod tests {
    use prost::Message;
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom;
    use stentor_proto::etcdserverpb::{PutRequest, RangeResponse};
    use tempfile::TempDir;

    use super::*;
    use crate::engine::rocksdb::{Options, RocksDbEngine};
    use crate::{Store, work};

    const KEYS: usize = 3_000;

    /// Returns a store whose keys were written in random order, with values of these sizes.
    fn scattered(size: fn(usize) -> usize) -> (Store, TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        let options = crate::Options { durability: crate::engine::Durability::Buffered, ..Default::default() };
        let store = Store::open(engine, options).unwrap();
        let mut numbers: Vec<usize> = (0..KEYS).collect();
        numbers.shuffle(&mut StdRng::seed_from_u64(40));
        for n in numbers {
            let key = format!("k{n:04}").into();
            let value = vec![n as u8; size(n)].into();
            store.put(PutRequest { key, value, ..Default::default() }).unwrap();
        }
        (store, directory)
    }

    fn all() -> RangeRequest {
        RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
    }

    #[test]
    fn a_list_is_read_in_one_batch_once_the_size_of_its_pairs_is_known() {
        let (store, _directory) = scattered(|n| n % 100);
        let view = store.view();
        let mut out = view.first_pairs_encoded(&all(), 0).unwrap();
        let pairs = Pairs {
            source: Cancellable { state: view.state(), limits: crate::ReadLimits::bytes(usize::MAX) },
            max_bytes: usize::MAX,
            begin: 0,
            out: &mut out,
        };
        let range = KeyInterval::all();
        let mut wanted = Wanted { leaves: view.index().leaves(&range, view.revision()), rest: None, left: usize::MAX };
        assert_eq!(pairs.plan(&mut wanted).1.len(), KEYS);
        let read = view.first_pairs_encoded(&all(), usize::MAX).unwrap();
        assert!(RangeResponse::decode(read.bytes).unwrap().kvs == view.range(&all()).unwrap().kvs);
    }

    #[test]
    fn a_batch_shrinks_if_its_pairs_are_larger_than_expected() {
        const LARGE: usize = 8 << 10;
        let (store, _directory) = scattered(|n| if n < 1_000 { 0 } else { LARGE });
        let view = store.view();
        let (read, work) = work::measure(|| view.first_pairs_encoded(&all(), 32 * LARGE).unwrap());
        assert!(read.more && (1_020..1_032).contains(&read.keys), "{} keys", read.keys);
        let expected = view.range(&RangeRequest { limit: read.keys as i64, ..all() }).unwrap().kvs;
        assert!(RangeResponse::decode(read.bytes).unwrap().kvs == expected);
        let (_, whole) = work::measure(|| view.first_pairs_encoded(&all(), usize::MAX).unwrap());
        assert!(work < whole / 2, "{work} of {whole}");
    }
}
