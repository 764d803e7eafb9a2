//! Compares the hashes of all members periodically, on the leader. A member that differs is asked to make the same
//! comparison, since it gives up its data only on the evidence of its own calls.

use std::sync::Arc;
use std::time::Duration;

use stentor_proto::Revision;
use stentor_state::{Alarm, AlarmKind};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::{HASH_TIMEOUT, compare_hashes};
use crate::integrity::{Tally, ids};
use crate::node::Node;
use crate::settings::CorruptionChecks;

/// Member id in an alarm that concerns no specific member.
const NO_MEMBER: u64 = 0;

/// Compares the members at the configured intervals whenever this member is the leader, and whenever the leader asks
/// for it, until stopped.
pub(crate) async fn run(node: Arc<Node>, checks: CorruptionChecks, stop: CancellationToken) {
    let (mut newest, mut compacted) = (checks.newest.map(ticks), checks.compacted.map(ticks));
    let mut monitor = Monitor { node, compared: None };
    loop {
        let is_newest = tokio::select! {
            () = stop.cancelled() => return,
            () = next(&mut newest) => true,
            () = next(&mut compacted) => false,
            () = monitor.node.maintenance.suspected.notified() => {
                if let Some(Err(error)) = stop.run_until_cancelled(compare_hashes(&monitor.node, None)).await {
                    warn!(%error, "failed to check hash KV");
                }
                continue;
            }
        };
        if monitor.node.leadership.is_leader() {
            let check = async {
                if is_newest {
                    monitor.check(None).await;
                } else {
                    monitor.check_compacted().await;
                }
            };
            // A shutdown doesn't wait for the answers of other members.
            stop.run_until_cancelled(check).await;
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

struct Monitor {
    node: Arc<Node>,
    /// Last compacted revision at which all members were equal.
    compared: Option<Revision>,
}

impl Monitor {
    /// Compares the members at the compacted revision, unless this has been done already.
    async fn check_compacted(&mut self) {
        let compacted = self.node.view().compacted().filter(|revision| *revision > Revision::ZERO);
        let Some(revision) = compacted.filter(|revision| self.compared < Some(*revision)) else { return };
        if self.check(Some(revision)).await {
            self.compared = Some(revision);
        }
    }

    /// Compares the members at the given or latest revision. Returns true if all were compared and are equal.
    async fn check(&self, at: Option<Revision>) -> bool {
        let others = self.node.local.other_members().len();
        if others == 0 {
            return false;
        }
        let metrics = &self.node.local.metrics.corruption;
        let (revision, poll) = match compare_hashes(&self.node, at).await {
            Ok(compared) => compared,
            Err(error) => {
                metrics.failed.inc();
                warn!(%error, "failed to check hash KV");
                return false;
            }
        };
        let differing = poll.differing();
        if differing.is_empty() {
            let is_complete = poll.answers() > others;
            let result = if is_complete { &metrics.equal } else { &metrics.incomplete };
            result.inc();
            return is_complete;
        }
        metrics.different.inc();
        error!(members = ids(&differing), revision = revision.get(), "found hash mismatch");
        match poll.tally() {
            Tally::Confirmed => {
                for member in differing {
                    // If this fails, the next check finds the member again.
                    let _ = timeout(HASH_TIMEOUT, self.node.replication.backend.suspect(member)).await;
                }
            }
            Tally::Disputed(_) => {
                self.node.writes.raise(Alarm { member_id: NO_MEMBER, kind: AlarmKind::Corrupt }).await
            }
            Tally::Outvoted(_) | Tally::Open => {}
        }
        false
    }
}
