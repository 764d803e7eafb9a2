//! Unsynced watchers: each catches up from history with its own cursor.
//!
//! Unsynced watchers take turns, each of which sends one response. A revision is never split over two turns, so a
//! watcher may exceed its quantum of bytes; it then skips turns until the others have received as much. A watcher
//! becomes synced when its cursor has passed both the matched revision of the synced watchers and all changes for which
//! the stream may have missed notifications.
//!
//! This module only tracks cursors. It doesn't read or deliver events.

use std::collections::hash_map::{Entry, HashMap};
use std::collections::{BTreeSet, VecDeque};

use stentor_mvcc::history::Archived;
use stentor_proto::Revision;

use super::core::Overtaken;
use super::watchers::Watchers;
use crate::catch_up::{CatchUpPhase, ReadStrategy};
use crate::history::chunk::HistoryChunk;
use crate::integrity::InternalError;
use crate::watcher::{Watcher, WatcherKey};

#[derive(Default)]
pub(super) struct Unsynced {
    /// Watchers in the order of their turns. May contain keys of watchers that are gone.
    queue: VecDeque<WatcherKey>,
    states: HashMap<WatcherKey, UnsyncedState>,
    parked: Option<Box<Parked>>,
}

/// Watchers that have left the queue until the archive changes.
struct Parked {
    keys: BTreeSet<WatcherKey>,
    /// The revisions of the archive when the first watcher was parked.
    archived: Archived,
}

