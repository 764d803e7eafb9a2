//! Compares the hashes of all members periodically, on the leader. A member that differs is asked to make the same
//! comparison, since it discards its data only on the responses to its own calls.

use std::sync::Arc;
use std::time::Duration;

use stentor_proto::Revision;
use stentor_state::{Alarm, AlarmKind};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};
use tracing::{error, warn};

use super::hashes::{AwaitedHashes, HASH_TIMEOUT, compare_hashes};
use super::{Checker, HashVotes, Tally, ids};

/// Member id in an alarm that concerns no specific member.
const NO_MEMBER: u64 = 0;

impl Checker {
    /// Compares the members at the configured intervals whenever this member is the leader, and whenever the leader
    /// asks for it, until stopped.
    pub(crate) async fn run_periodic_checks(self: Arc<Self>) {
        let checks = self.local.settings.corruption_checks;
        let mut newest_ticks = checks.newest.map(ticks);
        let mut compacted_ticks = checks.compacted.map(ticks);
        // The last compacted revision at which all members were equal.
        let mut last_verified = Some(Revision::ZERO);

        loop {
            tokio::select! {
                () = next_tick(&mut newest_ticks) => {
                    compare_if_leader(&self, None).await;
                }
                () = next_tick(&mut compacted_ticks) => {
                    let revision = self.local.view().compacted();
                    if revision > last_verified && compare_if_leader(&self, revision).await {
                        last_verified = revision;
                    }
                }
                () = self.integrity.suspected.notified() => {
                    if let Err(error) = compare_hashes(&self, None, AwaitedHashes::All).await {
                        warn!(%error, "failed to check hash KV");
                    }
                }
            }
        }
    }
}

fn ticks(period: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Waits for the next tick, or forever if the check is disabled.
async fn next_tick(ticks: &mut Option<Interval>) {
    match ticks {
        Some(ticks) => {
            ticks.tick().await;
        }
        None => std::future::pending().await,
    }
}

/// On the leader, compares the members at the given or latest revision. Returns true if all were compared and are
/// equal.
async fn compare_if_leader(checker: &Checker, at: Option<Revision>) -> bool {
    let other_members = checker.local.other_members().len();
    if other_members == 0 || !checker.local.is_leader() {
        return false;
    }

    let metrics = &checker.local.metrics.corruption;
    let (revision, votes) = match compare_hashes(checker, at, AwaitedHashes::All).await {
        Ok(compared) => compared,
        Err(error) => {
            metrics.failed.inc();
            warn!(%error, "failed to check hash KV");
            return false;
        }
    };

    let differing = votes.differing();
    if differing.is_empty() {
        let is_complete = votes.len() > other_members;
        if is_complete {
            metrics.equal.inc();
        } else {
            metrics.incomplete.inc();
        }
        return is_complete;
    }

    metrics.different.inc();
    error!(
        members = ids(&differing),
        revision = revision.get(),
        "found hash mismatch"
    );
    handle_mismatch(checker, &votes).await;
    false
}

/// Asks the members that differ from the majority to check themselves, or raises an alarm if there is no majority.
async fn handle_mismatch(checker: &Checker, votes: &HashVotes) {
    match votes.tally() {
        Tally::Confirmed => {
            for member in votes.differing() {
                // If this fails, the next check finds the member again.
                let _ = timeout(HASH_TIMEOUT, checker.replication.backend.suspect(member)).await;
            }
        }
        Tally::Disputed(_) => {
            let alarm = Alarm {
                member_id: NO_MEMBER,
                kind: AlarmKind::Corrupt,
            };
            checker.replication.proposer.raise_alarm(alarm).await;
        }
        Tally::Outvoted(_) | Tally::Open => {}
    }
}
