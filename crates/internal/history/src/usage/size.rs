//! Measures the bytes and versions of a range, exactly if it is small enough.

use stentor_mvcc::key_index::KeyEntry;
use stentor_mvcc::{ChangeId, View};
use stentor_proto::KeyRange;

use super::{Figure, Precision, sample_positions};
use crate::Error;
use crate::error::pair;

/// Number of records that are read for all rows together.
const READS: u64 = 1_024;

/// Number of index entries that cost about as much as reading a record.
const ENTRIES_PER_READ: u64 = 64;

/// Number of records that may be read for a range.
#[derive(Clone, Copy)]
pub(super) struct Budget(u64);

impl Budget {
    /// Returns the budget for one of a number of rows.
    pub(super) fn of(precision: Precision, rows: usize) -> Budget {
        match precision {
            Precision::Sampled => Budget((READS / rows.max(1) as u64).max(2)),
            Precision::Exact => Budget(u64::MAX),
        }
    }
}

/// Returns the size of the existing keys of a range and their values.
pub(super) fn bytes(view: &View, range: &KeyRange, Budget(reads): Budget) -> Result<Figure, Error> {
    let sample = sample(view, range, reads).filter_map(|entry| entry.changes().next());
    let sum = sample.map(|change| pair_bytes(view, change.id)).sum::<Result<u64, Error>>()?;
    Ok(extrapolate(sum, reads, view.count(range)))
}

/// Returns the size of the key and the value of a put.
pub(super) fn pair_bytes(view: &View, put: ChangeId) -> Result<u64, Error> {
    let pair = pair(&view.record(put)?)?;
    Ok((pair.key.len() + pair.value.len()) as u64)
}

/// Returns the number of changes of a range. An estimate is too low if many of them belong to deleted keys, which can't
/// be sampled.
pub(super) fn versions(view: &View, range: &KeyRange, Budget(reads): Budget) -> Figure {
    let versions = |entry: KeyEntry<'_>| entry.changes().count() as u64;
    let mut entries = view.index().entries_in(range);
    let most = usize::try_from(reads.saturating_mul(ENTRIES_PER_READ)).unwrap_or(usize::MAX);
    let counted = entries.by_ref().take(most).map(versions).sum();
    if entries.next().is_none() {
        return Figure { value: counted, is_estimate: false };
    }
    let estimate = extrapolate(sample(view, range, reads).map(versions).sum(), reads, view.count(range));
    Figure { value: estimate.value.max(counted), is_estimate: true }
}

/// Returns at most `count` of the existing keys of a range, spread evenly.
pub(super) fn sample<'a>(view: &'a View, range: &KeyRange, count: u64) -> impl Iterator<Item = KeyEntry<'a>> + use<'a> {
    let before = view.count(&KeyRange::interval(KeyRange::all().start().clone(), range.start().clone()));
    sample_positions(view.count(range), count).filter_map(move |n| view.index().nth_live(before + n))
}

/// Scales the sum of a sample of at most `sampled` keys to all keys.
fn extrapolate(sum: u64, sampled: u64, keys: u64) -> Figure {
    let is_estimate = keys > sampled;
    Figure { value: if is_estimate { (sum as f64 * keys as f64 / sampled as f64) as u64 } else { sum }, is_estimate }
}
