//! Finds the streams that a changed key may concern, so that all others can stay asleep.
//!
//! The writing thread queries the filter for every change, so the cost must be bounded: one lookup for the
//! key, one for each prefix length in use (at most [`MAX_LENGTHS`]), and one in an interval tree that holds few
//! intervals per stream. The filter may return a stream that isn't matching, but never misses one; streams match their
//! watchers exactly. If the filter is found damaged, the hub notifies every stream of every change instead.

use std::collections::hash_map::Entry as MapEntry;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as TableEntry;
use slab::Slab;
use stentor_proto::KeyInterval;

use super::audience::Audience;
use crate::collections::span::{Span, SpanKind};
use crate::collections::tree::{IntervalTree, Spans};
use crate::integrity::{Integrity, InternalError};
use crate::sync::{Mutex, RwLock};

/// Maximum number of distinct prefix lengths. Further prefixes are indexed as intervals.
const MAX_LENGTHS: usize = 64;

/// Maximum number of intervals per stream. Beyond it, the stream is indexed by one interval that covers them all.
const MAX_INTERVALS: usize = 64;

const SHARDS: usize = 64;

/// Keys looked up while holding the locks once. Creating a watcher waits for this long at most.
const KEYS_AT_A_TIME: usize = 1024;

/// Index of a stream in its hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct StreamId(pub(crate) u32);

/// Streams that a change may concern.
pub(crate) enum ConcernedStreams<'a> {
    One(StreamId),
    All(&'a Audience),
}

/// The watched ranges of all streams.
pub(crate) struct Filter {
    /// Randomly seeded per hub, so that clients can't provoke hash collisions. The streams use it too.
    pub(crate) hasher: RandomState,
    /// Keys and prefixes, identified by their hash alone. Sharded, so that growing one table blocks few others.
    shards: Box<[Mutex<Shard>; SHARDS]>,
    lengths: RwLock<PrefixLengths>,
    intervals: RwLock<Intervals>,
    integrity: Arc<Integrity>,
}

impl Default for Filter {
    fn default() -> Filter {
        let integrity = Arc::<Integrity>::default();
        Filter {
            hasher: RandomState::new(),
            shards: Box::new(std::array::from_fn(|_| Mutex::default())),
            lengths: RwLock::default(),
            intervals: RwLock::new(Intervals::new(integrity.clone())),
            integrity,
        }
    }
}

impl Filter {
    /// Returns whether an invariant was found violated. A damaged filter may miss streams.
    pub(crate) fn is_damaged(&self) -> bool {
        self.integrity.is_violated()
    }

    /// Returns the hash by which keys and prefixes are indexed, here and within each stream.
    pub(crate) fn hash(&self, kind: SpanKind, bytes: &[u8]) -> u64 {
        self.hasher.hash_one((kind, bytes))
    }

    /// Registers `span` for `stream`. A stream must register each of its ranges only once.
    pub(crate) fn add(&self, stream: StreamId, span: &Span) {
        match span.kind() {
            SpanKind::Key => self.add_hashed(stream, span),
            SpanKind::Prefix if self.lengths.write().add(span.start().len()) => {
                self.add_hashed(stream, span)
            }
            SpanKind::Prefix | SpanKind::From | SpanKind::Interval => {
                self.intervals.write().add(stream, span, &self.hasher);
            }
        }
    }

    /// Reverts [`Filter::add`].
    ///
    /// # Errors
    /// Fails if the range was not registered. The stream may then have missed changes.
    pub(crate) fn remove(&self, stream: StreamId, span: &Span) -> Result<(), InternalError> {
        let is_removed = match span.kind() {
            SpanKind::Key if self.remove_hashed(stream, span) => true,
            SpanKind::Prefix if self.remove_hashed(stream, span) => {
                self.lengths.write().remove(span.start().len())
            }
            // This includes a prefix that was added when there were too many lengths.
            _ => self.intervals.write().remove(stream, span),
        };
        if is_removed {
            return Ok(());
        }

        Err(self.integrity.violated(format_args!(
            "{:?} of {stream:?} is missing from the filter",
            span.range()
        )))
    }

    fn add_hashed(&self, stream: StreamId, span: &Span) {
        let hash = self.hash(span.kind(), span.start());
        self.shard(hash)
            .lock()
            .add(hash as u32, stream, &self.integrity);
    }

