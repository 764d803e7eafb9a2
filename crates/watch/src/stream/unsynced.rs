//! Unsynced watchers: each catches up from history with its own cursor.
//!
//! Unsynced watchers take turns, each of which sends one response. A revision is never split over two turns, so a
//! watcher may exceed its share; it then skips turns until the others have received as much. A watcher becomes synced
//! when its cursor has passed both the matched revision of the synced watchers and all changes for which the stream may
//! have missed notifications.
//!
//! This module only tracks cursors. It doesn't read or deliver events.

use std::collections::hash_map::{Entry, HashMap};
use std::collections::{BTreeSet, VecDeque};

use stentor_mvcc::history::Archived;
use stentor_proto::Revision;

use super::core::Overtaken;
use super::watchers::Watchers;
use crate::catch_up::{Phase, Way};
use crate::history::chunk::Chunk;
use crate::integrity::InternalError;
use crate::watcher::WatcherKey;

#[derive(Default)]
pub(super) struct Unsynced {
    /// Watchers in the order of their turns. May contain keys of watchers that are gone.
    queue: VecDeque<WatcherKey>,
    lags: HashMap<WatcherKey, Lag>,
    parked: Option<Box<Parked>>,
}

/// Watchers that have left the queue until the archive changes.
struct Parked {
    keys: BTreeSet<WatcherKey>,
    /// What the archive had when the first of them left.
    archived: Archived,
}

/// State that a watcher needs only while it is unsynced. Its cursor is [`Watcher::from`](crate::watcher::Watcher::from).
struct Lag {
    /// Newest committed revision when the watcher was created. The stream may have missed notifications up to here, so
    /// the watcher has to read these revisions itself.
    created_at: Revision,
    /// Commit time of the first change that it has not read yet; `None` before its first read.
    since_unix_ms: Option<u64>,
    /// Bytes received beyond its share.
    debt: u64,
    way: Way,
    overtaken: Option<Box<Overtaken>>,
}

/// Next watcher to be served, if any.
pub(super) enum Turn {
    Watcher(WatcherKey),
    /// Every unsynced watcher waits for the store to reach this revision or a later one.
    WaitFor(Revision),
    /// There are no unsynced watchers, or only parked ones.
    Nobody,
}

impl Unsynced {
    /// Adds a watcher. `since_unix_ms` is the commit time of the first change that it needs, if known.
    pub(super) fn add(
        &mut self,
        key: WatcherKey,
        created_at: Revision,
        since_unix_ms: Option<u64>,
    ) {
        self.queue.push_back(key);
        self.lags.insert(
            key,
            Lag {
                created_at,
                since_unix_ms,
                debt: 0,
                way: Way::Undecided,
                overtaken: None,
            },
        );
    }

    /// Removes a cancelled watcher.
    pub(super) fn remove(&mut self, key: WatcherKey) {
        self.lags.remove(&key);
        if let Some(parked) = &mut self.parked {
            parked.keys.remove(&key);
        }
        self.release();
    }

