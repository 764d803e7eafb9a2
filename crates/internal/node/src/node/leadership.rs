//! Reactions to leader changes: only the leader revokes leases, clients that require a leader learn when there is none,
//! and a leader hands over before it stops.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_raft::{Follower, RaftStatus, Role};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::Node;
use crate::peers::Event;
use crate::proposals::Halt;

/// Election timeouts without a leader after which streams end if their client requires a leader.
const LEADERLESS_AFTER: u32 = 3;

/// Minimum time that a member gets to take over the leadership before the next one is asked; a tenth of the election
/// timeout if that is longer, since it says how slow the network may be.
const TAKE_OVER_TIME: Duration = Duration::from_millis(100);

/// Interval of log lines that say how far a member has caught up.
const CATCH_UP_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Follows leader changes until stopped.
pub(crate) async fn follow(node: Arc<Node>, stop: CancellationToken) {
    // The receiver is cloned, because it must stay valid after the node is dropped.
    let mut raft_status = node.replication.raft_status.clone();
    let mut last = RaftStatus { leader: None, role: Role::Follower, ..*raft_status.borrow() };
    let mut since = Instant::now();
    loop {
        let now = *raft_status.borrow_and_update();
        let leader = last.leader;
        node.log_change(last, now);
        node.follow_metrics(leader, now.leader, now.role);
        if now.leader.is_some() {
            node.leaderless.send_replace(false);
        } else if leader.is_some() {
            since = Instant::now();
        }
        last = now;
        if now.role != Role::Leader {
            node.lessor.demote();
        }
        let takes_office = now.role == Role::Leader && node.lessor.term() != Some(now.term);
        let long_ago = since + node.settings.election_timeout * LEADERLESS_AFTER;
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = raft_status.changed() => if changed.is_err() {
                // The driver has ended. If it has failed, this member will never have a leader again.
                node.leaderless.send_if_modified(|lost| !std::mem::replace(lost, now.leader.is_none()));
                return;
            },
            // The store must first contain all lease operations of earlier leaders.
            passed = node.barrier(), if takes_office => match passed {
                Ok(()) => node.lessor.promote(now.term, || node.store.view(), node.settings.election_timeout),
                Err(_) => sleep(node.settings.election_timeout / 10).await,
            },
            () = sleep_until(long_ago), if now.leader.is_none() && !*node.leaderless.borrow() => {
                let (reachable, all) = node.reachable_voters();
                warn!("no leader: {reachable} of {all} members reachable, writes wait");
                node.leaderless.send_replace(true);
            }
        }
    }
}

/// Reports whether there is a leader.
#[derive(Clone, Debug)]
pub struct LeaderWatch {
    raft_status: watch::Receiver<stentor_raft::RaftStatus>,
    leaderless: watch::Receiver<bool>,
}

impl LeaderWatch {
    /// Returns whether there is a leader now.
    pub fn has_leader(&self) -> bool {
        self.raft_status.borrow().leader.is_some()
    }

    /// Returns once there has been no leader for three election timeouts. Cancel safe.
    pub async fn lost(mut self) {
        if self.leaderless.wait_for(|lost| *lost).await.is_err() {
            // The member has ended, which callers learn in other ways.
            std::future::pending::<()>().await;
        }
    }
}

impl LeaderWatch {
    /// Returns once this member no longer takes part in its cluster because its disk has failed, so that callers don't
    /// wait for updates that never come. Cancel safe.
    pub async fn halted(mut self) {
        // A driver that stops normally, or that has no other members, leaves the last leader in place.
        let driver_ended = self.raft_status.wait_for(|_| false).await.is_err();
        if !driver_ended || self.has_leader() {
            std::future::pending::<()>().await;
        }
    }
}

impl Node {
    /// Returns a watch for calls that require a leader.
    pub fn leader_watch(&self) -> LeaderWatch {
        LeaderWatch { raft_status: self.replication.raft_status.clone(), leaderless: self.leaderless.subscribe() }
    }