    fn remove_hashed(&self, stream: StreamId, span: &Span) -> bool {
        let hash = self.hash(span.kind(), span.start());
        self.shard(hash).lock().remove(hash as u32, stream)
    }

    /// Selects a shard by the upper half of the hash. The tables use the lower half.
    fn shard(&self, hash: u64) -> &Mutex<Shard> {
        &self.shards[(hash >> 32) as usize % SHARDS]
    }

    /// Calls `found` with each stream that a change of any of `keys` may concern, possibly more than once. However many
    /// of the keys lie in a range, its streams are reported a few times at most: deleting a prefix can remove a million
    /// keys that a thousand streams watch.
    pub(crate) fn matching<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k [u8]>,
        mut found: impl FnMut(StreamId),
    ) {
        self.concerned(keys, |concerned| match concerned {
            ConcernedStreams::One(stream) => found(stream),
            ConcernedStreams::All(audience) => {
                for stream in audience.streams() {
                    found(stream);
                }
            }
        });
    }

    /// Like [`Filter::matching`], but reports the streams of a range together.
    pub(crate) fn concerned<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k [u8]>,
        mut found: impl FnMut(ConcernedStreams<'_>),
    ) {
        let mut keys = keys.into_iter().peekable();
        let mut reported = HashSet::new();
        while keys.peek().is_some() {
            // Release the locks between batches, so that creating a watcher isn't blocked for long.
            self.look_up_batch(
                keys.by_ref().take(KEYS_AT_A_TIME),
                &mut reported,
                &mut found,
            );
        }
    }

    /// Looks up a batch of keys. `reported` has the hashes of the shared ranges that were reported already.
    fn look_up_batch<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        reported: &mut HashSet<u64>,
        found: &mut impl FnMut(ConcernedStreams<'_>),
    ) {
        let lengths = self.lengths.read();
        let intervals = self.intervals.read();
        // Interval numbers are stable only while the lock is held.
        let mut reported_intervals = HashSet::new();

        for key in keys {
            self.look_up(SpanKind::Key, key, reported, found);
            for prefix in lengths.prefixes_of(key) {
                self.look_up(SpanKind::Prefix, prefix, reported, found);
            }
            intervals.find(key, &mut reported_intervals, found);
        }
    }

    fn look_up(
        &self,
        kind: SpanKind,
        bytes: &[u8],
        reported: &mut HashSet<u64>,
        found: &mut impl FnMut(ConcernedStreams<'_>),
    ) {
        let hash = self.hash(kind, bytes);
        self.shard(hash).lock().find(
            hash as u32,
            || reported.insert(hash),
            &self.integrity,
            found,
        );
    }
}

/// Prefix lengths in use, ascending, each with its number of prefixes.
#[derive(Default)]
pub(crate) struct PrefixLengths(pub(crate) Vec<(usize, usize)>);

impl PrefixLengths {
    /// Returns the prefixes of a key that have one of these lengths.
    #[inline]
    pub(crate) fn prefixes_of<'k>(&self, key: &'k [u8]) -> impl Iterator<Item = &'k [u8]> {
        self.0.iter().map_while(|(len, _)| key.get(..*len))
    }

    /// Registers a prefix of this length. Returns false if there are too many distinct lengths already.
    pub(crate) fn add(&mut self, len: usize) -> bool {
        match self.0.binary_search_by_key(&len, |(len, _)| *len) {
            Ok(at) => self.0[at].1 += 1,
            Err(at) if self.0.len() < MAX_LENGTHS => self.0.insert(at, (len, 1)),
            Err(_) => return false,
        }
        true
    }

    /// Reverts [`PrefixLengths::add`]. Returns false if the length is not registered.
    pub(crate) fn remove(&mut self, len: usize) -> bool {
        let Ok(at) = self.0.binary_search_by_key(&len, |(len, _)| *len) else {
            return false;
        };

        self.0[at].1 -= 1;
        if self.0[at].1 == 0 {
            self.0.remove(at);
        }
        true
    }
}

/// Maps hashes to streams. Takes eight bytes for each range of each stream.
#[derive(Default)]
struct Shard {
    table: HashTable<HashedRange>,
    /// The streams of each hash that has several streams or ranges.
    shared: Slab<Audience>,
}

