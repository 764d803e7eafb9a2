//! Membership of a running cluster: adds and removes members, announces this one, and monitors the others.
//!
//! [`cluster`] has the safety rules for changes, and what a member does before it has started.

mod peer_metrics;
mod progress;
mod queries;
mod timekeeping;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_proto::EtcdError;
use stentor_proto::bug;
use stentor_proto::peerpb::ProgressResponse;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord, log_entry::Op};
use stentor_state::{ApplyResponse, Caller, Members};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

pub use self::progress::MemberProgress;
pub use self::queries::{MAX_ASK_BYTES, QueryHandler};
use crate::backend::{Backend, Handle};
use crate::cluster::{self, may_add, may_promote, may_remove};
use crate::error::{Halt, ProposeError};
use crate::leadership::Leadership;
use crate::local::LocalState;
use crate::read_barrier::Barrier;
use crate::reads::{Consistency, Reads};
use crate::writes::Writes;

/// Delay between two attempts to announce this member.
const RETRY: Duration = Duration::from_millis(500);

/// Interval at which a member publishes its applied index, if keys have changed.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);

/// Election timeouts for which a removed member waits until the other members know of the removal.
const REMOVAL_TIMEOUT: u32 = 10;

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
            sleep(RETRY).await;
        }
        let mut published = self.local.view().revision();
        loop {
            sleep(PUBLISH_INTERVAL).await;
            let revision = self.local.view().revision();
            if revision != published
                && !self.local.other_members().is_empty()
                && self.publish_now(0).await.is_ok()
            {
                published = revision;
            }
        }
    }

    /// Begins the lineage if there is none, and announces the name, the client URLs and the version of this member.
    /// Returns false if that is not possible yet.
    async fn try_publish(&self) -> Result<bool, ProposeError> {
        let LocalState {
            store,
            identity,
            environment,
            ..
        } = &*self.local;
        if self.barrier.pass().await.is_err() {
            return Ok(false);
        }
        self.begin_awaited_lineage().await?;
        let members = store.view().members().clone();
        let lineage = store.view().lineage();
        // The store doesn't contain this member yet, or no longer does.
        let Some(known) = members.get(identity.member_id) else {
            return Ok(false);
        };
        let is_known = MemberRecord {
            durable_index: known.durable_index,
            ..self.own_record(known)
        } == *known;
        let has_returned = cluster::has_started(known) && members.iter().count() > 1;
        if is_known
            && !has_returned
            && lineage.id != 0
            && members.common_version() <= store.version()
        {
            return Ok(true);
        }
        if lineage.restore_id != 0 && !cluster::has_started(known) {
            // Flush the lineage first. If it were lost after the announcement, peers would assume a second restore.
            let store = store.clone();
            let flushed = environment.workers.blocking(move || store.flush()).await;
            flushed
                .map_err(|_| EtcdError::Stopped)?
                .map_err(Halt::Store)?;
        }
        let lineage_id = if lineage.id == 0 {
            cluster::new_lineage_id(environment)
        } else {
            0
        };
        self.publish_now(lineage_id).await?;
        if has_returned {
            // Publish the index of the entry above, which no copy of the data from before this start contains.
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
        let awaited = cluster::awaited_lineage(&self.local.view(), &self.local.environment);
        if let Some(op) = awaited {
            self.writes.write(&Caller::Member, op).await?;
        }
        Ok(())
    }

    async fn publish_now(&self, lineage_id: u64) -> Result<(), ProposeError> {
        let record = self.own_record(&MemberRecord {
            id: self.local.id(),
            ..MemberRecord::default()
        });
        let change = MemberChange {
            change: Some(Change::Publish(record)),
            lineage_id,
            ..MemberChange::default()
        };
        self.change_members(&Caller::Member, change).await.map(drop)
    }

    /// Returns the record of this member with everything that it publishes.
    fn own_record(&self, known: &MemberRecord) -> MemberRecord {
        let settings = &self.local.settings;
        MemberRecord {
            name: settings.name.clone(),
            client_urls: settings
                .advertise_client_urls
                .iter()
                .map(ToString::to_string)
                .collect(),
            version: settings.supported_version,
            // Entries are applied only once they are committed, and in the log of this member.
            durable_index: self.local.view().applied().index,
            ..known.clone()
        }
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
            let find_safe = |members: &Members| {
                let now = self.local.clock.unix_ms() / 1000;
                let is_taken = |id| members.get(id).is_some() || members.is_removed(id);
                let id = cluster::new_member_id(
                    &peer_urls,
                    &self.local.settings.initial_cluster_token,
                    now,
                    is_taken,
                );
                let member = MemberRecord {
                    id,
                    peer_urls: peer_urls.clone(),
                    is_learner,
                    ..MemberRecord::default()
                };
                let change = MemberChange {
                    change: Some(Change::Add(member)),
                    max_learners: self.local.settings.max_learners,
                    ..Default::default()
                };
                members.check(&change)?;
                if self.local.settings.strict_reconfig_check && !is_learner {
                    may_add(members, |id| self.backend.is_active(id))?;
                }
                Ok(change)
            };
            let (change, members) = self.change_voters(caller, &find_safe).await?;
            let Some(Change::Add(member)) = change else {
                bug!("a member was added by another change: {change:?}");
                return Err(ProposeError::Internal);
            };
            info!(
                member = format!("{:x}", member.id),
                is_learner, "a member was added"
            );
            Ok((member, members))
        })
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
            let find_safe = |members: &Members| {
                let change = MemberChange {
                    change: Some(Change::Remove(id)),
                    ..MemberChange::default()
                };
                members.check(&change)?;
                if self.local.settings.strict_reconfig_check {
                    may_remove(members, id, |id| self.backend.is_active(id))?;
                }
                Ok(change)
            };
            let (_, members) = self.change_voters(caller, &find_safe).await?;
            info!(member = format!("{id:x}"), "a member was removed");
            Ok(members)
        })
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
            let ProgressResponse {
                committed,
                followers,
            } = self.progress_of_all().await?;
            let find_safe = |members: &Members| {
                let may = may_promote(
                    members,
                    id,
                    committed,
                    &followers,
                    self.local.settings.strict_reconfig_check,
                );
                if may == Err(EtcdError::LearnerNotReady) {
                    let learner = followers.iter().find(|follower| follower.id == id);
                    let (matched, recent) =
                        learner.map_or((0, false), |learner| (learner.matched, learner.recent));
                    let member = format!("{id:x}");
                    info!(
                        member,
                        matched,
                        committed,
                        recent,
                        "learner can't be promoted before it has caught up"
                    );
                }
                may?;
                Ok(MemberChange {
                    change: Some(Change::Promote(id)),
                    ..MemberChange::default()
                })
            };
            let (_, members) = self.change_voters(caller, &find_safe).await?;
            self.local.metrics.server.learner_promote_successes.inc();
            info!(
                member = format!("{id:x}"),
                "learner was promoted to a voter"
            );
            Ok(members)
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
        let asked = timeout(
            self.local.settings.time_limit(),
            self.backend.progress(leader),
        )
        .await;
        asked
            .unwrap_or_else(|_| Err(EtcdError::Timeout.into()))
            .map_err(|error| {
                warn!(
                    error = error.message(),
                    "learner can't be promoted: its progress is unknown"
                );
                EtcdError::LearnerNotReady
            })
    }

    /// Makes a change that affects voting. `find_safe` checks the change against the current members. A request to
    /// another member may change the voters before this change is applied, in which case it is checked again.
    async fn change_voters(
        &self,
        caller: &Caller,
        find_safe: &(dyn Fn(&Members) -> Result<MemberChange, EtcdError> + Sync),
    ) -> Result<(Option<Change>, Vec<MemberRecord>), ProposeError> {
        self.backend.check_reconfiguration()?;
        let _one_at_a_time = self.reconfiguring.lock().await;
        loop {
            let view = self.reads.read(Consistency::Linearizable).await?;
            let mut change = find_safe(view.members())?;
            change.checked_with = view.members().voters().collect();
            match self.change_members(caller, change.clone()).await {
                Err(ProposeError::Etcd(EtcdError::Unhealthy)) => {}
                made => return Ok((change.change, made?)),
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
            let known = async {
                while !self.is_removal_known().await {
                    sleep(self.local.settings.election_timeout / 10).await;
                }
            };
            // The wait is limited, since the other members may be gone permanently.
            let _ = timeout(
                self.local.settings.election_timeout * REMOVAL_TIMEOUT,
                known,
            )
            .await;
        })
    }

    async fn is_removal_known(&self) -> bool {
        let own = self.local.id();
        let others: Vec<u64> = self
            .local
            .view()
            .members()
            .voters()
            .filter(|id| *id != own)
            .collect();
        let asked = others.iter().map(|id| {
            timeout(
                self.local.settings.election_timeout,
                self.backend.members(*id),
            )
        });
        let responses = futures::future::join_all(asked).await;
        let known = responses
            .into_iter()
            .flatten()
            .flatten()
            .filter(|response| response.removed.contains(&own))
            .count();
        known > others.len() / 2
    }
}
