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

/// Number of full files within the bound. A file ages out as a whole, but a lookup has to read from each one.
const FULL_FILES: usize = 4;

/// A new file absorbs the one before it, unless that is more than this many times as large. The number of files and the
/// number of times that a tombstone is copied are then both logarithmic.
const MERGE_RATIO: usize = 4;

/// Maximum size of the trace in bytes, unless the bound on tombstones is lower.
const TRACE_BYTES: usize = 1 << 20;

/// Number of parts in which a period is weighed.
const PARTS: u64 = 1024;

/// Revisions whose deletes go into the same file.
pub(super) struct Period {
    pub(super) revisions: Range<Revision>,
    /// An upper bound for the weight of their tombstones.
    pub(super) weight: usize,
}

impl Period {
    /// Returns as many of the first `revisions` as fill half a file, but at least one. The other half is room for small
    /// files, which could never be merged if a full one followed them.
    pub(super) fn first(index: &IndexView, revisions: Range<Revision>, max_bytes: usize) -> Period {
        let Range { start, end } = revisions;
        let width = end.get().abs_diff(start.get()).div_ceil(PARTS);
        let weights = weigh(index, start..end, width);

        let max_weight = max_bytes / FULL_FILES / 2;
        let mut weight = 0;
        let mut parts = 0;
        for more in weights {
            if weight > 0 && weight + more > max_weight {
                break;
            }
            weight += more;
            parts += 1;
        }

        let cut = Revision::new(start.get().saturating_add_unsigned(parts * width));
        let revisions = start..cut.unwrap_or(end).min(end);
        if weight > max_weight && width > 1 {
            // Only the last part has deletes, and too many of them.
            let last = Revision::new(start.get().saturating_add_unsigned((parts - 1) * width));
            return Period::first(index, last.unwrap_or(start)..revisions.end, max_bytes);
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

/// Returns the weight of the deletes in each part of `width` revisions.
fn weigh(index: &IndexView, revisions: Range<Revision>, width: u64) -> Vec<usize> {
    let mut weights = vec![0; PARTS as usize];
    for entry in index.changed_since(&KeyInterval::all(), revisions.start) {
        // A key has one tombstone in every period that includes its first delete, however many follow.
        if let Some(first) = entry.deletes_in(&revisions).last() {
            let part = first.get().abs_diff(revisions.start.get()) / width;
            weights[part as usize] += file::weight(entry.key());
        }
    }
    weights
}

impl Discarded {
    /// Adds the oldest of the deletes that a compaction at `compacted` removes from the index, and advances `until` past
    /// them. Doesn't fail, since a compaction may be what frees the disk: the result then knows less.
    pub(crate) fn extended(
        &self,
        engine: &dyn Engine,
        index: &IndexView,
        compacted: Revision,
        max_bytes: usize,
    ) -> Discarded {
        if self.floor >= compacted {
            return Discarded::unknown_below(self.floor, compacted);
        }

        let period = Period::first(index, self.until..compacted, max_bytes);
        let until = period.revisions.end;
        let mut deletes = Deletes::clone(&self.deletes);
        deletes.files.retain(|file| file.id.end > self.floor);

        match deletes.add(engine, index, &period, max_bytes) {
            Ok(()) => Discarded {
                floor: self.floor,
                until,
                deletes: Arc::new(deletes),
            },
            Err(error) => Discarded::unreadable(self.floor, until, &error),
        }
    }
}

impl Deletes {
    fn add(
        &mut self,
        engine: &dyn Engine,
        index: &IndexView,
        period: &Period,
        max_bytes: usize,
    ) -> io::Result<()> {
        let mut trace = TraceBuilder::new(self.trace.clone(), max_bytes.min(TRACE_BYTES));
        let is_written = period.weight <= max_bytes
            && self
                .write(engine, index, period, max_bytes / FULL_FILES)
                .inspect_err(|error| warn!(%error, "can't save tombstones: watchers near deleted keys may have to list again"))
                .is_ok();

        if is_written {
            self.age_out(max_bytes, &mut trace)?;
        } else {
            self.age_out(0, &mut trace)?;
            for (key, revision) in period.tombstones(index, &KeyInterval::all()) {
                trace.push(key, revision);
            }
            self.horizon = period.revisions.end;
        }
        self.trace = trace.finish();
        Ok(())
    }

    /// Writes the tombstones of a period to a file, which replaces the newest ones up to `max_weight`.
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
        let mut kept = self.files.len();
        for file in self.files.iter().rev() {
            if file.weight > weight * MERGE_RATIO || weight + file.weight > max_weight {
                break;
            }
            weight += file.weight;
            kept -= 1;
        }

        let end = period.revisions.end;
        let mut checksum = 0;
        let saved = engine.save_blob(&file::name(end), &mut |out| {
            let new = period.tombstones(index, &KeyInterval::all());
            checksum = merge(&self.files[kept..], new, out)?;
            Ok(())
        });
        saved.map_err(io::Error::other)?;

        let file = TombstoneFile::open(engine, FileId { end, checksum })?;
        self.files.truncate(kept);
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

/// Writes a file with the tombstones of `files` and newer ones. Returns its checksum.
fn merge<'a>(
    files: &[Arc<TombstoneFile>],
    new: impl Iterator<Item = (&'a [u8], Revision)>,
    out: &mut dyn io::Write,
) -> io::Result<u32> {
    let all = KeyInterval::all();
    let mut old = Tombstones::new(files.iter().map(Arc::as_ref), &all, Revision::ZERO)?;
    let mut writer = FileWriter::default();

    for (key, revision) in new {
        while let Some((old_key, old_revision)) = old.peek().filter(|(old, _)| *old <= key) {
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
