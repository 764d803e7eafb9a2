//! Membership of a running cluster: adds and removes members, announces this one, and monitors the others.
//!
//! [`bootstrap`] has what a member does before it has started.

mod peer_metrics;
mod progress;
mod queries;
mod safety;
mod timekeeping;
mod version_notice;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_conventions::bug;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::ProgressResponse;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord, log_entry::Op};
use stentor_state::{ApplyResponse, Caller, Members};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

pub use self::progress::MemberProgress;
pub use self::queries::{MAX_ASK_BYTES, QueryHandler};
use self::safety::{check_learner, may_add, may_promote, may_remove};
pub(crate) use self::version_notice::VersionNotice;
use crate::bootstrap;
use crate::error::{Halt, ProposeError};
use crate::leadership::Leadership;
use crate::local_state::LocalState;
use crate::log_backend::{Backend, Handle};
use crate::read_barrier::Barrier;
use crate::reads::{Consistency, Reads};
use crate::writes::Writes;

/// Delay between two attempts to announce this member.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Interval at which a member publishes its applied index, if keys have changed.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);

/// Election timeouts for which a removed member waits until the other members know of the removal.
const REMOVAL_ELECTION_TIMEOUTS: u32 = 10;

/// Adds, removes and changes members.
pub struct Membership {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    writes: Arc<Writes>,
    leadership: Arc<Leadership>,
    barrier: Barrier,
    backend: Arc<dyn Backend>,
    /// Held during a membership change, so that only one is made at a time.
    reconfiguring: Mutex<()>,
    query_handler: OnceLock<QueryHandler>,
}

impl Membership {
    pub(crate) fn new(
        local: Arc<LocalState>,
        reads: Arc<Reads>,
        writes: Arc<Writes>,
        leadership: Arc<Leadership>,
        replication: &Handle,
    ) -> Membership {
        let Handle {
            barrier, backend, ..
        } = replication.clone();
        Membership {
            local,
            reads,
            writes,
            leadership,
            barrier,
            backend,
            reconfiguring: Mutex::default(),
            query_handler: OnceLock::new(),
        }
    }

    /// Publishes this member's record, unless the cluster's copy is current. Also publishes its applied index, at startup
    /// and then periodically, so that the others notice if it comes back with an older copy of its data.
    pub(crate) async fn publish(self: Arc<Self>) {
        loop {
            self.leadership.wait_for_leader().await;
            match self.try_publish().await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => {
                    warn!(%error, "can't publish this member's name and client URLs to the cluster yet: retrying");
                }
            }
            sleep(RETRY_DELAY).await;
        }
        // A member that has others has published itself, and that entry follows the leader's epoch.
        self.local.vouching.begin();

