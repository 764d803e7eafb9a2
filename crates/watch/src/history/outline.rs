//! Stands in for a revision that is too large for memory, such as the deletion of millions of keys.
//!
//! Such a revision consists of a few runs of changes in key order, one for each delete. Its outline samples the keys of
//! each run, so a watcher finds its events without reading all the others. They are read twice: a response begins with
//! its length, so they are [measured](Measurement) before they are sent.

use stentor_mvcc::{ChangeId, Record};

use super::chunk::weight;
use crate::collections::span::Span;
use crate::outbox::EventRange;
use crate::watcher::WatcherKey;

/// Minimum memory of the records between two samples, in bytes.
const SAMPLE_EVERY_BYTES: usize = 16 << 10;

/// Maximum share of a sampled key in the memory of the records since the previous sample: one in this many.
const SAMPLE_SHARE: usize = 64;

/// Tells where the changes of any range are in a revision.
#[derive(Default)]
pub(crate) struct Outline {
    /// Commit time of the revision, in milliseconds since the Unix epoch.
    pub(crate) unix_ms: u64,
    runs: Vec<Run>,
    /// Memory of the records since the last sample, in bytes.
    unsampled_bytes: usize,
}

/// Consecutive changes with ascending keys.
struct Run {
    /// Some keys with their changes, beginning with the first one.
    samples: Vec<(Box<[u8]>, ChangeId)>,
    last_key: Vec<u8>,
    last: ChangeId,
}

/// The events of a watcher in an outlined revision, as far as they are known.
#[derive(Clone, Copy)]
pub(crate) struct Measurement {
    pub(crate) watcher: WatcherKey,
    /// The first change that was not looked at yet.
    pub(crate) next: ChangeId,
    pub(crate) events: Option<EventRange>,
}

impl Outline {
    /// Adds the next change of the revision.
    pub(crate) fn push(&mut self, record: &Record) {
        let key = record.key();
        let id = record.id;
        self.unix_ms = record.time_unix_ms;
        let Some(run) = self.runs.last_mut().filter(|run| &run.last_key[..] < key) else {
            return self.runs.push(Run {
                samples: vec![(key.into(), id)],
                last_key: key.into(),
                last: id,
            });
        };
        self.unsampled_bytes += weight(record);
        if self.unsampled_bytes >= SAMPLE_EVERY_BYTES.max(SAMPLE_SHARE * key.len()) {
            self.unsampled_bytes = 0;
            run.samples.push((key.into(), id));
        }
        key.clone_into(&mut run.last_key);
        run.last = id;
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let samples = self.runs.iter().flat_map(|run| &run.samples);
        let samples: usize = samples
            .map(|sample| size_of_val(sample) + sample.0.len())
            .sum();
        samples
            + self
                .runs
                .iter()
                .map(|run| size_of::<Run>() + run.last_key.len())
                .sum::<usize>()
    }

    /// Returns the first and the last of the next changes, from `from` on, that may have keys in `span`. Their keys are
    /// in ascending order.
    pub(crate) fn next_part(&self, span: &Span, from: ChangeId) -> Option<(ChangeId, ChangeId)> {
        let passed = self.runs.partition_point(|run| run.last < from);
        self.runs[passed..].iter().find_map(|run| {
            let below = run
                .samples
                .partition_point(|(key, _)| &key[..] <= span.start());
            let (key, id) = run.samples.get(below.saturating_sub(1))?;
            let is_apart =
                &run.last_key[..] < span.start() || (below == 0 && span.ends_before(key));
            (!is_apart).then_some((from.max(*id), run.last))
        })
    }
}
