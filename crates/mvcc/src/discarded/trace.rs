//! A small trace of the tombstones that have aged out.
//!
//! When it is full, keys are merged into their common prefix, with the newest of their revisions. The trace may thus
//! report a delete that never happened, but never misses one.
//!
//! The keys form a trie, and at each node the branches get equal shares of the memory. Memory that a branch doesn't
//! need goes to its siblings (max-min fairness). So however many keys are deleted below one prefix, the other prefixes
//! keep their shares.
//!
//! A merged prefix doesn't absorb later deletes. They get entries of their own, so the trace stays precise for recent
//! revisions.

use std::iter;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use stentor_proto::{KeyInterval, Revision};

use super::file::{shared_len, truncated};

/// Longer keys are recorded as a prefix of this length. Otherwise one key could exceed the share of all its neighbours.
const MAX_KEY_BYTES: usize = 512;

/// Memory of an entry beside its key: revision, scope, length and offset.
const ENTRY_BYTES: usize = 15;

/// Size in bytes of the entries that are added at a time, which bounds the temporary memory.
const BATCH_BYTES: usize = 4 << 20;

/// Entries in the order of their keys.
#[derive(Default)]
pub(super) struct Trace {
    encoded: Box<[u8]>,
    /// Start of each entry in `encoded`.
    offsets: Box<[u32]>,
}

/// Keys that may have been deleted up to `revision`. An entry sorts before the others that it covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TraceEntry<'a> {
    key: &'a [u8],
    scope: TraceScope,
    revision: Revision,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TraceScope {
    Prefix,
    Key,
}

impl<'a> TraceEntry<'a> {
    fn of_delete(key: &'a [u8], revision: Revision) -> TraceEntry<'a> {
        match key.get(..MAX_KEY_BYTES) {
            Some(key) => TraceEntry {
                key,
                scope: TraceScope::Prefix,
                revision,
            },
            None => TraceEntry {
                key,
                scope: TraceScope::Key,
                revision,
            },
        }
    }

    fn memory_bytes(&self) -> usize {
        ENTRY_BYTES + self.key.len()
    }

    fn covers(&self, key: &[u8]) -> bool {
        match self.scope {
            TraceScope::Prefix => key.starts_with(self.key),
            TraceScope::Key => key == self.key,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64(self.revision.get());
        out.put_u8(self.scope as u8);
        out.put_u16(self.key.len() as u16);
        out.put_slice(self.key);
    }

    /// Takes an entry from the start of `bytes`.
    fn decode(bytes: &mut &'a [u8]) -> Option<TraceEntry<'a>> {
        let revision = Revision::new(bytes.try_get_i64().ok()?)?;
        let scope =
            *[TraceScope::Prefix, TraceScope::Key].get(usize::from(bytes.try_get_u8().ok()?))?;
        let len = usize::from(bytes.try_get_u16().ok()?);
        let key = bytes
            .split_off(..len)
            .filter(|key| key.len() <= MAX_KEY_BYTES)?;
        Some(TraceEntry {
            key,
            scope,
            revision,
        })
    }
}

impl Trace {
    /// Returns `None` if the entries are malformed or out of order.
    pub(super) fn decode(encoded: &[u8]) -> Option<Trace> {
        let mut offsets = Vec::new();
        let mut previous: Option<TraceEntry<'_>> = None;
        let mut rest = encoded;
        while !rest.is_empty() {
            offsets.push(u32::try_from(encoded.len() - rest.len()).ok()?);
            let entry = TraceEntry::decode(&mut rest)?;
            if let Some(previous) = previous
                && (previous.key, previous.scope) >= (entry.key, entry.scope)
            {
                return None;
            }
            previous = Some(entry);
        }

        Some(Trace {
            encoded: encoded.into(),
            offsets: offsets.into(),
        })
    }

    pub(super) fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.encoded.len() + size_of_val(&*self.offsets)
    }

    fn entry(&self, offset: &u32) -> TraceEntry<'_> {
        let entry = TraceEntry::decode(&mut &self.encoded[*offset as usize..]);
        entry.unwrap_or_else(|| unreachable!("the trace has no entry at {offset}"))
    }

    /// Iterates over the revisions of the entries that overlap a range.
    pub(super) fn overlapping<'a>(
        &'a self,
        range: &'a KeyInterval,
    ) -> impl Iterator<Item = Revision> {
        let start = &range.start()[..];
        let first = self
            .offsets
            .partition_point(|offset| self.entry(offset).key < start);
        let (before, rest) = self.offsets.split_at(first);

        let within = rest
            .iter()
            .map(|offset| self.entry(offset))
            .take_while(|entry| !range.ends_before(entry.key));
        self.covering(before, start)
            .chain(within)
            .map(|entry| entry.revision)
    }

