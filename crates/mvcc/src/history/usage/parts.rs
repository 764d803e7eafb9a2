//! Chooses the rows, and how many of their versions are read.
//!
//! Each row has a sample of its own, so a small one with large values can't hide among many keys. A few large values can
//! still hide within a large row. But the size of the whole store is known: if the sample doesn't add up to it, a larger
//! one is taken.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use crate::View;

use super::ROWS_PER_FIGURE;
use super::levels::Levels;
use super::size::Part;
use crate::history::{Error, Figure, Precision};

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
const FIGURES: [fn(&Part) -> u64; 5] = [
    |part| part.keys,
    Part::versions,
    |part| part.stored_bytes().value,
    |part| part.current_bytes.value,
    |part| part.history_bytes.value,
];

/// Names of the rows that are wanted whatever their size.
type Wanted<'a> = BTreeSet<&'a [u8]>;

/// The keys with a prefix.
#[derive(Clone, Default)]
pub(super) struct Parts<'a> {
    pub(super) rows: BTreeMap<&'a [u8], Part>,
    /// All keys that are in none of the rows.
    pub(super) others: Part,
}

impl<'a> Parts<'a> {
    /// Measures with a sample that is large enough to explain the size of the store, if that is affordable.
    pub(super) fn sample(
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
    ) -> Result<Parts<'a>, Error> {
        if levels.is_whole_store() {
            return Ok(Parts::sample_store(view, levels, wanted)?.0);
        }
        let counted = Parts::choose(view, levels, wanted, Precision::Sampled)?;
        let mut reads = affordable(view, ATTEMPTS[0]);
        if reads < counted.puts() {
            // The size of a prefix is unknown, so its sample is as large as the one that the whole store needs.
            reads = Parts::sample_store(view, &Levels::new(view, &[]), &Wanted::new())?.1;
        }
        counted.estimate(view, levels, wanted, reads)
    }

    /// Also returns the size of the sample.
    fn sample_store(
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
    ) -> Result<(Parts<'a>, u64), Error> {
        let counted = Parts::choose(view, levels, wanted, Precision::Sampled)?;
        let mut sampled = (Parts::default(), 0);
        for attempt in ATTEMPTS {
            let reads = affordable(view, attempt);
            sampled = (
                counted.clone().estimate(view, levels, wanted, reads)?,
                reads,
            );
            if sampled.0.fit(view.counted_bytes()) {
                break;
            }
        }
        Ok(sampled)
    }

    /// Walks the index, and keeps the rows that are among the first by any figure. For a sample, it only counts them.
    pub(super) fn choose(
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
        precision: Precision,
    ) -> Result<Parts<'a>, Error> {
        let mut rows: BTreeMap<_, _> = wanted.iter().map(|name| (*name, Part::default())).collect();
        let mut largest = FIGURES.map(|_| BinaryHeap::new());
        let mut all = Part::default();
        let mut entries = view.index().entries_in(&levels.range).peekable();
        // A row must be counted before it is measured, so a second iterator follows the first one.
        let mut again = view.index().entries_in(&levels.range);
        while let Some(row) = entries.peek().map(|entry| levels.row_of(entry.key())) {
            let mut part = Part::default();
            let mut length = 0;
            let is_in_row = |key: &[u8]| {
                if row.is_prefix {
                    key.starts_with(row.name)
                } else {
                    key == row.name
                }
            };
            while let Some(entry) = entries.next_if(|entry| is_in_row(entry.key())) {
                part.count(view, entry);
                length += 1;
            }
            if precision == Precision::Exact {
                part.measure(view, &mut again.by_ref().take(length), &|puts| puts)?;
            }
            if part.versions() == 0 {
                continue;
            }
            all += part;
            if let Some(wanted) = rows.get_mut(row.name) {
                *wanted = part;
            }
            for (largest, figure) in largest.iter_mut().zip(FIGURES) {
                let ranked = (Reverse(figure(&part)), row.name, part);
                if largest.len() < ROWS_PER_FIGURE {
                    largest.push(ranked);
                } else if let Some(mut last) = largest.peek_mut().filter(|last| ranked < **last) {
                    *last = ranked;
                }
            }
        }
        rows.extend(
            largest
                .into_iter()
                .flatten()
                .map(|(_, name, part)| (name, part)),
        );
        let rest = |figure: fn(&Part) -> u64| figure(&all) - rows.values().map(figure).sum::<u64>();
        let exactly = |value| Figure {
            value,
            is_estimate: false,
        };
        let others = Part {
            keys: rest(|part| part.keys),
            replaced: rest(|part| part.replaced),
            deletions: rest(|part| part.deletions),
            bytes: exactly(rest(|part| part.bytes.value)),
            current_bytes: exactly(rest(|part| part.current_bytes.value)),
            history_bytes: exactly(rest(|part| part.history_bytes.value)),
        };
        Ok(Parts { rows, others })
    }

    fn puts(&self) -> u64 {
        self.rows
            .values()
            .chain([&self.others])
            .map(Part::puts)
            .sum()
    }

    /// Measures parts that were only counted. Half of the reads are shared equally, and half by the number of puts.
    fn estimate(
        mut self,
        view: &'a View,
        levels: &Levels<'_>,
        wanted: &Wanted<'a>,
        reads: u64,
    ) -> Result<Parts<'a>, Error> {
        let all_puts = self.puts();
        if reads >= all_puts {
            return Parts::choose(view, levels, wanted, Precision::Exact);
        }
        // Each part has a sample of its existing keys, and one of its history.
        let equal = (reads / 2 / (2 * (self.rows.len() as u64 + 1))).max(MIN_READS);
        let reads = |puts: u64| equal + (reads / 2).saturating_mul(puts) / all_puts;
        for (name, part) in &mut self.rows {
            part.measure(
                view,
                &mut view.index().entries_in(&levels.row_of(name).range()),
                &reads,
            )?;
        }
        if self.others.versions() > 0 {
            let entries = view.index().entries_in(&levels.range);
            let mut others =
                entries.filter(|entry| !self.rows.contains_key(levels.row_of(entry.key()).name));
            self.others.measure(view, &mut others, &reads)?;
        }
        Ok(self)
    }

    /// Returns whether the sizes are exact, or close to those of a store of `bytes`. Scales estimates that are close or
    /// too high, so that they add up.
    fn fit(&mut self, bytes: u64) -> bool {
        let mut estimated = 0_u64;
        let mut exact = 0_u64;
        for size in self
            .rows
            .values()
            .chain([&self.others])
            .flat_map(|part| [part.current_bytes, part.history_bytes])
        {
            *(if size.is_estimate {
                &mut estimated
            } else {
                &mut exact
            }) += size.value;
        }
        let mut rest = bytes.saturating_sub(exact);
        let is_close = estimated == 0 || estimated.abs_diff(rest) <= rest / 100 * TOLERANCE_PERCENT;
        if !is_close && estimated < rest {
            return false;
        }
        for part in self.rows.values_mut().chain([&mut self.others]) {
            let unscaled = part.current_bytes.value;
            for size in [&mut part.current_bytes, &mut part.history_bytes]
                .into_iter()
                .filter(|size| size.is_estimate)
            {
                // Scaling by the remainder keeps rounding errors out of the sum.
                let scaled = scale(size.value, rest, estimated);
                estimated -= size.value;
                rest -= scaled;
                size.value = scaled;
            }
            part.bytes.value = scale(part.bytes.value, part.current_bytes.value, unscaled);
        }
        is_close
    }
}

/// Returns `value * to / from`, or 0 if all of them are 0.
fn scale(value: u64, to: u64, from: u64) -> u64 {
    (u128::from(value) * u128::from(to) / u128::from(from.max(1))) as u64
}

/// Returns how many versions may be read in an attempt.
fn affordable(view: &View, (versions, bytes): (u64, u64)) -> u64 {
    let revisions = view
        .revision()
        .get()
        .abs_diff(view.compacted().unwrap_or_default().get());
    let typical_bytes = view.counted_bytes() / (view.index().keys() + revisions).max(1);
    versions.min(bytes / typical_bytes.max(1))
}