/// State that a watcher needs only while it is unsynced. Its cursor is [`Watcher::from`](crate::watcher::Watcher::from).
struct UnsyncedState {
    /// Newest committed revision when the watcher was created. The stream may have missed notifications up to here, so
    /// the watcher has to read these revisions itself.
    created_at: Revision,
    /// Commit time of the first change that it has not read yet; `None` before its first read.
    since_unix_ms: Option<u64>,
    /// Bytes received beyond its share per turn. The watcher skips turns to pay them off.
    debt_bytes: u64,
    strategy: ReadStrategy,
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
        self.states.insert(
            key,
            UnsyncedState {
                created_at,
                since_unix_ms,
                debt_bytes: 0,
                strategy: ReadStrategy::Undecided,
                overtaken: None,
            },
        );
    }

    /// Removes a cancelled watcher.
    pub(super) fn remove(&mut self, key: WatcherKey) {
        self.states.remove(&key);
        if let Some(parked) = &mut self.parked {
            parked.keys.remove(&key);
        }
        self.release_if_empty();
    }

    /// Releases the memory of the collections after the last watcher.
    fn release_if_empty(&mut self) {
        if self.states.is_empty() {
            *self = Unsynced::default();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    pub(super) fn contains(&self, key: WatcherKey) -> bool {
        self.states.contains_key(&key)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = WatcherKey> {
        self.states.keys().copied()
    }

    /// Iterates over the watchers, beginning with those that have waited longest for a turn. Includes some that are gone.
    pub(super) fn longest_waiting(&self) -> impl Iterator<Item = WatcherKey> {
        let parked = self.parked.iter().flat_map(|parked| &parked.keys);
        parked.chain(&self.queue).copied()
    }

    /// Returns the commit time of the first change that a watcher has not read yet, if known.
    pub(super) fn behind_since_unix_ms(&self, key: WatcherKey) -> Option<u64> {
        self.states.get(&key)?.since_unix_ms
    }

    /// Returns the earliest commit time of a change that an unsynced watcher has not read yet.
    pub(super) fn oldest_since_unix_ms(&self) -> Option<u64> {
        self.states
            .values()
            .filter_map(|state| state.since_unix_ms)
            .min()
    }

    /// Returns the phase of a watcher whose cursor is `from`.
    pub(super) fn phase(&self, key: WatcherKey, from: Revision) -> CatchUpPhase {
        match self.states.get(&key) {
            Some(state) if from <= state.created_at => CatchUpPhase::Replay,
            _ => CatchUpPhase::Live,
        }
    }

    fn state_mut(&mut self, key: WatcherKey) -> Result<&mut UnsyncedState, InternalError> {
        self.states.get_mut(&key).ok_or_else(|| not_unsynced(key))
    }

    /// Returns the read strategy of a watcher.
    pub(super) fn strategy_mut(
        &mut self,
        key: WatcherKey,
    ) -> Result<&mut ReadStrategy, InternalError> {
        Ok(&mut self.state_mut(key)?.strategy)
    }

    /// Sets the read strategy of a watcher, unless it was cancelled.
    pub(super) fn set_strategy(&mut self, key: WatcherKey, strategy: ReadStrategy) {
        if let Some(state) = self.states.get_mut(&key) {
            state.strategy = strategy;
        }
    }

    /// Returns the state of a watcher that compaction has overtaken, if there is any.
    pub(super) fn overtaken(&self, key: WatcherKey) -> Option<&Overtaken> {
        self.states.get(&key)?.overtaken.as_deref()
    }

    /// Like [`Unsynced::overtaken`], but creates the state if necessary. Returns `None` unless the watcher is unsynced.
    pub(super) fn overtaken_mut(&mut self, key: WatcherKey) -> Option<&mut Overtaken> {
        Some(self.states.get_mut(&key)?.overtaken.get_or_insert_default())
    }

    /// Ends the turn of a watcher, and keeps it out of the queue until the archive's revisions differ from `archived`.
    pub(super) fn park(&mut self, key: WatcherKey, archived: Archived) {
        let keys = BTreeSet::new();
        let parked = self
            .parked
            .get_or_insert_with(|| Box::new(Parked { keys, archived }));
        parked.keys.insert(key);
    }

    /// Returns the number of watchers that wait for the archive.
    pub(super) fn parked_count(&self) -> usize {
        self.parked.as_ref().map_or(0, |parked| parked.keys.len())
    }

    /// Returns the parked watchers to the queue, if the archive has changed.
    pub(super) fn unpark(&mut self, archived: &Archived) {
        if let Some(parked) = self.parked.take_if(|parked| parked.archived != *archived) {
            self.queue.extend(parked.keys);
        }
    }

    /// Takes the next watcher that can be served from the queue. Watchers that can't are rotated to the back.
    pub(super) fn next_turn(
        &mut self,
        watchers: &Watchers,
        tip: Revision,
        quantum_bytes: u64,
    ) -> Result<Turn, InternalError> {
        // Number of watchers at the end of the queue that wait for a future revision, and the lowest such revision.
        let mut waiting_count = 0;
        let mut lowest_awaited = Revision::MAX;
        while waiting_count < self.queue.len()
            && let Some(key) = self.queue.pop_front()
        {
            // The watcher may have been cancelled.
            let Some(watcher) = watchers.get(key) else {
                continue;
            };

            let state = self.state_mut(key)?;
            if watcher.from() > tip {
                // Either the watcher was created while the stream was being notified of a commit, or the store was
                // replaced by an older one. The watcher continues once the store reaches its cursor.
                waiting_count += 1;
                lowest_awaited = lowest_awaited.min(watcher.from());
            } else if state.debt_bytes >= quantum_bytes {
                // The watcher skips this turn, since it received too much earlier. It must be visited again, so the
                // count restarts.
                state.debt_bytes -= quantum_bytes;
                waiting_count = 0;
            } else {
                return Ok(Turn::Watcher(key));
            }
            self.queue.push_back(key);
        }

        // Every watcher must now be waiting or parked. Any other has dropped out of the queue, which is a bug.
        let lost = self
            .states
            .len()
            .saturating_sub(waiting_count + self.parked_count());
        if lost > 0 {
            return Err(InternalError::report(format_args!(
                "{lost} unsynced watchers never get a turn"
            )));
        }

        if waiting_count > 0 {
            Ok(Turn::WaitFor(lowest_awaited))
        } else {
            Ok(Turn::Nobody)
        }
    }

    /// Iterates over the watchers in the order of their turns, until one has been cancelled.
    pub(super) fn queued<'a>(
        &self,
        watchers: &'a Watchers,
    ) -> impl Iterator<Item = (WatcherKey, &'a Watcher)> {
        self.queue
            .iter()
            .map_while(|key| Some((*key, watchers.get(*key)?)))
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
        self.state_mut(key)?.since_unix_ms = Some(unix_ms);
        Ok(())
    }

    /// Removes a watcher if its cursor `next` allows it to become synced, and returns whether it did. `matched` is the
    /// matched revision of the synced watchers.
    pub(super) fn remove_if_caught_up(
        &mut self,
        key: WatcherKey,
        next: Revision,
        matched: Revision,
    ) -> Result<bool, InternalError> {
        let Entry::Occupied(state) = self.states.entry(key) else {
            return Err(not_unsynced(key));
        };

        // Revisions up to `matched` are never matched again, and the inbox may lack changes up to `created_at`. A
        // watcher that became synced before passing both would lose events.
        let has_caught_up = next > matched.max(state.get().created_at);
        if has_caught_up {
            state.remove();
            self.release_if_empty();
        }
        Ok(has_caught_up)
    }

    /// Ends a turn in which a watcher received `bytes`, and after which it remains unsynced.
    pub(super) fn requeue(
        &mut self,
        key: WatcherKey,
        bytes: u64,
        quantum_bytes: u64,
    ) -> Result<(), InternalError> {
        if bytes > 0 {
            let state = self.state_mut(key)?;
            state.debt_bytes = (state.debt_bytes + bytes).saturating_sub(quantum_bytes);
        }
        self.queue.push_back(key);
        Ok(())
    }

    /// Moves the watchers that can continue from a complete chunk to the front, so that it is read once for all of them.
    pub(super) fn prioritize_readers_of(&mut self, chunk: &HistoryChunk, watchers: &Watchers) {
        let (readers, others): (Vec<_>, Vec<_>) = self.queue.drain(..).partition(|key| {
            let watcher = watchers.get(*key);
            watcher.is_some_and(|watcher| chunk.covers(watcher.from(), None))
        });
        self.queue = readers.into_iter().chain(others).collect();
    }
}

#[cold]
fn not_unsynced(key: WatcherKey) -> InternalError {
    InternalError::report(format_args!("{key:?} is not unsynced, but has a turn"))
}
