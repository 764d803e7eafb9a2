//! Starts a member: opens its store and log, and starts its background tasks.
//!
//! # Tasks
//!
//! [`Node::start`] starts the following tasks, and [`Running`] owns them. All of them stop when the token given to it
//! is cancelled. [`Running::ended`] waits for them in this order:
//!
//! 1. `log` (the driver) closes the proposal queue, writes the proposals that it had accepted to the log, and closes
//!    the links to the other members. On a journal, it leaves the cluster instead.
//! 2. `apply` (the applier) ends after the driver, once everything that was committed is applied. If it lacks disk
//!    space, it doesn't wait for that: the log has the rest.
//! 3. All others have nothing to finish. The engine is interrupted, so that none of them blocks for long:
//!    - `compaction` reclaims space, `auto-compaction` compacts history by itself, and `space-alarm` disarms the alarm
//!      once there is space again.
//!    - `archive` copies compacted history before its space is reclaimed, if it is kept.
//!    - `checkpoints` flushes the store and saves the key index.
//!    - `leases` revokes expired leases, and `lease-checkpoints` records how much time the others have left.
//!    - `leadership` reacts to leader changes, and `stalls` lets another member lead if this one can't apply writes.
//!    - `watchdog` ends the streams that require a leader if the driver or the applier hangs.
//!    - `checksums` and `corruption` compare the members, and `peer-metrics` measures them and keeps the cluster time.
//!    - `backpressure` tells the other members of backlogs.
//!    - `scrub` reads the store to find damage, and `fetch` asks the others for a store while this member lacks one.
//!      `room` reacts if a store that they send doesn't fit on the disk.
//!    - `publish` begins the lineage of a new cluster, and announces this member and how far its log reaches.
//!    - On a journal, instead of the last one: `attendance` keeps the list of members, `letters` talks to the others,
//!      `snapshot-writer` writes snapshots and trims the journal, and `snapshot-loader` replaces a cache that is behind.
//!    - Tasks that the server adds with [`Running::also`].
//!
//! `compaction`, `archive` and `checkpoints` block for long, so each has a thread of its own ([`Workers`]). The others
//! are tasks of the serving runtime. So are the driver and the applier, although they block on the disk: see
//! docs/design/decisions/0006.
//!
//! Other tasks end with the object that they serve: a link to another member (`peers/link.rs`), a store that is being
//! sent to one (`peers/outgoing.rs`), a stream of messages from one (`peer_service.rs`), and a write that
//! holds a turn (`shares.rs`).
//!
//! # Blocking and yielding
//!
//! All scheduler tricks are in `blocking.rs`:
//!
//! - `BlockingMonitor::run` marks work that may wait for a disk. If it takes more than a few milliseconds, a separate
//!   thread wakes a worker of the runtime, since the blocked worker may be responsible for polling the network.
//! - `BlockingMonitor::release_lifo_slot` lets another worker run the task that was woken last, before this one blocks.
//! - `yield_to_ready_tasks` yields once to all tasks that are ready. The driver calls it before a sync under load, so
//!   that their proposals share it, and the applier between two groups.
//!
//! Long computations outside of this crate yield the processor instead: see docs/design/decisions/0011.
//!
//! # Lock order
//!
//! Locks are held briefly, and only these are held while another one is taken:
//!
//! 1. `Membership::reconfiguring`, for the whole duration of a membership change.
//! 2. `Lessor::checkpoints`, while a lease checkpoint is proposed; then `Lessor::deadlines`.
//! 3. `Peers::last_look`, while other members are asked; then `Peers::links`; then `Peers::snapshots` or the channel of
//!    a link.
//!
//! The applier notifies its subscribers (`effects.rs`) after the store has released its locks. No lock is held
//! while a caller waits for the store, except for the first two, which only their own operations take.

use std::sync::{Arc, OnceLock};

