//! Chooses the rows, and how many of their versions are read.
//!
//! Each row has a sample of its own, so a small one with large values can't hide among many keys. A few large values can
//! still hide within a large row. But the size of the whole store is known: if the sample doesn't add up to it, a larger
//! one is taken.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use crate::View;

use super::levels::Levels;
use super::size::{RowSize, SampleSize};
use super::{ROWS_PER_FIGURE, scale};
use crate::history::{Error, Precision};

/// Limits of each attempt at a sample: the number of versions, and their expected size in bytes.
const ATTEMPTS: [(u64, u64); 3] = [
    (1 << 10, 16 << 20),
    (1 << 14, 64 << 20),
    (1 << 18, 256 << 20),
];

/// Number of versions that are read of each row, however many rows there are.
const MIN_READS: u64 = 2;

/// Difference between the estimates and the truth up to which a sample is accepted, in percent.
const TOLERANCE_PERCENT: u64 = 20;

/// The figures by which rows can be sorted.
const FIGURES: [fn(&RowSize) -> u64; 5] = [
    |row| row.keys,
    RowSize::versions,
    |row| row.stored_bytes().value,
    |row| row.current_bytes.value,
    |row| row.history_bytes.value,
];

/// Names of the rows that are wanted whatever their size.
type Wanted<'a> = BTreeSet<&'a [u8]>;

/// A row in a ranking: its figure, name and size. The row with the lowest figure compares as the greatest.
type RankedRow<'a> = (Reverse<u64>, &'a [u8], RowSize);

/// The largest rows so far, by each of the [`FIGURES`].
#[derive(Default)]
struct LargestRows<'a>([BinaryHeap<RankedRow<'a>>; FIGURES.len()]);

impl<'a> LargestRows<'a> {
    /// Adds a row to each ranking in which it is among the first.
    fn offer(&mut self, name: &'a [u8], size: RowSize) {
        for (ranking, figure) in self.0.iter_mut().zip(FIGURES) {
            let ranked = (Reverse(figure(&size)), name, size);
            if ranking.len() < ROWS_PER_FIGURE {
                ranking.push(ranked);
            } else if let Some(mut last) = ranking.peek_mut()
                && ranked < *last
            {
                *last = ranked;
            }
        }
    }

    fn into_rows(self) -> impl Iterator<Item = (&'a [u8], RowSize)> {
        self.0
            .into_iter()
            .flatten()
            .map(|(_, name, size)| (name, size))
    }
}

/// The sizes of the keys with a prefix, by row.
#[derive(Clone, Default)]
pub(super) struct RowSizes<'a> {
    pub(super) rows: BTreeMap<&'a [u8], RowSize>,
    /// All keys that are in none of the rows.
    pub(super) others: RowSize,
}

impl<'a> RowSizes<'a> {
    /// Measures with a sample that is large enough to explain the size of the store, if that is affordable.
    pub(super) fn sample(
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
    ) -> Result<RowSizes<'a>, Error> {
        if levels.is_whole_store() {
            return Ok(RowSizes::sample_store(view, levels, wanted)?.0);
        }