struct HashedRange {
    hash: u32,
    /// The stream, if it is the only one and has a single range. With [`SHARED`] set, an index into `Shard::shared`.
    stream: u32,
}

/// Flag in the highest bit, which no stream number reaches.
const SHARED: u32 = 1 << 31;

impl HashedRange {
    /// Returns the index into `Shard::shared`, if several streams or ranges have this hash.
    fn shared(&self) -> Option<usize> {
        (self.stream & SHARED != 0).then_some((self.stream & !SHARED) as usize)
    }
}

/// Expands a 32-bit hash to the 64 bits that the table uses.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Shard {
    fn add(&mut self, hash: u32, stream: StreamId, integrity: &Integrity) {
        let found = self.table.entry(
            spread(hash),
            |entry| entry.hash == hash,
            |entry| spread(entry.hash),
        );
        let entry = match found {
            TableEntry::Occupied(occupied) => occupied.into_mut(),
            TableEntry::Vacant(vacant) => {
                vacant.insert(HashedRange {
                    hash,
                    stream: stream.0,
                });
                return;
            }
        };

        // The hash now has more than one registration, so its streams are stored in an `Audience`.
        let index = match entry.shared() {
            Some(index) => index,
            None => self.shared.insert(Audience::of(StreamId(entry.stream))),
        };
        entry.stream = SHARED | index as u32;

        let Some(audience) = self.shared.get_mut(index) else {
            return report_missing_audience(integrity);
        };
        audience.add(stream);
    }

    /// Removes one range. Returns whether it was registered.
    fn remove(&mut self, hash: u32, stream: StreamId) -> bool {
        let Ok(mut occupied) = self
            .table
            .find_entry(spread(hash), |entry| entry.hash == hash)
        else {
            return false;
        };

        let entry = occupied.get_mut();
        let Some(index) = entry.shared() else {
            if entry.stream != stream.0 {
                return false;
            }
            occupied.remove();
            self.shrink();
            return true;
        };

        let Some(audience) = self.shared.get_mut(index) else {
            return false;
        };
        if !audience.remove(stream) {
            return false;
        }

        if let Some(only_stream) = audience.single() {
            entry.stream = only_stream.0;
            self.shared.remove(index);
        }
        true
    }

    /// Calls `found` with the streams of this hash. An [`Audience`] is reported only if `is_unreported` returns true.
    fn find(
        &self,
        hash: u32,
        is_unreported: impl FnOnce() -> bool,
        integrity: &Integrity,
        found: &mut impl FnMut(ConcernedStreams<'_>),
    ) {
        let Some(entry) = self.table.find(spread(hash), |entry| entry.hash == hash) else {
            return;
        };
        let Some(index) = entry.shared() else {
            return found(ConcernedStreams::One(StreamId(entry.stream)));
        };

        let Some(audience) = self.shared.get(index) else {
            return report_missing_audience(integrity);
        };
        if is_unreported() {
            found(ConcernedStreams::All(audience));
        }
    }

    /// Shrinks the table after most ranges were removed.
    fn shrink(&mut self) {
        if self.table.capacity() > 64 && self.table.len() < self.table.capacity() / 8 {
            self.table
                .shrink_to(self.table.len() * 2, |entry| spread(entry.hash));
        }
    }
}

#[cold]
fn report_missing_audience(integrity: &Integrity) {
    integrity.report(format_args!(
        "the streams of a hash are missing from the filter"
    ));
}

/// The ranges of all streams that are neither single keys nor prefixes.
struct Intervals {
    tree: IntervalTree,
    all: AllIntervals,
    streams: HashMap<StreamId, StreamIntervals>,
}

struct AllIntervals {
    intervals: Slab<Interval>,
    integrity: Arc<Integrity>,
}

struct Interval {
    span: Span,
    audience: Audience,
}

impl AllIntervals {
    fn get(&self, item: u32) -> Result<&Interval, InternalError> {
        self.intervals
            .get(item as usize)
            .ok_or_else(|| self.report_dangling(item))
    }

    #[cold]
    fn report_dangling(&self, item: u32) -> InternalError {
        self.integrity.violated(format_args!(
            "the filter refers to interval {item}, which was removed"
        ))
    }
}

