//! Measures what fills a store, by prefix.
//!
//! Nothing is counted during writes. The index has the keys and their versions, and is walked in memory. Sizes come from
//! a sample of the versions, which is checked against the size of the store. Write rates come from a sample of recent
//! history.

mod levels;
mod parts;
mod size;
mod watchers;
mod writes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

use bytes::Bytes;
use stentor_proto::KeyInterval;
use stentor_proto::peerpb::WatchedRanges;
use stentor_proto::storagepb::ClockJump;

use levels::Levels;
use parts::RowSizes;
use size::RowSize;

use super::Error;
use super::tree::Child;
use crate::View;
pub use watchers::watched;
use writes::RecentWrites;

/// Number of rows that are kept for each figure by which they can be sorted.
const ROWS_PER_FIGURE: usize = 256;

/// Determines how many versions are read to measure sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// Reads about 1,000 versions, and more if these don't explain the size of the store.
    Sampled,
    /// Reads all versions.
    Exact,
}

/// A number that may be estimated from a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Figure {
    /// The number.
    pub value: u64,
    /// True if it is an estimate.
    pub is_estimate: bool,
}

impl Figure {
    fn exact(value: u64) -> Figure {
        Figure {
            value,
            is_estimate: false,
        }
    }
}

impl AddAssign for Figure {
    fn add_assign(&mut self, other: Figure) {
        self.value = self.value.saturating_add(other.value);
        self.is_estimate = self.is_estimate || other.is_estimate;
    }
}

/// Size and activity of a prefix, or of a single key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceUsage {
    /// The prefix or the key.
    pub key: Bytes,
    /// False for a single key.
    pub is_prefix: bool,
    /// Number of existing keys.
    pub keys: u64,
    /// Size of the existing keys and their values, in bytes.
    pub bytes: Figure,
    /// Size of all versions that were not compacted, as counted by [`View::counted_bytes`].
    pub stored_bytes: Figure,
    /// The part of `stored_bytes` for replaced and deleted versions, which a compaction would free.
    pub history_bytes: Figure,
    /// Number of changes in the store, including those of deleted keys.
    pub versions: u64,
    /// Number of changes per minute, over the last 10 seconds.
    pub writes_per_minute: Figure,
    /// Number of watchers whose range lies within it. An estimate is too low.
    pub watchers: Figure,
}

impl AddAssign<&KeyspaceUsage> for KeyspaceUsage {
    fn add_assign(&mut self, other: &KeyspaceUsage) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.stored_bytes += other.stored_bytes;
        self.history_bytes += other.history_bytes;
        self.versions += other.versions;
        self.writes_per_minute += other.writes_per_minute;
        self.watchers += other.watchers;
    }
}

/// The usage of a prefix and of its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breakdown {
    /// All keys with the prefix. For the empty prefix, its `stored_bytes` are always exact.
    pub total: KeyspaceUsage,
    /// The keys grouped up to their next `/`, in key order. A group with nearly all keys is split further. Of more than
    /// some hundred groups, only those are included that are likely to be the largest or busiest.
    pub rows: Vec<KeyspaceUsage>,
    /// The sum of all other groups.
    pub others: KeyspaceUsage,
    /// The bytes of `total` that are neither in `rows` nor in `others`. They belong to a compaction that has not
    /// finished, or the sample has missed them. Only known for the empty prefix.
    pub unexplained_bytes: u64,
}

/// Writes and watchers of a row.
#[derive(Clone, Copy, Default)]
struct RowActivity {
    writes: u64,
    watchers: u64,
}

/// Writes and watchers of all rows.
struct ActivityByRow<'a> {
    rows: BTreeMap<&'a [u8], RowActivity>,
    /// Number of watchers whose range doesn't lie within a single row.
    other_watchers: u64,
    writes: &'a RecentWrites,
    /// True if a member had too many rows to count the watchers of all.
    are_watchers_missing: bool,
}

impl<'a> ActivityByRow<'a> {
    /// Assigns the sampled writes and the watchers of all members to their rows.
    fn count(
        levels: &Levels<'_>,
        writes: &'a RecentWrites,
        watchers: &'a [WatchedRanges],
    ) -> ActivityByRow<'a> {
        let mut rows = BTreeMap::<&[u8], RowActivity>::new();
        for key in writes.keys.iter().filter(|key| levels.range.contains(key)) {
            rows.entry(levels.row_of(key).name).or_default().writes += 1;
        }

        let mut other_watchers = 0;
        for member in watchers {
            other_watchers += member.others;
            for watched in &member.ranges {
                let range = KeyInterval::from_wire(watched.key.clone(), watched.range_end.clone());
                // The other member may have split the rows differently.
                if levels.row_around(&range).is_some() {
                    let name = levels.row_of(&watched.key).name;
                    rows.entry(name).or_default().watchers += watched.watchers;
                } else {
                    other_watchers += watched.watchers;
                }
            }
        }