        let counted = RowSizes::choose_rows(view, levels, wanted, Precision::Sampled)?;
        let mut reads = affordable_reads(view, ATTEMPTS[0]);
        if reads < counted.puts() {
            // A sample of a prefix can't be checked, because the prefix's true size is unknown. Use the sample size
            // that was enough for the whole store.
            reads = RowSizes::sample_store(view, &Levels::new(view, &[]), &Wanted::new())?.1;
        }
        counted.estimate(view, levels, wanted, reads)
    }

    /// Samples the whole store. Also returns the number of versions that the last attempt could read.
    fn sample_store(
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
    ) -> Result<(RowSizes<'a>, u64), Error> {
        let counted = RowSizes::choose_rows(view, levels, wanted, Precision::Sampled)?;

        let mut sampled = RowSizes::default();
        let mut reads = 0;
        for attempt in ATTEMPTS {
            reads = affordable_reads(view, attempt);
            sampled = counted.clone().estimate(view, levels, wanted, reads)?;
            if sampled.scale_to_total(view.counted_bytes()) {
                break;
            }
        }
        Ok((sampled, reads))
    }

    /// Walks the index, and keeps the `wanted` rows and the largest rows by each of the [`FIGURES`]. With
    /// [`Precision::Sampled`], only counts their versions, and leaves their sizes to [`RowSizes::estimate`].
    pub(super) fn choose_rows(
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
        precision: Precision,
    ) -> Result<RowSizes<'a>, Error> {
        let mut rows: BTreeMap<_, _> = wanted
            .iter()
            .map(|name| (*name, RowSize::default()))
            .collect();
        let mut largest = LargestRows::default();
        let mut total = RowSize::default();

        let mut entries = view.index().entries_in(&levels.range).peekable();
        // A row must be counted before it is measured, so a second iterator follows the first one.
        let mut entries_to_measure = view.index().entries_in(&levels.range);
        while let Some(row) = entries.peek().map(|entry| levels.row_of(entry.key())) {
            let mut size = RowSize::default();
            let mut entry_count = 0;
            while let Some(entry) = entries.next_if(|entry| row.contains(entry.key())) {
                size.count(view, entry);
                entry_count += 1;
            }
            if precision == Precision::Exact {
                size.measure(
                    view,
                    &mut entries_to_measure.by_ref().take(entry_count),
                    SampleSize::All,
                )?;
            }

            if size.versions() == 0 {
                continue;
            }
            total += size;
            if let Some(wanted) = rows.get_mut(row.name) {
                *wanted = size;
            }
            largest.offer(row.name, size);
        }
        rows.extend(largest.into_rows());

        let mut others = total;
        for row in rows.values() {
            others.subtract(row);
        }
        Ok(RowSizes { rows, others })
    }

    fn puts(&self) -> u64 {
        self.rows
            .values()
            .chain([&self.others])
            .map(RowSize::puts)
            .sum()
    }

    /// Estimates the sizes of rows that were only counted, by reading about `reads` puts. Half of the reads are divided
    /// equally among the rows, and half in proportion to their puts.
    fn estimate(
        mut self,
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
        reads: u64,
    ) -> Result<RowSizes<'a>, Error> {
        let all_puts = self.puts();
        if reads >= all_puts {
            return RowSizes::choose_rows(view, levels, wanted, Precision::Exact);
        }

        // Each row, and `others`, takes two samples: one of its existing keys, and one of its history.
        let equal = (reads / 2 / (2 * (self.rows.len() as u64 + 1))).max(MIN_READS);
        let sample = SampleSize::Share {
            equal,
            proportional: reads / 2,
            all_puts,
        };
        for (name, row) in &mut self.rows {
            let mut entries = view.index().entries_in(&levels.row_of(name).range());
            row.measure(view, &mut entries, sample)?;
        }

        if self.others.versions() > 0 {
            let entries = view.index().entries_in(&levels.range);
            let mut others =
                entries.filter(|entry| !self.rows.contains_key(levels.row_of(entry.key()).name));
            self.others.measure(view, &mut others, sample)?;
        }
        Ok(self)
    }

    /// Scales the estimated sizes so that all sizes add up to `total_bytes`. Returns whether the estimates were within
    /// [`TOLERANCE_PERCENT`] before scaling.
    ///
    /// Estimates that are much too low stay unchanged: the sample missed some large values, and their row is unknown.
    fn scale_to_total(&mut self, total_bytes: u64) -> bool {
        let mut estimated = 0_u64;
        let mut exact = 0_u64;
        for row in self.rows.values().chain([&self.others]) {
            for size in [row.current_bytes, row.history_bytes] {
                if size.is_estimate {
                    estimated += size.value;
                } else {
                    exact += size.value;
                }
            }
        }

        let mut remaining_bytes = total_bytes.saturating_sub(exact);
        let is_close = estimated == 0
            || estimated.abs_diff(remaining_bytes) <= remaining_bytes / 100 * TOLERANCE_PERCENT;
        if !is_close && estimated < remaining_bytes {
            return false;
        }

        for row in self.rows.values_mut().chain([&mut self.others]) {
            let unscaled = row.current_bytes.value;
            for size in [&mut row.current_bytes, &mut row.history_bytes] {
                if !size.is_estimate {
                    continue;
                }
                // Scaling by the remainder keeps rounding errors out of the sum.
                let scaled = scale(size.value, remaining_bytes, estimated);
                estimated -= size.value;
                remaining_bytes -= scaled;
                size.value = scaled;
            }
            row.bytes.value = scale(row.bytes.value, row.current_bytes.value, unscaled);
        }
        is_close
    }
}

/// Returns how many versions may be read in an attempt.
fn affordable_reads(view: &View, attempt: (u64, u64)) -> u64 {
    let (max_versions, max_bytes) = attempt;
    let compacted = view.compacted().unwrap_or_default();
    let revisions = view.skips().count(compacted, view.revision());
    let typical_bytes = view.counted_bytes() / (view.index().keys() + revisions).max(1);
    max_versions.min(max_bytes / typical_bytes.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Figure;

    #[test]
    fn estimates_are_scaled_to_the_total_unless_they_are_much_too_low() {
        for (estimate, is_close, expected) in
            [(900, true, 1_000), (5_000, false, 1_000), (100, false, 100)]
        {
            let mut sizes = RowSizes::default();
            sizes.others.current_bytes = Figure {
                value: estimate,
                is_estimate: true,
            };

            assert_eq!(sizes.scale_to_total(1_000), is_close, "{estimate}");
            assert_eq!(sizes.others.current_bytes.value, expected, "{estimate}");
        }
    }
}
