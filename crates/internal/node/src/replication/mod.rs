//! The path of a write: proposed, stored by a majority or by a database, applied in order, and answered.
//!
//! One of two drivers takes the proposals and the reads, and feeds the applier. The rest of the member uses a [`Handle`],
//! and doesn't know which one that is.
//!
//! - `driver.rs`: Raft's driver, which owns the replica and its log. It combines proposals into groups, and writes each
//!   group with one sync.
//! - `journal/`: the driver of a journal.
//! - `backend.rs`: what else both offer.
//! - `applier.rs`: the task that applies committed entries to the store and answers the proposers.
//! - `progress.rs`: how far both have come.
//! - `checksums.rs`: the running checksum after each of the last applied entries.
//! - `reads.rs`: linearizable reads, which wait for both.
//! - `incoming.rs`: receives a whole store.
//! - `catching_up.rs`: keeps log entries for members that were sent a snapshot.
//!
//! Writes don't wait for a timer: a single write is stored immediately, and under load a group contains everything that
//! arrived during the last sync. While the driver waits for the disk, the applier processes the previous group.

mod applier;
mod backend;
mod catching_up;
mod checksums;
mod driver;
pub(crate) mod incoming;
pub(crate) mod journal;
mod measured;
mod progress;
mod reads;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use stentor_proto::storagepb::Identity;
use stentor_raft::log::{Durability, Log, LogPosition};
use stentor_raft::{Change, Membership, Options, RaftStatus, Replica, ReplicaError};
use stentor_state::Store;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::applier::Applier;
use self::applier::Work;
pub(crate) use self::backend::{Backend, HashReport, Standing};
use self::catching_up::CatchingUp;
pub(crate) use self::checksums::{Checksums, Mark};
pub(crate) use self::measured::MeasuredDisk;
pub(crate) use self::progress::Progress;
pub(crate) use self::reads::Barrier;
use self::reads::Reads;
use crate::blocking::BlockingMonitor;
use crate::clock::Clock;
use crate::cluster;
use crate::effects::Subscriber;
use crate::environment::Environment;
use crate::integrity::Integrity;
use crate::metrics::Metrics;
use crate::node::Node;
use crate::peers::{self, Peers};
use crate::proposals::{Halt, Limits, MAX_PENDING, Pending, Proposal, Proposer, WriteHealth};
use crate::settings::Settings;
use crate::storage::Received;

/// Maximum number of queued messages from other members. Beyond it, the senders wait.
const MAX_EVENTS: usize = 4_096;

/// Dependencies of replication.
pub(crate) struct Parts<'a> {
    pub(crate) store: Arc<Store>,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) identity: Identity,
    pub(crate) settings: &'a Settings,
    pub(crate) environment: &'a Environment,
    pub(crate) clock: Arc<Clock>,
    /// Notified of the effects of applied entries, in this order.
    pub(crate) subscribers: Vec<Arc<dyn Subscriber>>,
    pub(crate) blocking_monitor: BlockingMonitor,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) metrics: Metrics,
}

/// Replication, ready to run.
pub(crate) struct Replication {
    pub(crate) handle: Handle,
    pub(crate) driver: Driver,
    pub(crate) applier: Applier,
}

/// Interface for the other parts of the member.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) proposer: Proposer,
    pub(crate) barrier: Barrier,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) raft_status: watch::Receiver<RaftStatus>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) checksums: Arc<Checksums>,
    pub(crate) health: Arc<WriteHealth>,
    pub(crate) standing: watch::Receiver<Standing>,
    /// True if this member was removed from its cluster.
    pub(crate) removed: watch::Receiver<bool>,
}

/// A driver that doesn't run yet.
pub(crate) enum Driver {
    Raft(Box<driver::Driver>),
    Journal(Box<journal::Driver>),
}

/// A background task with its name.
pub(crate) type Task = (&'static str, BoxFuture<'static, ()>);

