//! Decides which row a key belongs to.

use std::iter;

use stentor_proto::{KeyInterval, RangeEnd};

use super::ROWS_PER_FIGURE;
use crate::View;
use crate::history::tree::{Child, keys_from};

/// Share of the keys from which a row is split, in percent.
const DOMINANT_PERCENT: u64 = 90;

/// Maximum number of rows that are split.
const MAX_SPLITS: usize = 8;

/// The prefixes whose children are rows: the requested one, and those below it that are split.
pub(super) struct Levels<'a> {
    /// The keys with the requested prefix.
    pub(super) range: KeyInterval,
    /// Sorted, so a level comes after those that contain it.
    levels: Vec<&'a [u8]>,
}

impl<'a> Levels<'a> {
    pub(super) fn new(view: &'a View, prefix: &'a [u8]) -> Levels<'a> {
        let range = keys_from(prefix, &[]);
        let keys = view.count(&range);
        let split = |first: &'a [u8]| {
            iter::successors(Some(first), move |level| dominant_child(view, level, keys))
                .take(1 + MAX_SPLITS)
        };
        // The row `/` would say nothing.
        let root = prefix.is_empty().then_some(&b"/"[..]);
        let mut levels: Vec<_> = iter::once(prefix).chain(root).flat_map(split).collect();
        levels.sort_unstable();
        levels.dedup();
        Levels { range, levels }
    }

    /// Returns whether the requested prefix is the empty one.
    pub(super) fn is_whole_store(&self) -> bool {
        self.levels.first().is_some_and(|prefix| prefix.is_empty())
    }

    /// Returns the row of a key with the prefix.
    pub(super) fn row_of<'k>(&self, key: &'k [u8]) -> Child<'k> {
        let level = self
            .levels
            .iter()
            .rev()
            .find(|level| key.starts_with(level));
        Child::of(key, level.map_or(0, |level| level.len()))
    }

    /// Returns the row that contains a whole range within the prefix, if there is one.
    pub(super) fn row_around<'k>(&self, range: &'k KeyInterval) -> Option<Child<'k>> {
        Some(self.row_of(range.start()))
            .filter(|row| range.single().is_some() || covers(&row.range(), range))
    }
}

/// Iterates over the children of a prefix that have keys.
fn children<'a>(view: &'a View, prefix: &[u8]) -> impl Iterator<Item = Child<'a>> {
    let first_from = move |start: &[u8]| {
        let (key, _) = view
            .index()
            .range(&keys_from(prefix, start), view.revision())
            .next()?;
        Some(Child::of(key, prefix.len()))
    };
    iter::successors(first_from(&[]), move |child| first_from(&child.end()))
}

/// Returns the child that has nearly all of the `keys`, if it consists of a few smaller prefixes.
fn dominant_child<'a>(view: &'a View, prefix: &[u8], keys: u64) -> Option<&'a [u8]> {
    let range = keys_from(prefix, &[]);
    let before = view.count(&KeyInterval::interval(
        KeyInterval::all().start().clone(),
        range.start().clone(),
    ));
    // A child with most keys contains the middle one.
    let middle = view
        .index()
        .nth_live(before + view.count(&range) / 2)
        .filter(|entry| range.contains(entry.key()))?;
    let child = Child::of(middle.key(), prefix.len());
    if !child.is_prefix || view.count(&child.range()) * 100 < keys * DOMINANT_PERCENT {
        return None;
    }
    let parts: Vec<_> = children(view, child.name)
        .take(ROWS_PER_FIGURE + 1)
        .collect();
    (parts.len() <= ROWS_PER_FIGURE && parts.iter().any(|part| part.is_prefix))
        .then_some(child.name)
}

/// Returns whether all keys of `inner` are in `outer`.
pub(super) fn covers(outer: &KeyInterval, inner: &KeyInterval) -> bool {
    outer.contains(inner.start())
        && match (outer.end(), inner.end()) {
            (RangeEnd::Unbounded, _) | (_, RangeEnd::Single) => true,
            (RangeEnd::Before(outer), RangeEnd::Before(inner)) => inner <= outer,
            (RangeEnd::Single, _) | (_, RangeEnd::Unbounded) => false,
        }
}
