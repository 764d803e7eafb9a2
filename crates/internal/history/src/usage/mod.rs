//! Measures what fills a store, by prefix.
//!
//! Nothing is counted during writes. The index knows the number of keys. Sizes come from a sample of the keys, and write
//! rates from a sample of recent history, so the cost hardly depends on the size of the store.

mod rows;
mod size;
mod writes;

use bytes::Bytes;
use stentor_mvcc::View;
use stentor_proto::KeyRange;
use stentor_proto::storagepb::ClockJump;

use crate::Error;
use crate::tree::Child;
use rows::Rows;
use size::Budget;
use writes::RecentWrites;

/// Determines how many keys are read to measure sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// Reads about 1,000 keys.
    Sampled,
    /// Reads all keys.
    Exact,
}

/// A number that may be estimated from a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figure {
    /// The number.
    pub value: u64,
    /// True if it is an estimate.
    pub is_estimate: bool,
}

/// Size and activity of a prefix, or of a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The prefix or the key.
    pub key: Bytes,
    /// False for a single key.
    pub is_prefix: bool,
    /// Number of existing keys.
    pub keys: u64,
    /// Size of the existing keys and their values, in bytes.
    pub bytes: Figure,
    /// Number of changes in the store, including those of deleted keys.
    pub versions: Figure,
    /// Number of changes per minute, over the last 10 seconds.
    pub writes_per_minute: Figure,
    /// Number of watchers whose range lies within it.
    pub watchers: u64,
}

/// The usage of a prefix and of its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breakdown {
    /// All keys with the prefix.
    pub total: Usage,
    /// The keys grouped up to their next `/`, in key order. A group with nearly all keys is split further. Of more than
    /// some hundred groups, only those are included that are likely to be the largest or busiest.
    pub rows: Vec<Usage>,
}

/// Measures the keys with a prefix. `watchers` must call its argument with the range of each watcher.
///
/// # Errors
/// Returns an error if the store can't be read.
pub fn usage(
    view: &View,
    prefix: &[u8],
    precision: Precision,
    now_unix_ms: u64,
    clock_jumps: &[ClockJump],
    watchers: impl FnOnce(&mut dyn FnMut(&KeyRange)),
) -> Result<Breakdown, Error> {
    let root = Child { name: prefix, is_prefix: true };
    let range = root.range();
    let mut rows = Rows::new(view, prefix);
    if precision == Precision::Exact {
        rows.add_largest(view, &range)?;
    }
    let writes = RecentWrites::sample(view, now_unix_ms, clock_jumps)?;
    writes.changes().filter(|(key, _)| range.contains(key)).for_each(|(key, weight)| rows.count_write(key, weight));
    watchers(&mut |watched| rows.count_watcher(watched));

    let measure = |child: Child<'_>, activity: &rows::Activity, budget: Budget| {
        let range = child.range();
        Ok(Usage {
            key: Bytes::copy_from_slice(child.name),
            is_prefix: child.is_prefix,
            keys: view.count(&range),
            bytes: size::bytes(view, &range, budget)?,
            versions: size::versions(view, &range, budget),
            writes_per_minute: writes.per_minute(activity.writes),
            watchers: activity.watchers,
        })
    };
    let budget = Budget::of(precision, rows.iter().count());
    let measured: Vec<Usage> =
        rows.iter().map(|(child, activity)| measure(child, activity, budget)).collect::<Result<_, Error>>()?;
    let mut total = measure(root, rows.total(), Budget::of(precision, 4))?;
    // The rows are more precise than another sample, and should add up.
    if measured.iter().map(|row| row.keys).sum::<u64>() == total.keys {
        total.bytes = sum(measured.iter().map(|row| row.bytes));
        if total.versions.is_estimate {
            total.versions = Figure { is_estimate: true, ..sum(measured.iter().map(|row| row.versions)) };
        }
    }
    Ok(Breakdown { total, rows: measured })
}

fn sum(figures: impl Iterator<Item = Figure>) -> Figure {
    figures.fold(Figure::default(), |sum, figure| Figure {
        value: sum.value.saturating_add(figure.value),
        is_estimate: sum.is_estimate || figure.is_estimate,
    })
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