use futures::FutureExt;
use stentor_mvcc::engine::{self, Engine, EngineError};
use stentor_mvcc::history::ArchiveDisk;
use stentor_mvcc::{LogPosition, Options, applied_position};
use stentor_proto::EtcdError;
use stentor_proto::storagepb::Identity;
use stentor_raft::log::{self, Log};
use stentor_raft::{RaftStatus, Role};
use stentor_state::{Members, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::auth::{KeyError, Passwords, Tokens};
use crate::backpressure::{self, Backpressure};
use crate::checkpoints;
use crate::clock::Clock;
use crate::cluster::{self, Joined};
use crate::corruption;
use crate::effects::Signal;
use crate::environment::{Environment, Worker, Workers};
use crate::integrity::{Damage, Integrity, Judge};
use crate::journal::{Attached, JournalError};
use crate::lessor::Lessor;
use crate::metrics::Metrics;
use crate::node::{
    Accounts, Compactor, History, Leadership, Leases, Local, Maintenance, Membership, Node, PutBytes, Reads, Writes,
};
use crate::proposals::{Halt, WriteHealth};
use crate::replication::{self, Checksums, Handle, Mark, MeasuredDisk, Parts, Progress, Replication, Task};
use crate::scrub;
use crate::settings::Settings;
use crate::storage::{Received, Storage};

/// Reason why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data of the member is damaged or incomplete. None of the other errors means that.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// [`Environment::stop_opening`] was cancelled.
    #[error("the member was stopped while it opened its store")]
    Stopped,
    /// The store can't be opened.
    #[error(transparent)]
    Store(stentor_mvcc::Error),
    /// The store received from another member can't be used.
    #[error("can't use the store received from another member: {0}")]
    Received(#[source] EngineError),
    /// A later version has written the archive of compacted history.
    #[error("can't open the compacted history: {0}. To start without it, move `history` out of the data directory")]
    Archive(#[source] EngineError),
    /// A thread can't be started.
    #[error("can't start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// The log can't be opened.
    #[error("can't open the log: {0}")]
    Log(#[source] log::LogError),
    /// The journal can't be used. The cache must be kept, since it may have writes that the database lacks.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// A member that has no data was told to become a cluster of its own.
    #[error(
        "this member has not received the data of its cluster yet, so a new cluster would lack it: use \
         --force-new-cluster on another member, or restore a backup"
    )]
    NothingToForce,
    /// The member can't continue its log.
    #[error(transparent)]
    Halted(Halt),
    /// The keys for signed tokens can't be used.
    #[error("--auth-token: {0}")]
    Tokens(#[from] KeyError),
}

impl From<stentor_mvcc::Error> for StartError {
    fn from(error: stentor_mvcc::Error) -> StartError {
        match error {
            stentor_mvcc::Error::Refused(EtcdError::Stopped) => StartError::Stopped,
            error if error.is_damage() => Damage::Store(error).into(),
            error => StartError::Store(error),
        }
    }
}

impl From<EngineError> for StartError {
    fn from(error: EngineError) -> StartError {
        match error {
            EngineError::Corrupt(_) => Damage::Store(error.into()).into(),
            _ => StartError::Received(error),
        }
    }
}

impl From<log::LogError> for StartError {
    fn from(error: log::LogError) -> StartError {
        match error {
            log::LogError::Corrupt { .. } => Damage::Log(Arc::new(error)).into(),
            _ => StartError::Log(error),
        }
    }
}

impl From<Halt> for StartError {
    fn from(halt: Halt) -> StartError {
        halt.damage().map_or(StartError::Halted(halt), StartError::Damaged)
    }
}

/// Background tasks of a node. They end when their token is cancelled.
pub struct Running {
    store: Arc<Store>,
    /// Writes all accepted proposals to the log, then ends.
    driver: Worker,
    /// Applies all entries that the driver has committed, then ends.
    applier: Worker,
    others: Vec<Worker>,
}

impl Running {
    /// Adds a task that [`Running::ended`] waits for.
    pub fn also(&mut self, worker: Worker) {
        self.others.push(worker);
    }

    /// Waits until a task has panicked. The member must be stopped then. Cancel safe.
    pub async fn panicked(&self) {
        let mut panics = Vec::new();
        for worker in [&self.driver, &self.applier].into_iter().chain(&self.others) {
            panics.push(Box::pin(worker.panicked.cancelled()));
        }
        futures::future::select_all(panics).await;
    }

    /// Waits until all tasks have ended: first the driver and the applier, then the others, which are interrupted.
    pub async fn ended(self) {
        self.driver.ended().await;
        self.applier.ended().await;
        self.store.interrupt();
        for worker in self.others {
            worker.ended().await;
        }
    }
}

/// The data of a member, apart from its log.
pub(crate) struct Opened {
    pub(crate) store: Arc<Store>,
    pub(crate) identity: Identity,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) archive: Arc<dyn ArchiveDisk>,
}

/// Prepares one of the drivers.
type Join = Box<dyn FnOnce(Parts) -> Result<Replication, Halt>>;

impl Node {
    /// Opens the store and the log, and starts the background tasks, which run until `stop`. A member that is a cluster
    /// of its own has applied its whole log when this returns.
    ///
    /// # Errors
    /// Returns [`StartError::Damaged`] if the store or the log is damaged or missing, or if they don't belong together.
    /// Returns another [`StartError`] if they can't be opened, or if a thread can't be started.
    pub fn start(
        storage: Storage,
        settings: &Settings,
        environment: Environment,
        metrics: Metrics,
        joined: Option<&Joined>,
        stop: &CancellationToken,
    ) -> Result<(Arc<Node>, Running), StartError> {
        let log = Arc::new(MeasuredDisk { disk: storage.log.clone(), metrics: metrics.clone() });
        let (store, log, identity) = open(&Storage { log, ..storage.clone() }, settings, joined, &environment)?;
        cluster::fork_if_needed(&store, &log, &identity, settings, &environment)?;
        let Storage { received, archive, .. } = storage;
        let opened = Opened { store, identity, received, archive };
        Node::assemble(opened, settings, environment, metrics, stop, Box::new(|parts| replication::join(parts, log)))
    }

    /// Starts a member on a journal. It catches up in the background, and runs until `stop`.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the archive or the keys for tokens can't be used, or if a thread can't be started.
    pub fn start_on_journal(
        attached: Attached,
        settings: &Settings,
        environment: Environment,
        metrics: Metrics,
        stop: &CancellationToken,
    ) -> Result<(Arc<Node>, Running), StartError> {
        let Attached { opened, origin } = attached;
        let join: Join = Box::new(|parts| Ok(replication::journal::join(parts, origin)));
        Node::assemble(opened, settings, environment, metrics, stop, join)
    }

    fn assemble(
        Opened { store, identity, received, archive }: Opened,
        settings: &Settings,
        environment: Environment,
        metrics: Metrics,
        stop: &CancellationToken,
        join: Join,
    ) -> Result<(Arc<Node>, Running), StartError> {
        let clock = Arc::new(Clock::new(environment.wall_unix_ms.clone()));
        let cluster_time = clock.clone();
        let environment = Environment { wall_unix_ms: Arc::new(move || cluster_time.unix_ms()), ..environment };
        let judge = Judge::new(identity.member_id, settings.election_ticks());
        let integrity = Arc::new(Integrity::new(judge, &metrics.corruption));
        let reporting = integrity.clone();
        store.on_damage(move |error| reporting.report(Damage::Store(error.clone())));
        metrics.corruption.last_repair.set(identity.repair.map_or(0, |repair| repair.time_unix_ms / 1000) as i64);
        let lessor = Arc::new(Lessor::new(metrics.clone()));
        let tokens = Arc::new(Tokens::new(&settings.tokens)?);
        let [compacted, accounts_changed] = [Compactor::signal(), Accounts::signal()].map(Arc::new);
        let (status_sender, raft_status) = watch::channel(RaftStatus { term: 0, leader: None, role: Role::Follower });
        let applied = Mark { index: store.view().applied().index, checksum: store.view().checksum() };
        let local = Arc::new(Local {
            store,
            identity,
            settings: settings.clone(),
            environment,
            metrics,
            clock,
            integrity: integrity.clone(),
            raft_status,
            progress: Box::new(Progress::new(applied.index)),
            checksums: Box::new(Checksums::new(applied)),
            health: WriteHealth::default(),
            standing: watch::Sender::default(),
            removed: CancellationToken::new(),
            source: OnceLock::new(),
            is_hung: watch::Sender::default(),
            lacks_source: watch::Sender::default(),
            backpressure: Backpressure::default(),
        });
        let Local { store, environment, metrics, .. } = &*local;
        let parts = Parts {
            local: local.clone(),
            raft_status: status_sender,
            received: received.clone(),
            subscribers: vec![
                lessor.clone(),
                tokens.clone(),
                compacted.clone(),
                accounts_changed.clone(),
                Arc::new(cluster::AccessNotice),
            ],
            blocking_monitor: environment.workers.blocking_monitor()?,
            stop: stop.clone(),
        };
        let Replication { handle, peers, driver, applier, tasks } = join(parts)?;
        let raft_status = *local.raft_status.borrow();
        if raft_status.role == Role::Leader {
            // A single member has applied everything that was committed.
            lessor.promote(raft_status.term, || store.view(), settings.election_timeout);
        }
        let put_bytes = Arc::new(PutBytes(metrics.clone()));
        store.observe(&put_bytes);
        metrics.server.set_id(identity.member_id);
        let passwords = Passwords::new(settings.bcrypt_cost, environment, metrics.logins.clone());
        let reads = Arc::new(Reads::new(local.clone(), handle.barrier.clone()));
        let writes = Arc::new(Writes::new(local.clone(), reads.clone(), &handle));
        let leadership = Arc::new(Leadership::new(local.clone(), &handle));
        let node = Arc::new(Node {
            leases: Arc::new(Leases::new(local.clone(), writes.clone(), lessor.clone(), &handle)),
            accounts: Arc::new(Accounts {
                local: local.clone(),
                reads: reads.clone(),
                writes: writes.clone(),
                passwords,
                tokens,
                changed: accounts_changed,
            }),
            membership: Arc::new(Membership::new(
                local.clone(),
                reads.clone(),
                writes.clone(),
                leadership.clone(),
                &handle,
            )),
            compactor: Arc::new(Compactor::new(local.clone(), writes.clone(), compacted.clone())),
            history: Arc::new(History::new(local.clone(), reads.clone(), archive).map_err(StartError::Archive)?),
            maintenance: Arc::new(Maintenance::new(local.clone())),
            local: local.clone(),
            integrity,
            reads,
            writes,
            leadership,
            replication: handle,
            peers,
            _put_bytes: put_bytes,
        });
        let running = Running {
            store: store.clone(),
            // These are tasks although they block on the disk: docs/design/decisions/0006 explains why.
            driver: Workers::Tasks.spawn("log", driver)?,
            applier: Workers::Tasks.spawn("apply", applier.run(stop.clone()))?,
            others: node.run(tasks(node.clone()), lessor, compacted, received, stop)?,
        };
        Ok((node, running))
    }

    /// Starts all background tasks but the driver and the applier. They run until `stop`.
    fn run(
        self: &Arc<Node>,
        of_backend: Vec<Task>,
        lessor: Arc<Lessor>,
        compacted: Arc<Signal>,
        received: Arc<dyn Received>,
        stop: &CancellationToken,
    ) -> std::io::Result<Vec<Worker>> {
        let Node { local, compactor, leadership, replication: Handle { proposer, backend, .. }, .. } = &**self;
        let mut tasks = vec![
            ("auto-compaction", compactor.clone().run_automatic().boxed()),
            ("leases", lessor.clone().run(proposer.clone()).boxed()),
            ("corruption", corruption::run(self.clone()).boxed()),
            ("checksums", corruption::settle_doubts(self.clone()).boxed()),
            ("space-alarm", compactor.clone().lift_space_alarm(lessor.clone()).boxed()),
            ("leadership", leadership.clone().watch_changes(lessor.clone()).boxed()),
            ("stalls", leadership.clone().watch_stalls().boxed()),
            ("watchdog", leadership.clone().run_watchdog().boxed()),
            ("peer-metrics", self.membership.clone().measure_others().boxed()),
            ("backpressure", backpressure::tell_others(self.clone()).boxed()),
        ];
        tasks.extend(of_backend);
        if local.settings.lease_checkpoints {
            tasks.push(("lease-checkpoints", lessor.run_checkpoints(proposer.clone()).boxed()));
        }
        let workers = local.environment.workers;
        let mut running = vec![
            workers.spawn("compaction", compactor.clone().run(stop.clone()))?,
            workers.spawn("checkpoints", checkpoints::run(local.clone(), backend.clone(), received, stop.clone()))?,
        ];
        for (name, task) in tasks {
            running.push(Workers::Tasks.spawn(name, until_stopped(task, stop.clone()))?);
        }
        if !local.settings.is_in_memory {
            // This task must not be dropped, or a step on another thread would keep the engine open after the stop.
            running.push(Workers::Tasks.spawn("scrub", scrub::run(local.clone(), stop.clone()))?);
        }
        if local.settings.history_retention.is_some() {
            let archiving = self.history.clone().run_archiver(compacted);
            running.push(workers.spawn("archive", until_stopped(archiving, stop.clone()))?);
        }
        Ok(running)
    }
}

/// Runs a task until `stop`. Unlike `run_until_cancelled`, this never polls the task after that, so it doesn't take the
/// end of the driver for a failure.
async fn until_stopped(task: impl Future<Output = ()>, stop: CancellationToken) {
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = task => {}
    }
}

