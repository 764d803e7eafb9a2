//! Compares all members periodically, on the leader.

use std::sync::Arc;
use std::time::Duration;

use stentor_proto::{EtcdError, Revision};
use stentor_state::{Alarm, AlarmKind};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::ask_others;
use super::compare::{Comparison, Verdict, compare};
use crate::node::Node;
use crate::peers::HashReport;
use crate::settings::CorruptionChecks;

/// Member id in an alarm that concerns no specific member.
const NO_MEMBER: u64 = 0;

/// Reason why the members could not be compared.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
    #[error(transparent)]
    Barrier(#[from] EtcdError),
    #[error("revision {} was compacted meanwhile", .0.get())]
    Compacted(Revision),
}

/// Compares the members at the configured intervals whenever this member is the leader, until stopped.
pub(crate) async fn run(node: Arc<Node>, checks: CorruptionChecks, stop: CancellationToken) {
    let (mut newest, mut compacted) = (checks.newest.map(ticks), checks.compacted.map(ticks));
    let mut monitor = Monitor { node, compared: None };
    loop {
        let is_newest = tokio::select! {
            () = stop.cancelled() => return,
            () = next(&mut newest) => true,
            () = next(&mut compacted) => false,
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

    /// Compares the members at the given or latest revision, and raises an alarm for each member that differs. Returns
    /// true if all members were compared and are equal.
    async fn check(&self, at: Option<Revision>) -> bool {
        if self.node.local.other_members().is_empty() {
            return false;
        }
        let metrics = &self.node.local.metrics.corruption;
        match self.compare(at).await {
            Ok((own, comparison)) => {
                self.log(&own, &comparison);
                let is_complete = comparison.skipped.is_empty();
                match comparison.verdict() {
                    Verdict::Consistent if is_complete => metrics.equal.inc(),
                    Verdict::Consistent => metrics.incomplete.inc(),
                    Verdict::Corrupt(members) => {
                        metrics.different.inc();
                        for member_id in members {
                            self.node.writes.raise(Alarm { member_id, kind: AlarmKind::Corrupt }).await;
                        }
                        return false;
                    }
                    Verdict::Undecided => {
                        metrics.different.inc();
                        self.node.writes.raise(Alarm { member_id: NO_MEMBER, kind: AlarmKind::Corrupt }).await;
                        return false;
                    }
                };
                is_complete
            }
            Err(error) => {
                metrics.failed.inc();
                warn!(%error, "failed to check hash KV");
                false
            }
        }
    }

    async fn compare(&self, at: Option<Revision>) -> Result<(HashReport, Comparison), CheckError> {
        let own = self.node.maintenance.hash_report(at).await?;
        if own.hash.is_none() {
            return Err(CheckError::Compacted(own.at));
        }
        let others = ask_others(&self.node, &own).await;
        // The barrier ensures that this member has applied everything that the others had applied.
        self.node.replication.barrier.pass().await?;
        let view = self.node.view();
        let (compacted, revision, applied) = (view.compacted(), view.revision(), view.applied().index);
        let later = HashReport { compacted, revision, applied, ..own };
        Ok((own, compare((self.node.identity().member_id, &own), &later, others)))
    }

    fn log(&self, own: &HashReport, comparison: &Comparison) {
        let (revision, compact_revision) = (own.at.get(), own.compacted.map_or(-1, Revision::get));
        for (member, why) in &comparison.skipped {
            let member = format!("{member:x}");
            info!(member, revision, compact_revision, %why, "can't compare the hash of a member");
        }
        if comparison.kinds.len() > 1 {
            for (kind, members) in &comparison.kinds {
                let members = members.iter().map(|member| format!("{member:x}")).collect::<Vec<_>>().join(",");
                let has = format!("{kind:?}");
                error!(members, has, revision, compact_revision, "found hash mismatch");
            }
        }
    }
}
