//! The drivers of the two replicated logs: [`raft`] on the members' disks, and [`journal`] in a database.
//!
//! A *driver* is the task that owns a log's state machine. It takes proposals and linearizable reads, does the I/O, and
//! passes committed entries to the applier. The state machines are in the crates `stentor-raft` and `stentor-journal`,
//! which know neither the store nor what entries mean. The drivers need both: they install snapshots of the store, trim
//! the log once the store has flushed, and propose entries of their own. That is why they are here.
//!
//! Only `start.rs` uses this module. It passes [`DriverDependencies`] to the `join` function of one log, and gets a
//! [`Replication`]. The rest of the member uses its [`Handle`], and doesn't know which log is behind it. Both logs
//! share:
//!
//! - [`Feed`]: a driver's channels to the proposer, the read barrier and the applier.
//! - `calls.rs`: serves the calls of other members.
//! - `snapshot.rs`: writes a received snapshot to a new store.
//!
//! Writes don't wait for a timer: a single write is stored immediately, and under load a group contains everything that
//! arrived during the last sync. While the log is being written, the applier processes the previous group.
//!
//! # The order of a commit
//!
//! 1. The entry becomes durable, in the logs of a majority or in the database. The store isn't synced, so after a crash
//!    nothing else keeps an acknowledged write.
//! 2. The store writes the changes and the entry's position in one batch. With two batches, a crash in between would
//!    apply the entry twice or never.
//! 3. The store publishes the new state, and listeners learn of its effects.
//! 4. The proposer gets its response. Any earlier, and the client's next read could miss the write: the only member of
//!    a cluster reads without a barrier.
//! 5. The log deletes the entry, but only once the store would still have it after a crash.

mod calls;
pub(crate) mod journal;
pub(crate) mod raft;
mod snapshot;

use std::collections::VecDeque;
use std::sync::Arc;

use futures::future::BoxFuture;
use stentor_conventions::invariants::Violation;
use stentor_raft::{MembershipChange, Payload, RaftStatus, Role};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::apply::{Applier, ApplierCommand};
use crate::effects::EffectListener;
use crate::environment::BlockingMonitor;
use crate::integrity::Integrity;
use crate::local_state::LocalState;
use crate::log_backend::{Backend, Handle};
use crate::node::Node;
use crate::propose::{MAX_PENDING, Pending, ProposalStage, Proposer, QueuedProposal};
use crate::read_barrier::{self, WaitingReads};
use crate::storage::Received;

/// Dependencies of replication.
pub(crate) struct DriverDependencies {
    pub(crate) local: Arc<LocalState>,
    pub(crate) integrity: Arc<Integrity>,
    /// The sender of [`LocalState::raft_status`].
    pub(crate) raft_status: watch::Sender<RaftStatus>,
    pub(crate) received: Arc<dyn Received>,
    /// Notified of the effects of applied entries, in this order.
    pub(crate) listeners: Vec<Arc<dyn EffectListener>>,
    pub(crate) blocking_monitor: BlockingMonitor,
    pub(crate) stop: CancellationToken,
}

/// Replication, ready to run.
pub(crate) struct Replication {
    pub(crate) handle: Handle,
    pub(crate) driver: BoxFuture<'static, ()>,
    pub(crate) applier: Applier,
    /// Returns the tasks that only this backend needs.
    pub(crate) tasks: Box<dyn FnOnce(Arc<Node>) -> Vec<NamedTask>>,
}

/// A background task with its name. It has nothing to finish, and is dropped when the member stops.
pub(crate) type NamedTask = (&'static str, BoxFuture<'static, ()>);

/// A driver's ends of the channels to the rest of the member.
struct Feed {
    local: Arc<LocalState>,
    proposals: mpsc::Receiver<QueuedProposal>,
    reads: WaitingReads,
    applier: mpsc::UnboundedSender<ApplierCommand>,
    /// Membership changes that were applied, each with the index of its entry.
    changes: mpsc::UnboundedReceiver<(u64, MembershipChange)>,
    raft_status: watch::Sender<RaftStatus>,
    pending: Arc<Pending>,
}

/// Connects the proposer, the barrier and the applier to a driver.
fn connect(dependencies: DriverDependencies, backend: Arc<dyn Backend>) -> (Handle, Feed, Applier) {
    let DriverDependencies {
        local,
        integrity,
        raft_status,
        received,
        mut listeners,
        blocking_monitor,
        ..
    } = dependencies;
    listeners.push(backend.clone());

    // Proposal numbers start at random, so that an entry of an earlier run isn't mistaken for a proposal of this one.
    let pending = Arc::new(Pending::new(local.id(), (local.environment.random)()));
    let (queue, proposals) = mpsc::channel(MAX_PENDING);
    let (to_applier, commands) = mpsc::unbounded_channel();
    let (changed, changes) = mpsc::unbounded_channel();
    let (reads, barrier) =
        read_barrier::channel(local.settings.time_limit(), local.metrics.clone());

    let handle = Handle {
        proposer: Proposer::new(local.clone(), queue, pending.clone(), reads.alone.clone()),
        barrier,
        backend,
    };
    let applier = Applier {
        local: local.clone(),
        integrity,
        commands,
        changed,
        received,
        listeners,
        members_from: 0,
        keeps_commands_whole: false,
        pending: pending.clone(),
        blocking_monitor,
        backlog: VecDeque::new(),
        next_index: local.progress.applied() + 1,
        prepared: None,
    };
    let feed = Feed {
        local,
        proposals,
        reads,
        applier: to_applier,
        changes,
        raft_status,
        pending,
    };
    (handle, feed, applier)
}

impl Feed {
    /// Passes a command to the applier.
    fn send(&self, command: ApplierCommand) {
        match &command {
            ApplierCommand::Apply(entries) => {
                // Count the bytes first. Otherwise the applier could subtract them before they are added.
                let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
                self.local.progress.add_waiting(bytes);

                let own_proposals = entries.iter().filter_map(|entry| match &entry.payload {
                    Payload::Entry(data) | Payload::Change(_, data) => self.pending.own_id(data),
                    Payload::NoOp => None,
                });
                self.pending.stamp(ProposalStage::Committed, own_proposals);
            }
            // The applier never sees the entries that the new store contains.
            ApplierCommand::Install(..) => self.pending.strand_sent(),
        }

        // An error means that the applier has ended. Then the member stops.
        let _ = self.applier.send(command);
    }

    /// Publishes the index of the last entry that is known to be committed.
    fn publish_committed(&self, index: u64) -> Result<(), Violation> {
        self.local.progress.set_committed(index)?;
        self.local
            .metrics
            .server
            .proposals_committed
            .set(index as i64);
        Ok(())
    }

    /// Publishes that this member is not the leader and knows none.
    fn publish_no_leader(&self) {
        self.raft_status.send_modify(|status| {
            status.leader = None;
            status.role = Role::Follower;
        });
    }
}
