//! Chooses the prefixes and keys that are measured, and counts their writes and watchers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::iter;

use stentor_mvcc::View;
use stentor_proto::{KeyRange, RangeEnd};

use super::size;
use crate::Error;
use crate::tree::{Child, keys_from};

/// Number of rows that each source can add: the first keys, a sample of keys, the largest keys, writes, and watchers.
const ROWS_PER_SOURCE: usize = 256;

/// Share of the keys from which a row is split, in percent.
const DOMINANT_PERCENT: u64 = 90;

/// Maximum number of rows that are split.
const MAX_SPLITS: usize = 8;

/// Writes and watchers of a row.
#[derive(Default)]
pub(super) struct Activity {
    pub(super) writes: f64,
    pub(super) watchers: u64,
}

/// The rows below a prefix.
pub(super) struct Rows<'a> {
    range: KeyRange,
    /// Prefixes whose children are rows. The first one is the requested prefix, and each further one is a child of the
    /// previous one.
    levels: Vec<&'a [u8]>,
    total: Activity,
    rows: BTreeMap<Vec<u8>, Activity>,
    added_by_writes: usize,
    added_by_watchers: usize,
}

impl<'a> Rows<'a> {
    /// Starts with the first rows of each level, and those that have many keys.
    pub(super) fn new(view: &'a View, prefix: &'a [u8]) -> Rows<'a> {
        let range = keys_from(prefix, &[]);
        let keys = view.count(&range);
        let levels = iter::successors(Some(prefix), |level| dominant_child(view, level, keys));
        let mut rows = Rows {
            range,
            levels: levels.take(1 + MAX_SPLITS).collect(),
            total: Activity::default(),
            rows: BTreeMap::new(),
            added_by_writes: 0,
            added_by_watchers: 0,
        };
        let first = rows.levels.iter().flat_map(|level| children(view, level).take(ROWS_PER_SOURCE));
        let first = first.filter(|child| !(child.is_prefix && rows.levels.contains(&child.name)));
        let sampled = size::sample(view, &rows.range, ROWS_PER_SOURCE as u64).map(|entry| rows.row_of(entry.key()));
        rows.rows = first.chain(sampled).map(|child| (child.name.to_vec(), Activity::default())).collect();
        rows
    }

    /// Adds the rows with the most bytes. Reads all keys.
    pub(super) fn add_largest(&mut self, view: &View, range: &KeyRange) -> Result<(), Error> {
        let mut largest = BinaryHeap::new();
        let mut keys = view.index().range(range, view.revision()).peekable();
        while let Some(row) = keys.peek().map(|(key, _)| self.row_of(key)) {
            let mut bytes = 0;
            while let Some((_, found)) = keys.next_if(|(key, _)| self.row_of(key) == row) {
                bytes += size::pair_bytes(view, found.change)?;
            }
            largest.push(Reverse((bytes, row.name)));
            if largest.len() > ROWS_PER_SOURCE {
                largest.pop();
            }
        }
        self.rows.extend(largest.into_iter().map(|Reverse((_, name))| (name.to_vec(), Activity::default())));
        Ok(())
    }

    /// Counts changes of a key with the prefix.
    pub(super) fn count_write(&mut self, key: &[u8], changes: f64) {
        self.total.writes += changes;
        let name = self.row_of(key).name;
        if let Some(row) = get_or_add(&mut self.rows, name, &mut self.added_by_writes) {
            row.writes += changes;
        }
    }

    /// Counts a watcher of any range.
    pub(super) fn count_watcher(&mut self, watched: &KeyRange) {
        if !covers(&self.range, watched) {
            return;
        }
        self.total.watchers += 1;
        let child = self.row_of(watched.start());
        if (watched.single().is_some() || covers(&child.range(), watched))
            && let Some(row) = get_or_add(&mut self.rows, child.name, &mut self.added_by_watchers)
        {
            row.watchers += 1;
        }
    }

    pub(super) fn total(&self) -> &Activity {
        &self.total
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Child<'_>, &Activity)> {
        self.rows.iter().map(|(name, activity)| (self.row_of(name), activity))
    }

    /// Returns the row of a key with the prefix.
    fn row_of<'k>(&self, key: &'k [u8]) -> Child<'k> {
        let level = self.levels.iter().rev().find(|level| key.starts_with(level));
        Child::of(key, level.map_or(0, |level| level.len()))
    }
}

/// Returns a row, or adds it unless its source has `added` too many. A row is added when it first occurs or never, so
/// its counts are complete.
fn get_or_add<'r>(
    rows: &'r mut BTreeMap<Vec<u8>, Activity>,
    name: &[u8],
    added: &mut usize,
) -> Option<&'r mut Activity> {
    if *added < ROWS_PER_SOURCE && !rows.contains_key(name) {
        *added += 1;
        rows.insert(name.to_vec(), Activity::default());
    }
    rows.get_mut(name)
}

/// Iterates over the children of a prefix that have keys.
fn children<'a>(view: &'a View, prefix: &[u8]) -> impl Iterator<Item = Child<'a>> {
    let first_from = move |start: &[u8]| {
        let (key, _) = view.index().range(&keys_from(prefix, start), view.revision()).next()?;
        Some(Child::of(key, prefix.len()))
    };
    iter::successors(first_from(&[]), move |child| first_from(&child.end()))
}

/// Returns the child that has nearly all of the `keys`, if it consists of a few smaller prefixes.
fn dominant_child<'a>(view: &'a View, prefix: &[u8], keys: u64) -> Option<&'a [u8]> {
    // A child with most keys contains the middle one.
    let middle = size::sample(view, &keys_from(prefix, &[]), 3).take(2).last()?;
    let child = Child::of(middle.key(), prefix.len());
    if !child.is_prefix || view.count(&child.range()) * 100 < keys * DOMINANT_PERCENT {
        return None;
    }
    let parts: Vec<_> = children(view, child.name).take(ROWS_PER_SOURCE + 1).collect();
    (parts.len() <= ROWS_PER_SOURCE && parts.iter().any(|part| part.is_prefix)).then_some(child.name)
}

/// Returns whether all keys of `inner` are in `outer`.
fn covers(outer: &KeyRange, inner: &KeyRange) -> bool {
    outer.contains(inner.start())
        && match (outer.end(), inner.end()) {
            (RangeEnd::Unbounded, _) | (_, RangeEnd::Single) => true,
            (RangeEnd::Before(outer), RangeEnd::Before(inner)) => inner <= outer,
            (RangeEnd::Single, _) | (_, RangeEnd::Unbounded) => false,
        }
}
