//! The path of a write: proposed, stored by a majority, applied in order, and answered.
//!
//! - `driver.rs`: the task that owns the replica and its log. It combines proposals into groups, and writes each group
//!   with one sync.
//! - `applier.rs`: the task that applies committed entries to the store and answers the proposers.
//! - `progress.rs`: how far both have come.
//! - `checksums.rs`: the running checksum after each of the last applied entries.
//! - `reads.rs`: linearizable reads, which wait for both.
//! - `catching_up.rs`: keeps log entries for members that were sent a snapshot.
//!
//! Writes don't wait for a timer: a single write is stored immediately, and under load a group contains everything that
//! arrived during the last sync. While the driver waits for the disk, the applier processes the previous group.

mod applier;
mod catching_up;
mod checksums;
mod driver;
mod measured;
mod progress;
mod reads;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use stentor_proto::storagepb::Identity;
use stentor_raft::log::{Durability, Log, LogPosition};
use stentor_raft::{Membership, Options, RaftStatus, Replica, ReplicaError};
use stentor_state::Store;
use tokio::sync::{mpsc, watch};

pub(crate) use self::applier::Applier;
use self::catching_up::CatchingUp;
pub(crate) use self::checksums::{Checksums, Mark};
pub(crate) use self::driver::Driver;
pub(crate) use self::measured::MeasuredDisk;
pub(crate) use self::progress::Progress;
pub(crate) use self::reads::Barrier;
use crate::blocking::BlockingMonitor;
use crate::clock::Clock;
use crate::cluster;
use crate::effects::Subscriber;
use crate::environment::Environment;
use crate::integrity::Integrity;
use crate::metrics::Metrics;
use crate::peers::{self, Doubt, Doubts, Event, Peers};
use crate::proposals::{Halt, Limits, MAX_PENDING, Pending, Proposer, WriteHealth};
use crate::storage::Received;

/// Maximum number of queued messages from other members. Beyond it, the senders wait.
const MAX_EVENTS: usize = 4_096;

/// Dependencies of replication.
pub(crate) struct Parts {
    pub(crate) store: Arc<Store>,
    pub(crate) log: Log,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) identity: Identity,
    pub(crate) limits: Limits,
    pub(crate) clock: Arc<Clock>,
    /// Determines whether acknowledged writes survive a crash of the machine.
    pub(crate) durability: Durability,
    pub(crate) heartbeat: Duration,
    pub(crate) election_timeout: Duration,
    /// Number of log entries that are kept for lagging members, although the store has them on disk.
    pub(crate) catch_up_entries: u64,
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
    pub(crate) raft_status: watch::Receiver<RaftStatus>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) health: Arc<WriteHealth>,
    /// True if this member was removed from its cluster.
    pub(crate) removed: watch::Receiver<bool>,
    /// Changes when a message suggests that this member has lost data.
    pub(crate) doubts: watch::Receiver<Doubt>,
}

