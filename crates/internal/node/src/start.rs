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
//!    - `publish` begins the lineage of a new cluster, and announces this member and how far its log reaches.
//!    - On a journal, instead of `publish`: `membership` keeps the list of members, `messages` talks to the others,
//!      `snapshot-writer` writes snapshots and trims the journal, and `snapshot-loader` replaces a cache that is behind.
//!    - Tasks that the server adds with [`Tasks::push`].
//!
//! `compaction`, `archive` and `checkpoints` block for long, so each has a thread of its own ([`Workers`]). The others
//! are tasks of the serving runtime. So are the log's writes and the applier, although they block on the disk: see
//! docs/design/decisions/0006.
//!
//! Other tasks end with the object that they serve: a write or read of the log (`driver/disk.rs`),
//! a link to another member (`link.rs`), a store that is being
//! sent to one (`send_store.rs`), a stream of messages from one (`raft/service/`), and a write that
//! holds a turn (`writes.rs`).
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
//! The applier notifies its subscribers (`effects.rs`) after the store has released its locks. No lock is held
//! while a caller waits for the store, except for the first two, which only their own operations take.

use std::sync::{Arc, OnceLock};

use futures::FutureExt;
use stentor_raft::{RaftStatus, Role};
use stentor_state::Store;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::admission::Backpressure;
use crate::apply::flush;
use crate::auth::{Accounts, Passwords, Tokens};
use crate::backend::Handle;
use crate::cluster::{self, Joined};
use crate::environment::{Environment, Worker, Workers};
use crate::error::{Damage, Halt};
use crate::history::{Compactor, History};
use crate::integrity::{Checker, FaultDetector, Integrity, Mark, scrub};
use crate::leadership::Leadership;
use crate::leases::{Leases, Lessor};
use crate::local::{Clock, LocalState, Progress, WriteHealth};
use crate::maintenance::Maintenance;
use crate::membership::Membership;
use crate::metrics::Metrics;
use crate::node::{Node, PutBytes};
use crate::open::{Opened, StartError, open};
use crate::reads::Reads;
use crate::replication::journal::Attached;
use crate::replication::raft::MeasuredDisk;
use crate::replication::{self, Parts, Replication, Task};
use crate::settings::Settings;
use crate::storage::{Received, Storage};
use crate::writes::Writes;