    /// Releases the memory of the collections after the last watcher.
    fn release(&mut self) {
        if self.lags.is_empty() {
            *self = Unsynced::default();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.lags.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lags.is_empty()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = WatcherKey> {
        self.lags.keys().copied()
    }

    /// Returns the commit time of the first change that a watcher has not read yet, if known.
    pub(super) fn behind_since_unix_ms(&self, key: WatcherKey) -> Option<u64> {
        self.lags.get(&key)?.since_unix_ms
    }

    /// Returns the earliest commit time of a change that an unsynced watcher has not read yet.
    pub(super) fn oldest_since_unix_ms(&self) -> Option<u64> {
        self.lags.values().filter_map(|lag| lag.since_unix_ms).min()
    }

    /// Returns the phase of a watcher whose cursor is `from`.
    pub(super) fn phase(&self, key: WatcherKey, from: Revision) -> Phase {
        if self
            .lags
            .get(&key)
            .is_some_and(|lag| from <= lag.created_at)
        {
            Phase::Replay
        } else {
            Phase::Live
        }
    }

    fn lag(&mut self, key: WatcherKey) -> Result<&mut Lag, InternalError> {
        self.lags.get_mut(&key).ok_or_else(|| not_unsynced(key))
    }

    /// Returns the way in which a watcher reads history.
    pub(super) fn way(&mut self, key: WatcherKey) -> Result<&mut Way, InternalError> {
        Ok(&mut self.lag(key)?.way)
    }

    /// Sets the way of a watcher, unless it was cancelled.
    pub(super) fn set_way(&mut self, key: WatcherKey, way: Way) {
        self.lags.entry(key).and_modify(|lag| lag.way = way);
    }

    /// Returns how far a watcher has come in passing compacted revisions, if it has begun.
    pub(super) fn overtaken(&self, key: WatcherKey) -> Option<&Overtaken> {
        self.lags.get(&key)?.overtaken.as_deref()
    }

    /// Like [`Unsynced::overtaken`], but begins if necessary. Returns `None` unless the watcher is unsynced.
    pub(super) fn overtaken_mut(&mut self, key: WatcherKey) -> Option<&mut Overtaken> {
        Some(self.lags.get_mut(&key)?.overtaken.get_or_insert_default())
    }

    /// Ends the turn of a watcher, which gets no other while the archive has the revisions `archived`.
    pub(super) fn park(&mut self, key: WatcherKey, archived: Archived) {
        let keys = BTreeSet::new();
        let parked = self
            .parked
            .get_or_insert_with(|| Box::new(Parked { keys, archived }));
        parked.keys.insert(key);
    }

    /// Returns the number of watchers that wait for the archive.
    pub(super) fn parked(&self) -> usize {
        self.parked.as_ref().map_or(0, |parked| parked.keys.len())
    }

    /// Returns the parked watchers to the queue, if the archive has changed.
    pub(super) fn unpark(&mut self, archived: &Archived) {
        if let Some(parked) = self.parked.take_if(|parked| parked.archived != *archived) {
            self.queue.extend(parked.keys);
        }
    }

    /// Takes the next watcher from the queue. A watcher may receive `share` bytes per turn.
    pub(super) fn next_turn(
        &mut self,
        watchers: &Watchers,
        tip: Revision,
        share: u64,
    ) -> Result<Turn, InternalError> {
        // Number of watchers at the end of the queue that wait for a future revision, and the lowest such revision.
        let mut waiting = 0;
        let mut first = Revision::MAX;
        while waiting < self.queue.len()
            && let Some(key) = self.queue.pop_front()
        {
            // The watcher may have been cancelled.
            let Some(watcher) = watchers.get(key) else {
                continue;
            };
            let lag = self.lag(key)?;
            if watcher.from > tip {
                // Either it was created while the stream was being notified of a commit, which may have missed it, or
                // an older store has replaced this one. It continues once the store reaches its cursor.
                waiting += 1;
                first = first.min(watcher.from);
            } else if lag.debt >= share {
                lag.debt -= share;
                waiting = 0;
            } else {
                return Ok(Turn::Watcher(key));
            }
            self.queue.push_back(key);
        }
        if waiting + self.parked() < self.lags.len() {
            let lost = self.lags.len() - waiting - self.parked();
            return Err(InternalError::report(format_args!(
                "{lost} unsynced watchers never get a turn"
            )));
        }
        Ok(if waiting > 0 {
            Turn::WaitFor(first)
        } else {
            Turn::Nobody
        })
    }

    /// Returns a watcher to the front of the queue, because its events have to be read first.
    pub(super) fn retry_turn(&mut self, key: WatcherKey) {
        self.queue.push_front(key);
    }

    /// Records the commit time of the first change that a watcher has not received yet.
    pub(super) fn set_behind_since(
        &mut self,
        key: WatcherKey,
        unix_ms: u64,
    ) -> Result<(), InternalError> {
        self.lag(key)?.since_unix_ms = Some(unix_ms);
        Ok(())
    }

    /// Ends a turn in which a watcher received `bytes` and advanced to `next`. Returns whether it has caught up; then
    /// it is no longer unsynced. `matched` is the matched revision of the synced watchers.
    pub(super) fn end_turn(
        &mut self,
        key: WatcherKey,
        next: Revision,
        matched: Revision,
        bytes: u64,
        share: u64,
    ) -> Result<bool, InternalError> {
        let Entry::Occupied(lag) = self.lags.entry(key) else {
            return Err(not_unsynced(key));
        };
        // Synced watchers never return to the matched revision, and the inbox may lack changes up to `created_at`.
        // Joining before it is past both would lose events.
        if next > matched.max(lag.get().created_at) {
            lag.remove();
            self.release();
            return Ok(true);
        }
        self.requeue(key, bytes, share)?;
        Ok(false)
    }

    /// Ends a turn in which a watcher received `bytes`, and after which it remains unsynced.
    pub(super) fn requeue(
        &mut self,
        key: WatcherKey,
        bytes: u64,
        share: u64,
    ) -> Result<(), InternalError> {
        if bytes > 0 {
            let lag = self.lag(key)?;
            lag.debt = (lag.debt + bytes).saturating_sub(share);
        }
        self.queue.push_back(key);
        Ok(())
    }

    /// Moves the watchers that can continue from a complete chunk to the front, so that it is read once for all of them.
    pub(super) fn prioritize_readers_of(&mut self, chunk: &Chunk, watchers: &Watchers) {
        let inside = |key: &WatcherKey| {
            watchers
                .get(*key)
                .is_some_and(|watcher| chunk.covers(watcher.from, None))
        };
        let (first, rest): (Vec<WatcherKey>, Vec<WatcherKey>) =
            self.queue.drain(..).partition(inside);
        self.queue = first.into_iter().chain(rest).collect();
    }
}

#[cold]
fn not_unsynced(key: WatcherKey) -> InternalError {
    InternalError::report(format_args!("{key:?} is not unsynced, but has a turn"))
}