/// Connects the driver, the applier and the barrier. A member that decides alone has applied its whole log and has a
/// lineage when this returns.
///
/// # Errors
/// Returns an error if the log doesn't match the state of the store, or if it can't be continued.
pub(crate) fn join(parts: Parts, environment: &Environment) -> Result<Replication, Halt> {
    let view = parts.store.view();
    let options = options(&parts);
    let (applied, member_id) = (options.applied, options.id);
    let (event_queue, events) = mpsc::channel(MAX_EVENTS);
    let (removed_sender, removed) = watch::channel(view.members().is_removed(member_id));
    let held_in_log = peers::held_in_log(&parts.log, applied.index).map_err(|e| Arc::new(ReplicaError::Read(e)))?;
    let doubts = Doubts::default();
    let checksums = Arc::new(Checksums::new(Mark { index: applied.index, checksum: view.checksum() }));
    let peers = Arc::new(Peers::new(peers::Parts {
        identity: parts.identity,
        store: parts.store.clone(),
        checksums: checksums.clone(),
        integrity: parts.integrity.clone(),
        events: event_queue.clone(),
        removed: removed_sender,
        held_in_log,
        heartbeat: parts.heartbeat,
        environment: environment.clone(),
        metrics: parts.metrics.clone(),
    }));
    peers.set_members(view.members());
    let mut subscribers = parts.subscribers;
    subscribers.push(peers.clone());
    let health = Arc::new(WriteHealth::default());
    // A member that leaves its cluster ignores what its log says about the others.
    let members_from = if view.fork().is_some() { parts.log.last().index + 1 } else { 0 };
    let random = environment.random.clone();
    let replica = Replica::new(parts.log, options, Box::new(move || random())).map_err(Arc::new)?;
    let pending = Arc::new(Pending::new(member_id, (environment.random)()));
    let progress = Arc::new(Progress::new(applied.index));
    let (queue, proposals) = mpsc::channel(MAX_PENDING);
    let (work_queue, work) = mpsc::unbounded_channel();
    let (changed, changes) = mpsc::unbounded_channel();
    let (reads, barrier) = reads::channel(parts.limits.time_limit, parts.metrics.clone());
    let raft_status = watch::Sender::new(replica.status());
    let proposer = Proposer::new(
        queue,
        pending.clone(),
        parts.store.clone(),
        &parts.limits,
        health.clone(),
        parts.clock,
        &parts.metrics,
    );
    let mut applier = Applier {
        work,
        changed,
        store: parts.store.clone(),
        received: parts.received,
        subscribers,
        members_from,
        pending: pending.clone(),
        progress: progress.clone(),
        checksums,
        slow: parts.limits.slow,
        blocking_monitor: parts.blocking_monitor.clone(),
        health: health.clone(),
        integrity: parts.integrity.clone(),
        metrics: parts.metrics.clone(),
        backlog: VecDeque::new(),
        next_index: applied.index + 1,
        prepared: None,
    };
    let handle = Handle {
        proposer,
        barrier,
        raft_status: raft_status.subscribe(),
        progress: progress.clone(),
        events: event_queue,
        peers: peers.clone(),
        health: health.clone(),
        removed,
        doubts: doubts.subscribe(),
    };
    let mut driver = Driver {
        replica,
        proposals,
        reads,
        changes,
        installed: 0,
        events,
        work: work_queue,
        peers,
        arrived: None,
        raft_status,
        progress,
        pending,
        store: parts.store,
        heartbeat: parts.heartbeat,
        catch_up_entries: parts.catch_up_entries,
        catching_up: CatchingUp::default(),
        purge_after: 0,
        is_busy: false,
        retry: None,
        blocking_monitor: parts.blocking_monitor,
        declines_leadership: false,
        health,
        integrity: parts.integrity,
        doubts,
        floors: BTreeMap::new(),
        metrics: parts.metrics,
    };
    driver.elect_alone(&mut applier)?;
    driver.begin_lineage_alone(&mut applier, environment)?;
    Ok(Replication { handle, driver, applier })
}

/// Returns the options of the replica, derived from the state of the store.
fn options(parts: &Parts) -> Options {
    let view = parts.store.view();
    let applied = view.applied();
    // A joining member knows the others but doesn't take part before it has received its first snapshot.
    let takes_part = applied != LogPosition::default();
    let membership = if takes_part { cluster::membership(view.members()) } else { Membership::default() };
    let ticks = (parts.election_timeout.as_millis() / parts.heartbeat.as_millis().max(1)).max(2);
    Options {
        durability: parts.durability,
        // A new cluster has no earlier promises to keep.
        floor: if view.fork().is_some() { LogPosition::default() } else { cluster::floor(&parts.identity) },
        election_ticks: usize::try_from(ticks).unwrap_or(usize::MAX),
        ..Options::new(parts.identity.member_id, applied, membership)
    }
}
