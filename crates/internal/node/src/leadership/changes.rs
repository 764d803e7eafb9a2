//! Reacts to leader changes: only the leader revokes leases, and clients that require a leader learn when there is
//! none.

use std::sync::Arc;

use stentor_raft::{RaftStatus, Role};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use super::{FAILOVER_TIME, Leadership};
use crate::leases::Lessor;

/// Election timeouts without a leader after which streams end if their client requires a leader.
const LEADERLESS_AFTER: u32 = 3;

impl Leadership {
    /// Reacts to leader changes until stopped.
    pub(crate) async fn watch_changes(self: Arc<Self>, lessor: Arc<Lessor>) {
        let mut raft_status = self.local.raft_status.clone();
        let mut last = RaftStatus {
            leader: None,
            role: Role::Follower,
            ..*raft_status.borrow()
        };
        let mut cluster_stall = self.local.is_cluster_stalled.subscribe();
        let mut since = Instant::now();
        let mut stall_changed = since;
        loop {
            let now = *raft_status.borrow_and_update();
            let leader = last.leader;
            self.log_change(last, now);
            let metrics = &self.local.metrics.server;
            metrics.has_leader.set(now.leader.is_some().into());
            metrics.is_leader.set((now.role == Role::Leader).into());
            if now.leader.is_some() && now.leader != leader {
                metrics.leader_changes_seen.inc();
            }
            if now.leader.is_some() {
                self.leaderless.send_replace(false);
            } else if leader.is_some() {
                since = Instant::now();
            }
            last = now;
            if now.role != Role::Leader {
                lessor.demote();
            }
            let needs_promotion = now.role == Role::Leader && lessor.term() != Some(now.term);

            // Votes need the disks, so the time for an election begins only when a stall has ended.
            let election_time = self.local.settings.election_timeout * LEADERLESS_AFTER;
            let mut leaderless_at = since + election_time.max(FAILOVER_TIME);
            if !*cluster_stall.borrow() {
                leaderless_at = leaderless_at.min(since.max(stall_changed) + election_time);
            }
            let awaits_election = now.leader.is_none() && !*self.leaderless.borrow();
            tokio::select! {
                biased;
                changed = raft_status.changed() => if changed.is_err() {
                    // The driver has ended. If it has failed, this member will never have a leader again.
                    self.leaderless.send_if_modified(|lost| !std::mem::replace(lost, now.leader.is_none()));
                    return;
                },
                // The store must first contain all lease operations of earlier leaders.
                passed = self.barrier.pass(), if needs_promotion => match passed {
                    Ok(()) => lessor.promote(now.term, || self.local.view(), self.local.settings.election_timeout),
                    Err(_) => sleep(self.local.settings.election_timeout / 10).await,
                },
                Ok(()) = cluster_stall.changed(), if awaits_election => stall_changed = Instant::now(),
                () = sleep_until(leaderless_at), if awaits_election => {
                    warn!("no leader: {}, writes wait", self.backend.outage().unwrap_or_else(|| self.describe_voters()));
                    self.leaderless.send_replace(true);
                }
            }
        }
    }

    fn describe_voters(&self) -> String {
        let (reachable, all) = self.reachable_voters();
        format!("{reachable} of {all} members reachable")
    }

    /// Logs a change of the leader.
    fn log_change(&self, last: RaftStatus, now: RaftStatus) {
        let term = now.term;
        match LeaderChange::between(last, now) {
            Some(LeaderChange::Leads) => info!("became leader at term {term}"),
            Some(LeaderChange::Follows(leader)) => {
                info!("following {} at term {term}", self.local.name_of(leader))
            }
            // The write failure that caused this was already logged.
            Some(LeaderChange::LostMajority) if self.local.health.failure().is_some() => {}
            Some(LeaderChange::LostMajority) => {
                let no_majority =
                    || format!("no response from a majority, {}", self.describe_voters());
                warn!(
                    "stopped leading at term {term}: {}",
                    self.backend.outage().unwrap_or_else(no_majority)
                );
            }
            Some(LeaderChange::Replaced) => {
                info!("stopped leading: another member stands for election at term {term}")
            }
            Some(LeaderChange::StandsForElection) => {
                info!("no leader known, standing for election")
            }
            None => {}
        }
    }
}

/// A change of the leader that operators should know about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderChange {
    /// This member leads now.
    Leads,
    /// This member follows another leader.
    Follows(u64),
    /// This member stopped leading because a majority did not respond.
    LostMajority,
    /// This member stopped leading because another one started an election.
    Replaced,
    /// This member started an election because it heard from no leader.
    StandsForElection,
}

impl LeaderChange {
    fn between(last: RaftStatus, now: RaftStatus) -> Option<LeaderChange> {
        let is_new = (last.leader, last.term) != (now.leader, now.term);
        match now.leader {
            Some(_) if !is_new => None,
            Some(_) if now.role == Role::Leader => Some(LeaderChange::Leads),
            Some(leader) => Some(LeaderChange::Follows(leader)),
            None if last.role == Role::Leader && now.term == last.term => {
                Some(LeaderChange::LostMajority)
            }
            None if last.role == Role::Leader => Some(LeaderChange::Replaced),
            None if now.role == Role::Candidate && last.role != Role::Candidate => {
                Some(LeaderChange::StandsForElection)
            }
            None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_leader_change_is_logged_once() {
        let status = |term, leader, role| RaftStatus { term, leader, role };
        let follower = |term, leader| status(term, leader, Role::Follower);
        let leader = status(5, Some(1), Role::Leader);
        let candidate = status(6, None, Role::Candidate);
        for (last, now, expected) in [
            (follower(4, None), leader, Some(LeaderChange::Leads)),
            (leader, leader, None),
            (leader, follower(5, None), Some(LeaderChange::LostMajority)),
            (leader, follower(6, None), Some(LeaderChange::Replaced)),
            (leader, follower(6, Some(2)), Some(LeaderChange::Follows(2))),
            (follower(6, Some(2)), follower(6, Some(2)), None),
            (
                follower(6, Some(2)),
                follower(7, Some(2)),
                Some(LeaderChange::Follows(2)),
            ),
            (
                follower(5, Some(2)),
                candidate,
                Some(LeaderChange::StandsForElection),
            ),
            (candidate, status(7, None, Role::Candidate), None),
            (candidate, follower(7, None), None),
        ] {
            assert_eq!(
                LeaderChange::between(last, now),
                expected,
                "{last:?} to {now:?}"
            );
        }
    }
}
