//! Cancels the watchers that ask for a revision which the store has [skipped](stentor_mvcc::Skips). They have seen a
//! future that the store has lost.
//!
//! Only the start of a watcher is checked, when it is created or when the store jumps over it. The cursor of a watcher
//! that catches up may pass through a skip.

use stentor_proto::Revision;

use super::{Core, StepOutcome};
use crate::stream::SharedStream;
use crate::watcher::SyncState;

impl Core {
    /// If a new watcher must be cancelled, returns the revision to report as compacted. Call it after reading
    /// [`Hub::announced`](crate::engine::Hub::announced).
    pub(super) fn refuse_skipped_start(&self, from: Revision) -> Option<Revision> {
        if from >= self.hub.skipped_to() {
            return None;
        }
        self.hub.skips().refuse_watcher(from)
    }

    /// Returns whether the store has skipped revisions since the watchers were checked. The matched revision must not
    /// advance then. Call it after reading the tip.
    pub(super) fn has_unchecked_skip(&self) -> bool {
        self.skipped_to != self.hub.skipped_to()
    }

    /// Cancels the watchers that were waiting for a revision which the store has now skipped.
    pub(super) fn cancel_skipped_watchers(&mut self, shared: &SharedStream) -> StepOutcome {
        if !self.has_unchecked_skip() {
            return StepOutcome::Idle;
        }
        self.skipped_to = self.hub.skipped_to();

        let skips = self.hub.skips();
        let refused: Vec<_> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| watcher.state != SyncState::Unsynced)
            .filter_map(|(_, watcher)| Some((watcher.id, skips.refuse_watcher(watcher.from())?)))
            .collect();
        for (id, first_valid) in refused {
            self.cancel_compacted(shared, id, first_valid);
        }
        StepOutcome::Worked
    }
}