    /// Iterates over the entries that cover a key. `before` has the offsets of the entries that sort before that key.
    fn covering<'a>(
        &'a self,
        mut before: &'a [u32],
        key: &'a [u8],
    ) -> impl Iterator<Item = TraceEntry<'a>> {
        let candidates = iter::from_fn(move || {
            let last = self.entry(before.split_off_last()?);
            // Any earlier entry that covers the key is also a prefix of `last`, so the longer entries can be skipped.
            let shared = &key[..shared_len(last.key, key)];
            before = &before[..before.partition_point(|offset| self.entry(offset).key <= shared)];
            Some(last)
        });
        candidates.filter(|entry| entry.covers(key))
    }

    /// Returns a copy that includes `entries`, which must not be empty. Merges entries until the copy fits into
    /// `max_bytes` or has only one entry.
    fn with<'a>(&'a self, mut entries: Vec<TraceEntry<'a>>, max_bytes: usize) -> Trace {
        entries.extend(self.offsets.iter().map(|offset| self.entry(offset)));
        entries.sort();
        // Keep the newest revision of equal entries, and drop an entry that the previous entry already implies.
        entries.dedup_by(|next, kept| {
            if (kept.key, kept.scope) == (next.key, next.scope) {
                kept.revision = next.revision;
            }
            kept.covers(next.key) && kept.revision >= next.revision
        });

        let mut fitted = Vec::new();
        let root = Branch::new(&entries);
        root.fit(max_bytes.saturating_sub(root.min_bytes), &mut fitted);
        Trace::of(&fitted)
    }

    fn of(entries: &[TraceEntry<'_>]) -> Trace {
        let mut encoded = Vec::new();
        let mut offsets = Vec::with_capacity(entries.len());
        for entry in entries {
            offsets.push(encoded.len() as u32);
            entry.encode(&mut encoded);
        }
        Trace {
            encoded: encoded.into(),
            offsets: offsets.into(),
        }
    }
}

/// Adds deletes to a trace. It is fastest if their keys are in order.
pub(super) struct TraceBuilder {
    trace: Arc<Trace>,
    max_bytes: usize,
    /// The pending deletes: the position of each key in `keys`, and its revision.
    deletes: Vec<(Range<usize>, Revision)>,
    keys: Vec<u8>,
}

impl TraceBuilder {
    pub(super) fn new(trace: Arc<Trace>, max_bytes: usize) -> TraceBuilder {
        TraceBuilder {
            trace,
            max_bytes,
            deletes: Vec::new(),
            keys: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, key: &[u8], revision: Revision) {
        let start = self.keys.len();
        self.keys.extend_from_slice(truncated(key, MAX_KEY_BYTES));
        self.deletes.push((start..self.keys.len(), revision));

        if self.keys.len() + self.deletes.len() * ENTRY_BYTES >= BATCH_BYTES {
            self.add_batch();
        }
    }

    pub(super) fn finish(mut self) -> Arc<Trace> {
        if !self.deletes.is_empty() {
            self.add_batch();
        }
        self.trace
    }

    fn add_batch(&mut self) {
        let deletes = self.deletes.drain(..);
        let entries =
            deletes.map(|(key, revision)| TraceEntry::of_delete(&self.keys[key], revision));
        self.trace = Arc::new(self.trace.with(entries.collect(), self.max_bytes));
        self.keys.clear();
    }
}

/// The entries below a node of the trie.
struct Branch<'a> {
    entries: &'a [TraceEntry<'a>],
    /// The narrowest entry that covers all of them.
    merged: TraceEntry<'a>,
    /// Memory needed if all entries are replaced by `merged`.
    min_bytes: usize,
    /// Additional memory needed to keep all entries.
    demand: usize,
}