    /// Logs a change of the leader.
    fn log_change(&self, last: RaftStatus, now: RaftStatus) {
        let term = now.term;
        match LeaderChange::between(last, now) {
            Some(LeaderChange::Leads) => info!("became leader at term {term}"),
            Some(LeaderChange::Follows(leader)) => {
                info!("following {} at term {term}", self.replication.peers.name_of(leader))
            }
            // The write failure that caused this was already logged.
            Some(LeaderChange::LostMajority) if self.write_health.failure().is_some() => {}
            Some(LeaderChange::LostMajority) => {
                let (reachable, all) = self.reachable_voters();
                warn!(
                    "stopped leading at term {term}: no answer from a majority, {reachable} of {all} members reachable"
                );
            }
            Some(LeaderChange::Replaced) => info!("stopped leading: another member stands for election at term {term}"),
            Some(LeaderChange::StandsForElection) => info!("no leader known, standing for election"),
            None => {}
        }
    }

    /// Counts the voting members that are connected, including this one, and all voting members.
    fn reachable_voters(&self) -> (usize, usize) {
        let view = self.store.view();
        let reachable = view.members().voters().filter(|id| self.replication.peers.is_active(*id)).count();
        (reachable, view.members().voters().count())
    }

    fn follow_metrics(&self, before: Option<u64>, leader: Option<u64>, role: Role) {
        let metrics = &self.metrics.server;
        metrics.has_leader.set(leader.is_some().into());
        metrics.is_leader.set((role == Role::Leader).into());
        if leader.is_some() && leader != before {
            metrics.leader_changes_seen.inc();
        }
    }

