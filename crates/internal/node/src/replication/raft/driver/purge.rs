//! Deletes log entries that neither the store nor a follower needs any more.
//!
//! The log keeps `--snapshot-catchup-entries` for members that lag, but only while they are smaller than the store, and so
//! cheaper to send. The exception is what a follower still lacks: a leader keeps that up to `catch_up_bytes`.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_raft::{Follower, Message};
use tokio::time::Instant;

use super::Driver;
use crate::local::LocalState;

/// Maximum number of applied entries between two purges of the log.
const MAX_PURGE_STEP: u64 = 4_096;

/// Time without progress after which the log no longer keeps entries for a member.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

impl Driver {
    /// Deletes the obsolete entries, if a check is due. `applied` is the index of the last applied entry.
    pub(super) fn purge_log(&mut self, applied: u64) {
        let LocalState {
            settings,
            store,
            progress,
            ..
        } = &*self.local;
        let excess_beyond = |bytes| self.replica.log().excess(bytes).min(applied);
        let excess = excess_beyond(settings.catch_up_bytes());
        if applied < self.purge_after && excess == self.checked_excess {
            return;
        }
        self.checked_excess = excess;
        self.purge_after = applied + settings.snapshot_catchup_entries.clamp(1, MAX_PURGE_STEP);

        // Applied entries aren't enough: a crash sets the store back to `durable`, and the log must continue from
        // there.
        let durable = progress.durable();
        let obsolete = durable.min(applied.saturating_sub(settings.snapshot_catchup_entries));
        let followers = self.replica.followers();
        let obsolete = self.catching_up.purgeable(obsolete, &followers);
        // A snapshot would lack compacted events that the follower's watchers can still get from the log.
        let replicated = followers
            .iter()
            .map(|follower| follower.matched)
            .fold(applied, u64::min);
        let excess = excess
            .max(replicated)
            .min(excess_beyond(store.view().used_bytes()));
        if excess > durable {
            // Large requests that write little, such as failed transactions, don't make the engine flush by itself.
            progress.request_flush();
        }
        let obsolete = obsolete.max(excess.min(durable));
        if obsolete > self.replica.log().start().index {
            self.replica.purge(obsolete);
        }
    }
}

/// The members that were sent a snapshot and haven't caught up yet, with the last entry that each has or is being sent.
/// The log keeps the later entries. Otherwise a member would need another snapshot, and under load one after the other.
#[derive(Debug, Default)]
pub(super) struct CatchingUp(BTreeMap<u64, Retained>);

#[derive(Debug)]
struct Retained {
    index: u64,
    since: Instant,
}

impl CatchingUp {
    /// Starts to track the receivers of the snapshots among these messages.
    pub(super) fn track_snapshots(&mut self, sent: &[Message]) {
        for message in sent {
            if let Some((position, _)) = message.snapshot() {
                self.begin(message.to(), position.index);
            }
        }
    }

    fn begin(&mut self, to: u64, index: u64) {
        self.0.insert(
            to,
            Retained {
                index,
                since: Instant::now(),
            },
        );
    }

    /// Returns the index of the last entry that the log can delete. Entries up to `obsolete` could go if no member were
    /// catching up.
    fn purgeable(&mut self, obsolete: u64, followers: &[Follower]) -> u64 {
        let now = Instant::now();
        self.0.retain(|id, retained| {
            let Some(follower) = followers.iter().find(|follower| follower.id == *id) else {
                return false;
            };
            if follower.needs_snapshot || follower.matched > retained.index {
                *retained = Retained {
                    index: retained.index.max(follower.matched),
                    since: now,
                };
            }
            follower.matched < retained.index.max(obsolete)
                && now - retained.since < PROGRESS_TIMEOUT
        });
        self.0
            .values()
            .map(|retained| retained.index)
            .fold(obsolete, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follower(matched: u64, needs_snapshot: bool) -> [Follower; 1] {
        [Follower {
            id: 2,
            matched,
            recent: true,
            needs_snapshot,
        }]
    }

    fn after_a_store_of_100() -> CatchingUp {
        let mut catching_up = CatchingUp::default();
        catching_up.begin(2, 100);
        catching_up
    }

    #[tokio::test(start_paused = true)]
    async fn log_entries_after_a_sent_store_are_kept_for_its_receiver() {
        let mut catching_up = after_a_store_of_100();
        assert_eq!(
            catching_up.purgeable(90, &follower(0, true)),
            90,
            "the sent store contains these entries"
        );
        tokio::time::advance(PROGRESS_TIMEOUT * 10).await;
        assert_eq!(
            catching_up.purgeable(5_000, &follower(0, true)),
            100,
            "entries are kept however long the transfer takes"
        );
        assert_eq!(
            catching_up.purgeable(5_000, &follower(0, false)),
            100,
            "the follower has only just received the store"
        );
        assert_eq!(catching_up.purgeable(5_000, &follower(3_000, false)), 3_000);
        assert_eq!(catching_up.purgeable(6_000, &follower(6_000, false)), 6_000);
        assert_eq!(
            catching_up.purgeable(9_000, &follower(6_000, false)),
            9_000,
            "the follower has caught up"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn log_retention_for_lagging_members_is_bounded() {
        let mut catching_up = after_a_store_of_100();
        assert_eq!(catching_up.purgeable(5_000, &follower(100, false)), 100);
        tokio::time::advance(PROGRESS_TIMEOUT).await;
        assert_eq!(
            catching_up.purgeable(5_000, &follower(100, false)),
            5_000,
            "the follower makes no progress"
        );
        assert_eq!(
            after_a_store_of_100().purgeable(5_000, &[]),
            5_000,
            "the follower was removed"
        );
    }
}