impl Driver {
    /// Returns the links to the other members, which only Raft has.
    pub(crate) fn peers(&self) -> Option<Arc<Peers>> {
        match self {
            Driver::Raft(driver) => Some(driver.peers.clone()),
            Driver::Journal(_) => None,
        }
    }

    /// Returns the task of the driver, and those that only its backend needs. All run until `stop`.
    pub(crate) fn tasks(self, node: &Arc<Node>, stop: &CancellationToken) -> (BoxFuture<'static, ()>, Vec<Task>) {
        match self {
            Driver::Raft(driver) => {
                let publish = node.membership.clone().publish(stop.clone());
                let mut others: Vec<Task> = vec![("publish", Box::pin(publish))];
                if driver.replica.lacks_store() {
                    let fetch = driver.peers.clone().fetch_store(node.clone());
                    others.push(("fetch", stop.clone().run_until_cancelled_owned(fetch).map(drop).boxed()));
                }
                (Box::pin(driver.run(stop.clone())), others)
            }
            Driver::Journal(driver) => driver.tasks(node, stop),
        }
    }
}

/// What a driver brings along.
struct Link {
    backend: Arc<dyn Backend>,
    status: RaftStatus,
    progress: Arc<Progress>,
    checksums: Arc<Checksums>,
    standing: watch::Receiver<Standing>,
    removed: watch::Receiver<bool>,
    /// Notified after the other subscribers.
    subscriber: Arc<dyn Subscriber>,
}

/// A driver's ends of the channels to the rest of the member.
struct Feed {
    proposals: mpsc::Receiver<Proposal>,
    reads: Reads,
    work: mpsc::UnboundedSender<Work>,
    /// Membership changes that were applied, each with the index of its entry.
    changes: mpsc::UnboundedReceiver<(u64, Change)>,
    raft_status: watch::Sender<RaftStatus>,
    pending: Arc<Pending>,
}

/// Returns the progress and the checksums of a store that has just been opened.
fn progress_of(store: &Store) -> (Arc<Progress>, Arc<Checksums>) {
    let view = store.view();
    let index = view.applied().index;
    (Arc::new(Progress::new(index)), Arc::new(Checksums::new(Mark { index, checksum: view.checksum() })))
}

/// Connects the proposer, the barrier and the applier to a driver.
fn connect(parts: &Parts<'_>, link: Link) -> (Handle, Feed, Applier) {
    let Link { backend, status, progress, checksums, standing, removed, subscriber } = link;
    let Parts { store, settings, metrics, .. } = parts;
    let limits = Limits {
        max_request_bytes: settings.max_request_bytes,
        time_limit: settings.time_limit(),
        slow: settings.warning_apply_duration,
    };
    let health = Arc::new(WriteHealth::default());
    let pending = Arc::new(Pending::new(parts.identity.member_id, (parts.environment.random)()));
    let (queue, proposals) = mpsc::channel(MAX_PENDING);
    let (work_queue, work) = mpsc::unbounded_channel();
    let (changed, changes) = mpsc::unbounded_channel();
    let (reads, barrier) = reads::channel(limits.time_limit, metrics.clone());
    let (status, raft_status) = watch::channel(status);
    let proposer =
        Proposer::new(queue, pending.clone(), store.clone(), &limits, health.clone(), parts.clock.clone(), metrics);
    let applier = Applier {
        work,
        changed,
        store: store.clone(),
        received: parts.received.clone(),
        subscribers: parts.subscribers.iter().cloned().chain([subscriber]).collect(),
        members_from: 0,
        keeps_work_whole: false,
        pending: pending.clone(),
        progress: progress.clone(),
        checksums: checksums.clone(),
        slow: limits.slow,
        blocking_monitor: parts.blocking_monitor.clone(),
        health: health.clone(),
        integrity: parts.integrity.clone(),
        metrics: metrics.clone(),
        backlog: VecDeque::new(),
        next_index: progress.applied() + 1,
        prepared: None,
    };
    let handle = Handle { proposer, barrier, backend, raft_status, progress, checksums, health, standing, removed };
    (handle, Feed { proposals, reads, work: work_queue, changes, raft_status: status, pending }, applier)
}

