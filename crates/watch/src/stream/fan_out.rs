//! Counts the watchers of each key, so that a writer can tell how much work it causes for a stream.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use stentor_proto::RangeEnd;

use super::watchers::Watchers;
use crate::collections::span::Span;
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

    fn subtract(&mut self, other: FanOut) {
        self.puts -= other.puts;
        self.deletes -= other.deletes;
    }
}

/// The ranges that start at a key, and the ranges that end just before it.
#[derive(Default)]
struct RangeBoundary {
    starting: FanOut,
    ending: FanOut,
}

/// See [`WatchStream::fan_out`](super::WatchStream::fan_out).
pub(super) fn of(watchers: &Watchers, max_bytes: usize) -> Vec<(Bytes, FanOut)> {
    let boundaries = boundaries_of(fan_out_by_range(watchers, max_bytes));

    let mut by_key = Vec::with_capacity(boundaries.len());
    let mut current = FanOut::default();
    for (key, boundary) in boundaries {
        current.add(boundary.starting);
        current.subtract(boundary.ending);
        by_key.push((key, current));
    }
    by_key
}

/// Sums up the watchers of each range, for as many ranges as fit into `max_bytes`.
fn fan_out_by_range(watchers: &Watchers, max_bytes: usize) -> HashMap<&Span, FanOut> {
    let mut ranges = HashMap::<_, FanOut>::new();
    let mut bytes = 0;
    for (_, watcher) in watchers.iter() {
        let never_had_event = watcher.sent().events == 0
            && matches!(watcher.state, SyncState::Synced | SyncState::Future);
        if never_had_event {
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
    ranges
}

/// Returns the keys at which a range starts or ends.
fn boundaries_of(ranges: HashMap<&Span, FanOut>) -> BTreeMap<Bytes, RangeBoundary> {
    let mut boundaries = BTreeMap::<Bytes, RangeBoundary>::new();
    for (span, fan_out) in ranges {
        let range = span.range();
        let start = range.start().clone();
        boundaries.entry(start).or_default().starting.add(fan_out);

        let end = match range.end() {
            RangeEnd::Single => [span.start(), b"\0"].concat().into(),
            RangeEnd::Before(end) => end.clone(),
            RangeEnd::Unbounded => continue,
        };
        boundaries.entry(end).or_default().ending.add(fan_out);
    }
    boundaries
}
