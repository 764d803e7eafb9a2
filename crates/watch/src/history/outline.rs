//! Stands in for a revision that is too large for memory, such as the deletion of millions of keys.
//!
//! Such a revision consists of a few runs of changes in key order, one for each delete. Its outline samples the keys of
//! each run, so a watcher finds its events without reading all the others. They are read twice: a response begins with
//! its length, so they are [measured](Measurement) before they are sent.

use stentor_mvcc::{ChangeId, Record};

use super::chunk::record_bytes;
use crate::collections::span::Span;
use crate::outbox::EventRange;
use crate::watcher::WatcherKey;

/// Minimum memory of the records between two samples, in bytes.
const SAMPLE_EVERY_BYTES: usize = 16 << 10;

/// The records between two samples are at least this many times larger than the sampled key. Keeps an outline of long
/// keys small.
const SAMPLE_SHARE: usize = 64;

/// A sparse index of one revision, which tells where the changes of any range are.
#[derive(Default)]
pub(crate) struct Outline {
    /// Commit time of the revision, in milliseconds since the Unix epoch.
    pub(crate) unix_ms: u64,
    runs: Vec<AscendingRun>,
    /// Memory of the records since the last sample, in bytes.
    unsampled_bytes: usize,
}

/// Consecutive changes with ascending keys.
struct AscendingRun {
    /// Some keys with their changes, beginning with the first one.
    samples: Vec<(Box<[u8]>, ChangeId)>,
    last_key: Vec<u8>,
    last: ChangeId,
}

impl AscendingRun {
    /// Returns the approximate memory in bytes.
    fn bytes(&self) -> usize {
        let samples = self.samples.iter();
        let sample_bytes: usize = samples
            .map(|sample| size_of_val(sample) + sample.0.len())
            .sum();
        size_of::<AscendingRun>() + self.last_key.len() + sample_bytes
    }

    /// Returns the change from which to read this run in order to find all changes of `span`. Returns `None` if the run
    /// lies outside the span.
    fn seek(&self, span: &Span) -> Option<ChangeId> {
        let samples_up_to_start = self
            .samples
            .partition_point(|(key, _)| &key[..] <= span.start());
        let (key, id) = self.samples.get(samples_up_to_start.saturating_sub(1))?;

        let is_below_span = &self.last_key[..] < span.start();
        let is_above_span = samples_up_to_start == 0 && span.ends_before(key);
        if is_below_span || is_above_span {
            return None;
        }
        Some(*id)
    }
}

/// Progress in counting and sizing the events of a watcher in an outlined revision.
#[derive(Clone, Copy)]
pub(crate) struct Measurement {
    pub(crate) watcher: WatcherKey,
    /// The first change that was not measured yet.
    pub(crate) next: ChangeId,
    pub(crate) events: Option<EventRange>,
}

impl Outline {
    /// Adds the next change of the revision.
    pub(crate) fn push(&mut self, record: &Record) {
        let key = record.key();
        let id = record.id;
        self.unix_ms = record.time_unix_ms;

        // A key that is out of order starts a new run.
        let run = match self.runs.last_mut() {
            Some(run) if &run.last_key[..] < key => run,
            _ => {
                self.runs.push(AscendingRun {
                    samples: vec![(key.into(), id)],
                    last_key: key.into(),
                    last: id,
                });
                return;
            }
        };

        self.unsampled_bytes += record_bytes(record);
        if self.unsampled_bytes >= SAMPLE_EVERY_BYTES.max(SAMPLE_SHARE * key.len()) {
            self.unsampled_bytes = 0;
            run.samples.push((key.into(), id));
        }

        key.clone_into(&mut run.last_key);
        run.last = id;
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.runs.iter().map(AscendingRun::bytes).sum()
    }

    /// Returns the first and the last change of the next stretch, at or after `from`, that may have keys in `span`. The
    /// keys of a stretch are in ascending order.
    pub(crate) fn next_part(&self, span: &Span, from: ChangeId) -> Option<(ChangeId, ChangeId)> {
        let finished_runs = self.runs.partition_point(|run| run.last < from);
        for run in &self.runs[finished_runs..] {
            if let Some(first) = run.seek(span) {
                return Some((first.max(from), run.last));
            }
        }
        None
    }
}
