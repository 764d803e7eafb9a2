//! Checks that the parts of a stream agree with each other. These checks visit every watcher, so they are
//! [audits](should_audit), which releases leave out.

use stentor_conventions::audit;
use stentor_conventions::invariants::should_audit;
use stentor_proto::Revision;

use super::Core;
use crate::stream::reply::NO_WATCHER;
use crate::watcher::SyncState;

impl Core {
    /// Checks that each watcher is where its state says. Otherwise nothing would deliver its events.
    pub(super) fn audit_states(&self) {
        if !should_audit(self.watchers.len()) || self.output.error().is_some() {
            return;
        }

        let mut victims = 0;
        let mut unsynced = 0;
        for (key, watcher) in self.watchers.iter() {
            victims += usize::from(watcher.state == SyncState::Victim);
            unsynced += usize::from(watcher.state == SyncState::Unsynced);
            audit!(
                (watcher.state == SyncState::Unsynced) == self.unsynced.contains(key),
                "watcher {} is {:?}, but the queue of unsynced watchers disagrees",
                watcher.id,
                watcher.state
            );
        }

        audit!(
            victims == self.synced.victim_count() && unsynced == self.unsynced.len(),
            "there are {victims} victims and {unsynced} unsynced watchers, but {} and {} are counted",
            self.synced.victim_count(),
            self.unsynced.len()
        );
    }

    /// Checks that the matched revision has passed no event since revision `from`: a watcher that wants one of these
    /// changes must now be a victim, or unsynced. This doesn't rely on the filter, the inbox or any index.
    pub(super) fn audit_matching(&self, from: Revision) {
        if !should_audit(self.watchers.len()) {
            return;
        }

        self.hub
            .audit_recent(from, self.synced.matched(), |record| {
                let revision = record.id.revision;
                for (_, watcher) in self.watchers.iter() {
                    let is_needed = watcher.from() <= revision && watcher.wants(record);
                    audit!(
                        !is_needed || self.cursor(watcher) <= revision,
                        "watcher {} has passed its event of revision {revision}",
                        watcher.id
                    );
                }
            });
    }

    /// Checks that a progress notification names the exact position of each watcher that it speaks for. The client
    /// resumes after that revision, so it would lose events if it were higher, and repeat some if it were lower.
    pub(super) fn audit_notification(&self, id: i64, revision: Revision) {
        if !should_audit(self.watchers.len()) {
            return;
        }

        for (_, watcher) in self.watchers.iter() {
            let is_addressed = id == NO_WATCHER || id == watcher.id;
            audit!(
                !is_addressed || self.cursor(watcher) == revision.next(),
                "watcher {} needs revision {}, but is notified of progress to {revision}",
                watcher.id,
                self.cursor(watcher)
            );
        }
    }
}
