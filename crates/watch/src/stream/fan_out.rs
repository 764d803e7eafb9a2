//! Counts the watchers of each key, so that a writer can tell how much work it causes for a stream.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use stentor_proto::RangeEnd;

use super::watchers::Watchers;
use crate::watcher::SyncState;

/// Number of events that a change of a key causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FanOut {
    /// Events of a put.
    pub puts: u64,
    /// Events of a delete.
    pub deletes: u64,
}

impl FanOut {
    fn add(&mut self, other: FanOut) {
        self.puts += other.puts;
        self.deletes += other.deletes;
    }
}

/// See [`WatchStream::fan_out`](super::WatchStream::fan_out).
pub(super) fn of(watchers: &Watchers, max_bytes: usize) -> Vec<(Bytes, FanOut)> {
    let mut ranges = HashMap::<_, FanOut>::new();
    let mut bytes = 0;
    for (_, watcher) in watchers.iter() {
        if watcher.sent().events == 0
            && matches!(watcher.state, SyncState::Synced | SyncState::Future)
        {
            continue;
        }
        let span = &watcher.span;
        let size =
            span.start().len() + span.end().unwrap_or(span.start()).len() + size_of::<FanOut>();
        if let Some(range) = ranges.get_mut(span) {
            range.add(watcher.options.fan_out());
        } else if bytes + size <= max_bytes {
            bytes += size;
            ranges.insert(span, watcher.options.fan_out());
        }
    }

    // The watchers that start at a key, and those that end before it.
    let mut bounds = BTreeMap::<Bytes, (FanOut, FanOut)>::new();
    for (span, fan_out) in ranges {
        let range = span.range();
        bounds
            .entry(range.start().clone())
            .or_default()
            .0
            .add(fan_out);
        let end = match range.end() {
            RangeEnd::Single => [span.start(), b"\0"].concat().into(),
            RangeEnd::Before(end) => end.clone(),
            RangeEnd::Unbounded => continue,
        };
        bounds.entry(end).or_default().1.add(fan_out);
    }
    let sums = bounds
        .into_iter()
        .scan(FanOut::default(), |sum, (key, (starting, ending))| {
            sum.add(starting);
            sum.puts -= ending.puts;
            sum.deletes -= ending.deletes;
            Some((key, *sum))
        });
    sums.collect()
}
