//! Moves deletes from the key index to files, and from the oldest files to the trace.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use stentor_proto::{KeyInterval, Revision};
use tracing::warn;

use super::file::{self, FileId, FileWriter, TombstoneFile, Tombstones};
use super::trace::TraceBuilder;
use super::{Deletes, Discarded};
use crate::engine::Engine;
use crate::key_index::IndexView;

/// Number of full files that fit into the size limit for tombstones. With fewer files, more tombstones would age out at
/// once. With more files, a lookup would need more reads.
const FULL_FILES: usize = 4;

/// A new file absorbs the previous file, unless the previous file is more than this many times as large. This keeps
/// both the number of files and the number of times that a tombstone is copied logarithmic.
const MERGE_RATIO: usize = 4;

/// Maximum size of the trace in bytes, unless the bound on tombstones is lower.
const TRACE_BYTES: usize = 1 << 20;

/// Number of equal parts into which [`Period::first`] divides the revisions in order to find where a file is full.
const PARTS: u64 = 1024;

/// Revisions whose deletes go into the same file.
pub(super) struct Period {
    pub(super) revisions: Range<Revision>,
    /// An upper bound for the [weight](file::weight) of the period's tombstones.
    pub(super) weight: usize,
}

impl Period {
    /// Returns the longest prefix of `revisions` whose tombstones fit into half a file, but at least one revision.
    ///
    /// The other half is left for absorbing earlier small files, which could never be merged if a full file followed
    /// them. `max_bytes` is the size limit for all files together.
    pub(super) fn first(index: &IndexView, revisions: Range<Revision>, max_bytes: usize) -> Period {
        let Range { start, end } = revisions;
        let part_width = end.get().abs_diff(start.get()).div_ceil(PARTS);
        let weights = weigh(index, start..end, part_width);

        let max_weight = max_bytes / FULL_FILES / 2;
        let mut weight = 0;
        let mut taken_parts = 0;
        for part_weight in weights {
            if weight > 0 && weight + part_weight > max_weight {
                break;
            }
            weight += part_weight;
            taken_parts += 1;
        }

        let cut = Revision::new(
            start
                .get()
                .saturating_add_unsigned(taken_parts * part_width),
        );
        let revisions = start..cut.unwrap_or(end).min(end);
        if weight > max_weight && part_width > 1 {
            // All deletes that were taken are in the last part, and they don't fit. Divide that part more finely.
            let last_part_start = Revision::new(
                start
                    .get()
                    .saturating_add_unsigned((taken_parts - 1) * part_width),
            );
            return Period::first(
                index,
                last_part_start.unwrap_or(start)..revisions.end,
                max_bytes,
            );
        }
        Period { revisions, weight }
    }

    /// Iterates over the keys of `range` that were deleted in this period, each with its last such delete.
    pub(super) fn tombstones<'a>(
        &self,
        index: &'a IndexView,
        range: &KeyInterval,
    ) -> impl Iterator<Item = (&'a [u8], Revision)> + use<'a> {
        let revisions = self.revisions.clone();
        index
            .changed_since(range, revisions.start)
            .filter_map(move |entry| Some((entry.key(), entry.deletes_in(&revisions).next()?)))
    }
}

/// Divides `revisions` into parts of `part_width` revisions, and returns the weight of the deletes in each part.
fn weigh(index: &IndexView, revisions: Range<Revision>, part_width: u64) -> Vec<usize> {
    let mut weights = vec![0; PARTS as usize];
    for entry in index.changed_since(&KeyInterval::all(), revisions.start) {
        // A period stores only one tombstone per key, so count each key once, at its oldest delete.
        if let Some(first) = entry.deletes_in(&revisions).last() {
            let part = first.get().abs_diff(revisions.start.get()) / part_width;
            weights[part as usize] += file::weight(entry.key());
        }
    }
    weights
}

impl Discarded {
    /// Returns a copy that also covers the next [`Period`] of deletes below `compacted`, so that the index may drop
    /// them.
    ///
    /// This never fails, because the compaction may be needed to free a full disk. After an I/O error, the copy forgets
    /// tombstones instead.
    pub(crate) fn extended(
        &self,
        engine: &dyn Engine,
        index: &IndexView,
        compacted: Revision,
        max_bytes: usize,
    ) -> Discarded {
        if self.oldest_known_revision >= compacted {
            return Discarded::unknown_below(self.oldest_known_revision, compacted);
        }

        let period = Period::first(index, self.until..compacted, max_bytes);
        let until = period.revisions.end;
        let mut deletes = Deletes::clone(&self.deletes);
        deletes
            .files
            .retain(|file| file.id.end > self.oldest_known_revision);

        match deletes.add(engine, index, &period, max_bytes) {
            Ok(()) => Discarded {
                oldest_known_revision: self.oldest_known_revision,
                until,
                deletes: Arc::new(deletes),
            },
            Err(error) => Discarded::unreadable(self.oldest_known_revision, until, &error),
        }
    }
}