        let mut published_revision = self.local.view().revision();
        loop {
            sleep(PUBLISH_INTERVAL).await;
            let revision = self.local.view().revision();
            if revision != published_revision
                && !self.local.other_members().is_empty()
                && self.publish_now(0).await.is_ok()
            {
                published_revision = revision;
            }
        }
    }

    /// Begins the lineage if there is none, and announces the name, the client URLs and the version of this member.
    /// Returns false if that is not possible yet.
    async fn try_publish(&self) -> Result<bool, ProposeError> {
        let store = &self.local.store;
        let environment = &self.local.environment;
        if self.barrier.pass().await.is_err() {
            return Ok(false);
        }
        self.begin_awaited_lineage().await?;

        let members = store.view().members().clone();
        let lineage = store.view().lineage();
        let Some(stored_record) = members.get(self.local.id()) else {
            // The store doesn't contain this member yet, or no longer does.
            return Ok(false);
        };

        // A changed durable index alone is no reason to publish, so the comparison ignores it.
        let current_record = MemberRecord {
            durable_index: stored_record.durable_index,
            peer_urls: stored_record.peer_urls.clone(),
            is_learner: stored_record.is_learner,
            ..bootstrap::announcement(&self.local)
        };
        let has_restarted = bootstrap::has_started(stored_record) && members.iter().count() > 1;
        let may_raise_version = members.common_version() > store.version();
        let needs_publishing = current_record != *stored_record
            || has_restarted
            || lineage.id == 0
            || may_raise_version;
        if !needs_publishing {
            return Ok(true);
        }

        if lineage.restore_id != 0 && !bootstrap::has_started(stored_record) {
            // Flush the lineage before a restored member announces itself. If a crash lost it afterwards,
            // peers would conclude that this member was restored a second time, and refuse it.
            let store = store.clone();
            let flushed = environment.workers.blocking(move || store.flush()).await;
            flushed
                .map_err(|_| EtcdError::Stopped)?
                .map_err(Halt::Store)?;
        }

        // A new cluster gets its lineage with the first announcement. 0 proposes none.
        let lineage_id = if lineage.id == 0 {
            bootstrap::new_lineage_id(environment)
        } else {
            0
        };
        self.publish_now(lineage_id).await?;
        if has_restarted {
            // Publish again, with a durable index that covers the previous entry. No copy of the data from
            // before this start has that entry, so the others will notice if such a copy is put back.
            self.publish_now(0).await?;
        }
        Ok(true)
    }

    /// Begins the lineage that the store awaits, if any. Several members may do so at once: the first entry wins.
    pub(crate) async fn begin_awaited_lineage(&self) -> Result<(), ProposeError> {
        if self.local.view().awaits_lineage() {
            // The first revision is derived from the time, so it must not depend on this member's clock alone.
            self.local.clock.until_set().await;
        }

        let awaited = bootstrap::awaited_lineage(&self.local.view(), &self.local.environment);
        if let Some(op) = awaited {
            self.writes.write(&Caller::Member, op).await?;
        }
        Ok(())
    }

    /// Writes this member's record to the log. Unless `lineage_id` is 0, it also proposes that id for the lineage.
    async fn publish_now(&self, lineage_id: u64) -> Result<(), ProposeError> {
        let record = bootstrap::announcement(&self.local);
        let change = MemberChange {
            change: Some(Change::Publish(record)),
            lineage_id,
            ..MemberChange::default()
        };
        self.change_members(&Caller::Member, change).await.map(drop)
    }

    /// Adds a member. Returns the new member and all members afterwards.
    ///
    /// # Errors
    /// Returns the errors of [`stentor_state::Members::check`], `MemberNotEnoughStarted` or `Unhealthy` if the change
    /// endangers the majority, or another [`ProposeError`].
    pub fn add<'a>(
        &'a self,
        caller: &'a Caller,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> BoxFuture<'a, Result<(MemberRecord, Vec<MemberRecord>), ProposeError>> {
        Box::pin(async move {
            let wanted = MemberRecord {
                peer_urls,
                is_learner,
                ..MemberRecord::default()
            };
            let (change, members) = self
                .change_voters(caller, &|members| self.plan_addition(members, &wanted))
                .await?;
            let Some(Change::Add(member)) = change else {
                return Err(bug!("a member was added by another change: {change:?}").into());
            };

            info!(
                member = format!("{:x}", member.id),
                is_learner, "a member was added"
            );
            Ok((member, members))
        })
    }

    /// Chooses an id for the `wanted` member, and returns the change that adds it, if that is safe.
    fn plan_addition(
        &self,
        members: &Members,
        wanted: &MemberRecord,
    ) -> Result<MemberChange, EtcdError> {
        let settings = &self.local.settings;
        let now_unix_seconds = self.local.clock.unix_ms() / 1000;
        let id = bootstrap::new_member_id(
            &wanted.peer_urls,
            &settings.initial_cluster_token,
            now_unix_seconds,
            |id| members.get(id).is_some() || members.is_removed(id),
        );

        let change = MemberChange {
            change: Some(Change::Add(MemberRecord {
                id,
                ..wanted.clone()
            })),
            max_learners: settings.max_learners,
            ..MemberChange::default()
        };

        members.check(&change)?;
        if settings.strict_reconfig_check && !wanted.is_learner {
            may_add(members, |id| self.backend.is_active(id))?;
        }
        Ok(change)
    }

    /// Removes a member and returns the remaining ones.
    ///
    /// # Errors
    /// Returns the errors of [`Membership::add`].
    pub fn remove<'a>(
        &'a self,
        caller: &'a Caller,
        id: u64,
    ) -> BoxFuture<'a, Result<Vec<MemberRecord>, ProposeError>> {
        Box::pin(async move {
            let plan = |members: &Members| self.plan_removal(members, id);
            let removes_itself = id == self.local.id() && !self.local.removed.is_cancelled();
            let members = tokio::select! {
                biased;
                changed = self.change_voters(caller, &plan) => changed?.1,
                // The leader may stop sending to this member before it has heard that its removal is committed.
                () = self.local.removed.cancelled(), if removes_itself => {
                    let view = self.local.view();
                    view.members().iter().filter(|member| member.id != id).cloned().collect()
                }
            };

            info!(member = format!("{id:x}"), "a member was removed");
            Ok(members)
        })
    }

    /// Returns the change that removes a member, if that is safe.
    fn plan_removal(&self, members: &Members, id: u64) -> Result<MemberChange, EtcdError> {
        let change = MemberChange {
            change: Some(Change::Remove(id)),
            ..MemberChange::default()
        };

        members.check(&change)?;
        if self.local.settings.strict_reconfig_check {
            may_remove(members, id, |id| self.backend.is_active(id))?;
        }
        Ok(change)
    }

    /// Makes a learner a voter, and returns all members.
    ///
    /// # Errors
    /// Returns the errors of [`Membership::add`], and `LearnerNotReady` if the learner has not caught up or its
    /// progress is unknown.
    pub fn promote<'a>(
        &'a self,
        caller: &'a Caller,
        id: u64,
    ) -> BoxFuture<'a, Result<Vec<MemberRecord>, ProposeError>> {
        Box::pin(async move {
            self.backend.check_reconfiguration()?;

            let progress = self.progress_of_all().await?;
            let (_, members) = self
                .change_voters(caller, &|members| {
                    self.plan_promotion(members, id, &progress)
                })
                .await?;

            self.local.metrics.server.learner_promote_successes.inc();
            info!(
                member = format!("{id:x}"),
                "learner was promoted to a voter"
            );
            Ok(members)
        })
    }

    /// Returns the change that promotes a learner, if that is safe.
    fn plan_promotion(
        &self,
        members: &Members,
        id: u64,
        progress: &ProgressResponse,
    ) -> Result<MemberChange, EtcdError> {
        let readiness = check_learner(members, id, progress.committed, &progress.followers);
        if readiness == Err(EtcdError::LearnerNotReady) {
            let learner = progress.followers.iter().find(|follower| follower.id == id);
            info!(
                member = format!("{id:x}"),
                matched = learner.map_or(0, |learner| learner.matched),
                committed = progress.committed,
                recent = learner.is_some_and(|learner| learner.recent),
                "learner can't be promoted before it has caught up"
            );
        }
        readiness?;

        if self.local.settings.strict_reconfig_check {
            may_promote(members)?;
        }

        Ok(MemberChange {
            change: Some(Change::Promote(id)),
            ..MemberChange::default()
        })
    }

    /// Changes the peer URLs of a member and returns all members.
    ///
    /// # Errors
    /// Returns the errors of [`stentor_state::Members::check`], or another [`ProposeError`].
    pub fn update<'a>(
        &'a self,
        caller: &'a Caller,
        id: u64,
        peer_urls: Vec<String>,
    ) -> BoxFuture<'a, Result<Vec<MemberRecord>, ProposeError>> {
        Box::pin(async move {
            self.backend.check_reconfiguration()?;

            let member = MemberRecord {
                id,
                peer_urls,
                ..MemberRecord::default()
            };
            let change = MemberChange {
                change: Some(Change::UpdatePeerUrls(member)),
                ..MemberChange::default()
            };
            self.change_members(caller, change).await
        })
    }

    /// Returns the commit index and the progress of all members, according to the leader.
    async fn progress_of_all(&self) -> Result<ProgressResponse, EtcdError> {
        let leader = self.leadership.leader().ok_or(EtcdError::NoLeader)?;
        if leader == self.local.id() {
            return self.backend.followers().await;
        }

        let time_limit = self.local.settings.time_limit();
        let error = match timeout(time_limit, self.backend.progress(leader)).await {
            Ok(Ok(progress)) => return Ok(progress),
            Ok(Err(status)) => status,
            Err(_) => EtcdError::Timeout.into(),
        };

        warn!(
            error = error.message(),
            "learner can't be promoted: its progress is unknown"
        );
        Err(EtcdError::LearnerNotReady)
    }

    /// Makes a change that affects voting. `plan` returns the change if it is safe for the current members. A request
    /// to another member may change the voters before this change is applied, in which case it is checked again.
    async fn change_voters(
        &self,
        caller: &Caller,
        plan: &(dyn Fn(&Members) -> Result<MemberChange, EtcdError> + Sync),
    ) -> Result<(Option<Change>, Vec<MemberRecord>), ProposeError> {
        self.backend.check_reconfiguration()?;
        let _one_at_a_time = self.reconfiguring.lock().await;

        loop {
            let view = self.reads.read(Consistency::Linearizable).await?;
            let mut change = plan(view.members())?;
            change.checked_with = view.members().voters().collect();

            match self.change_members(caller, change.clone()).await {
                // The voters are no longer those that the change was checked with.
                Err(ProposeError::Etcd(EtcdError::Unhealthy)) => {}
                result => return Ok((change.change, result?)),
            }
        }
    }

    pub(crate) async fn change_members(
        &self,
        caller: &Caller,
        change: MemberChange,
    ) -> Result<Vec<MemberRecord>, ProposeError> {
        match self.writes.write(caller, Op::Member(change)).await? {
            ApplyResponse::Members(members) => Ok(members),
            other => Err(ProposeError::unexpected(&other)),
        }
    }

    /// Returns once this member was removed from its cluster and enough of the other members know that. Until then,
    /// they may need this member to learn of the removal. Cancel safe.
    pub fn removed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.local.removed.cancelled().await;
            // The message begins like etcd's, because scripts match on it.
            warn!(
                "the member has been permanently removed from the cluster: to bring it back, add it as a new member \
                 with an empty data directory"
            );

            let election_timeout = self.local.settings.election_timeout;
            let until_known = async {
                while !self.is_removal_known().await {
                    sleep(election_timeout / 10).await;
                }
            };
            // The wait is limited, since the other members may be gone permanently.
            let _ = timeout(election_timeout * REMOVAL_ELECTION_TIMEOUTS, until_known).await;
        })
    }

    /// Returns whether a majority of the other voters reports this member as removed.
    async fn is_removal_known(&self) -> bool {
        let own_id = self.local.id();
        let other_voters: Vec<u64> = self
            .local
            .view()
            .members()
            .voters()
            .filter(|id| *id != own_id)
            .collect();

        let calls = other_voters.iter().map(|id| {
            timeout(
                self.local.settings.election_timeout,
                self.backend.members(*id),
            )
        });
        let responses = futures::future::join_all(calls).await;

        let confirmations = responses
            .iter()
            .filter(
                |response| matches!(response, Ok(Ok(members)) if members.removed.contains(&own_id)),
            )
            .count();
        confirmations > other_voters.len() / 2
    }
}
