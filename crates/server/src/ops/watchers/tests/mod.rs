//! Simulated streams for tests.

mod sampler;
mod slow;
mod survey;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stentor_proto::{KeyInterval, Revision};
use stentor_watch::engine::StoreRevisions;

use super::streams::{MonitoredStream, Streams};
use stentor_watch::engine::{StreamReport, WatcherReport, WatcherState};

/// Current time in milliseconds since 1970.
const NOW: u64 = 1_700_000_000_000;
/// Latest revision.
const REVISION: i64 = 1_000;

fn revision(n: i64) -> Revision {
    Revision::new(n).unwrap()
}

/// Creates a watcher with this lag, in revisions and in milliseconds.
fn watcher(id: i64, key: &str, state: WatcherState, lag: (i64, u64)) -> WatcherReport {
    WatcherReport {
        id,
        range: KeyInterval::key(key.to_owned()),
        state,
        cursor: revision(REVISION + 1 - lag.0),
        events: 5,
        bytes: 70,
        behind_since_unix_ms: (lag.1 > 0).then(|| NOW - lag.1),
        prev_kv: false,
        progress_notify: false,
        fragment: false,
    }
}

fn synced(id: i64, key: &str) -> WatcherReport {
    watcher(id, key, WatcherState::Synced, (0, 0))
}

/// Streams without a hub.
#[derive(Default)]
struct Fake {
    streams: Vec<FakeStream>,
}

#[derive(Clone, Default)]
struct FakeStream {
    id: u64,
    label: Option<Arc<str>>,
    watchers: Vec<WatcherReport>,
    /// Number of watchers that were visited.
    visited: Arc<AtomicU64>,
}

impl Fake {
    fn of(streams: impl IntoIterator<Item = (u64, Vec<WatcherReport>)>) -> Fake {
        let stream = |(id, watchers)| FakeStream {
            id,
            watchers,
            ..FakeStream::default()
        };
        Fake {
            streams: streams.into_iter().map(stream).collect(),
        }
    }

    fn visited(&self) -> u64 {
        self.streams
            .iter()
            .map(|stream| stream.visited.load(Ordering::Relaxed))
            .sum()
    }
}

impl Streams for Fake {
    type Stream = FakeStream;

    fn revisions(&self) -> StoreRevisions {
        StoreRevisions {
            revision: revision(REVISION),
            compacted: Some(revision(7)),
        }
    }

    fn held_bytes(&self) -> u64 {
        4711
    }

    fn streams(&self) -> Vec<FakeStream> {
        self.streams.clone()
    }
}

impl MonitoredStream for FakeStream {
    fn report(&self) -> StreamReport {
        let count = |state| self.watchers.iter().filter(|w| w.state == state).count() as u64;
        StreamReport {
            id: self.id,
            label: self.label.clone(),
            watchers: self.watchers.len() as u64,
            synced: count(WatcherState::Synced),
            unsynced: count(WatcherState::Unsynced),
            victims: count(WatcherState::Victim),
            cursor: self
                .watchers
                .iter()
                .map(|w| w.cursor)
                .min()
                .unwrap_or_default(),
            held_bytes: 0,
            events: self.watchers.iter().map(|w| w.events).sum(),
            bytes: self.watchers.iter().map(|w| w.bytes).sum(),
            behind_since_unix_ms: self
                .watchers
                .iter()
                .filter_map(|w| w.behind_since_unix_ms)
                .min(),
        }
    }

    fn watchers(&self, visit: &mut dyn FnMut(WatcherReport)) {
        self.visited
            .fetch_add(self.watchers.len() as u64, Ordering::Relaxed);
        self.watchers.iter().cloned().for_each(visit);
    }
}

/// Creates a stream in which every watcher has a lag of slightly more than this number of seconds.
fn stalled(id: u64, watchers: std::ops::Range<i64>, seconds: u64) -> (u64, Vec<WatcherReport>) {
    let one = |id| match seconds {
        0 => synced(id, "k"),
        _ => watcher(id, "k", WatcherState::Victim, (1, seconds * 1_000 + 1)),
    };
    (id, watchers.map(one).collect())
}
