//! The state that all handles and tasks share: what a member knows without asking the others.

mod clock;
mod health;
mod lineage_status;
mod progress;

use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use stentor_conventions::harmless_bug;
use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::storagepb::Identity;
use stentor_proto::{EtcdError, Revision};
use stentor_raft::{RaftStatus, Role};
use stentor_state::auth::UserIdentity;
use stentor_state::{Alarm, AlarmKind, Caller, StateStore, StateView};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) use self::clock::{Bounds, Clock, Trust};
pub(crate) use self::health::{WriteHealth, WriteRetry, WriteTarget};
pub(crate) use self::lineage_status::LineageStatus;
pub(crate) use self::progress::LogProgress;
use crate::admission::Backpressure;
use crate::environment::Environment;
use crate::metrics::NodeMetrics;
use crate::settings::NodeSettings;
use crate::storage::Vouching;

/// What a relay knows about its source. The member passes it on to its clients.
pub trait SourceStatus: Send + Sync {
    /// Returns the newest known term of the source, if any.
    fn term(&self) -> Option<u64>;

    /// Returns whether writes and linearizable reads can succeed, as far as known.
    fn is_healthy(&self) -> bool;
}

/// A member's store, parameters and status, which all handles and tasks share. No method waits for other members.
pub struct LocalState {
    /// The store. Write to it only through [`Writes`](crate::Writes).
    pub store: Arc<StateStore>,
    /// Ids of the cluster and the member.
    pub identity: Identity,
    /// Settings with which the member was started.
    pub settings: NodeSettings,
    /// Clock, randomness and workers. The clock shows the cluster time, once the member has learned it.
    pub environment: Environment,
    /// Metrics of the member.
    pub metrics: NodeMetrics,
    /// Slows the writes of this member's clients down while its watchers or its compaction fall behind.
    pub backpressure: Backpressure,
    pub(crate) clock: Arc<Clock>,
    /// Closed when the driver has ended.
    pub(crate) raft_status: watch::Receiver<RaftStatus>,
    /// Boxed, because it changes with every write and must not share a cache line with fields that all calls read.
    pub(crate) progress: Box<LogProgress>,
    pub(crate) health: WriteHealth,
    pub(crate) vouching: Vouching,
    pub(crate) lineage_status: watch::Sender<LineageStatus>,
    /// Cancelled when the store or another member reports that this one was removed. That never happens on a journal.
    pub(crate) removed: CancellationToken,
    /// Set if the member belongs to a relay. The reference is weak because the relay owns the member.
    pub(crate) source: OnceLock<Weak<dyn SourceStatus>>,
    /// True while this member counts as having no leader, because its log or its store hangs.
    pub(crate) is_hung: watch::Sender<bool>,
    /// True while the disks of at least half of the voters are stalled. Streams then stay open, since no
    /// other member would serve them better.
    pub(crate) is_cluster_stalled: watch::Sender<bool>,
    /// True while a relay counts as having no leader, because its source is lost.
    pub(crate) lacks_source: watch::Sender<bool>,
}

impl LocalState {
    /// Creates the state of a member that has just opened its store. The wall clock of `environment` is replaced by
    /// one that shows the cluster time.
    pub(crate) fn new(
        store: Arc<StateStore>,
        identity: Identity,
        vouching: Vouching,
        settings: NodeSettings,
        mut environment: Environment,
        metrics: NodeMetrics,
        raft_status: watch::Receiver<RaftStatus>,
    ) -> LocalState {
        let clock = Arc::new(Clock::new(environment.wall_unix_ms));
        let cluster_time = clock.clone();
        environment.wall_unix_ms = Arc::new(move || cluster_time.unix_ms());

        let progress = Box::new(LogProgress::new(store.view().applied().index));
        let backpressure = Backpressure::new(settings.max_backpressure_wait);
        LocalState {
            store,
            identity,
            settings,
            environment,
            metrics,
            backpressure,
            clock,
            raft_status,
            progress,
            health: WriteHealth::default(),
            vouching,
            lineage_status: watch::Sender::default(),
            removed: CancellationToken::new(),
            source: OnceLock::new(),
            is_hung: watch::Sender::default(),
            is_cluster_stalled: watch::Sender::default(),
            lacks_source: watch::Sender::default(),
        }
    }

    /// Returns the time of the last compaction that this run has applied, in milliseconds since 1970, or 0. The implicit
    /// compaction at the start of a lineage doesn't count.
    pub fn compacted_unix_ms(&self) -> u64 {
        self.progress.compacted_unix_ms()
    }

    /// Returns the current state of this member, which may lag behind the cluster; see
    /// [`Reads::read`](crate::Reads::read).
    pub fn view(&self) -> StateView {
        self.store.view()
    }