impl<'a> Branch<'a> {
    /// `entries` must not be empty.
    fn new(entries: &'a [TraceEntry<'a>]) -> Branch<'a> {
        let mut merged = entries[0];
        if let [first, .., last] = entries {
            let common = shared_len(first.key, last.key);
            let revision = entries
                .iter()
                .map(|entry| entry.revision)
                .fold(first.revision, Revision::max);
            merged = TraceEntry {
                key: &first.key[..common],
                scope: TraceScope::Prefix,
                revision,
            };
        }

        let min_bytes = merged.memory_bytes();
        let all_bytes: usize = entries.iter().map(TraceEntry::memory_bytes).sum();
        Branch {
            entries,
            merged,
            min_bytes,
            demand: all_bytes - min_bytes,
        }
    }

    /// Appends entries to `out` that cover this branch and take at most `min_bytes + extra_bytes`.
    fn fit(&self, extra_bytes: usize, out: &mut Vec<TraceEntry<'a>>) {
        if self.demand <= extra_bytes {
            return out.extend(self.entries);
        }

        let depth = self.merged.key.len();
        // Group the entries by their next byte. An entry that ends at this depth forms a branch of its own.
        let children = self
            .entries
            .chunk_by(|a, b| a.key.len() > depth && a.key.get(depth) == b.key.get(depth));
        let children: Vec<_> = children.map(Branch::new).collect();

        let max_bytes = self.min_bytes + extra_bytes;
        let needed_bytes = children.iter().map(|child| child.min_bytes).sum();
        let Some(spare_bytes) = max_bytes.checked_sub(needed_bytes) else {
            return out.push(self.merged);
        };

        // Divide the memory in two rounds: by the high four bits of the next byte, and then within each such group.
        // Otherwise keys with a random digit or letter at this depth would take dozens of shares, while all keys that
        // continue with a slash would get only one.
        let groups = children.chunk_by(|a, b| a.high_half_at(depth) == b.high_half_at(depth));
        let demands = groups
            .clone()
            .map(|group| group.iter().map(|child| child.demand).sum());
        let group_share = fair_share(demands, spare_bytes);
        for group in groups {
            let share = fair_share(group.iter().map(|child| child.demand), group_share);
            for child in group {
                child.fit(share, out);
            }
        }
    }

    /// Returns the high four bits of the byte that all keys of this branch have at `depth`.
    fn high_half_at(&self, depth: usize) -> Option<u8> {
        self.merged.key.get(depth).map(|byte| byte / 16)
    }
}

