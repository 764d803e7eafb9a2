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
        if requested == 0 {
            return Some(self.next_unused(is_in_use));
        }
        if is_in_use(requested) {
            return None;
        }

        self.ended.remove(&requested);
        if requested >= self.next {
            self.chosen.insert(requested);
            // Forget the highest id, since the counter reaches it last.
            if self.chosen.len() > MAX_CHOSEN {
                self.chosen.pop_last();
            }
        }
        Some(requested)
    }

    /// Takes the next id of the counter that the client hasn't chosen itself.
    fn next_unused(&mut self, is_in_use: impl Fn(i64) -> bool) -> i64 {
        while self.chosen.remove(&self.next) || is_in_use(self.next) {
            self.next += 1;
        }

        let id = self.next;
        self.next += 1;
        id
    }

    /// Notes that the server has cancelled a watcher.
    pub(super) fn end(&mut self, id: i64) {
        // Forget the lowest id, which is the oldest if the counter assigned it.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_too_many_chosen_ids_the_highest_is_forgotten() {
        let mut ids = WatchIds::default();
        let highest = MAX_CHOSEN as i64 + 1;
        for id in 1..=highest {
            assert_eq!(ids.choose(id, |_| false), Some(id));
        }

        assert_eq!(ids.choose(0, |_| false), Some(0));
        assert_eq!(ids.choose(0, |_| false), Some(highest));
    }

    #[test]
    fn of_too_many_ended_watchers_the_oldest_is_forgotten() {
        let mut ids = WatchIds::default();
        let newest = MAX_ENDED as i64;
        for id in 0..=newest {
            ids.end(id);
        }

        let are_known = [0, 1, newest].map(|id| ids.take_ended(id));
        assert_eq!(are_known, [false, true, true]);
    }
}