/// Opens the store and the log, and records that they belong together.
fn open(
    storage: &Storage,
    settings: &Settings,
    joined: Option<&Joined>,
    environment: &Environment,
) -> Result<(Arc<Store>, Log, Identity), StartError> {
    let cached_bytes = 2 * settings.memory.unit_bytes as u64;
    let mut log_options = log::Options { cached_bytes, keeps_purged: settings.keeps_log, ..log::Options::default() };
    if settings.is_in_memory {
        log_options.segment_bytes = 1 << 20;
        log_options.cached_bytes = 1 << 20;
    }
    let log = Log::open(storage.log.clone(), log_options)?;
    let store = match (joined.and_then(|joined| joined.kept_log), &log) {
        (Some(_), None) => return Err(Damage::LogMissing.into()),
        (Some(kept), Some(log)) if kept.id != log.id() => return Err(Damage::LogOfAnother.into()),
        (Some(_), Some(_)) => open_store(storage.engine.clone(), settings, environment)?,
        (None, _) => {
            let store = open_store(choose(storage, log.as_ref())?, settings, environment)?;
            diagnose(&store, log.as_ref(), settings)?;
            store
        }
    };
    let mut identity = cluster::begin(&store, settings, joined, environment)?;
    let log = match log {
        Some(log) => log,
        None => Log::create(storage.log.clone(), store.view().applied(), log_options)?,
    };
    if identity.log_id.is_none() {
        identity.log_id = Some(log.id());
        store.set_identity(&identity)?;
    }
    Ok((store, log, identity))
}

