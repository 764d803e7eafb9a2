//! Decides what happens to a watcher whose cursor is below the compacted revision.
//!
//! It continues at that revision if compaction has discarded no change of its range. However it was overtaken, it is
//! unsynced by the time that it needs the missing history, and is checked at the start of its turn.

use stentor_mvcc::Missed;
use stentor_proto::{KeyInterval, Revision};

use super::{Core, Work};
use crate::engine::CompactedStart;
use crate::history::failure::ReadFailure;
use crate::stream::SharedStream;
use crate::watcher::WatcherKey;

/// Number of keys that a stream checks on its own thread, which takes microseconds. A [`Read`](crate::engine::Read) checks more.
const FEW_KEYS: usize = 256;

impl Core {
    /// Returns whether a new watcher may try to start at `from`, which is not above the compacted revision.
    pub(super) fn may_start_compacted(&self, range: &KeyInterval, from: Revision) -> bool {
        self.hub.options.compacted_start == CompactedStart::AcceptUnchanged
            && self.hub.history.view().missed(range, from, FEW_KEYS) != Some(Missed::Unknown)
    }

    /// Ends the turn of an unsynced watcher if it can skip the compacted revisions, or has lost an event there. Otherwise it
    /// goes on to find its events in memory, or to read history.
    pub(super) fn check_overtaken(&mut self, shared: &SharedStream, key: WatcherKey) -> Work {
        let history = self.hub.history.view();
        let Some((watcher, compacted)) = self.watchers.get(key).zip(history.compacted()) else {
            return Work::Nothing;
        };
        if watcher.from >= compacted {
            return Work::Nothing;
        }
        match history.missed(&watcher.span.range(), watcher.from, FEW_KEYS) {
            Some(Missed::Nothing) => {
                self.unsynced.retry_turn(key);
                self.skip_compacted(key, compacted);
            }
            Some(Missed::Unknown)
                if self
                    .chunks
                    .in_memory(watcher.from, Some(&watcher.span))
                    .is_none() =>
            {
                self.cancel_unreadable(shared, key, ReadFailure::Compacted(compacted));
            }
            _ => return Work::Nothing,
        }
        Work::Done
    }

    /// Moves a watcher to the compacted revision. Its range has no change in between.
    pub(super) fn skip_compacted(&mut self, key: WatcherKey, compacted: Revision) {
        // The watcher may have been cancelled during a read.
        if let Some(watcher) = self.watchers.get_mut(key) {
            watcher.from = compacted;
            self.hub.totals.survived_compaction.add(1);
        }
    }
}
