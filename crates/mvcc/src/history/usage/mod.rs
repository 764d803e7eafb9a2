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
use parts::Parts;
use size::Part;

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

impl AddAssign for Figure {
    fn add_assign(&mut self, other: Figure) {
        self.value = self.value.saturating_add(other.value);
        self.is_estimate = self.is_estimate || other.is_estimate;
    }
}

/// Size and activity of a prefix, or of a single key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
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

impl AddAssign<&Usage> for Usage {
    fn add_assign(&mut self, other: &Usage) {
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
    pub total: Usage,
    /// The keys grouped up to their next `/`, in key order. A group with nearly all keys is split further. Of more than
    /// some hundred groups, only those are included that are likely to be the largest or busiest.
    pub rows: Vec<Usage>,
    /// The sum of all other groups.
    pub others: Usage,
    /// The bytes of `total` that are neither in `rows` nor in `others`. They belong to a compaction that has not
    /// finished, or the sample has missed them. Only known for the empty prefix.
    pub unexplained_bytes: u64,
}

/// Writes and watchers of a row.
#[derive(Clone, Copy, Default)]
struct Activity {
    writes: u64,
    watchers: u64,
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
    let mut activity = BTreeMap::<&[u8], Activity>::new();
    let mut rest = Activity::default();
    for key in writes.keys.iter().filter(|key| levels.range.contains(key)) {
        activity.entry(levels.row_of(key).name).or_default().writes += 1;
    }
    for member in watchers {
        rest.watchers += member.others;
        for watched in &member.ranges {
            let range = KeyInterval::from_wire(watched.key.clone(), watched.range_end.clone());
            // The other member may have split the rows differently.
            let is_in_row = levels.row_around(&range).is_some();
            let row = if is_in_row {
                activity
                    .entry(levels.row_of(&watched.key).name)
                    .or_default()
            } else {
                &mut rest
            };
            row.watchers += watched.watchers;
        }
    }

    let busiest = busiest(&activity);
    let parts = match precision {
        Precision::Sampled => Parts::sample(view, &levels, &busiest)?,
        Precision::Exact => Parts::choose(view, &levels, &busiest, precision)?,
    };
    let are_watchers_missing = watchers.iter().any(|member| member.truncated);
    let usage = |row: Child<'_>, part: Part, activity: Activity| Usage {
        key: Bytes::copy_from_slice(row.name),
        is_prefix: row.is_prefix,
        keys: part.keys,
        bytes: part.bytes,
        stored_bytes: part.stored_bytes(),
        history_bytes: part.history_bytes,
        versions: part.versions(),
        writes_per_minute: writes.per_minute(activity.writes),
        watchers: Figure {
            value: activity.watchers,
            is_estimate: are_watchers_missing,
        },
    };
    let mut rows = Vec::with_capacity(parts.rows.len());
    for (name, part) in &parts.rows {
        rows.push(usage(
            Child {
                name,
                ..levels.row_of(name)
            },
            *part,
            activity.remove(name).unwrap_or_default(),
        ));
    }
    for other in activity.values() {
        rest.writes += other.writes;
        rest.watchers += other.watchers;
    }
    let others = usage(
        Child {
            name: prefix,
            is_prefix: true,
        },
        parts.others,
        rest,
    );
    let mut total = others.clone();
    rows.iter().for_each(|row| total += row);
    total.watchers.is_estimate = false;
    let mut unexplained_bytes = 0;
    if prefix.is_empty() {
        unexplained_bytes = view
            .counted_bytes()
            .saturating_sub(total.stored_bytes.value);
        total.stored_bytes = Figure {
            value: view.counted_bytes(),
            is_estimate: false,
        };
    }
    Ok(Breakdown {
        total,
        rows,
        others,
        unexplained_bytes,
    })
}

/// Returns the rows with the most writes, and those with the most watchers.
fn busiest<'a>(activity: &BTreeMap<&'a [u8], Activity>) -> BTreeSet<&'a [u8]> {
    let most = |figure: fn(&Activity) -> u64| {
        let mut rows: Vec<_> = activity
            .iter()
            .map(|(name, activity)| (Reverse(figure(activity)), *name))
            .collect();
        rows.sort_unstable();
        rows.into_iter().take(ROWS_PER_FIGURE).map(|(_, name)| name)
    };
    most(|activity| activity.writes)
        .chain(most(|activity| activity.watchers))
        .collect()
}

/// Returns `count` positions below `len`, one from each of as many equal parts. The position within a part varies, so
/// that regular patterns in the data don't bias the sample. Returns all positions if there are no more than `count`.
fn sample_positions(len: u64, count: u64) -> impl Iterator<Item = u64> {
    /// 2^64 divided by the golden ratio. Its multiples are spread evenly.
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    let count = count.min(len);
    let start = move |part: u64| (u128::from(len) * u128::from(part) / u128::from(count)) as u64;
    (0..count).map(move |part| {
        let width = u128::from(start(part + 1) - start(part));
        start(part) + ((width * u128::from((part + 1).wrapping_mul(GOLDEN))) >> 64) as u64
    })
}
