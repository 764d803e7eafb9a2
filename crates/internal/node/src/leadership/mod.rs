//! Who leads the cluster, how far this member has caught up with the leader, and transfers of leadership.

mod changes;
mod stalls;
mod watchdog;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_journal::{DatabaseError, Disagreement};
use stentor_proto::EtcdError;
use stentor_proto::peerpb::ProgressResponse;
use stentor_raft::RaftStatus;
use stentor_state::StateView;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::error::Halt;
use crate::integrity::Checker;
use crate::local_state::{LineageStatus, LocalState};
use crate::log_backend::{Backend, Handle};
use crate::read_barrier::Barrier;
use crate::wait::until;

/// Time for which watches stay open while a journal's database or a relay's source is unreachable, or while the disks
/// of the cluster stall. Managed databases and volumes take 30 s or more to fail over, and Kubernetes lists all keys
/// again when a watch ends.
pub const FAILOVER_TIME: Duration = Duration::from_secs(60);

/// Minimum time that a member gets to take over the leadership before the next one is asked. On a slow network,
/// a tenth of the election timeout is used if that is longer.
const TAKE_OVER_TIME: Duration = Duration::from_millis(100);

/// Interval of log lines that say how far a member has caught up.
const CATCH_UP_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Reports whether there is a leader.
#[derive(Clone, Debug)]
pub struct LeaderWatch {
    raft_status: watch::Receiver<RaftStatus>,
    leaderless: watch::Receiver<bool>,
    is_hung: watch::Receiver<bool>,
    lacks_source: watch::Receiver<bool>,
    lineage_status: watch::Receiver<LineageStatus>,
}

impl LeaderWatch {
    /// Returns whether clients may see this member's data. They may not between a restore and the beginning of the new
    /// lineage, nor while the other members refuse this one because they have another lineage.
    pub fn has_current_lineage(&self) -> bool {
        self.lineage_status.borrow().may_serve()
    }

    /// Returns once the other members refuse this one because they have another lineage. Cancel safe.
    pub async fn refused(self) {
        until(self.lineage_status, |status| status.is_refused).await;
    }

    /// Returns whether there is a leader now, and this member can follow it.
    pub fn has_leader(&self) -> bool {
        self.raft_status.borrow().leader.is_some()
            && !*self.is_hung.borrow()
            && !*self.lacks_source.borrow()
    }

    /// Returns once there has been no leader for three election timeouts, this member counts as hung, or a relay has
    /// lost its source. Cancel safe.
    pub async fn lost(self) {
        tokio::select! {
            biased;
            () = until(self.leaderless, |lost| *lost) => {}
            () = until(self.is_hung, |is_hung| *is_hung) => {}
            () = until(self.lacks_source, |lost| *lost) => {}
        }
    }

    /// Returns once there has been no leader for `time`, this member has hung for as long, or it has
    /// [halted](LeaderWatch::halted). Cancel safe.
    pub async fn lost_for(self, time: Duration) {
        tokio::select! {
            biased;
            () = until_holds_for(self.raft_status, |status| status.leader.is_none(), time) => {}
            () = until_holds_for(self.is_hung, |is_hung| *is_hung, time) => {}
        }
    }

    /// Returns once this member no longer takes part in its cluster because its disk has failed, so that callers don't
    /// wait for updates that never come. Cancel safe.
    pub async fn halted(mut self) {
        // The condition never holds, so this waits until the driver drops the sender. A driver that stops
        // normally, or that has no other members, leaves the last leader in place.
        let driver_ended = self.raft_status.wait_for(|_| false).await.is_err();
        if !driver_ended || self.has_leader() {
            std::future::pending::<()>().await;
        }
    }
}

/// Returns once a condition has held for `time`, or holds when the sender is dropped. Cancel safe.
async fn until_holds_for<T>(
    mut state: watch::Receiver<T>,
    condition: fn(&T) -> bool,
    time: Duration,
) {
    while state.wait_for(condition).await.is_ok() {
        let ended = timeout(time, state.wait_for(|state| !condition(state))).await;
        if !matches!(ended, Ok(Ok(_))) {
            return;
        }
    }
    // The member has ended, which callers learn in other ways.
    std::future::pending::<()>().await;
}

/// Reports and transfers the leadership of the cluster.
pub struct Leadership {
    local: Arc<LocalState>,
    checker: Arc<Checker>,
    barrier: Barrier,
    backend: Arc<dyn Backend>,
    /// True if there has been no leader for three election timeouts.
    leaderless: watch::Sender<bool>,
}

impl Leadership {
    pub(crate) fn new(
        local: Arc<LocalState>,
        checker: Arc<Checker>,
        replication: &Handle,
    ) -> Leadership {
        let Handle {
            barrier, backend, ..
        } = replication.clone();
        Leadership {
            local,
            checker,
            barrier,
            backend,
            leaderless: watch::Sender::new(false),
        }
    }

    /// Returns the newest term that this member knows.
    pub fn term(&self) -> u64 {
        self.local.raft_status.borrow().term
    }

