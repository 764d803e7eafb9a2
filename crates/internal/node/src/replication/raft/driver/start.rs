//! Creates the driver, and elects a member that is the only voter before it starts to serve.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use stentor_conventions::bug;
use stentor_mvcc::LogPosition;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, log_entry::Op};
use stentor_raft::log::{Durability, Log};
use stentor_raft::{Membership, Replica, ReplicaError, ReplicaOptions};
use stentor_transport::TaskGroup;
use tokio::sync::mpsc;

use super::Driver;
use super::disk::DiskTasks;
use super::epochs::Election;
use super::purge::CatchingUp;
use crate::apply::Applier;
use crate::apply::flush::publish_durable;
use crate::bootstrap;
use crate::error::Halt;
use crate::local_state::LocalState;
use crate::node::Node;
use crate::replication::raft::membership_of;
use crate::replication::raft::peers::{Peers, durable_indexes_in_log};
use crate::replication::{self, DriverDependencies, Replication};

/// Maximum number of queued batches of entries from other members, each of about a megabyte at most.
const MAX_QUEUED_BATCHES: usize = 4;

/// Maximum number of queued control messages from other members. Beyond it, the senders wait.
const MAX_QUEUED_EVENTS: usize = 4_096;

/// Prepares replication with Raft. If this member is the only voter, it has applied its whole log, and has a lineage
/// and an epoch when this returns.
///
/// # Errors
/// Returns an error if the log doesn't match the state of the store, or if it can't be continued.
pub(crate) fn join(dependencies: DriverDependencies, log: Log) -> Result<Replication, Halt> {
    let local = dependencies.local.clone();
    let stop = dependencies.stop.clone();
    let view = local.view();

    let (event_queue, events) = mpsc::channel(MAX_QUEUED_EVENTS);
    let (entry_queue, entries) = mpsc::channel(MAX_QUEUED_BATCHES);
    let durable_indexes = durable_indexes_in_log(&log, view.applied().index)
        .map_err(|error| Arc::new(ReplicaError::Read(error)))?;
    let (links, group) = TaskGroup::new();
    let peers = Arc::new(Peers::new(
        local.clone(),
        dependencies.integrity.clone(),
        group,
        event_queue,
        entry_queue,
        durable_indexes,
    ));
    peers.update_members();

    // A member that forks a new cluster ignores the membership changes that are still in its log.
    let members_from = if view.fork().is_some() {
        log.last().index + 1
    } else {
        0
    };
    let random = local.environment.random.clone();
    let replica =
        Replica::new(log, options(&local), Box::new(move || random())).map_err(Arc::new)?;
    dependencies.raft_status.send_replace(replica.status());
    let (handle, feed, mut applier) = replication::connect(dependencies, peers.clone());
    applier.members_from = members_from;

    let hastens_election = local.settings.initial_election_tick_advance;
    let mut driver = Driver {
        hastens_election_in_term: hastens_election.then(|| replica.term()),
        last_at_start: replica.log().last(),
        dispensable: replica.log().start().index,
        replica,
        election: Election::new(0, local.id(), false),
        disk: DiskTasks::new(local.clone(), applier.blocking_monitor.clone()),
        local,
        integrity: applier.integrity.clone(),
        feed,
        installed: 0,
        events,
        entries,
        peers: peers.clone(),
        received: None,
        catching_up: CatchingUp::default(),
        purge_after: 0,
        checked_excess: 0,
        is_busy: false,
        has_proposed_in_tick: false,
        retry: None,
        offered: None,
        promises: None,
        declines_leadership: false,
        broken_lineage: None,
        revocations: Default::default(),
        unsynced: Default::default(),
        rejoins: BTreeMap::new(),
    };

    publish_durable(&driver.local)?;
    driver.elect_alone(&mut applier)?;
    driver.raise_version_alone(&mut applier)?;
    driver.begin_lineage_alone(&mut applier)?;
    if driver.is_alone() {
        driver.local.vouching.begin();
    }

    let lacks_store = driver.replica.lacks_store();
    let tasks = Box::new(move |node: Arc<Node>| {
        let mut tasks = vec![("publish", node.membership.clone().publish().boxed())];
        if lacks_store {
            tasks.push(("fetch", peers.fetch_store().boxed()));
        }
        tasks
    });
    Ok(Replication {
        handle,
        driver: driver.run(links, stop).boxed(),
        applier,
        tasks,
    })
}