    /// Checks that the token of a caller has not expired since its stream was opened.
    ///
    /// # Errors
    /// Returns `InvalidAuthToken` if it has, unless authentication is disabled by now.
    pub fn ensure_unexpired(&self, caller: &Caller) -> Result<(), EtcdError> {
        let Caller::User(UserIdentity {
            expires_unix_ms: Some(expiry),
            ..
        }) = caller
        else {
            return Ok(());
        };

        if self.clock.system_unix_ms() >= *expiry && self.view().auth().is_enabled() {
            return Err(EtcdError::InvalidAuthToken);
        }
        Ok(())
    }

    /// Returns whether this member requires a login although authentication is disabled, and so must serve no client.
    /// Another member may have disabled it.
    pub fn lacks_authentication(&self) -> bool {
        self.settings.requires_login && !self.view().auth().is_enabled()
    }

    /// Returns whether this member is a learner.
    pub fn is_learner(&self) -> bool {
        self.view()
            .members()
            .get(self.identity.member_id)
            .is_some_and(|member| member.is_learner)
    }

    /// Returns whether the log of this member is a journal in a database.
    pub fn is_on_journal(&self) -> bool {
        self.identity.journal_generation != 0
    }

    /// Returns `None` if there is a leader, and otherwise a future that ends when there is one or the member has ended.
    pub fn next_leader(&self) -> Option<BoxFuture<'static, ()>> {
        if self.raft_status.borrow().leader.is_some() && !*self.is_hung.borrow() {
            return None;
        }

        let mut status = self.raft_status.clone();
        let mut is_hung = self.is_hung.subscribe();
        Some(Box::pin(async move {
            drop(is_hung.wait_for(|is_hung| !is_hung).await);
            drop(status.wait_for(|status| status.leader.is_some()).await);
        }))
    }

    /// Returns the id of this member.
    pub(crate) fn id(&self) -> u64 {
        self.identity.member_id
    }

    /// Returns the alarm that this member raises when its store exceeds the quota.
    pub(crate) fn space_alarm(&self) -> Alarm {
        Alarm {
            member_id: self.id(),
            kind: AlarmKind::NoSpace,
        }
    }

    /// Returns whether this member is the leader, as far as it knows.
    pub(crate) fn is_leader(&self) -> bool {
        self.raft_status.borrow().role == Role::Leader
    }

    /// Returns the name and the id of a member for log lines.
    pub(crate) fn name_of(&self, id: u64) -> String {
        match self.view().members().get(id) {
            Some(member) if !member.name.is_empty() => format!("{} ({id:x})", member.name),
            _ => format!("member {id:x}"),
        }
    }

    /// Returns the ids of all other members.
    pub(crate) fn other_members(&self) -> Vec<u64> {
        self.view()
            .members()
            .iter()
            .map(|member| member.id)
            .filter(|id| *id != self.identity.member_id)
            .collect()
    }

    /// Makes this member report the status of a relay's source. Call it at most once.
    pub fn set_source(&self, source: Weak<dyn SourceStatus>) {
        if self.source.set(source).is_err() {
            // The source only serves reports of the status.
            harmless_bug!("a member was given a second source");
        }
    }

    /// Reports whether a relay has lost its source. While it has, calls that require a leader fail, and such streams end.
    pub fn set_source_lost(&self, is_lost: bool) {
        self.lacks_source
            .send_if_modified(|was_lost| std::mem::replace(was_lost, is_lost) != is_lost);
    }

    /// Returns whether this member is a relay.
    pub fn has_source(&self) -> bool {
        self.source.get().is_some()
    }

    /// Returns why writes and linearizable reads would fail, if the source is the reason.
    pub fn source_error(&self) -> Option<&'static str> {
        let source = self.source.get()?.upgrade()?;
        if source.is_healthy() {
            None
        } else {
            Some("the relay can't reach its source, or is far behind it")
        }
    }

    /// Returns a response header with this revision.
    pub fn header(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            revision: revision.get(),
            ..self.header_without_revision()
        }
    }

    /// Like [`LocalState::header`], for a client that has asked for the epoch.
    pub fn header_with_epoch(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            epoch: self.store.epoch_of(revision),
            ..self.header(revision)
        }
    }

    /// Returns a response header with the current revision of this member.
    pub fn current_header(&self) -> ResponseHeader {
        self.header(self.view().revision())
    }

    /// Returns a response header without a revision.
    pub fn header_without_revision(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision: 0,
            raft_term: self.header_term(),
            epoch: 0,
        }
    }

    /// Returns the term for response headers. Clients may treat a lower term than before as a sign of a stale member,
    /// so a relay shows the term of the source.
    fn header_term(&self) -> u64 {
        if let Some(source) = self.source.get().and_then(Weak::upgrade)
            && let Some(term) = source.term()
        {
            return term;
        }
        self.raft_status.borrow().term
    }
}
