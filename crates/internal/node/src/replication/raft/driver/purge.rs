//! Deletes log entries that neither the store nor a follower needs any more.
//!
//! The log keeps `--snapshot-catchup-entries` for members that lag, but only while they are smaller than the store, and so
//! cheaper to send. The exception is what a follower still lacks: a leader keeps that up to `catch_up_bytes`.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_raft::{FollowerStatus, ReplicaMessage};
use tokio::time::Instant;

use super::Driver;

/// Maximum number of applied entries between two purges of the log.
const MAX_PURGE_STEP: u64 = 4_096;

/// Time without progress after which the log no longer keeps entries for a member.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

impl Driver {
    /// Deletes obsolete log entries, if a check is due. `applied` is the index of the last applied entry.
    ///
    /// The log is limited both by the number of entries and by its size. Each limit yields an index up to
    /// which entries can go, and the higher one wins.
    pub(super) fn purge_log(&mut self, applied: u64) -> Result<(), Violation> {
        let settings = &self.local.settings;
        let over_catch_up_limit = self.purgeable_keeping_bytes(settings.catch_up_bytes(), applied);
        if applied < self.purge_after && over_catch_up_limit == self.checked_excess {
            return Ok(());
        }
        self.checked_excess = over_catch_up_limit;
        self.purge_after = applied + settings.snapshot_catchup_entries.clamp(1, MAX_PURGE_STEP);

        // By count: keep `snapshot_catchup_entries`. Never go beyond `durable`, since a crash sets the store
        // back to there, and the log must continue from it.
        let durable = self.local.progress.durable();
        let followers = self.replica.followers();
        let old_enough = durable.min(applied.saturating_sub(settings.snapshot_catchup_entries));
        let purgeable_by_count = self.catching_up.purgeable(old_enough, &followers);

        // By size: keep as many bytes as the store has. Also keep what a follower lacks, up to
        // `catch_up_bytes`, since a snapshot would lack compacted events that its watchers can still get from
        // the log.
        let replicated_to_all = followers
            .iter()
            .map(|follower| follower.matched)
            .fold(applied, u64::min);
        let over_store_size = self.purgeable_keeping_bytes(self.local.view().used_bytes(), applied);
        let purgeable_by_size = over_catch_up_limit
            .max(replicated_to_all)
            .min(over_store_size);
        if purgeable_by_size > durable {
            // Only a flush lets the log shrink further. Large requests that write little, such as failed
            // transactions, don't make the engine flush by itself.
            self.local.progress.request_flush();
        }

        let purge_through = purgeable_by_count.max(purgeable_by_size.min(durable));
        if purge_through > self.replica.log().start().index {
            invariant!(
                purge_through <= durable,
                "the log is to be purged through entry {purge_through}, but the store is durable only through {durable}"
            )?;
            self.replica.purge(purge_through);
        }
        Ok(())
    }

    /// Checks that a crash would leave a store from which the log continues: the current one, or a received one.
    pub(super) fn check_log_start(&mut self, log_start: u64) -> Result<(), Violation> {
        let durable = self.local.progress.durable().max(self.installed);
        self.dispensable = self.dispensable.max(durable);

        // The log may have been reset to a received store by a write whose result hasn't arrived yet.
        invariant!(
            log_start <= self.dispensable || self.received.is_some(),
            "the log is purged through entry {log_start}, but the store is durable only through {durable}"
        )
    }

    /// Returns the last entry, up to `applied`, that the log can delete and still keep at least `bytes`.
    fn purgeable_keeping_bytes(&self, bytes: u64, applied: u64) -> u64 {
        self.replica.log().excess(bytes).min(applied)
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
    pub(super) fn track_snapshots(&mut self, sent: &[ReplicaMessage]) {
        for message in sent {
            if let Some((position, _)) = message.snapshot() {
                self.begin(message.to(), position.index);
            }
        }
    }

    fn begin(&mut self, to: u64, index: u64) {
        let since = Instant::now();
        self.0.insert(to, Retained { index, since });
    }

    /// Returns the index of the last entry that the log can delete. Entries up to `obsolete` could go if no member were
    /// catching up.
    fn purgeable(&mut self, obsolete: u64, followers: &[FollowerStatus]) -> u64 {
        let now = Instant::now();
        self.0.retain(|id, retained| {
            let Some(follower) = followers.iter().find(|follower| follower.id == *id) else {
                return false;
            };

            // The timeout doesn't run during the transfer, and starts again whenever the follower advances.
            if follower.needs_snapshot || follower.matched > retained.index {
                *retained = Retained {
                    index: retained.index.max(follower.matched),
                    since: now,
                };
            }

            let has_caught_up = follower.matched >= retained.index.max(obsolete);
            !has_caught_up && now - retained.since < PROGRESS_TIMEOUT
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

    fn follower(matched: u64, needs_snapshot: bool) -> [FollowerStatus; 1] {
        [FollowerStatus {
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