pub(crate) fn open_store(
    engine: Arc<dyn Engine>,
    settings: &Settings,
    environment: &Environment,
) -> Result<Arc<Store>, StartError> {
    // The log makes acknowledged writes durable, so the store needn't sync.
    let durability = engine::Durability::Buffered;
    let max_txn_ops = settings.max_txn_ops;
    let cache_bytes = settings.memory.cache_bytes;
    let delete_summary_bytes = settings.delete_summary_bytes;
    let stop = environment.stop_opening.clone();
    let is_stopping = Arc::new(move || stop.is_cancelled());
    let options =
        Options { durability, max_txn_ops, cache_bytes, delete_summary_bytes, is_stopping, ..Options::default() };
    Ok(Arc::new(Store::open_supporting(engine, options, settings.supported_version)?))
}

/// Returns the store to use: a received one if the log was already reset to it, and the current one otherwise.
fn choose(storage: &Storage, log: Option<&Log>) -> Result<Arc<dyn Engine>, StartError> {
    // Without a log, nothing tells which store is obsolete.
    let Some(log) = log else { return Ok(storage.engine.clone()) };
    // Older received stores may remain if they were in use when the process ended.
    while let Some(received) = storage.received.find()? {
        let log_id = stentor_state::identity(&*received)?.and_then(|identity| identity.log_id);
        if log_id == Some(log.id()) && applied_position(&*received)? == Some(log.start()) {
            storage.received.adopt()?;
            return Ok(received);
        }
        drop(received);
        storage.received.reject();
    }
    Ok(storage.engine.clone())
}