/// The background tasks of a [`Node`]. They end when the token that it was started with is cancelled.
pub struct Tasks {
    store: Arc<Store>,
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
    ) -> Result<(Arc<Node>, Tasks), StartError> {
        let log = Arc::new(MeasuredDisk {
            disk: storage.log.clone(),
            metrics: metrics.clone(),
        });
        let (store, log, identity) = open(
            &Storage {
                log,
                ..storage.clone()
            },
            settings,
            joined,
            &environment,
        )?;
        let Storage {
            received, archive, ..
        } = storage;
        let opened = Opened {
            store,
            identity,
            received,
            archive,
        };
        let join: Join = Box::new(|parts| replication::raft::join(parts, log));
        Node::assemble(opened, settings, environment, metrics, stop, join)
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
    ) -> Result<(Arc<Node>, Tasks), StartError> {
        let Attached { opened, origin } = attached;
        let join: Join = Box::new(|parts| Ok(replication::journal::join(parts, origin)));
        Node::assemble(opened, settings, environment, metrics, stop, join)
    }

    fn assemble(
        Opened {
            store,
            identity,
            received,
            archive,
        }: Opened,
        settings: &Settings,
        environment: Environment,
        metrics: Metrics,
        stop: &CancellationToken,
        join: Join,
    ) -> Result<(Arc<Node>, Tasks), StartError> {
        let clock = Arc::new(Clock::new(environment.wall_unix_ms.clone()));
        let cluster_time = clock.clone();
        let environment = Environment {
            wall_unix_ms: Arc::new(move || cluster_time.unix_ms()),
            ..environment
        };
        let detector = FaultDetector::new(identity.member_id, settings.election_ticks());
        let applied = Mark {
            index: store.view().applied().index,
            checksum: store.view().checksum(),
        };
        let integrity = Arc::new(Integrity::new(detector, applied, &metrics.corruption));
        let reporting = integrity.clone();
        store.on_damage(move |error| reporting.report(Damage::Store(error.clone())));
        metrics.corruption.last_repair.set(
            identity
                .repair
                .map_or(0, |repair| repair.time_unix_ms / 1000) as i64,
        );
        let lessor = Arc::new(Lessor::new(metrics.clone()));
        let tokens = Arc::new(Tokens::new(&settings.tokens)?);
        let [compacted, accounts_changed] = [Compactor::signal(), Accounts::signal()].map(Arc::new);
        let (status_sender, raft_status) = watch::channel(RaftStatus {
            term: 0,
            leader: None,
            role: Role::Follower,
        });
        let local = Arc::new(LocalState {
            store,
            identity,
            settings: settings.clone(),
            environment,
            metrics,
            clock,
            raft_status,
            progress: Box::new(Progress::new(applied.index)),
            health: WriteHealth::default(),
            lineage_status: watch::Sender::default(),
            removed: CancellationToken::new(),
            source: OnceLock::new(),
            is_hung: watch::Sender::default(),
            is_cluster_stalled: watch::Sender::default(),
            lacks_source: watch::Sender::default(),
            backpressure: Backpressure::new(settings.max_backpressure_wait),
        });
        let LocalState {
            store,
            environment,
            metrics,
            ..
        } = &*local;
        let parts = Parts {
            local: local.clone(),
            integrity: integrity.clone(),
            raft_status: status_sender,
            received: received.clone(),
            subscribers: vec![
                lessor.clone(),
                tokens.clone(),
                compacted.clone(),
                accounts_changed.clone(),
                Arc::new(cluster::AccessNotice),
                Arc::new(cluster::VersionNotice(store.version().into())),
            ],
            blocking_monitor: environment.workers.blocking_monitor()?,
            stop: stop.clone(),
        };
        let Replication {
            handle,
            driver,
            applier,
            tasks,
        } = join(parts)?;
        let raft_status = *local.raft_status.borrow();
        if raft_status.role == Role::Leader {
            // A single member has applied everything that was committed.
            lessor.promote(raft_status.term, || store.view(), settings.election_timeout);
        }
        let put_bytes = Arc::new(PutBytes(metrics.clone()));
        store.observe(&put_bytes);
        metrics.server.set_id(identity.member_id);
        let passwords = Passwords::new(settings.bcrypt_cost, environment, metrics.logins.clone());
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
        let node = Arc::new(Node {
            leases: Arc::new(Leases::new(local.clone(), writes.clone(), lessor, &handle)),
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
            compactor: Arc::new(Compactor::new(local.clone(), writes.clone(), compacted)),
            history: Arc::new(
                History::new(local.clone(), reads.clone(), archive).map_err(StartError::Archive)?,
            ),
            maintenance,
            checker,
            local: local.clone(),
            integrity,
            reads,
            writes,
            leadership,
            replication: handle,
            _put_bytes: put_bytes,
        });
        let running = Tasks {
            store: store.clone(),
            // The applier is a task although it blocks on the disk: docs/design/decisions/0006 explains why.
            driver: Workers::Tasks.spawn("log", driver)?,
            applier: Workers::Tasks.spawn("apply", applier.run(stop.clone()))?,
            others: node.spawn_others(tasks(node.clone()), received, stop)?,
        };
        Ok((node, running))
    }

    /// Starts all background tasks but the driver and the applier. They run until `stop`.
    fn spawn_others(
        self: &Arc<Node>,
        backend_tasks: Vec<Task>,
        received: Arc<dyn Received>,
        stop: &CancellationToken,
    ) -> std::io::Result<Vec<Worker>> {
        let Node {
            local,
            compactor,
            leadership,
            replication: Handle {
                proposer, backend, ..
            },
            ..
        } = &**self;
        let lessor = &self.leases.lessor;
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
                compactor.clone().lift_space_alarm(lessor.clone()).boxed(),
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
        if local.settings.lease_checkpoints {
            tasks.push((
                "lease-checkpoints",
                lessor.clone().run_checkpoints(proposer.clone()).boxed(),
            ));
        }
        let workers = local.environment.workers;
        let mut running = vec![
            workers.spawn("compaction", compactor.clone().run(stop.clone()))?,
            workers.spawn(
                "checkpoints",
                flush::run(local.clone(), backend.clone(), received, stop.clone()),
            )?,
            // Like `scrub`, this task must not be dropped.
            Workers::Tasks.spawn(
                "shrink",
                compactor
                    .clone()
                    .shrink_files(backend.clone(), self.reads.clone(), stop.clone()),
            )?,
        ];
        for (name, task) in tasks {
            running.push(Workers::Tasks.spawn(name, until_stopped(task, stop.clone()))?);
        }
        if !local.settings.is_in_memory {
            // This task must not be dropped, or a step on another thread would keep the engine open after the stop.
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