/// Prepares replication with Raft. A member that decides alone has applied its whole log and has a lineage when this
/// returns.
///
/// # Errors
/// Returns an error if the log doesn't match the state of the store, or if it can't be continued.
pub(crate) fn join(parts: Parts<'_>, log: Log) -> Result<Replication, Halt> {
    let (view, settings, environment) = (parts.store.view(), parts.settings, parts.environment);
    let options = options(&parts);
    let (event_queue, events) = mpsc::channel(MAX_EVENTS);
    let (removed_sender, removed) = watch::channel(view.members().is_removed(options.id));
    let held_in_log = peers::held_in_log(&log, options.applied.index).map_err(|e| Arc::new(ReplicaError::Read(e)))?;
    let (progress, checksums) = progress_of(&parts.store);
    let peers = Arc::new(Peers::new(peers::Parts {
        identity: parts.identity,
        store: parts.store.clone(),
        checksums: checksums.clone(),
        integrity: parts.integrity.clone(),
        events: event_queue,
        removed: removed_sender,
        held_in_log,
        heartbeat: settings.heartbeat_interval,
        time_limit: settings.time_limit(),
        environment: environment.clone(),
        metrics: parts.metrics.clone(),
    }));
    peers.set_members(view.members());
    // A member that leaves its cluster ignores what its log says about the others.
    let members_from = if view.fork().is_some() { log.last().index + 1 } else { 0 };
    let random = environment.random.clone();
    let replica = Replica::new(log, options, Box::new(move || random())).map_err(Arc::new)?;
    let link = Link {
        backend: peers.clone(),
        status: replica.status(),
        progress: progress.clone(),
        checksums,
        standing: peers.standing(),
        removed,
        subscriber: peers.clone(),
    };
    let (handle, Feed { proposals, reads, work, changes, raft_status, pending }, mut applier) = connect(&parts, link);
    applier.members_from = members_from;
    let mut driver = driver::Driver {
        last_at_start: replica.log().last(),
        replica,
        proposals,
        reads,
        changes,
        installed: 0,
        events,
        work,
        peers,
        arrived: None,
        raft_status,
        progress,
        pending,
        store: parts.store,
        heartbeat: settings.heartbeat_interval,
        catch_up_entries: settings.snapshot_catchup_entries,
        catch_up_bytes: settings.catch_up_bytes(),
        catching_up: CatchingUp::default(),
        purge_after: 0,
        checked_excess: 0,
        is_busy: false,
        retry: None,
        blocking_monitor: parts.blocking_monitor,
        declines_leadership: false,
        health: handle.health.clone(),
        integrity: parts.integrity,
        identity: parts.identity,
        environment: environment.clone(),
        broken: None,
        floors: BTreeMap::new(),
        metrics: parts.metrics,
    };
    driver.elect_alone(&mut applier)?;
    driver.begin_lineage_alone(&mut applier)?;
    Ok(Replication { handle, driver: Driver::Raft(Box::new(driver)), applier })
}

/// Returns the options of the replica, derived from the state of the store.
fn options(parts: &Parts<'_>) -> Options {
    let (view, settings) = (parts.store.view(), parts.settings);
    let applied = view.applied();
    // A joining member knows the others but doesn't take part before it has received its first snapshot.
    let takes_part = applied != LogPosition::default();
    let membership = if takes_part { cluster::membership(view.members()) } else { Membership::default() };
    Options {
        durability: if settings.unsafe_no_fsync { Durability::Buffered } else { Durability::Synced },
        // A new cluster has no earlier promises to keep.
        floor: if view.fork().is_some() { LogPosition::default() } else { cluster::floor(&parts.identity) },
        election_ticks: settings.election_ticks(),
        ..Options::new(parts.identity.member_id, applied, membership)
    }
}