    /// Returns why this member can't use the database of its journal. Always `None` with Raft.
    pub fn database_error(&self) -> Option<DatabaseError> {
        self.backend.database_error()
    }

    /// Returns what slows the database of the journal down. Always `None` with Raft.
    pub fn database_warning(&self) -> Option<String> {
        self.backend.database_warning()
    }

    /// Returns the local stores that disagree with the journal, and wait for an operator. Always empty with Raft.
    pub fn disagreements(&self) -> Vec<Disagreement> {
        self.backend.disagreements()
    }

    /// Returns the id of the leader that this member follows, which may be its own.
    pub fn leader(&self) -> Option<u64> {
        self.local.raft_status.borrow().leader
    }

    /// Returns whether this member has made no progress for so long that its clients should leave it.
    pub fn is_hung(&self) -> bool {
        *self.local.is_hung.borrow()
    }

    /// Returns the index of the last log entry that this member knows to be committed.
    pub fn committed_index(&self) -> u64 {
        self.local.progress.committed()
    }

    /// Returns a watch for calls that require a leader.
    pub fn watch(&self) -> LeaderWatch {
        LeaderWatch {
            raft_status: self.local.raft_status.clone(),
            leaderless: self.leaderless.subscribe(),
            is_hung: self.local.is_hung.subscribe(),
            lacks_source: self.local.lacks_source.subscribe(),
            lineage_status: self.local.lineage_status.subscribe(),
        }
    }

    /// Counts the voting members that are connected, including this one, and all voting members.
    fn reachable_voters(&self) -> (usize, usize) {
        let view = self.local.view();
        let reachable = view
            .members()
            .voters()
            .filter(|id| self.backend.is_active(*id))
            .count();
        (reachable, view.members().voters().count())
    }

    /// Says what a member waits for that hasn't [caught up](Leadership::caught_up) yet, and which voters it can't
    /// reach. The text is for clients without a login, so it has no addresses and no errors of a database.
    pub fn describe_start(&self) -> String {
        let applied = self.local.progress.applied();
        let committed = self.local.progress.committed();
        let awaited = if self.local.is_on_journal() {
            "its journal".to_owned()
        } else if self.leader().is_none() {
            "a leader".to_owned()
        } else if applied < committed {
            format!("its store, which has applied {applied} of {committed} log entries")
        } else {
            "the leader to send or confirm its data".to_owned()
        };

        let name = &self.local.settings.name;
        if self.local.lineage_status.borrow().is_refused {
            return format!(
                "{name} doesn't serve, because another cluster serves in its place: see its log"
            );
        }
        let mut text = format!("{name} is starting, and waits for {awaited}");
        if !self.local.is_on_journal()
            && let Some(unreachable) = self.describe_unreachable_voters()
        {
            text = format!("{text}; {unreachable}");
        }
        text
    }

    /// Names the voters to which this member isn't connected, if there are any.
    fn describe_unreachable_voters(&self) -> Option<String> {
        let view = self.local.view();
        let voters = view.members().voters().count();
        let mut names: Vec<_> = view
            .members()
            .voters()
            .filter(|id| !self.backend.is_active(*id))
            .map(|id| self.local.name_of(id))
            .collect();
        if names.is_empty() {
            return None;
        }

        names.sort();
        Some(format!(
            "it can't reach {}, and the cluster needs {} of its {voters} voters",
            names.join(", "),
            voters / 2 + 1
        ))
    }