    /// Returns once this member has applied every write that any member had acknowledged when this was called. Clients
    /// are served only then: an earlier read would return old state, and a new watch would report old writes as new
    /// events. Without a majority, this waits for one. Cancel safe.
    ///
    /// # Errors
    /// Returns the failure if this member can't continue.
    pub async fn caught_up(&self) -> Result<(), Halt> {
        let mut passed = pin!(self.replication.barrier.pass_eventually());
        loop {
            match timeout(CATCH_UP_LOG_INTERVAL, &mut passed).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(_)) => match self.write_health.failure() {
                    Some(halt) => return Err(halt),
                    // The member is stopping, which its callers learn in other ways.
                    None => std::future::pending::<()>().await,
                },
                // Without a leader, a separate log line reports that.
                Err(_) if self.leader().is_some() => {
                    let progress = &self.replication.progress;
                    let (applied, committed) = (progress.applied(), progress.committed());
                    info!("catching up before serving clients: applied {applied} of {committed} log entries");
                }
                Err(_) => {}
            }
        }
    }

    /// Returns once there is a leader. Cancel safe.
    pub(crate) async fn has_leader(&self) {
        let mut raft_status = self.replication.raft_status.clone();
        if raft_status.wait_for(|status| status.leader.is_some()).await.is_err() {
            // The driver has ended, which callers learn in other ways.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the index of the last log entry that was deleted. The log starts after it.
    pub fn log_start(&self) -> u64 {
        self.replication.progress.log_start()
    }

    /// Returns the queue of the driver for messages and events that concern other members.
    pub(crate) fn events(&self) -> &mpsc::Sender<Event> {
        &self.replication.events
    }

    /// Returns the commit index and the progress of the other members, or no members if this one is not the leader.
    ///
    /// # Errors
    /// Returns `Stopped` if the driver has ended.
    pub(crate) async fn followers(&self) -> Result<(u64, Vec<Follower>), EtcdError> {
        let (answer, answered) = oneshot::channel();
        self.events().send(Event::Followers(answer)).await.map_err(|_| EtcdError::Stopped)?;
        answered.await.map_err(|_| EtcdError::Stopped)
    }

    /// Transfers leadership to another voter, and returns once that voter is the leader.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the leader, `BadLeaderTransferee` if `to` is not a voter, and
    /// `Timeout` if it does not take over.
    pub async fn move_leader(&self, to: u64) -> Result<(), EtcdError> {
        if !self.is_leader() {
            return Err(EtcdError::NotLeader);
        }
        if !self.store.view().members().voters().any(|voter| voter == to) {
            return Err(EtcdError::BadLeaderTransferee);
        }
        if to == self.identity.member_id {
            return Ok(());
        }
        self.events().send(Event::Transfer(to)).await.map_err(|_| EtcdError::Stopped)?;
        let mut raft_status = self.replication.raft_status.clone();
        let taken = raft_status.wait_for(|status| status.leader == Some(to));
        match timeout(self.settings.election_timeout, taken).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(EtcdError::Stopped),
            Err(_) => Err(EtcdError::TimeoutDueToLeaderFail),
        }
    }

    /// Hands leadership over before a shutdown, so that the others don't have to wait for an election timeout.
    /// Afterwards this member refuses to become the leader.
    pub async fn hand_over_leadership(&self, within: Duration) {
        // If the driver doesn't take the event, it has ended or is blocked on its disk, and can't take over leadership
        // anyway.
        let _ = timeout(within, self.events().send(Event::DeclineLeadership)).await;
        self.transfer_leadership(within).await;
    }

    /// Transfers leadership to another member if this one is the leader.
    pub async fn transfer_leadership(&self, within: Duration) {
        if !self.is_leader() || self.reachable_voters().1 == 1 {
            return;
        }
        let Ok(Some(leader)) = timeout(within, self.ask_successors()).await else {
            warn!("leadership transfer failed: writes wait for an election");
            return;
        };
        info!("transferred leadership to {}", self.replication.peers.name_of(leader));
        // Writes that were forwarded to the new leader reach it before this read does. By the time the read is
        // answered, the other members know the new leader.
        let _ = timeout(within, self.barrier()).await;
    }

    /// Asks one member after the other to take over, and returns the new leader.
    async fn ask_successors(&self) -> Option<u64> {
        let patience = TAKE_OVER_TIME.max(self.settings.election_timeout / 10);
        let own = self.identity.member_id;
        let mut raft_status = self.replication.raft_status.clone();
        let mut successors = self.successors().await.into_iter().peekable();
        while let Some(next) = successors.next() {
            self.events().send(Event::Transfer(next)).await.ok()?;
            let taken = async {
                let taken = raft_status.wait_for(|status| status.leader.is_some_and(|leader| leader != own)).await;
                taken.ok().and_then(|status| status.leader)
            };
            if successors.peek().is_none() {
                return taken.await;
            }
            if let Ok(leader) = timeout(patience, taken).await {
                return leader;
            }
        }
        None
    }

    /// Returns the voters that can take over, the most suitable one first.
    async fn successors(&self) -> Vec<u64> {
        let Ok((_, mut followers)) = self.followers().await else { return Vec::new() };
        let view = self.store.view();
        let votes = |id| view.members().voters().any(|voter| voter == id);
        followers.retain(|follower| votes(follower.id) && self.replication.peers.is_active(follower.id));
        // `recent` is reset regularly, and then false for all members for one heartbeat.
        followers.sort_by_key(|follower| std::cmp::Reverse((follower.recent, follower.matched)));
        followers.into_iter().map(|follower| follower.id).collect()
    }
}

/// A change of the leader that operators should know about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderChange {
    /// This member leads now.
    Leads,
    /// This member follows another leader.
    Follows(u64),
    /// This member stopped leading because a majority did not answer.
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
            None if last.role == Role::Leader && now.term == last.term => Some(LeaderChange::LostMajority),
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
        let (leader, candidate) = (status(5, Some(1), Role::Leader), status(6, None, Role::Candidate));
        for (last, now, expected) in [
            (follower(4, None), leader, Some(LeaderChange::Leads)),
            (leader, leader, None),
            (leader, follower(5, None), Some(LeaderChange::LostMajority)),
            (leader, follower(6, None), Some(LeaderChange::Replaced)),
            (leader, follower(6, Some(2)), Some(LeaderChange::Follows(2))),
            (follower(6, Some(2)), follower(6, Some(2)), None),
            (follower(6, Some(2)), follower(7, Some(2)), Some(LeaderChange::Follows(2))),
            (follower(5, Some(2)), candidate, Some(LeaderChange::StandsForElection)),
            (candidate, status(7, None, Role::Candidate), None),
            (candidate, follower(7, None), None),
        ] {
            assert_eq!(LeaderChange::between(last, now), expected, "{last:?} to {now:?}");
        }
    }
}
