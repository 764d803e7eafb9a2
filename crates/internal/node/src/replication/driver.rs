//! The task that owns the replica and its log.
//!
//! It is a task, although it blocks while the disk syncs: docs/design/decisions/0006 explains why.

mod witness;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use stentor_mvcc::LogPosition;
use stentor_proto::bug;
use stentor_proto::peerpb::{FollowerProgress, ProgressResponse};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_proto::{EtcdError, log_entry};
use stentor_raft::log::{Durability, Log};
use stentor_raft::{
    Change, Committed, Follower, Membership, Message, Options, Outputs, RaftStatus, Refused, Replica, ReplicaError,
    Role,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::applier::{Applier, Work};
use super::catching_up::CatchingUp;
use super::{Feed, Parts, Replication};
use crate::blocking::{BlockingMonitor, yield_to_ready_tasks};
use crate::cluster;
use crate::integrity::{Evidence, Promises};
use crate::node::{Local, Node};
use crate::peers::{Event, Peers, ReceivedStore, held_in_log};
use crate::proposals::{Halt, MAX_PENDING, Part, Proposal, Retry};
use crate::wait::until_instant;

/// Size in bytes at which a group of proposals is closed. Each group is written with one sync.
const MAX_GROUP_BYTES: usize = 1 << 20;

/// Maximum number of entries that wait to be applied. Beyond it, no proposals are accepted.
const MAX_UNAPPLIED: u64 = MAX_PENDING as u64;

/// Maximum number of bytes of committed entries that wait for the applier. Beyond it, no proposals are accepted.
const MAX_UNAPPLIED_BYTES: usize = 64 << 20;

/// Maximum number of waiting bytes before messages of other members are refused, too. It is much higher, since a
/// follower that falls behind its leader's log needs the whole store.
const MAX_WAITING_BYTES: usize = 512 << 20;

/// Ticks after which a round of reads counts as lost.
const READ_ROUND_TIMEOUT: u32 = 5;

/// Maximum number of messages accepted before the replica processes them, so that they share a sync.
const MAX_EVENTS: usize = 256;

/// Size in bytes at which no more messages are accepted, since their entries are written together.
const MAX_EVENT_BYTES: usize = 64 << 20;

/// Maximum number of applied entries between two purges of the log. Each purge asks the engine which entries are on
/// disk.
const MAX_PURGE_STEP: u64 = 4_096;

/// If a sync takes longer than this, the driver lets other tasks add proposals before the next one.
const QUICK_SYNC: Duration = Duration::from_millis(1);

/// Maximum number of queued messages from other members. Beyond it, the senders wait.
const MAX_QUEUED_EVENTS: usize = 4_096;

/// Prepares replication with Raft. A member that decides alone has applied its whole log and has a lineage when this
/// returns.
///
/// # Errors
/// Returns an error if the log doesn't match the state of the store, or if it can't be continued.
pub(crate) fn join(parts: Parts, log: Log) -> Result<Replication, Halt> {
    let local = parts.local.clone();
    let stop = parts.stop.clone();
    let view = local.view();
    let (event_queue, events) = mpsc::channel(MAX_QUEUED_EVENTS);
    let held = held_in_log(&log, view.applied().index).map_err(|e| Arc::new(ReplicaError::Read(e)))?;
    let peers = Arc::new(Peers::new(local.clone(), event_queue, held));
    peers.update_members();
    // A member that leaves its cluster ignores what its log says about the others.
    let members_from = if view.fork().is_some() { log.last().index + 1 } else { 0 };
    let random = local.environment.random.clone();
    let replica = Replica::new(log, options(&local), Box::new(move || random())).map_err(Arc::new)?;
    parts.raft_status.send_replace(replica.status());
    let (handle, feed, mut applier) = super::connect(parts, peers.clone());
    applier.members_from = members_from;
    let mut driver = Driver {
        last_at_start: replica.log().last(),
        replica,
        local,
        feed,
        installed: 0,
        events,
        peers: peers.clone(),
        arrived: None,
        catching_up: CatchingUp::default(),
        purge_after: 0,
        checked_excess: 0,
        is_busy: false,
        retry: None,
        blocking_monitor: applier.blocking_monitor.clone(),
        declines_leadership: false,
        broken: None,
        floors: BTreeMap::new(),
    };
    driver.elect_alone(&mut applier)?;
    driver.begin_lineage_alone(&mut applier)?;
    let fetch = driver.replica.lacks_store().then(|| ("fetch", peers.clone().fetch_store().boxed()));
    let room = ("room", peers.clone().make_room(applier.received.clone()).boxed());
    let tasks = Box::new(|node: Arc<Node>| {
        let publish = ("publish", node.membership.clone().publish().boxed());
        [publish, room].into_iter().chain(fetch).collect()
    });
    Ok(Replication { handle, peers: Some(peers), driver: driver.run(stop).boxed(), applier, tasks })
}

/// Returns the options of the replica, derived from the state of the store.
fn options(local: &Local) -> Options {
    let view = local.view();
    let settings = &local.settings;
    let applied = view.applied();
    // A joining member knows the others but doesn't take part before it has received its first snapshot.
    let takes_part = applied != LogPosition::default();
    let membership = if takes_part { cluster::membership(view.members()) } else { Membership::default() };
    Options {
        durability: if settings.unsafe_no_fsync { Durability::Buffered } else { Durability::Synced },
        // A new cluster has no earlier promises to keep.
        floor: if view.fork().is_some() { LogPosition::default() } else { cluster::floor(&local.identity) },
        election_ticks: settings.election_ticks(),
        ..Options::new(local.id(), applied, membership)
    }
}

/// The task that owns the replica.
struct Driver {
    replica: Replica,
    local: Arc<Local>,
    feed: Feed,
    /// Position of the last received store, which contains all earlier membership changes.
    installed: u64,
    /// Messages of other members and events about them.
    events: mpsc::Receiver<Event>,
    peers: Arc<Peers>,
    /// Received store, set just before its message is passed to the replica.
    arrived: Option<ReceivedStore>,
    catching_up: CatchingUp,
    /// Index after which the log should be checked for entries to delete.
    purge_after: u64,
    /// Last entry that exceeded `catch_up_bytes` at that check. The log is checked again when this changes.
    checked_excess: u64,
    /// True if the last group had several proposals, or if its sync took long.
    is_busy: bool,
    /// Retry schedule while the log lacks disk space or file descriptors.
    retry: Option<Retry>,
    blocking_monitor: BlockingMonitor,
    /// True once this member is about to stop. It then refuses to take over leadership.
    declines_leadership: bool,
    /// End of the log when this member started.
    last_at_start: LogPosition,
    broken: Option<witness::Broken>,
    /// Floors that are not committed yet, by the member that waits for each.
    floors: BTreeMap<u64, (LogPosition, oneshot::Sender<LogPosition>)>,
}

/// Next event of the driver.
enum Input {
    Event(Event),
    Stop,
    Tick,
    Applied,
    /// The log is due for a retry.
    Retry,
    Changed(u64, Change),
    Propose(Proposal),
    Read(super::reads::Waiter),
}

impl Driver {
    /// Runs until the server stops and all accepted proposals are in the log, until the log fails, or until damage is
    /// reported.
    async fn run(mut self, stop: CancellationToken) {
        let driven = self.drive(&stop).await;
        if let Err(halt) = driven.and_then(|()| Ok(self.replica.settle_log().map_err(Arc::new)?)) {
            super::fail(&self.local, &self.feed.pending, Part::Log, &halt);
            if self.has_others() {
                // Lets the other members continue without this one.
                self.feed.publish_no_leader();
            }
            if let Some(message) = self.replica.timeout_now_message() {
                self.peers.send(vec![message]);
                // If the links were closed at once, the message would be lost.
                sleep(self.local.settings.heartbeat_interval).await;
            }
        }
        self.peers.close();
    }

    /// Elects this member if it decides alone, and applies its whole log before returning. Otherwise applies only the
    /// entries known to be committed. These may add members, so that this member no longer decides alone.
    fn elect_alone(&mut self, applier: &mut Applier) -> Result<(), Halt> {
        let mut has_stood = false;
        loop {
            self.advance()?;
            if let Some(halt) = self.local.health.obstacle() {
                // The start fails, and a supervisor retries it.
                return Err(halt);
            }
            let mut has_applied = false;
            while let Ok(work) = applier.work.try_recv() {
                applier.apply_next(work)?;
                has_applied = true;
            }
            if has_applied {
                continue;
            }
            let decides = self.replica.membership().is_only_voter(self.replica.id());
            if has_stood || self.is_alone() || !decides {
                return Ok(());
            }
            has_stood = true;
            self.replica.campaign().map_err(Arc::new)?;
        }
    }

    /// Begins the lineage that the store awaits, if this member decides alone. Call it after [`Driver::elect_alone`].
    fn begin_lineage_alone(&mut self, applier: &mut Applier) -> Result<(), Halt> {
        if !self.replica.membership().is_only_voter(self.replica.id()) {
            return Ok(());
        }
        let Some(op) = cluster::awaited_lineage(&self.local.view(), &self.local.environment) else { return Ok(()) };
        self.propose_own(op);
        self.elect_alone(applier)?;
        if self.local.view().awaits_lineage() {
            return Err(Halt::Internal("the only voter can't begin its lineage"));
        }
        // Otherwise a crash would repeat a fork, and drop the members that were added since.
        Ok(self.local.store.flush()?)
    }

    /// Proposes an operation that no caller waits for. Returns false if the replica refuses it.
    fn propose_own(&mut self, op: Op) -> bool {
        let time_unix_ms = self.local.clock.unix_ms();
        let entry = LogEntry { time_unix_ms, by_member: true, op: Some(op), ..LogEntry::default() };
        self.replica.propose(bytes::Bytes::new(), log_entry::encode(self.feed.pending.next_id(), &entry)).is_ok()
    }

    /// Applies a membership change to the replica. An invalid change has no effect on any member.
    fn apply_change(&mut self, index: u64, change: Change) {
        if index <= self.installed {
            // The change is older than a received store, which already contains it.
            return;
        }
        if let Err(error) = self.replica.apply_change(change) {
            warn!(?change, %error, "ignored an invalid membership change");
        }
        if self.has_others() {
            // Must be set before other members learn of the change. From then on, they may acknowledge writes that
            // this one has not applied, so its reads need the barrier.
            self.feed.reads.alone.store(false, Ordering::SeqCst);
        }
    }

    async fn drive(&mut self, stop: &CancellationToken) -> Result<(), Halt> {
        let mut ticks = interval(self.local.settings.heartbeat_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopping = false;
        let mut damaged = pin!(self.local.integrity.damaged());
        loop {
            let input = tokio::select! {
                biased;
                damage = &mut damaged => return Err(Halt::Damaged(damage)),
                () = stop.cancelled(), if !stopping => Input::Stop,
                () = self.local.progress.reached() => Input::Applied,
                Some((index, change)) = self.feed.changes.recv() => Input::Changed(index, change),
                () = until_instant(self.retry.as_ref().map(|retry| retry.at)) => Input::Retry,
                // Ticks have priority over inputs that may always be ready.
                _ = ticks.tick(), if !self.is_alone() => Input::Tick,
                proposal = self.feed.proposals.recv(), if self.takes_proposals() => match proposal {
                    Some(proposal) => Input::Propose(proposal),
                    None => return Ok(()),
                },
                Some(read) = self.feed.reads.queue.recv() => Input::Read(read),
                Some(event) = self.events.recv() => Input::Event(event),
                // Accepted proposals can't be logged or applied any more.
                () = std::future::ready(()), if stopping && !self.can_finish() => return Ok(()),
            };
            match input {
                Input::Stop => {
                    // Accepted proposals are still logged, but no new ones are accepted.
                    self.feed.proposals.close();
                    // Waits for a leadership transfer, which may fail.
                    self.replica.cancel_transfer();
                    stopping = true;
                }
                Input::Tick => {
                    self.local.progress.count_tick();
                    self.weigh(Some(Evidence::Tick))?;
                    if self.local.integrity.judge().wants_testimony() {
                        self.peers.ask_witnesses();
                    }
                    self.replica.tick();
                    self.feed.reads.rounds.tick(READ_ROUND_TIMEOUT);
                    self.feed.reads.rounds.retain(|read| !read.is_closed());
                    // The log is checked again, since more entries may be on disk by now.
                    self.purge_after = 0;
                }
                Input::Applied | Input::Retry => {}
                Input::Event(event) => self.take(event)?,
                Input::Changed(index, change) => self.apply_change(index, change),
                Input::Propose(proposal) => {
                    if self.is_busy {
                        // Lets ready tasks run before the driver blocks on the disk, so that their proposals join the
                        // batch. This also wakes another thread, so a single writer on a fast disk skips it.
                        yield_to_ready_tasks().await;
                    }
                    self.propose_group(proposal);
                }
                Input::Read(read) => self.feed.reads.rounds.add(read),
            }
            self.feed.reads.gather();
            // Messages of other members share the same sync, without waiting for the end of the proposals.
            let mut count = 0;
            let mut bytes = 0;
            while count < MAX_EVENTS && bytes < MAX_EVENT_BYTES {
                let Ok(event) = self.events.try_recv() else { break };
                count += 1;
                bytes += event.bytes();
                self.take(event)?;
            }
            self.advance()?;
            if self.feed.reads.rounds.is_due() {
                // The last round was answered, and more reads are waiting for the next one.
                self.advance()?;
            }
            self.prepare_log().await?;
        }
    }

    fn take(&mut self, event: Event) -> Result<(), Halt> {
        match event {
            // Otherwise memory would be unbounded. The leader sends its entries again. Proposals of followers are lost,
            // as if the connection had failed.
            Event::Message(message)
                if (message.has_entries() || message.is_proposal())
                    && self.local.progress.waiting_bytes() >= MAX_WAITING_BYTES => {}
            // A member that can't write must not become the leader, since it would have to hand over at once.
            Event::Message(message)
                if message.is_timeout_now() && (self.declines_leadership || self.local.health.obstacle().is_some()) => {
            }
            Event::Message(message) => self.step(message),
            Event::Validate(message, answer) => {
                let valid = self.replica.validate(&message, self.local.clock.unix_ms());
                if valid.is_err() {
                    self.peers.ask_witnesses();
                }
                // The caller may be gone.
                let _ = answer.send(valid);
            }
            Event::Received(message, content, arrived) => self.offer(message, *content, arrived)?,
            Event::Unreachable(id) => {
                self.replica.unreachable(id);
                self.weigh(Some(Evidence::Absent(id)))?;
            }
            Event::Empty(id) => {
                self.replica.unreachable(id);
                self.weigh(Some(Evidence::Empty(id)))?;
            }
            Event::SnapshotSent(id, delivered) => self.replica.snapshot_sent(id, delivered),
            Event::Transfer(to) => self.replica.transfer_leader(to),
            Event::DeclineLeadership => self.declines_leadership = true,
            Event::Flushed => self.purge_after = 0,
            Event::Followers(answer) => {
                let progress = |Follower { id, matched, recent, .. }| FollowerProgress { id, matched, recent };
                let followers = self.replica.followers().into_iter().map(progress).collect();
                // The caller may be gone.
                let _ = answer.send(ProgressResponse { committed: self.replica.committed(), followers });
            }
            Event::Rejoin(id, answer) => {
                if let Ok(floor) = self.replica.forget(id) {
                    self.floors.insert(id, (floor, answer));
                }
            }
            // The callers may be gone.
            Event::Summary(id, answer) => _ = answer.send((self.replica.summary(), self.held_by(id))),
            Event::Witness(id, log, answer) => _ = answer.send(self.testify(id, &log)?),
            Event::Testimony { witness, held, response, answer } => {
                _ = answer.send(self.hear(witness, held, *response)?)
            }
            Event::Floor(floor) => self.keep(Promises { floor, term: floor.term })?,
        }
        Ok(())
    }

    /// Offers a received store to the replica.
    fn offer(
        &mut self,
        message: Option<Message>,
        (position, membership): (LogPosition, Membership),
        arrived: ReceivedStore,
    ) -> Result<(), Halt> {
        // Earlier outputs go first, or the applier could get entries after the store that already contains them.
        self.advance()?;
        if self.retry.is_some() {
            arrived.refuse();
            return Ok(());
        }
        // Marked before the replica sees it: even a reset of the log that fails may reach the disk, and then the next
        // start needs this store.
        let arrived = arrived.offered();
        match self.replica.adopt_store(position, membership) {
            Ok(true) => {
                self.installed = position.index;
                self.feed.send(Work::Install(arrived, position));
            }
            Ok(false) | Err(ReplicaError::Stalled(_)) => self.arrived = Some(arrived),
            Err(error) => return Err(Arc::new(error).into()),
        }
        if let Some(message) = message {
            self.step(message);
        }
        self.advance()
    }

    /// Passes a message to the replica, unless it is invalid or this member is outdated.
    fn step(&mut self, message: Message) {
        // An older copy has forgotten votes and acknowledgements, which Raft relies on (section 3.8 of the thesis). It
        // could vote twice in a term, or for a log that lacks a committed entry.
        if self.local.integrity.judge().is_outdated() {
            return;
        }
        let from = message.from();
        if let Err(invalid) = self.replica.step(message, self.local.clock.unix_ms()) {
            self.peers.rejections.add(from, invalid.name(), &invalid);
            // Unless the message is forged, one of the two members has lost data.
            self.peers.ask_witnesses();
        }
    }

    /// Prepares the log for later entries while the driver is idle.
    async fn prepare_log(&mut self) -> Result<(), Halt> {
        let is_prepared = self.retry.is_some() || self.replica.log().is_prepared();
        if !is_prepared && self.feed.proposals.is_empty() && self.events.is_empty() {
            // Lets the applier and the callers it has answered run first.
            yield_to_ready_tasks().await;
            if self.feed.proposals.is_empty() && self.events.is_empty() {
                self.blocking_monitor.run(|| self.replica.prepare_log()).map_err(Arc::new)?;
            }
        }
        Ok(())
    }

    /// Returns whether proposals are accepted now. They wait while there is no leader, while this member transfers
    /// leadership, and while the applier lags.
    fn takes_proposals(&self) -> bool {
        self.retry.is_none()
            && self.has_leader()
            && !self.replica.is_transferring_leadership()
            && self.applies_in_time()
    }

    fn applies_in_time(&self) -> bool {
        self.local.progress.waiting_bytes() < MAX_UNAPPLIED_BYTES
            && self.replica.log().last().index.saturating_sub(self.local.progress.applied()) < MAX_UNAPPLIED
    }

    /// Returns true if accepted proposals can still be logged and applied.
    fn can_finish(&self) -> bool {
        self.retry.is_none() && self.has_leader() && !self.feed.work.is_closed()
    }

    fn has_leader(&self) -> bool {
        self.replica.status().leader.is_some()
    }

    fn has_others(&self) -> bool {
        let membership = self.replica.membership();
        membership.voters.len() + membership.learners.len() > 1
    }

    fn is_alone(&self) -> bool {
        self.feed.reads.alone.load(Ordering::SeqCst)
    }

    /// Proposes the queued proposals that fit into a group.
    fn propose_group(&mut self, first: Proposal) {
        let mut bytes = 0;
        let mut count = 0;
        let mut next = Some(first);
        while let Some(proposal) = next {
            // Skips proposals without a waiting caller, since they must not be applied over newer writes.
            if self.feed.pending.has(proposal.id) {
                bytes += proposal.data.len();
                count += 1;
                self.propose(proposal);
            }
            next = if bytes < MAX_GROUP_BYTES { self.feed.proposals.try_recv().ok() } else { None };
        }
        self.is_busy = count > 1;
    }

    fn propose(&mut self, Proposal { id, change, data, .. }: Proposal) {
        let proposed = match change {
            Some(change) => self.replica.propose_change(bytes::Bytes::new(), change, data),
            None => self.replica.propose(bytes::Bytes::new(), data),
        };
        match proposed {
            Ok(()) => {}
            Err(Refused::TooMuch) => self.feed.pending.refuse(id, EtcdError::RequestTooManyRequests),
            // This leader is being removed.
            Err(Refused::NoLeader) => self.feed.pending.refuse(id, EtcdError::LeaderChanged),
        }
    }

    /// Lets the replica process its inputs, and handles the outputs.
    fn advance(&mut self) -> Result<(), Halt> {
        if self.retry.as_ref().is_some_and(|retry| Instant::now() < retry.at) {
            // Reads with a known index only wait for the applier.
            self.feed.reads.serve(self.local.progress.applied());
            return Ok(());
        }
        self.record_applied()?;
        self.end_broken_lineage();
        if let Some(round) = self.feed.reads.rounds.next() {
            self.replica.read_index(round);
        }
        let start = Instant::now();
        let before = self.replica.log().last();
        let mut halt = None;
        let mut outputs = Sink {
            halt: &mut halt,
            feed: &mut self.feed,
            peers: &self.peers,
            blocking_monitor: &self.blocking_monitor,
            catching_up: &mut self.catching_up,
            arrived: &mut self.arrived,
            installed: &mut self.installed,
        };
        match self.blocking_monitor.run(|| self.replica.advance(&mut outputs)) {
            Ok(()) => {
                if let Some(halt) = halt {
                    return Err(halt);
                }
                self.log_is_written();
            }
            Err(error) => return self.log_is_not_written(Halt::Log(Arc::new(error))),
        }
        if self.replica.log().last() != before {
            let took = start.elapsed();
            self.is_busy |= took > QUICK_SYNC;
            self.local.metrics.disk.wal_fsync_duration.observe(took);
            if took > 2 * self.local.settings.heartbeat_interval
                && self.has_others()
                && self.replica.status().role == Role::Leader
            {
                self.local.metrics.server.heartbeat_send_failures.inc();
            }
        }
        if self.feed.work.is_closed() && self.has_others() {
            // A member that can't apply entries must not lead, so the others take over.
            return self.local.health.failure().map_or(Ok(()), Err);
        }
        self.local.progress.set_committed(self.replica.committed());
        self.local.progress.set_log_start(self.replica.log().start().index);
        self.local.metrics.server.proposals_committed.set(self.replica.committed() as i64);
        self.feed.reads.serve(self.local.progress.applied());
        self.serve_floors();
        let alone = self.awaited_for_deciding_alone();
        let is_alone = self.may_decide_alone() && alone.is_none();
        if is_alone != self.is_alone() {
            self.feed.reads.alone.store(is_alone, Ordering::SeqCst);
        }
        let lag = (!self.applies_in_time()).then(|| {
            let last = self.replica.log().last().index;
            (last + 1).saturating_sub(MAX_UNAPPLIED).max(self.local.progress.applied() + 1)
        });
        self.local.progress.set_awaited(
            [alone, lag, self.feed.reads.rounds.awaited(), self.replica.awaited()].into_iter().flatten().min(),
        );
        Ok(())
    }

    fn log_is_written(&mut self) {
        if let Some(retry) = self.retry.take() {
            retry.succeeded(&self.local.health);
            self.feed.raft_status.send_replace(self.replica.status());
        }
        if let Some(refused) = self.arrived.take() {
            // The replica did not use the received store.
            refused.refuse();
        }
    }

    /// Schedules a retry if the log lacked disk space or a file descriptor.
    fn log_is_not_written(&mut self, halt: Halt) -> Result<(), Halt> {
        if !halt.is_transient() {
            return Err(halt);
        }
        self.retry = Some(Retry::schedule(self.retry.take(), Part::Log, &halt, &self.local.health));
        if self.has_others() {
            // If this member is the leader, the others elect another one.
            self.feed.publish_no_leader();
        }
        Ok(())
    }

    /// Records the applied index, and deletes log entries that are no longer needed.
    fn record_applied(&mut self) -> Result<(), Halt> {
        // Read the index before taking the changes, which the applier sends in the opposite order. Otherwise the
        // replica could count a change as applied that it hasn't made, and begin the next one. Only one at a time is
        // safe (section 4.1 of the thesis).
        let applied = self.local.progress.applied();
        while let Ok((index, change)) = self.feed.changes.try_recv() {
            self.apply_change(index, change);
        }
        let Local { settings, store, progress, .. } = &*self.local;
        if let Ok(term) = self.replica.log().term(applied) {
            self.replica.applied(LogPosition { term, index: applied });
        }
        let excess_beyond = |bytes| self.replica.log().excess(bytes).min(applied);
        let excess = excess_beyond(settings.catch_up_bytes());
        if applied < self.purge_after && excess == self.checked_excess {
            return Ok(());
        }
        self.checked_excess = excess;
        self.purge_after = applied + settings.snapshot_catchup_entries.clamp(1, MAX_PURGE_STEP);
        let durable = match store.persisted_position().map_err(Halt::Store) {
            // Retried later.
            Err(halt) if halt.is_transient() => return Ok(()),
            durable => durable?,
        };
        // Applied entries aren't enough: a crash sets the store back to `durable`, and the log must continue from
        // there.
        let needless = durable.index.min(applied.saturating_sub(settings.snapshot_catchup_entries));
        let needless = self.catching_up.purgeable(needless, &self.replica.followers());
        // A log that is smaller than the store is cheaper to send.
        let excess = excess.min(excess_beyond(store.view().used_bytes()));
        if excess > durable.index {
            // Large requests that write little, such as failed transactions, don't make the engine flush by itself.
            progress.request_flush();
        }
        let needless = needless.max(excess.min(durable.index));
        if needless > self.replica.log().start().index {
            self.replica.purge(needless).map_err(Arc::new)?;
        }
        Ok(())
    }

    /// Answers requests for a floor once it is committed, and drops them if it never will be.
    fn serve_floors(&mut self) {
        if self.floors.is_empty() {
            return;
        }
        let status = self.replica.status();
        for (id, (floor, answer)) in std::mem::take(&mut self.floors) {
            // Only a committed floor is in a majority. A candidate with a forgotten vote of that member lacks it, and
            // so can't win.
            if self.replica.has_committed(floor) {
                // The caller may be gone.
                let _ = answer.send(floor);
            } else if status.role == Role::Leader && status.term == floor.term {
                self.floors.insert(id, (floor, answer));
            }
        }
    }

    /// Returns whether no other member can acknowledge writes. Even a learner could: it may learn that it was promoted,
    /// and which entries are committed, before this member does.
    fn may_decide_alone(&self) -> bool {
        // A new leader knows what is committed only after it has committed an entry itself (section 6.4 of the thesis).
        self.replica.status().role == Role::Leader && !self.has_others() && self.replica.has_committed_in_term()
    }

    /// Returns the entry that must be applied before this member decides alone: the last one that may have been
    /// acknowledged in earlier terms. Once the member decides alone, it continues to do so until another member is
    /// added.
    fn awaited_for_deciding_alone(&self) -> Option<u64> {
        let lacks_some = !self.is_alone() && self.local.progress.applied() < self.replica.committed();
        (self.may_decide_alone() && lacks_some).then(|| self.replica.committed())
    }
}

/// Receives the outputs of the replica.
struct Sink<'a> {
    feed: &'a mut Feed,
    /// Set if an output can't be processed.
    halt: &'a mut Option<Halt>,
    peers: &'a Arc<Peers>,
    blocking_monitor: &'a BlockingMonitor,
    catching_up: &'a mut CatchingUp,
    arrived: &'a mut Option<ReceivedStore>,
    installed: &'a mut u64,
}

impl Outputs for Sink<'_> {
    fn send(&mut self, messages: Vec<Message>) {
        self.catching_up.track_snapshots(&messages);
        let is_one = messages.len() == 1;
        self.peers.send(messages);
        if is_one && self.feed.raft_status.borrow().role == Role::Leader {
            // Sent before this member's own disk syncs, to overlap both (section 10.2.1 of the thesis).
            self.blocking_monitor.release_lifo_slot();
        }
    }

    fn commit(&mut self, entries: Vec<Committed>) {
        self.feed.send(Work::Apply(entries));
    }

    fn may_read(&mut self, round: u64, index: u64) {
        self.feed.reads.rounds.answered(round, index);
    }

    fn status_changed(&mut self, status: RaftStatus) {
        if status.role != Role::Leader {
            // Must be set before a vote of this member is sent, or reads could miss the writes of the new leader.
            self.feed.reads.alone.store(false, Ordering::SeqCst);
            // The new leader sends missing data itself.
            self.peers.stop_snapshots();
        }
        // A new leader doesn't know the rounds that the old one was asked for.
        self.feed.reads.rounds.give_up();
        self.feed.raft_status.send_replace(status);
    }

    fn install(&mut self, position: LogPosition, _: &Membership) {
        let Some(arrived) = self.arrived.take() else {
            // The entries that the present store lacks are no longer in the log.
            bug!("the log was reset to entry {} without a store", position.index);
            *self.halt = Some(Halt::Internal("the log was reset without a store"));
            return;
        };
        *self.installed = position.index;
        self.feed.send(Work::Install(arrived, position));
    }
}
