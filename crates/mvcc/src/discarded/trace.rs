//! A small trace of the tombstones that have aged out.
//!
//! When it is full, keys are merged into their common prefix, with the newest of their revisions. The trace may thus
//! report a delete that never happened, but never misses one.
//!
//! The keys form a trie, and at each node the branches get equal shares of the memory. What one doesn't need goes to the
//! others (max-min fairness). So however many keys are deleted below one prefix, the other prefixes keep their shares.
//!
//! A merged prefix doesn't absorb later deletes. They get entries of their own below it, so the trace doesn't wear out.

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
struct Entry<'a> {
    key: &'a [u8],
    scope: Scope,
    revision: Revision,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Prefix,
    Key,
}

impl<'a> Entry<'a> {
    fn of_delete(key: &'a [u8], revision: Revision) -> Entry<'a> {
        match key.get(..MAX_KEY_BYTES) {
            Some(key) => Entry {
                key,
                scope: Scope::Prefix,
                revision,
            },
            None => Entry {
                key,
                scope: Scope::Key,
                revision,
            },
        }
    }

    fn covers(&self, key: &[u8]) -> bool {
        match self.scope {
            Scope::Prefix => key.starts_with(self.key),
            Scope::Key => key == self.key,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64(self.revision.get());
        out.put_u8(self.scope as u8);
        out.put_u16(self.key.len() as u16);
        out.put_slice(self.key);
    }

    /// Takes an entry from the start of `bytes`.
    fn decode(bytes: &mut &'a [u8]) -> Option<Entry<'a>> {
        let revision = Revision::new(bytes.try_get_i64().ok()?)?;
        let scope = *[Scope::Prefix, Scope::Key].get(usize::from(bytes.try_get_u8().ok()?))?;
        let len = usize::from(bytes.try_get_u16().ok()?);
        let key = bytes
            .split_off(..len)
            .filter(|key| key.len() <= MAX_KEY_BYTES)?;
        Some(Entry {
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
        let mut previous: Option<Entry<'_>> = None;
        let mut rest = encoded;
        while !rest.is_empty() {
            offsets.push(u32::try_from(encoded.len() - rest.len()).ok()?);
            let entry = Entry::decode(&mut rest)?;
            if previous
                .replace(entry)
                .is_some_and(|previous| (previous.key, previous.scope) >= (entry.key, entry.scope))
            {
                return None;
            }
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

    fn entry(&self, offset: &u32) -> Entry<'_> {
        let entry = Entry::decode(&mut &self.encoded[*offset as usize..]);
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

    /// Iterates over those of the entries `before` a key that cover it.
    fn covering<'a>(
        &'a self,
        mut before: &'a [u32],
        key: &'a [u8],
    ) -> impl Iterator<Item = Entry<'a>> {
        let candidates = iter::from_fn(move || {
            let last = self.entry(before.split_off_last()?);
            // An earlier prefix of the key is also one of this entry.
            let shared = &key[..shared_len(last.key, key)];
            before = &before[..before.partition_point(|offset| self.entry(offset).key <= shared)];
            Some(last)
        });
        candidates.filter(|entry| entry.covers(key))
    }

    /// Returns a trace with at least one more entry, reduced to `max_bytes` or a single entry.
    fn with<'a>(&'a self, mut entries: Vec<Entry<'a>>, max_bytes: usize) -> Trace {
        entries.extend(self.offsets.iter().map(|offset| self.entry(offset)));
        entries.sort();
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

    fn of(entries: &[Entry<'_>]) -> Trace {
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
    /// The deletes that were not added yet, each with its part of `keys`.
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
        let entries = deletes.map(|(key, revision)| Entry::of_delete(&self.keys[key], revision));
        self.trace = Arc::new(self.trace.with(entries.collect(), self.max_bytes));
        self.keys.clear();
    }
}

/// The entries below a node of the trie.
struct Branch<'a> {
    entries: &'a [Entry<'a>],
    /// The narrowest entry that covers all of them.
    merged: Entry<'a>,
    /// The least memory that the branch can do with, which is that of `merged`.
    min_bytes: usize,
    /// The memory that it needs beyond that to keep all entries.
    demand: usize,
}

impl<'a> Branch<'a> {
    /// `entries` must not be empty.
    fn new(entries: &'a [Entry<'a>]) -> Branch<'a> {
        let mut merged = entries[0];
        if let [first, .., last] = entries {
            let common = shared_len(first.key, last.key);
            let revision = entries
                .iter()
                .map(|entry| entry.revision)
                .fold(first.revision, Revision::max);
            merged = Entry {
                key: &first.key[..common],
                scope: Scope::Prefix,
                revision,
            };
        }
        let bytes = |entry: &Entry<'_>| ENTRY_BYTES + entry.key.len();
        let min_bytes = bytes(&merged);
        Branch {
            entries,
            merged,
            min_bytes,
            demand: entries.iter().map(bytes).sum::<usize>() - min_bytes,
        }
    }

    /// Appends entries that cover this branch with at most `granted` bytes beyond its minimum.
    fn fit(&self, granted: usize, out: &mut Vec<Entry<'a>>) {
        if self.demand <= granted {
            return out.extend(self.entries);
        }
        let depth = self.merged.key.len();
        // A prefix and a key that both end here are branches of their own.
        let children = self
            .entries
            .chunk_by(|a, b| a.key.len() > depth && a.key.get(depth) == b.key.get(depth));
        let children: Vec<_> = children.map(Branch::new).collect();
        let max_bytes = self.min_bytes + granted;
        let Some(spare) = max_bytes.checked_sub(children.iter().map(|child| child.min_bytes).sum())
        else {
            return out.push(self.merged);
        };
        // Shares by the high half of the byte first. Otherwise keys with a random digit or letter here would take dozens of
        // shares, and leave one to all that continue with a slash.
        let high_half = |child: &Branch<'_>| child.merged.key.get(depth).map(|byte| byte / 16);
        let groups = children.chunk_by(|a, b| high_half(a) == high_half(b));
        let group_share = fair_share(
            groups
                .clone()
                .map(|group| group.iter().map(|child| child.demand).sum()),
            spare,
        );
        for group in groups {
            let share = fair_share(group.iter().map(|child| child.demand), group_share);
            group.iter().for_each(|child| child.fit(share, out));
        }
    }
}

/// Returns the highest limit for each demand with which they add up to at most `total`.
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
    use rand::{Rng as _, SeedableRng as _};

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
    fn malformed_entries_are_refused() {
        let entry = |key, scope| Entry {
            key,
            scope,
            revision: Revision::FIRST,
        };
        let is_valid =
            |entries: &[Entry<'_>]| Trace::decode(Trace::of(entries).encoded()).is_some();
        assert!(is_valid(&[
            entry(b"a", Scope::Key),
            entry(b"ab", Scope::Key)
        ]));
        assert!(!is_valid(&[
            entry(b"a", Scope::Key),
            entry(b"a", Scope::Key)
        ]));
        assert!(!is_valid(&[
            entry(b"b", Scope::Key),
            entry(b"a", Scope::Key)
        ]));
        assert!(!is_valid(&[entry(&[0; MAX_KEY_BYTES + 1], Scope::Key)]));
        let whole = Trace::of(&[entry(b"key", Scope::Key)]).encoded;
        assert!((1..whole.len()).all(|len| Trace::decode(&whole[..len]).is_none()));
    }
}
