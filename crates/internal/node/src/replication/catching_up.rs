//! Tracks members that were sent a snapshot, so that the log keeps the entries after it until they have caught up.
//! Otherwise a member would need another snapshot, and under load one after the other.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_raft::{Follower, Message};
use tokio::time::Instant;

/// Time without progress after which the log no longer keeps entries for a member.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Members that have not caught up since their snapshot, with the last entry that each one has or is being sent.
#[derive(Debug, Default)]
pub(super) struct CatchingUp(BTreeMap<u64, Place>);

#[derive(Debug)]
struct Place {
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
        self.0.insert(to, Place { index, since: Instant::now() });
    }

    /// Returns the index of the last entry that the log can delete. No other member needs entries up to `needless`.
    pub(super) fn purgeable(&mut self, needless: u64, followers: &[Follower]) -> u64 {
        let now = Instant::now();
        self.0.retain(|id, place| {
            let Some(follower) = followers.iter().find(|follower| follower.id == *id) else { return false };
            if follower.needs_snapshot || follower.matched > place.index {
                *place = Place { index: place.index.max(follower.matched), since: now };
            }
            follower.matched < place.index.max(needless) && now - place.since < PROGRESS_TIMEOUT
        });
        self.0.values().map(|place| place.index).fold(needless, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follower(matched: u64, needs_snapshot: bool) -> [Follower; 1] {
        [Follower { id: 2, matched, recent: true, needs_snapshot }]
    }

    fn after_a_store_of_100() -> CatchingUp {
        let mut catching_up = CatchingUp::default();
        catching_up.begin(2, 100);
        catching_up
    }

    #[tokio::test(start_paused = true)]
    async fn log_entries_after_a_sent_store_are_kept_for_its_receiver() {
        let mut catching_up = after_a_store_of_100();
        assert_eq!(catching_up.purgeable(90, &follower(0, true)), 90, "the sent store contains these entries");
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
        assert_eq!(catching_up.purgeable(9_000, &follower(6_000, false)), 9_000, "the follower has caught up");
    }

    #[tokio::test(start_paused = true)]
    async fn log_retention_for_lagging_members_is_bounded() {
        let mut catching_up = after_a_store_of_100();
        assert_eq!(catching_up.purgeable(5_000, &follower(100, false)), 100);
        tokio::time::advance(PROGRESS_TIMEOUT).await;
        assert_eq!(catching_up.purgeable(5_000, &follower(100, false)), 5_000, "the follower makes no progress");
        assert_eq!(after_a_store_of_100().purgeable(5_000, &[]), 5_000, "the follower was removed");
    }
}