/// Checks that the store and the log are either new, or intact and those of this member. Changes neither of them.
///
/// A first start records the identity in the store, creates the log, and then records the id of the log in the store.
/// It may end after each of these steps. Any other combination means that something was lost or replaced, and with it
/// the votes of this member and the entries that it has acknowledged.
///
/// # Errors
/// Returns [`StartError::Damaged`], or an error of the store.
pub fn diagnose(store: &Store, log: Option<&Log>, settings: &Settings) -> Result<(), StartError> {
    let identity = store.identity()?;
    let view = store.view();
    let applied = view.applied();
    let is_unused = |log: &Log| (log.start(), log.last(), log.hard_state().term) == (applied, applied, 0);
    let damage = match (identity.map(|identity| identity.log_id), log) {
        (None | Some(None), None) => None,
        (None, Some(_)) if applied == LogPosition::default() => Some(Damage::StoreMissing),
        (Some(None), Some(log)) if is_unused(log) => None,
        (None | Some(None), Some(_)) => Some(Damage::LogOfAnother),
        (Some(Some(_)), None) => Some(Damage::LogMissing),
        (Some(Some(id)), Some(log)) if id != log.id() => Some(Damage::LogOfAnother),
        (Some(Some(_)), Some(log)) if log.term(applied.index) != Ok(applied.term) => {
            Some(Damage::Apart { applied, start: log.start(), last: log.last() })
        }
        (Some(Some(_)), Some(_)) => identity.and_then(|identity| of_another(view.members(), &identity, settings)),
    };
    damage.map_or(Ok(()), |damage| Err(damage.into()))
}

/// Checks whether the flags describe another member than the owner of the data.
fn of_another(members: &Members, identity: &Identity, settings: &Settings) -> Option<Damage> {
    let owner = members.get(identity.member_id).filter(|owner| owner.name != settings.name)?;
    let own = members.iter().find(|member| cluster::is_described(settings, member))?;
    (!settings.force_new_cluster).then_some(Damage::OfAnotherMember { owner: owner.id, own: own.id })
}
