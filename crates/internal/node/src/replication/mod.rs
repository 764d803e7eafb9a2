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
//!
//! # The order of a commit
//!
//! 1. The entry becomes durable, in the logs of a majority or in the database. The store isn't synced, so after a crash
//!    nothing else keeps an acknowledged write.
//! 2. The store writes the changes and the entry's position in one batch. With two, a crash in between would apply the
//!    entry twice or never.
//! 3. The store publishes the new state, and subscribers learn of its effects.
//! 4. The proposer is answered. Any earlier, and the client's next read could miss the write: the only member of a
//!    cluster reads without a barrier.
//! 5. The log deletes the entry, but only once the store would still have it after a crash.
//!
//! "The thesis" in these modules is Diego Ongaro's *Consensus: Bridging Theory and Practice* (2014).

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

use std::collections::VecDeque;
use std::sync::Arc;

use futures::future::BoxFuture;
use stentor_raft::{Change, RaftStatus, Role};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::applier::Applier;
use self::applier::Work;
pub(crate) use self::backend::{Backend, Standing};
pub(crate) use self::checksums::{Checksums, Mark};
pub(crate) use self::driver::join;
pub(crate) use self::measured::MeasuredDisk;
pub(crate) use self::progress::Progress;
pub(crate) use self::reads::Barrier;
use self::reads::Reads;
use crate::blocking::BlockingMonitor;
use crate::effects::Subscriber;
use crate::node::{Local, Node};
use crate::peers::Peers;
use crate::proposals::{Halt, MAX_PENDING, Part, Pending, Proposal, Proposer};
use crate::storage::Received;

/// Dependencies of replication.
pub(crate) struct Parts {
    pub(crate) local: Arc<Local>,
    /// The sender of [`Local::raft_status`].
    pub(crate) raft_status: watch::Sender<RaftStatus>,
    pub(crate) received: Arc<dyn Received>,
    /// Notified of the effects of applied entries, in this order.
    pub(crate) subscribers: Vec<Arc<dyn Subscriber>>,
    pub(crate) blocking_monitor: BlockingMonitor,
    pub(crate) stop: CancellationToken,
}

/// Replication, ready to run.
pub(crate) struct Replication {
    pub(crate) handle: Handle,
    /// The links to the other members, which only Raft has.
    pub(crate) peers: Option<Arc<Peers>>,
    pub(crate) driver: BoxFuture<'static, ()>,
    pub(crate) applier: Applier,
    /// Returns the tasks that only this backend needs.
    pub(crate) tasks: Box<dyn FnOnce(Arc<Node>) -> Vec<Task>>,
}

/// Interface for the other parts of the member.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) proposer: Proposer,
    pub(crate) barrier: Barrier,
    pub(crate) backend: Arc<dyn Backend>,
}

/// A background task with its name. It has nothing to finish, and is dropped when the member stops.
pub(crate) type Task = (&'static str, BoxFuture<'static, ()>);

/// A driver's ends of the channels to the rest of the member.
struct Feed {
    local: Arc<Local>,
    proposals: mpsc::Receiver<Proposal>,
    reads: Reads,
    work: mpsc::UnboundedSender<Work>,
    /// Membership changes that were applied, each with the index of its entry.
    changes: mpsc::UnboundedReceiver<(u64, Change)>,
    raft_status: watch::Sender<RaftStatus>,
    pending: Arc<Pending>,
}

/// Connects the proposer, the barrier and the applier to a driver.
fn connect(parts: Parts, backend: Arc<dyn Backend>) -> (Handle, Feed, Applier) {
    let Parts { local, raft_status, received, mut subscribers, blocking_monitor, .. } = parts;
    subscribers.push(backend.clone());
    // The first number is random, so that an entry of an earlier run isn't taken for a proposal of this one.
    let pending = Arc::new(Pending::new(local.id(), (local.environment.random)()));
    let (queue, proposals) = mpsc::channel(MAX_PENDING);
    let (work_queue, work) = mpsc::unbounded_channel();
    let (changed, changes) = mpsc::unbounded_channel();
    let (reads, barrier) = reads::channel(local.settings.time_limit(), local.metrics.clone());
    let proposer = Proposer::new(local.clone(), queue, pending.clone());
    let applier = Applier {
        local: local.clone(),
        work,
        changed,
        received,
        subscribers,
        members_from: 0,
        keeps_work_whole: false,
        pending: pending.clone(),
        blocking_monitor,
        backlog: VecDeque::new(),
        next_index: local.progress.applied() + 1,
        prepared: None,
    };
    let feed = Feed { local, proposals, reads, work: work_queue, changes, raft_status, pending };
    (Handle { proposer, barrier, backend }, feed, applier)
}

impl Feed {
    /// Passes work to the applier.
    fn send(&self, work: Work) {
        if let Work::Apply(entries) = &work {
            // Counted first, or the applier could subtract bytes that were not added yet.
            self.local.progress.add_waiting(entries.iter().map(|entry| entry.payload.len()).sum());
        }
        // An error means that the applier has ended. Then the member stops.
        let _ = self.work.send(work);
    }

    /// Publishes that this member is not the leader and knows none.
    fn publish_no_leader(&self) {
        self.raft_status.send_modify(|status| (status.leader, status.role) = (None, Role::Follower));
    }
}

/// Records that a part of the member has failed for good, and fails the waiting proposals.
fn fail(local: &Local, pending: &Pending, part: Part, halt: &Halt) {
    if let Some(damage) = halt.damage() {
        local.integrity.report(damage);
    }
    // A proposer checks the health after it has registered. In the other order, it could miss both, and wait in vain.
    local.health.fail(part, halt);
    pending.fail(halt);
}