impl Deletes {
    /// Records the deletes of a period in a file, or in the trace if no file can be written.
    fn add(
        &mut self,
        engine: &dyn Engine,
        index: &IndexView,
        period: &Period,
        max_bytes: usize,
    ) -> io::Result<()> {
        let mut trace = TraceBuilder::new(self.trace.clone(), max_bytes.min(TRACE_BYTES));

        if self.try_write(engine, index, period, max_bytes) {
            self.age_out(max_bytes, &mut trace)?;
        } else {
            // The trace must cover all deletes below the horizon, so the older files age out as well.
            self.age_out(0, &mut trace)?;
            for (key, revision) in period.tombstones(index, &KeyInterval::all()) {
                trace.push(key, revision);
            }
            self.horizon = period.revisions.end;
        }
        self.trace = trace.finish();
        Ok(())
    }

    /// Saves the tombstones of a period. Returns false if they exceed the bound, or can't be written.
    fn try_write(
        &mut self,
        engine: &dyn Engine,
        index: &IndexView,
        period: &Period,
        max_bytes: usize,
    ) -> bool {
        if period.weight > max_bytes {
            return false;
        }

        if let Err(error) = self.write(engine, index, period, max_bytes / FULL_FILES) {
            warn!(%error, "can't save tombstones: watchers near deleted keys may have to list again");
            return false;
        }
        true
    }

    /// Writes the tombstones of a period to a new file. Merges the newest existing files into it, up to a total of
    /// `max_weight`.
    fn write(
        &mut self,
        engine: &dyn Engine,
        index: &IndexView,
        period: &Period,
        max_weight: usize,
    ) -> io::Result<()> {
        if period.weight == 0 {
            return Ok(());
        }

        let mut weight = period.weight;
        let mut kept_files = self.files.len();
        for file in self.files.iter().rev() {
            if file.weight > weight * MERGE_RATIO || weight + file.weight > max_weight {
                break;
            }
            weight += file.weight;
            kept_files -= 1;
        }

        let end = period.revisions.end;
        let mut checksum = 0;
        let saved = engine.save_blob(&file::name(end), &mut |out| {
            let new = period.tombstones(index, &KeyInterval::all());
            checksum = merge(&self.files[kept_files..], new, out)?;
            Ok(())
        });
        saved.map_err(io::Error::other)?;

        let file = TombstoneFile::open(engine, FileId { end, checksum })?;
        self.files.truncate(kept_files);
        self.files.push(Arc::new(file));
        Ok(())
    }

    /// Moves the oldest files to the trace, until the others weigh at most `max_weight`.
    fn age_out(&mut self, max_weight: usize, trace: &mut TraceBuilder) -> io::Result<()> {
        let all = KeyInterval::all();
        while self.weight() > max_weight {
            let oldest = self.files.remove(0);
            let mut tombstones = Tombstones::new([&*oldest], &all, Revision::ZERO)?;
            while let Some((key, revision)) = tombstones.peek() {
                trace.push(key, revision);
                tombstones.advance()?;
            }
            self.horizon = oldest.id.end;
        }
        Ok(())
    }
}

/// Writes a file with the tombstones of `files` and `new`, and returns its checksum. If a key is in both, `new` wins.
fn merge<'a>(
    files: &[Arc<TombstoneFile>],
    new: impl Iterator<Item = (&'a [u8], Revision)>,
    out: &mut dyn io::Write,
) -> io::Result<u32> {
    let all = KeyInterval::all();
    let mut old = Tombstones::new(files.iter().map(Arc::as_ref), &all, Revision::ZERO)?;
    let mut writer = FileWriter::default();

    for (key, revision) in new {
        while let Some((old_key, old_revision)) = old.peek()
            && old_key <= key
        {
            if old_key != key {
                writer.push(old_key, old_revision, out)?;
            }
            old.advance()?;
        }
        writer.push(key, revision, out)?;
    }

    while let Some((key, revision)) = old.peek() {
        writer.push(key, revision, out)?;
        old.advance()?;
    }
    writer.finish(out)
}
