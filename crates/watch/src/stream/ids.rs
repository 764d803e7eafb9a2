//! Chooses the ids of new watchers, and remembers those that the server has cancelled.

use std::collections::BTreeSet;

/// Maximum number of client-chosen watch ids that are remembered.
const MAX_CHOSEN: usize = 1 << 16;

/// Maximum number of ended watchers that are remembered. Most clients never cancel them.
const MAX_ENDED: usize = 1 << 14;

/// Chooses the ids of new watchers. Unlike in etcd, the counter never returns an id that was in use before.
#[derive(Default)]
pub(super) struct WatchIds {
    next: i64,
    /// Ids chosen by the client, including ids of cancelled watchers, that the counter has not reached yet.
    chosen: BTreeSet<i64>,
    /// Watchers that the server has cancelled, but the client has not.
    ended: BTreeSet<i64>,
}

impl WatchIds {
    /// Returns the requested id, or the next one of the counter if it is 0. Returns `None` if the requested id is in
    /// use.
    pub(super) fn choose(
        &mut self,
        requested: i64,
        is_in_use: impl Fn(i64) -> bool,
    ) -> Option<i64> {
        if requested != 0 {
            if is_in_use(requested) {
                return None;
            }
            self.ended.remove(&requested);
            if requested >= self.next {
                self.chosen.insert(requested);
                // The counter reaches the highest ids last.
                if self.chosen.len() > MAX_CHOSEN {
                    self.chosen.pop_last();
                }
            }
            return Some(requested);
        }
        while self.chosen.remove(&self.next) || is_in_use(self.next) {
            self.next += 1;
        }
        self.next += 1;
        Some(self.next - 1)
    }

    /// Notes that the server has cancelled a watcher.
    pub(super) fn end(&mut self, id: i64) {
        // The counter has given out the lowest ids first.
        if self.ended.len() == MAX_ENDED {
            self.ended.pop_first();
        }
        self.ended.insert(id);
    }

    /// Forgets a watcher that the server has cancelled. Returns whether there was one with this id.
    pub(super) fn take_ended(&mut self, id: i64) -> bool {
        self.ended.remove(&id)
    }
}