/// Returns the highest cap for which the capped `demands` add up to at most `total`.
fn fair_share(demands: impl Iterator<Item = usize>, mut total: usize) -> usize {
    let mut demands: Vec<_> = demands.collect();
    demands.sort_unstable_by(|a, b| b.cmp(a));

    while let Some(share) = total.checked_div(demands.len()) {
        match demands.pop_if(|smallest| *smallest <= share) {
            Some(met) => total -= met,
            None => return share,
        }
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn add(trace: Arc<Trace>, keys: &[impl AsRef<[u8]>], at: i64, max_bytes: usize) -> Arc<Trace> {
        let mut builder = TraceBuilder::new(trace, max_bytes);
        for key in keys {
            builder.push(key.as_ref(), Revision::new(at).unwrap());
        }
        let trace = builder.finish();
        assert!(trace.memory_bytes() <= max_bytes || trace.offsets.len() == 1);
        assert_eq!(
            Trace::decode(trace.encoded()).unwrap().offsets,
            trace.offsets
        );
        trace
    }

    fn newest(trace: &Trace, range: KeyInterval) -> Option<i64> {
        trace.overlapping(&range).max().map(Revision::get)
    }

    #[test]
    fn keys_are_merged_only_as_far_as_needed() {
        let fitted = |max_bytes| {
            let trace = add(
                Arc::default(),
                &["a", "b1", "b2", "c1", "c2x", "c2y"],
                5,
                max_bytes,
            );
            let keys = trace
                .offsets
                .iter()
                .map(|offset| trace.entry(offset).key.escape_ascii().to_string());
            (keys.collect::<Vec<_>>().join(" "), trace.memory_bytes())
        };

        assert_eq!(fitted(103), ("a b1 b2 c1 c2x c2y".into(), 103));
        assert_eq!(fitted(102), ("a b1 b2 c1 c2".into(), 84));
        assert_eq!(fitted(84), fitted(102));
        assert_eq!(fitted(83), ("a b c".into(), 48));
        assert_eq!(fitted(47), (String::new(), 15));
        assert_eq!(fair_share([50, 4, 90, 10].into_iter(), 74), 30);
    }

    #[test]
    fn no_delete_is_missed_and_none_is_invented_while_there_is_room() {
        let random = &mut SmallRng::seed_from_u64(1);
        let mut key = || -> Vec<u8> {
            (0..random.random_range(1..5))
                .map(|_| random.random_range(254..258) as u8)
                .collect()
        };

        for max_bytes in [0, 100, 400, 1_000, usize::MAX] {
            let mut trace = Arc::default();
            let mut deletes = Vec::new();
            for revision in 2..200 {
                let [deleted, a, b] = [key(), key(), key()];
                trace = add(trace, &[&deleted], revision, max_bytes);
                deletes.push((deleted, revision));

                for range in [
                    KeyInterval::key(a.clone()),
                    KeyInterval::prefix(a.clone()),
                    KeyInterval::interval(a, b),
                ] {
                    let real = deletes
                        .iter()
                        .filter(|(key, _)| range.contains(key))
                        .map(|(_, at)| *at)
                        .max();
                    let found = newest(&trace, range);
                    assert!(
                        found == real || (found > real && max_bytes < usize::MAX),
                        "{found:?}, not {real:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn churn_does_not_blur_other_prefixes() {
        let shapes: [fn(u64, u64) -> Vec<u8>; 7] = [
            |n, _| format!("/events/{n:09}").into(),
            |_, hash| format!("{hash:016x}").into(),
            |_, hash| hash.to_be_bytes().map(|byte| b'0' + byte % 75).into(),
            |_, hash| [&b"/e"[..], &hash.to_be_bytes()].concat(),
            |n, hash| format!("/company/{}/{hash}", ["a", "z"][n as usize % 2]).into(),
            |_, hash| format!("/company/task/10/{hash}").into(),
            |n, hash| format!("/long/{hash}{}", "x".repeat(n as usize % 700)).into(),
        ];

        let random = &mut SmallRng::seed_from_u64(1);
        for (shape, key) in shapes.iter().enumerate() {
            let mut trace = Arc::default();
            for round in 0..4 {
                let mut keys: Vec<_> = (0..5_000)
                    .map(|n| key(round * 5_000 + n, random.random()))
                    .collect();
                keys.extend(
                    (0..1_000)
                        .step_by(10)
                        .map(|agent| format!("/company/task/{agent}/{round}").into()),
                );
                trace = add(trace, &keys, 2, 100_000);
            }

            for agent in 0..1_000 {
                let found = newest(
                    &trace,
                    KeyInterval::prefix(format!("/company/task/{agent}/")),
                );
                assert_eq!(
                    found.is_some(),
                    agent % 10 == 0,
                    "agent {agent} beside keys of shape {shape}"
                );
            }
        }
    }

    #[test]
    fn a_merged_prefix_does_not_absorb_later_deletes() {
        let everywhere: Vec<_> = ('a'..='z').map(|job| format!("/jobs/{job}")).collect();
        let mut trace = add(Arc::default(), &everywhere, 2, 200);
        assert_eq!(trace.offsets.len(), 1);

        for revision in 3..500 {
            trace = add(trace, &[format!("/jobs/busy/{revision}")], revision, 200);
        }
        assert_eq!(newest(&trace, KeyInterval::prefix("/jobs/quiet/")), Some(2));
    }

    #[test]
    fn a_long_key_is_recorded_by_its_prefix() {
        let long = "k".repeat(100_000);
        let trace = add(Arc::default(), &["a", &long], 7, 1_000);
        assert_eq!(newest(&trace, KeyInterval::key(long)), Some(7));
        assert_eq!(newest(&trace, KeyInterval::key("kk")), None);
    }

    #[test]
    fn deletes_of_several_batches_are_all_recorded() {
        let keys: Vec<_> = (0..BATCH_BYTES / MAX_KEY_BYTES + 10)
            .map(|n| format!("{n:05}{}", "x".repeat(MAX_KEY_BYTES - 5)))
            .collect();
        let trace = add(Arc::default(), &keys, 7, usize::MAX);

        assert_eq!(trace.offsets.len(), keys.len());
        for key in [&keys[0], &keys[keys.len() - 1]] {
            assert_eq!(newest(&trace, KeyInterval::key(key.clone())), Some(7));
        }
    }

    #[test]
    fn malformed_entries_are_refused() {
        let entry = |key, scope| TraceEntry {
            key,
            scope,
            revision: Revision::FIRST,
        };
        let is_valid =
            |entries: &[TraceEntry<'_>]| Trace::decode(Trace::of(entries).encoded()).is_some();

        assert!(is_valid(&[
            entry(b"a", TraceScope::Key),
            entry(b"ab", TraceScope::Key)
        ]));
        assert!(!is_valid(&[
            entry(b"a", TraceScope::Key),
            entry(b"a", TraceScope::Key)
        ]));
        assert!(!is_valid(&[
            entry(b"b", TraceScope::Key),
            entry(b"a", TraceScope::Key)
        ]));
        assert!(!is_valid(&[entry(
            &[0; MAX_KEY_BYTES + 1],
            TraceScope::Key
        )]));

        let whole = Trace::of(&[entry(b"key", TraceScope::Key)]).encoded;
        assert!((1..whole.len()).all(|len| Trace::decode(&whole[..len]).is_none()));
    }
}