/// Returns the options of the replica, derived from the state of the store.
fn options(local: &LocalState) -> ReplicaOptions {
    let view = local.view();
    let settings = &local.settings;
    let applied = view.applied();

    // A joining member knows the others but doesn't take part before it has received its first snapshot.
    let takes_part = applied != LogPosition::default();
    let membership = if takes_part {
        membership_of(view.members())
    } else {
        Membership::default()
    };

    // A forked cluster has no earlier votes or acknowledgements to honour.
    let min_vote_position = if view.fork().is_some() {
        LogPosition::default()
    } else {
        bootstrap::min_vote_position(&local.identity)
    };

    let durability = if settings.unsafe_no_fsync {
        Durability::Buffered
    } else {
        Durability::Synced
    };
    ReplicaOptions {
        durability,
        min_vote_position,
        election_ticks: settings.election_ticks(),
        max_inflight_bytes: settings.memory.replication_window_bytes as u64,
        // The driver lets proposals wait instead: see `room.rs`.
        max_uncommitted_bytes: u64::MAX,
        ..ReplicaOptions::new(local.id(), applied, membership)
    }
}

impl Driver {
    /// Applies the entries that are known to be committed. If this member is the only voter after that, also elects it,
    /// and applies the rest of its log.
    fn elect_alone(&mut self, applier: &mut Applier) -> Result<(), Halt> {
        let mut has_campaigned = false;
        loop {
            self.advance()?;
            if let Some(halt) = self.local.health.blocker() {
                // The start fails, and a supervisor retries it.
                return Err(halt);
            }
            if let Some(write) = self.replica.next_write() {
                self.finish_write(write.run())?;
                continue;
            }

            let mut has_applied = false;
            while let Ok(command) = applier.commands.try_recv() {
                applier.apply_next(command)?;
                has_applied = true;
            }
            if has_applied {
                continue;
            }

            let is_only_voter = self.replica.membership().is_only_voter(self.replica.id());
            if has_campaigned || self.is_alone() || !is_only_voter {
                return Ok(());
            }
            has_campaigned = true;
            self.replica.campaign().map_err(Arc::new)?;
        }
    }

    /// Raises the cluster version if this member is the only one, so that no write precedes its epoch. Call it after
    /// [`Driver::elect_alone`].
    fn raise_version_alone(&mut self, applier: &mut Applier) -> Result<(), Halt> {
        if !self.is_alone() || self.local.store.version() >= self.local.settings.supported_version {
            return Ok(());
        }

        self.propose_own(Op::Member(MemberChange {
            change: Some(Change::Publish(bootstrap::announcement(&self.local))),
            ..MemberChange::default()
        }));
        self.elect_alone(applier)
    }

    /// Begins the lineage that the store awaits, if this member is the only voter. Call it after
    /// [`Driver::elect_alone`].
    fn begin_lineage_alone(&mut self, applier: &mut Applier) -> Result<(), Halt> {
        if !self.replica.membership().is_only_voter(self.replica.id()) {
            return Ok(());
        }
        let Some(op) = bootstrap::awaited_lineage(&self.local.view(), &self.local.environment)
        else {
            return Ok(());
        };

        self.propose_own(op);
        self.elect_alone(applier)?;
        if self.local.view().awaits_lineage() {
            return Err(bug!("the only voter can't begin its lineage").into());
        }

        // Without a flush, a crash would repeat a fork, and drop the members that were added since.
        self.local.store.flush()?;
        publish_durable(&self.local)?;
        Ok(())
    }
}
