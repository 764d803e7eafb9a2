//! Starts a member: builds the handles of a [`Node`], and starts its background tasks.
//!
//! # Tasks
//!
//! [`Node::start`] starts the following tasks, and [`Tasks`] owns them. All of them stop when the token given to it
//! is cancelled. [`Tasks::ended`] waits for them in this order:
//!
//! 1. `log` (the driver) closes the proposal queue, writes the proposals that it had accepted to the log, and closes
//!    the links to the other members. On a journal, it leaves the cluster instead.
//! 2. `apply` (the applier) ends after the driver, once everything that was committed is applied. If it lacks disk
//!    space, it doesn't wait for that: the log has the rest.
//! 3. All others have nothing to finish. The engine is interrupted, so that none of them blocks for long:
//!    - `compaction` reclaims space, `auto-compaction` compacts history by itself, and `space-alarm` disarms the alarm
//!      once there is space again. `shrink` returns that space to the file system.
//!    - `archive` copies compacted history before its space is reclaimed, if it is kept.
//!    - `checkpoints` flushes the store and saves the key index.
//!    - `leases` revokes expired leases, and `lease-checkpoints` records how much time the others have left.
//!    - `leadership` reacts to leader changes, and `stalls` lets another member lead if this one can't apply writes.
//!    - `watchdog` ends the streams that require a leader if the driver or the applier hangs.
//!    - `checksums` and `corruption` compare the members, and `peer-metrics` measures them and keeps the cluster time.
//!    - `scrub` reads the store to find damage, and `fetch` asks the others for a store while this member lacks one.
//!    - `publish` begins the lineage of a new cluster, and announces this member and how far its log reaches. The member
//!      vouches from then on.
//!    - On a journal, instead of `publish`: `membership` keeps the list of members, `messages` talks to the others,
//!      `snapshot-writer` writes snapshots and trims the journal, and `snapshot-loader` replaces a local store that is behind.
//!    - Tasks that the server adds with [`Tasks::push`].
//!
//! `compaction`, `archive` and `checkpoints` block for long, so each has a thread of its own ([`Workers`]). The others
//! are tasks of the serving runtime. So are the log's writes and the applier, although they block on the disk: see
//! docs/design/decisions/0006.
//!
//! The links to the other members run inside the driver's task. Other tasks end with the object that they serve: a write
//! or read of the log (`driver/disk.rs`), a store that is being sent to another member (`send_store.rs`), and the permit
//! of a write that was abandoned (`proposal.rs`) or is being paced (`admission/applier.rs`).
//!
//! # Blocking and yielding
//!
//! All scheduler tricks are in `environment/blocking.rs`:
//!
//! - `BlockingMonitor::run` marks work that may wait for a disk. If it takes more than a few milliseconds, a separate
//!   thread wakes a worker of the runtime, since the blocked worker may be responsible for polling the network.
//! - `BlockingMonitor::hand_over_polling` wakes that worker at once, before a write to a disk that is known to be slow.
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
//! 3. `Peers::last_lookup`, while other members are asked; then `Peers::links`; then `Peers::snapshots` or the channel of
//!    a link.
//!
//! The applier notifies its listeners (`effects.rs`) after the store has released its locks. No lock is held
//! while a caller waits for the store, except for the first two, which only their own operations take.

use std::sync::Arc;

use futures::FutureExt;
use stentor_mvcc::history::ArchiveDisk;
use stentor_proto::storagepb::Identity;
use stentor_raft::{RaftStatus, Role};
use stentor_state::StateStore;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::apply::flush;
use crate::auth::{Accounts, Passwords, Tokens};
use crate::bootstrap::{AccessNotice, Joined};
use crate::effects::{EffectListener, Signal};
use crate::environment::{Environment, Worker, Workers};
use crate::error::{Damage, Halt, StartError};
use crate::freeze::FreezeNotice;
use crate::history::{Compactor, History};
use crate::integrity::{Checker, ChecksumMark, FaultDetector, Integrity, scrub};
use crate::leadership::Leadership;
use crate::leases::{Leases, Lessor};
use crate::local_state::LocalState;
use crate::log_backend::Handle;
use crate::maintenance::Maintenance;
use crate::membership::{Membership, VersionNotice};
use crate::metrics::NodeMetrics;
use crate::node::{Node, PutBytes};
use crate::reads::Reads;
use crate::replication::journal::Attached;
use crate::replication::raft::MeasuredDisk;
use crate::replication::{self, DriverDependencies, NamedTask, Replication};
use crate::settings::NodeSettings;
use crate::storage::{OpenedStorage, Received, Storage, open};
use crate::writes::Writes;

