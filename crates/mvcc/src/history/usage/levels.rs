//! Decides which row a key belongs to.

use std::iter;

use stentor_proto::{KeyInterval, RangeEnd};

use super::ROWS_PER_FIGURE;
use crate::View;
use crate::history::tree::{Child, keys_from};

/// A row is split into its children if it has at least this percentage of the keys.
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
        let total_keys = view.count(&range);

        let mut levels: Vec<_> = split_levels(view, prefix, total_keys).collect();
        if prefix.is_empty() {
            // Most keys start with `/`, so a single row for that prefix would be useless. Always split it.
            levels.extend(split_levels(view, b"/", total_keys));
        }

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
        let row = self.row_of(range.start());
        let is_inside = range.single().is_some() || covers(&row.range(), range);
        is_inside.then_some(row)
    }
}

/// Iterates over the prefix `first`, its [dominant child](dominant_child), that child's dominant child, and so on.
fn split_levels<'a>(
    view: &'a View,
    first: &'a [u8],
    total_keys: u64,
) -> impl Iterator<Item = &'a [u8]> {
    iter::successors(Some(first), move |level| {
        dominant_child(view, level, total_keys)
    })
    .take(1 + MAX_SPLITS)
}

/// Iterates over the children of a prefix that have keys.
fn children<'a>(view: &'a View, prefix: &[u8]) -> impl Iterator<Item = Child<'a>> {
    let first = first_child_from(view, prefix, &[]);
    iter::successors(first, move |child| {
        first_child_from(view, prefix, &child.end())
    })
}

/// Returns the child of `prefix` that contains the first key at or after `start`.
fn first_child_from<'a>(view: &'a View, prefix: &[u8], start: &[u8]) -> Option<Child<'a>> {
    let rest = keys_from(prefix, start);
    let (key, _) = view.index().range(&rest, view.revision()).next()?;
    Some(Child::of(key, prefix.len()))
}

/// Returns the child of `prefix` that is worth splitting, if any: it has at least [`DOMINANT_PERCENT`] of `total_keys`,
/// and a manageable number of children, some of which are prefixes.
fn dominant_child<'a>(view: &'a View, prefix: &[u8], total_keys: u64) -> Option<&'a [u8]> {
    let range = keys_from(prefix, &[]);
    let keys_before = view.count(&KeyInterval::interval(
        KeyInterval::all().start().clone(),
        range.start().clone(),
    ));

    // A child with more than half of the keys must contain the median key, so there is only one candidate.
    let middle = view
        .index()
        .nth_live(keys_before + view.count(&range) / 2)
        .filter(|entry| range.contains(entry.key()))?;
    let child = Child::of(middle.key(), prefix.len());
    if !child.is_prefix || view.count(&child.range()) * 100 < total_keys * DOMINANT_PERCENT {
        return None;
    }

    let grandchildren: Vec<_> = children(view, child.name)
        .take(ROWS_PER_FIGURE + 1)
        .collect();
    let is_worth_splitting =
        grandchildren.len() <= ROWS_PER_FIGURE && grandchildren.iter().any(|part| part.is_prefix);
    is_worth_splitting.then_some(child.name)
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