impl Spans for AllIntervals {
    fn span(&self, item: u32) -> Result<&Span, InternalError> {
        self.get(item).map(|interval| &interval.span)
    }

    fn integrity(&self) -> &Integrity {
        &self.integrity
    }
}

/// The intervals that a stream has in the tree.
enum StreamIntervals {
    Each(Vec<Span>),
    /// A single interval that covers all of the stream's ranges, and the number of those ranges.
    Cover(Span, usize),
}

impl Intervals {
    fn new(integrity: Arc<Integrity>) -> Intervals {
        let all = AllIntervals {
            intervals: Slab::new(),
            integrity,
        };
        Intervals {
            tree: IntervalTree::default(),
            all,
            streams: HashMap::new(),
        }
    }

    /// Calls `found` with the audience of each interval that contains `key`. An interval with several streams is reported
    /// only once, and then added to `reported`.
    #[inline]
    fn find(
        &self,
        key: &[u8],
        reported: &mut HashSet<u32>,
        found: &mut impl FnMut(ConcernedStreams<'_>),
    ) {
        // A failure marks the filter as damaged, which the hub checks after each lookup.
        let _ = self.tree.stab(key, &self.all, &mut |item| {
            if let Ok(interval) = self.all.get(item)
                && (interval.audience.streams().len() == 1 || reported.insert(item))
            {
                found(ConcernedStreams::All(&interval.audience));
            }
        });
    }

    /// Registers a range of a stream. Beyond [`MAX_INTERVALS`], one covering interval replaces all of its ranges.
    fn add(&mut self, stream: StreamId, span: &Span, hasher: &RandomState) {
        let span = span.clone().into_interval();
        let stream_intervals = self
            .streams
            .entry(stream)
            .or_insert_with(|| StreamIntervals::Each(Vec::new()));

        match stream_intervals {
            StreamIntervals::Each(spans) if spans.len() < MAX_INTERVALS => {
                spans.push(span.clone());
                self.insert_into_tree(stream, span, hasher);
            }
            StreamIntervals::Each(spans) => {
                let old = std::mem::take(spans);
                let count = MAX_INTERVALS + 1;
                let cover = old.iter().fold(span, |cover, span| union(&cover, span));
                *stream_intervals = StreamIntervals::Cover(cover.clone(), count);

                for span in &old {
                    self.remove_from_tree(stream, span);
                }
                self.insert_into_tree(stream, cover, hasher);
            }
            StreamIntervals::Cover(cover, count) => {
                *count += 1;
                let wider = union(cover, &span);
                if wider != *cover {
                    let old = std::mem::replace(cover, wider.clone());
                    self.remove_from_tree(stream, &old);
                    self.insert_into_tree(stream, wider, hasher);
                }
            }
        }
    }

    /// Removes one range. Returns whether it was registered.
    fn remove(&mut self, stream: StreamId, span: &Span) -> bool {
        let span = span.clone().into_interval();
        let MapEntry::Occupied(mut stream_intervals) = self.streams.entry(stream) else {
            return false;
        };

        let removed_span = match stream_intervals.get_mut() {
            StreamIntervals::Each(spans) => {
                let Some(at) = spans.iter().position(|s| *s == span) else {
                    return false;
                };
                let removed_span = spans.swap_remove(at);
                if spans.is_empty() {
                    stream_intervals.remove();
                }
                removed_span
            }
            StreamIntervals::Cover(cover, count) => {
                // The cover never shrinks. It stays until the stream's last range is removed.
                *count -= 1;
                if *count > 0 {
                    return true;
                }
                let cover = cover.clone();
                stream_intervals.remove();
                cover
            }
        };

        self.remove_from_tree(stream, &removed_span);
        true
    }

    /// Adds an interval of a stream to the tree.
    fn insert_into_tree(&mut self, stream: StreamId, span: Span, hasher: &RandomState) {
        let Ok(found) = self.tree.find(&span, &self.all) else {
            return;
        };

        if let Some(item) = found {
            match self.all.intervals.get_mut(item as usize) {
                Some(interval) => interval.audience.add(stream),
                None => drop(self.all.report_dangling(item)),
            }
            return;
        }

        let priority = hasher.hash_one(&span) as u32;
        let item = self.all.intervals.insert(Interval {
            span,
            audience: Audience::of(stream),
        }) as u32;
        self.tree.insert(item, priority, &self.all).ok();
    }

    /// Reverts [`Intervals::insert_into_tree`].
    fn remove_from_tree(&mut self, stream: StreamId, span: &Span) {
        let Ok(found) = self.tree.find(span, &self.all) else {
            return;
        };

        if let Some(item) = found
            && let Some(interval) = self.all.intervals.get_mut(item as usize)
            && interval.audience.remove(stream)
        {
            if interval.audience.is_empty() && self.tree.remove(item, &self.all).is_ok() {
                self.all.intervals.remove(item as usize);
            }
        } else {
            self.all.integrity.report(format_args!(
                "an interval of {stream:?} is missing from the filter"
            ));
        }
    }
}

/// Returns the smallest interval that contains both.
fn union(a: &Span, b: &Span) -> Span {
    let start = a.start().min(b.start()).to_vec();
    let range = match (a.end(), b.end()) {
        (Some(a), Some(b)) => KeyInterval::interval(start, a.max(b).to_vec()),
        _ => KeyInterval::from_key(start),
    };
    Span::of(&range).into_interval()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::tests::random_key;

    fn text(random: &mut SmallRng) -> Vec<u8> {
        random_key(random, 1..5, b'a'..b'e')
    }

    fn streams(filter: &Filter, key: &[u8]) -> BTreeSet<u32> {
        let mut found = BTreeSet::new();
        filter.matching([key], |stream| {
            found.insert(stream.0);
        });
        found
    }

    #[test]
    fn filter_returns_exactly_the_matching_streams() {
        let random = &mut SmallRng::seed_from_u64(5);
        let filter = Filter::default();
        let mut all: BTreeSet<(u32, Vec<u8>)> = BTreeSet::new();
        let mut ranges: Vec<(u32, KeyInterval)> = Vec::new();
        let mut matches = 0;

        for step in 0..20_000 {
            let stream = random.random_range(0..8);
            let range = match random.random_range(0..8) {
                0..3 => KeyInterval::key(text(random)),
                3..6 => KeyInterval::prefix(text(random)),
                6 => KeyInterval::from_key(text(random)),
                _ => KeyInterval::interval(text(random), text(random)),
            };
            let (start, end) = range.to_wire();
            let name = (stream, [&start[..], b"|", &end[..]].concat());
            // A stream registers each of its ranges only once.
            if !range.is_empty() && all.insert(name) {
                filter.add(StreamId(stream), &Span::of(&range));
                ranges.push((stream, range));
            }

            while ranges.len() > 120 || (step > 18_000 && !ranges.is_empty() && random.random()) {
                let (stream, range) = ranges.swap_remove(random.random_range(0..ranges.len()));
                let (start, end) = range.to_wire();
                all.remove(&(stream, [&start[..], b"|", &end[..]].concat()));
                filter.remove(StreamId(stream), &Span::of(&range)).unwrap();
            }

            let key = text(random);
            let expected: BTreeSet<u32> = ranges
                .iter()
                .filter(|(_, range)| range.contains(&key))
                .map(|(stream, _)| *stream)
                .collect();
            matches += expected.len();
            assert_eq!(streams(&filter, &key), expected);
        }

        assert!(matches > 10_000, "{matches}");

        for (stream, range) in &ranges {
            filter.remove(StreamId(*stream), &Span::of(range)).unwrap();
        }
        assert!(
            filter
                .shards
                .iter()
                .all(|shard| shard.lock().table.is_empty())
        );
        assert!(filter.lengths.read().0.is_empty());
        assert!(filter.intervals.read().streams.is_empty());
    }

    #[test]
    fn filter_reports_streams_a_few_times_for_many_keys() {
        const STREAMS: u32 = 500;
        let filter = Filter::default();
        for stream in 0..STREAMS {
            filter.add(StreamId(stream), &Span::of(&KeyInterval::prefix("k")));
            filter.add(
                StreamId(stream),
                &Span::of(&KeyInterval::interval("k1", "k9")),
            );
        }
        filter.add(StreamId(STREAMS), &Span::of(&KeyInterval::key("k77")));

        let keys: Vec<_> = (0..3 * KEYS_AT_A_TIME).map(|n| format!("k{n}")).collect();
        let mut calls = 0;
        let mut found = BTreeSet::new();
        filter.matching(keys.iter().map(String::as_bytes), |stream| {
            calls += 1;
            found.insert(stream.0);
        });

        assert!(found.into_iter().eq(0..=STREAMS));
        assert!(calls <= (1 + 3) * STREAMS + 1, "{calls}");
    }

    #[test]
    fn filter_lookups_are_bounded_for_any_ranges() {
        let filter = Filter::default();
        // 1,000 prefixes of different lengths, 1,000 nested intervals.
        let key = "k".repeat(1_001);
        let mut ranges = Vec::new();
        for n in 1..=1_000 {
            let prefix = KeyInterval::prefix(key[..n].to_owned());
            let interval = KeyInterval::interval(format!("a{n:04}"), format!("z{:04}", 9999 - n));
            ranges.push((StreamId(0), Span::of(&prefix)));
            ranges.push((StreamId(1), Span::of(&interval)));
        }

        for (stream, span) in &ranges {
            filter.add(*stream, span);
        }
        assert_eq!(filter.lengths.read().0.len(), MAX_LENGTHS);

        let mut looks = 0;
        filter.matching([key.as_bytes()], |_| looks += 1);
        assert!(looks <= MAX_LENGTHS + 2, "{looks}");

        for (stream, span) in ranges.iter().rev() {
            filter.remove(*stream, span).unwrap();
        }
        assert!(streams(&filter, key.as_bytes()).is_empty());
        assert!(filter.lengths.read().0.is_empty() && filter.intervals.read().streams.is_empty());
    }

    #[test]
    fn the_cover_of_many_intervals_grows_with_each_further_one() {
        let filter = Filter::default();
        let stream = StreamId(0);
        let mut ranges: Vec<_> = (0..=MAX_INTERVALS)
            .map(|n| KeyInterval::interval(format!("m{n:03}"), "n"))
            .collect();
        ranges.push(KeyInterval::interval("c", "e"));
        ranges.push(KeyInterval::interval("p", "r"));
        ranges.push(KeyInterval::from_key("x"));

        for range in &ranges {
            filter.add(stream, &Span::of(range));
            assert_eq!(streams(&filter, range.start()), [0].into(), "{range:?}");
        }
        let counts = ["a", "d", "m5", "q", "zz"].map(|key| streams(&filter, key.as_bytes()).len());
        assert_eq!(counts, [0, 1, 1, 1, 1]);

        for range in &ranges {
            filter.remove(stream, &Span::of(range)).unwrap();
        }
        assert!(streams(&filter, b"m5").is_empty());
    }

    #[test]
    fn removing_a_prefix_that_is_indexed_as_an_interval_spares_other_streams() {
        let prefix = |len: usize| Span::of(&KeyInterval::prefix("k".repeat(len)));
        let long = prefix(MAX_LENGTHS + 1);

        for others in [BTreeSet::from([2]), BTreeSet::from([2, 3])] {
            let filter = Filter::default();
            for len in 1..=MAX_LENGTHS {
                filter.add(StreamId(0), &prefix(len));
            }
            filter.add(StreamId(1), &long);

            // With the lengths free again, the same prefix is indexed by its hash.
            for len in 1..=MAX_LENGTHS {
                filter.remove(StreamId(0), &prefix(len)).unwrap();
            }
            for other in &others {
                filter.add(StreamId(*other), &long);
            }

            filter.remove(StreamId(1), &long).unwrap();
            assert_eq!(streams(&filter, long.start()), others);
        }
    }

    #[test]
    fn ranges_of_a_stream_with_the_same_hash_are_removed_one_by_one() {
        const HASH: u32 = 7;
        let integrity = Integrity::default();
        let mut shard = Shard::default();
        shard.add(HASH, StreamId(0), &integrity);
        shard.add(HASH, StreamId(0), &integrity);

        for remains in [true, false] {
            assert!(shard.remove(HASH, StreamId(0)));

            let mut is_found = false;
            shard.find(HASH, || true, &integrity, &mut |_| is_found = true);
            assert_eq!(is_found, remains);
        }
    }
}