/// The background tasks of a [`Node`]. They end when the token that it was started with is cancelled.
pub struct Tasks {
    store: Arc<StateStore>,
    /// Writes all accepted proposals to the log, then ends.
    driver: Worker,
    /// Applies all entries that the driver has committed, then ends.
    applier: Worker,
    others: Vec<Worker>,
}

impl Tasks {
    /// Adds a task that [`Tasks::ended`] waits for.
    pub fn push(&mut self, worker: Worker) {
        self.others.push(worker);
    }

    /// Waits until a task has panicked. The member must be stopped then. Cancel safe.
    pub async fn panicked(&self) {
        let workers = [&self.driver, &self.applier]
            .into_iter()
            .chain(&self.others);
        let panics: Vec<_> = workers
            .map(|worker| worker.panicked.cancelled().boxed())
            .collect();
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

/// Creates the driver of Raft or of a journal.
type Join = Box<dyn FnOnce(DriverDependencies) -> Result<Replication, Halt>>;

/// The listeners that the applier shares with the handles of a [`Node`]. They are created first, since the applier
/// must exist before any handle.
struct SharedSubscribers {
    lessor: Arc<Lessor>,
    tokens: Arc<Tokens>,
    compacted: Arc<Signal>,
    accounts_changed: Arc<Signal>,
}

impl SharedSubscribers {
    fn new(local: &LocalState) -> Result<SharedSubscribers, StartError> {
        Ok(SharedSubscribers {
            lessor: Arc::new(Lessor::new(local.metrics.clone())),
            tokens: Arc::new(Tokens::new(&local.settings.tokens)?),
            compacted: Arc::new(Compactor::signal()),
            accounts_changed: Arc::new(Accounts::signal()),
        })
    }

    /// Returns these listeners and the ones that only write log lines, in the order in which they are notified.
    fn with_notices(&self, store: &StateStore) -> Vec<Arc<dyn EffectListener>> {
        vec![
            self.lessor.clone(),
            self.tokens.clone(),
            Arc::new(FreezeNotice::new(store)),
            self.compacted.clone(),
            self.accounts_changed.clone(),
            Arc::new(AccessNotice),
            Arc::new(VersionNotice(store.version().into())),
        ]
    }
}

impl Node {
    /// Opens the store and the log, and starts the background tasks, which run until `stop`. A member that is a cluster
    /// of its own has applied its whole log when this returns.
    ///
    /// # Errors
    /// Returns [`StartError::Damaged`] if the store or the log is damaged or missing, or if they don't belong together.
    /// Returns another [`StartError`] if they can't be opened, or if a thread can't be started.
    pub fn start(
        mut storage: Storage,
        settings: &NodeSettings,
        environment: Environment,
        metrics: NodeMetrics,
        joined: Option<&Joined>,
        stop: &CancellationToken,
    ) -> Result<(Arc<Node>, Tasks), StartError> {
        storage.log = Arc::new(MeasuredDisk {
            disk: storage.log,
            metrics: metrics.clone(),
        });
        let (opened, log) = open(&storage, settings, joined, &environment)?;

        let join: Join = Box::new(|dependencies| replication::raft::join(dependencies, log));
        Node::assemble(opened, settings, environment, metrics, stop, join)
    }

    /// Starts a member on a journal. It catches up in the background, and runs until `stop`.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the archive or the keys for tokens can't be used, or if a thread can't be started.
    pub fn start_on_journal(
        attached: Attached,
        settings: &NodeSettings,
        environment: Environment,
        metrics: NodeMetrics,
        stop: &CancellationToken,
    ) -> Result<(Arc<Node>, Tasks), StartError> {
        let Attached { opened, origin } = attached;
        let join: Join =
            Box::new(|dependencies| Ok(replication::journal::join(dependencies, origin)));
        Node::assemble(opened, settings, environment, metrics, stop, join)
    }

    /// Connects the opened data to its log, builds the handles, and starts the tasks.
    fn assemble(
        opened: OpenedStorage,
        settings: &NodeSettings,
        environment: Environment,
        metrics: NodeMetrics,
        stop: &CancellationToken,
        join: Join,
    ) -> Result<(Arc<Node>, Tasks), StartError> {
        let integrity = monitor_integrity(&opened.store, &opened.identity, settings, &metrics);
        let (status_sender, raft_status) = watch::channel(RaftStatus {
            term: 0,
            leader: None,
            role: Role::Follower,
        });
        let local = Arc::new(LocalState::new(
            opened.store,
            opened.identity,
            opened.vouching,
            settings.clone(),
            environment,
            metrics,
            raft_status,
        ));
        let listeners = SharedSubscribers::new(&local)?;

        let dependencies = DriverDependencies {
            local: local.clone(),
            integrity: integrity.clone(),
            raft_status: status_sender,
            received: opened.received.clone(),
            listeners: listeners.with_notices(&local.store),
            blocking_monitor: local.environment.workers.blocking_monitor()?,
            stop: stop.clone(),
        };
        let Replication {
            handle,
            driver,
            applier,
            tasks,
        } = join(dependencies)?;

        let raft_status = *local.raft_status.borrow();
        if raft_status.role == Role::Leader {
            // A single member has applied everything that was committed.
            listeners
                .lessor
                .promote(raft_status.term, || local.view(), settings.election_timeout);
        }

        let node = Node::with_handles(local, integrity, handle, listeners, opened.archive)?;

        let running = Tasks {
            store: node.store().clone(),
            // The applier is a task although it blocks on the disk: docs/design/decisions/0006 explains why.
            driver: Workers::Tasks.spawn("log", driver)?,
            applier: Workers::Tasks.spawn("apply", applier.run(stop.clone()))?,
            others: node.spawn_others(tasks(node.clone()), opened.received, stop)?,
        };
        Ok((node, running))
    }

    /// Builds each handle after the handles that it uses.
    fn with_handles(
        local: Arc<LocalState>,
        integrity: Arc<Integrity>,
        handle: Handle,
        listeners: SharedSubscribers,
        archive: Arc<dyn ArchiveDisk>,
    ) -> Result<Arc<Node>, StartError> {
        let put_bytes = Arc::new(PutBytes(local.metrics.clone()));
        local.store.observe(&put_bytes);
        local.metrics.server.set_id(local.id());

        let reads = Arc::new(Reads::new(
            local.clone(),
            integrity.clone(),
            handle.barrier.clone(),
        ));
        let writes = Arc::new(Writes::new(
            local.clone(),
            reads.clone(),
            handle.proposer.clone(),
        ));

        let maintenance = Arc::new(Maintenance::new(local.clone()));
        let checker = Arc::new(Checker {
            local: local.clone(),
            integrity: integrity.clone(),
            maintenance: maintenance.clone(),
            replication: handle.clone(),
        });
        let leadership = Arc::new(Leadership::new(local.clone(), checker.clone(), &handle));

        let leases = Leases::new(local.clone(), writes.clone(), listeners.lessor, &handle);
        let accounts = Accounts {
            local: local.clone(),
            reads: reads.clone(),
            writes: writes.clone(),
            passwords: Passwords::new(
                local.settings.bcrypt_cost,
                &local.environment,
                local.metrics.logins.clone(),
            ),
            tokens: listeners.tokens,
            changed: listeners.accounts_changed,
        };
        let membership = Membership::new(
            local.clone(),
            reads.clone(),
            writes.clone(),
            leadership.clone(),
            &handle,
        );
        let compactor = Compactor::new(local.clone(), writes.clone(), listeners.compacted);
        let history =
            History::new(local.clone(), reads.clone(), archive).map_err(StartError::Archive)?;

        Ok(Arc::new(Node {
            local,
            integrity,
            reads,
            writes,
            leases: Arc::new(leases),
            accounts: Arc::new(accounts),
            leadership,
            membership: Arc::new(membership),
            compactor: Arc::new(compactor),
            history: Arc::new(history),
            maintenance,
            checker,
            replication: handle,
            _put_bytes: put_bytes,
        }))
    }

    /// Starts all background tasks but the driver and the applier. They run until `stop`.
    fn spawn_others(
        &self,
        backend_tasks: Vec<NamedTask>,
        received: Arc<dyn Received>,
        stop: &CancellationToken,
    ) -> std::io::Result<Vec<Worker>> {
        let local = &self.local;
        let compactor = &self.compactor;
        let backend = &self.replication.backend;
        let workers = local.environment.workers;

        let reclaiming = compactor.clone().run(stop.clone());
        let flushing = flush::run(local.clone(), backend.clone(), received, stop.clone());
        let shrinking =
            compactor
                .clone()
                .shrink_files(backend.clone(), self.reads.clone(), stop.clone());
        let mut running = vec![
            workers.spawn("compaction", reclaiming)?,
            workers.spawn("checkpoints", flushing)?,
            // Like `scrub` below, this task handles `stop` itself, so that it waits for its blocking call.
            Workers::Tasks.spawn("shrink", shrinking)?,
        ];

        for (name, task) in self.droppable_tasks(backend_tasks) {
            running.push(Workers::Tasks.spawn(name, until_stopped(task, stop.clone()))?);
        }

        if !local.settings.is_in_memory {
            // This task handles `stop` itself. If it were dropped, its blocking call could keep the engine
            // open after the stop.
            running.push(Workers::Tasks.spawn("scrub", scrub::run(local.clone(), stop.clone()))?);
        }

        if local.settings.history_retention.is_some() {
            let archiving = self
                .history
                .clone()
                .run_archiver(compactor.compacted.clone());
            running.push(workers.spawn("archive", until_stopped(archiving, stop.clone()))?);
        }
        Ok(running)
    }

    /// Returns the tasks of the serving runtime that have nothing to finish, and are dropped when the member stops.
    fn droppable_tasks(&self, backend_tasks: Vec<NamedTask>) -> Vec<NamedTask> {
        let compactor = &self.compactor;
        let leadership = &self.leadership;
        let lessor = &self.leases.lessor;
        let proposer = &self.replication.proposer;

        let mut tasks = vec![
            ("auto-compaction", compactor.clone().run_automatic().boxed()),
            ("leases", lessor.clone().run(proposer.clone()).boxed()),
            (
                "corruption",
                self.checker.clone().run_periodic_checks().boxed(),
            ),
            (
                "checksums",
                self.checker.clone().run_checksum_polls().boxed(),
            ),
            (
                "space-alarm",
                compactor
                    .clone()
                    .lift_space_alarm(lessor.clone(), self.accounts.permission_changes())
                    .boxed(),
            ),
            (
                "leadership",
                leadership.clone().watch_changes(lessor.clone()).boxed(),
            ),
            ("stalls", leadership.clone().watch_stalls().boxed()),
            ("watchdog", leadership.clone().run_watchdog().boxed()),
            (
                "peer-metrics",
                self.membership.clone().measure_others().boxed(),
            ),
        ];
        tasks.extend(backend_tasks);

        if self.local.settings.lease_checkpoints {
            let checkpointing = lessor.clone().run_checkpoints(proposer.clone());
            tasks.push(("lease-checkpoints", checkpointing.boxed()));
        }
        tasks
    }
}

/// Creates the [`Integrity`] of a member, and makes the store report damage to it.
fn monitor_integrity(
    store: &StateStore,
    identity: &Identity,
    settings: &NodeSettings,
    metrics: &NodeMetrics,
) -> Arc<Integrity> {
    let detector = FaultDetector::new(identity.member_id, settings.election_ticks());
    let applied = ChecksumMark {
        index: store.view().applied().index,
        checksum: store.view().checksum(),
    };
    let integrity = Arc::new(Integrity::new(detector, applied, &metrics.corruption));

    let reporting = integrity.clone();
    store.on_damage(move |error| reporting.report(Damage::Store(error.clone())));

    let repaired_unix_seconds = identity
        .repair
        .map_or(0, |repair| repair.time_unix_ms / 1000);
    metrics
        .corruption
        .last_repair
        .set(repaired_unix_seconds as i64);

    integrity
}

/// Runs a task until `stop`. Unlike `run_until_cancelled`, this never polls the task afterwards, so the task can't
/// mistake the end of the driver for a failure.
async fn until_stopped(task: impl Future<Output = ()>, stop: CancellationToken) {
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = task => {}
    }
}