    /// Returns once this member has applied every write that any member had acknowledged when this was called. Clients
    /// are served only then: an earlier read would return old state, and a new watch would report old writes as new
    /// events. If there is no quorum or no lineage yet, this keeps waiting. Cancel safe.
    ///
    /// It also waits until the leader or a majority has confirmed the running checksum, so that a member with different
    /// data is out of service before its first client arrives.
    ///
    /// # Errors
    /// Returns the failure if this member can't continue.
    pub fn caught_up(&self) -> BoxFuture<'_, Result<(), Halt>> {
        Box::pin(async move {
            self.wait_and_log_progress().await?;
            self.until_checksum_confirmed().await
        })
    }

    /// Like [`Leadership::until_current`], but logs periodically how far this member has come.
    async fn wait_and_log_progress(&self) -> Result<(), Halt> {
        let mut current = pin!(self.until_current());
        let result = loop {
            match timeout(CATCH_UP_LOG_INTERVAL, &mut current).await {
                Ok(result) => break result,
                Err(_) => self.log_progress(),
            }
        };
        if result.is_ok() {
            return Ok(());
        }

        match self.local.health.failure() {
            Some(halt) => Err(halt),
            // The member is stopping, which its callers learn in other ways.
            None => std::future::pending().await,
        }
    }

    /// Waits until this member has applied all acknowledged writes, and has a lineage that clients may see.
    async fn until_current(&self) -> Result<(), EtcdError> {
        self.barrier.pass_eventually().await?;

        let lineage = self.local.lineage_status.subscribe();
        until(lineage, |status| status.has_begun && status.may_serve()).await;
        Ok(())
    }

    fn log_progress(&self) {
        // A missing leader has a log line of its own.
        if self.leader().is_none() {
            return;
        }

        let applied = self.local.progress.applied();
        let committed = self.local.progress.committed();
        info!("catching up before serving clients: applied {applied} of {committed} log entries");
    }

    /// Compares the running checksum with those of the other voters until the result is conclusive.
    async fn until_checksum_confirmed(&self) -> Result<(), Halt> {
        loop {
            let is_conclusive = self.checker.compare_checksums().await;
            self.checker.integrity.check()?;

            // A journal's own checks have shown that it continues this member's local store, and its leader may be gone.
            if is_conclusive || self.local.is_on_journal() {
                return Ok(());
            }

            info!("can't compare the data with the leader's yet: retrying before serving clients");
            sleep(self.local.settings.election_timeout).await;
        }
    }

    /// Returns once there is a leader. Cancel safe.
    pub(crate) async fn wait_for_leader(&self) {
        until(self.local.raft_status.clone(), |status| {
            status.leader.is_some()
        })
        .await;
    }

    /// Returns the index of the last log entry that was deleted. The log starts after it.
    pub fn log_start(&self) -> u64 {
        self.local.progress.log_start()
    }

    /// Transfers leadership to another voter, and returns once that voter is the leader.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the leader, `BadLeaderTransferee` if `to` is not a voter, and
    /// `Timeout` if it does not take over.
    pub fn move_leader(&self, to: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(async move {
            if !self.local.is_leader() {
                return Err(EtcdError::NotLeader);
            }
            if !is_voter(&self.local.view(), to) {
                return Err(EtcdError::BadLeaderTransferee);
            }
            if to == self.local.id() {
                return Ok(());
            }

            self.backend.transfer_leadership(to).await?;

            let mut raft_status = self.local.raft_status.clone();
            let taken_over = raft_status.wait_for(|status| status.leader == Some(to));
            match timeout(self.local.settings.election_timeout, taken_over).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(EtcdError::Stopped),
                Err(_) => Err(EtcdError::TimeoutDueToLeaderFail),
            }
        })
    }

    /// Hands leadership over before a shutdown, so that the others don't have to wait for an election timeout.
    /// Afterwards this member refuses to become the leader.
    pub fn hand_over(&self, within: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // If the driver doesn't take the event, it has ended or is blocked on its disk, and can't take over
            // leadership anyway.
            let _ = timeout(within, self.backend.decline_leadership()).await;
            self.transfer(within).await;
        })
    }

    /// Transfers leadership to another member if this one is the leader.
    fn transfer(&self, within: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if !self.local.is_leader() {
                return;
            }
            let (_, voters) = self.reachable_voters();
            if voters == 1 {
                return;
            }

            let Ok(Some(leader)) = timeout(within, self.ask_successors()).await else {
                warn!("leadership transfer failed: writes wait for an election");
                return;
            };
            info!("transferred leadership to {}", self.local.name_of(leader));

            // A linearizable read reaches the new leader after the writes that were forwarded to it. Once it
            // returns, those writes have arrived, and the other members know the new leader.
            let _ = timeout(within, self.barrier.pass()).await;
        })
    }

    /// Asks one member after the other to take over, and returns the new leader.
    async fn ask_successors(&self) -> Option<u64> {
        let take_over_time = TAKE_OVER_TIME.max(self.local.settings.election_timeout / 10);

        let mut successors = self.successors().await.into_iter().peekable();
        while let Some(next) = successors.next() {
            self.backend.transfer_leadership(next).await.ok()?;

            // The last candidate gets all the time that the caller has left.
            if successors.peek().is_none() {
                return self.other_leader().await;
            }
            if let Ok(leader) = timeout(take_over_time, self.other_leader()).await {
                return leader;
            }
        }
        None
    }

    /// Waits until another member leads, and returns its id. Returns `None` if the driver has ended.
    async fn other_leader(&self) -> Option<u64> {
        let own_id = self.local.id();
        let mut raft_status = self.local.raft_status.clone();
        let taken_over =
            raft_status.wait_for(|status| status.leader.is_some_and(|id| id != own_id));
        taken_over.await.ok()?.leader
    }

    /// Returns the voters that can take over, the most suitable one first.
    async fn successors(&self) -> Vec<u64> {
        let Ok(ProgressResponse { mut followers, .. }) = self.backend.followers().await else {
            return Vec::new();
        };

        let view = self.local.view();
        followers
            .retain(|follower| is_voter(&view, follower.id) && self.backend.is_active(follower.id));

        // Sort by `recent` instead of filtering: it is reset periodically, and then false for all until a heartbeat.
        followers.sort_by_key(|follower| std::cmp::Reverse((follower.recent, follower.matched)));
        followers.into_iter().map(|follower| follower.id).collect()
    }
}

fn is_voter(view: &StateView, id: u64) -> bool {
    view.members().voters().any(|voter| voter == id)
}