        ActivityByRow {
            rows,
            other_watchers,
            writes,
            are_watchers_missing: watchers.iter().any(|member| member.truncated),
        }
    }

    /// Returns the rows with the most writes, and those with the most watchers.
    fn busiest(&self) -> BTreeSet<&'a [u8]> {
        let by_writes = self.top_rows(|activity| activity.writes);
        let by_watchers = self.top_rows(|activity| activity.watchers);
        by_writes.chain(by_watchers).collect()
    }

    /// Iterates over the names of the rows with the highest figure.
    fn top_rows(&self, figure: fn(&RowActivity) -> u64) -> impl Iterator<Item = &'a [u8]> {
        let mut rows: Vec<_> = self
            .rows
            .iter()
            .map(|(name, activity)| (Reverse(figure(activity)), *name))
            .collect();
        rows.sort_unstable();
        rows.into_iter().take(ROWS_PER_FIGURE).map(|(_, name)| name)
    }

    /// Removes a row, and returns its usage.
    fn take_row(&mut self, row: Child<'_>, size: RowSize) -> KeyspaceUsage {
        let activity = self.rows.remove(row.name).unwrap_or_default();
        self.usage(row, size, activity)
    }

    /// Returns the combined usage of the rows that were not taken.
    fn into_others(self, prefix: &[u8], size: RowSize) -> KeyspaceUsage {
        let mut rest = RowActivity {
            writes: 0,
            watchers: self.other_watchers,
        };
        for row in self.rows.values() {
            rest.writes += row.writes;
            rest.watchers += row.watchers;
        }

        let row = Child {
            name: prefix,
            is_prefix: true,
        };
        self.usage(row, size, rest)
    }

    fn usage(&self, row: Child<'_>, size: RowSize, activity: RowActivity) -> KeyspaceUsage {
        KeyspaceUsage {
            key: Bytes::copy_from_slice(row.name),
            is_prefix: row.is_prefix,
            keys: size.keys,
            bytes: size.bytes,
            stored_bytes: size.stored_bytes(),
            history_bytes: size.history_bytes,
            versions: size.versions(),
            writes_per_minute: self.writes.per_minute(activity.writes),
            watchers: Figure {
                value: activity.watchers,
                is_estimate: self.are_watchers_missing,
            },
        }
    }
}

/// Measures the keys with a prefix. `watchers` has the results of [`watched`] for it, one for each member.
///
/// # Errors
/// Returns an error if the store can't be read.
pub fn usage(
    view: &View,
    prefix: &[u8],
    precision: Precision,
    now_unix_ms: u64,
    clock_jumps: &[ClockJump],
    watchers: &[WatchedRanges],
) -> Result<Breakdown, Error> {
    let levels = Levels::new(view, prefix);
    let writes = RecentWrites::sample(view, now_unix_ms, clock_jumps)?;
    let mut activity = ActivityByRow::count(&levels, &writes, watchers);

    let busiest = activity.busiest();
    let sizes = match precision {
        Precision::Sampled => RowSizes::sample(view, &levels, &busiest)?,
        Precision::Exact => RowSizes::choose_rows(view, &levels, &busiest, precision)?,
    };

    let mut rows = Vec::with_capacity(sizes.rows.len());
    for (name, size) in &sizes.rows {
        let row = Child {
            name,
            ..levels.row_of(name)
        };
        rows.push(activity.take_row(row, *size));
    }
    let others = activity.into_others(prefix, sizes.others);

    let mut total = others.clone();
    for row in &rows {
        total += row;
    }
    // Watchers that are missing from their rows count among the others, so the total is exact.
    total.watchers.is_estimate = false;

    // The exact size is known only for the whole store.
    let mut unexplained_bytes = 0;
    if prefix.is_empty() {
        unexplained_bytes = view
            .counted_bytes()
            .saturating_sub(total.stored_bytes.value);
        total.stored_bytes = Figure::exact(view.counted_bytes());
    }
    Ok(Breakdown {
        total,
        rows,
        others,
        unexplained_bytes,
    })
}

/// Returns `count` positions below `len`, one from each of as many equal parts. The position within a part varies, so
/// that regular patterns in the data don't bias the sample. Returns all positions if there are no more than `count`.
fn sample_positions(len: u64, count: u64) -> impl Iterator<Item = u64> {
    /// 2^64 divided by the golden ratio. Its multiples are spread evenly.
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

    let count = count.min(len);
    (0..count).map(move |part| {
        let start = scale(len, part, count);
        let width = scale(len, part + 1, count) - start;
        let fraction = (part + 1).wrapping_mul(GOLDEN);
        start + ((u128::from(width) * u128::from(fraction)) >> 64) as u64
    })
}

/// Returns `value * to / from`, or 0 if all of them are 0.
fn scale(value: u64, to: u64, from: u64) -> u64 {
    (u128::from(value) * u128::from(to) / u128::from(from.max(1))) as u64
}
