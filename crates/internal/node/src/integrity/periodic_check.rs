//! Compares the hashes of all members periodically, on the leader. A member that differs is asked to make the same
//! comparison, since it discards its data only on the responses to its own calls.

use std::sync::Arc;
use std::time::Duration;

use stentor_proto::Revision;
use stentor_state::{Alarm, AlarmKind};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};
use tracing::{error, warn};

use super::hashes::{HASH_TIMEOUT, compare_hashes};
use super::{Checker, Tally, ids};

/// Member id in an alarm that concerns no specific member.
const NO_MEMBER: u64 = 0;

impl Checker {
    /// Compares the members at the configured intervals whenever this member is the leader, and whenever the leader
    /// asks for it, until stopped.
    pub(crate) async fn run_periodic_checks(self: Arc<Self>) {
        let checks = self.local.settings.corruption_checks;
        let mut newest = checks.newest.map(ticks);
        let mut compacted = checks.compacted.map(ticks);
        // The last compacted revision at which all members were equal.
        let mut compared = Some(Revision::ZERO);
        loop {
            tokio::select! {
                () = next(&mut newest) => {
                    check(&self, None).await;
                }
                () = next(&mut compacted) => {
                    let revision = self.local.view().compacted();
                    if revision > compared && check(&self, revision).await {
                        compared = revision;
                    }
                }
                () = self.integrity.suspected.notified() => {
                    if let Err(error) = compare_hashes(&self, None).await {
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

async fn next(ticks: &mut Option<Interval>) {
    match ticks {
        Some(ticks) => drop(ticks.tick().await),
        None => std::future::pending().await,
    }
}

/// On the leader, compares the members at the given or latest revision. Returns true if all were compared and are
/// equal.
async fn check(checker: &Checker, at: Option<Revision>) -> bool {
    let others = checker.local.other_members().len();
    if others == 0 || !checker.local.is_leader() {
        return false;
    }
    let metrics = &checker.local.metrics.corruption;
    let (revision, poll) = match compare_hashes(checker, at).await {
        Ok(compared) => compared,
        Err(error) => {
            metrics.failed.inc();
            warn!(%error, "failed to check hash KV");
            return false;
        }
    };
    let differing = poll.differing();
    if differing.is_empty() {
        let is_complete = poll.len() > others;
        let result = if is_complete {
            &metrics.equal
        } else {
            &metrics.incomplete
        };
        result.inc();
        return is_complete;
    }
    metrics.different.inc();
    error!(
        members = ids(&differing),
        revision = revision.get(),
        "found hash mismatch"
    );
    match poll.tally() {
        Tally::Confirmed => {
            for member in differing {
                // If this fails, the next check finds the member again.
                let _ = timeout(HASH_TIMEOUT, checker.replication.backend.suspect(member)).await;
            }
        }
        Tally::Disputed(_) => {
            checker
                .replication
                .proposer
                .raise_alarm(Alarm {
                    member_id: NO_MEMBER,
                    kind: AlarmKind::Corrupt,
                })
                .await
        }
        Tally::Outvoted(_) | Tally::Open => {}
    }
    false
}
