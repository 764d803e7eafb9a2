//! The task that owns the replica and its log.
//!
//! The links to the other members run in this task too. While there are any, it doesn't wait for the disk, so
//! heartbeats and reads go on: see docs/design/replication.md#writes.
//!
//! - `start.rs`: creates the driver, and elects a member that is the only voter.
//! - `first_election.rs`: shortens the wait for the first election after a start.
//! - `epochs.rs`, `ballot.rs`: begins an epoch after each election, and decides whether it skips revisions.
//! - `disk.rs`: runs the replica's writes and reads.
//! - `reads.rs`: passes linearizable reads to the replica.
//! - `room.rs`: decides whether there is room for more entries.
//! - `outputs.rs`: handles what the replica wants sent, applied or installed.
//! - `purge.rs`: deletes log entries that nobody needs any more.
//! - `revocations.rs`: finds the entries that renewals of leases must wait for.
//! - `unsynced.rs`: times the syncs of this member's proposals.
//! - `data_loss.rs`: detects that a member has lost data, and lets it take part again.

mod ballot;
mod data_loss;
mod disk;
mod epochs;
mod first_election;
mod outputs;
mod purge;
mod reads;
mod revocations;
mod room;
mod start;
mod unsynced;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_mvcc::LogPosition;
use stentor_proto::peerpb::{FollowerProgress, ProgressResponse};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_proto::{EtcdError, log_entry};
use stentor_raft::{
    FinishedWrite, LogWrite, MembershipChange, ProposalRefusal, Replica, ReplicaError,
    ReplicaMessage, Role,
};
use stentor_transport::TaskGroup;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::disk::{Completion, DiskTasks};
use self::purge::CatchingUp;
use self::revocations::Revocations;
pub(crate) use self::start::join;
use self::unsynced::Unsynced;
use super::peers::{Event, Peers, StoreOffer};
use crate::apply::{ApplierCommand, halt_member};
use crate::environment::yield_to_ready_tasks;
use crate::error::Halt;
use crate::integrity::{Evidence, Integrity, Promises};
use crate::local_state::{LocalState, WriteRetry, WriteTarget};
use crate::log_backend::Backend as _;
use crate::propose::{ProposalStage, QueuedProposal};
use crate::read_barrier::Waiter;
use crate::replication::Feed;
use crate::storage::ReceivedStore;
use crate::wait::until_instant;

/// Size in bytes at which a group of proposals is closed.
const MAX_GROUP_BYTES: usize = 1 << 20;

/// Number of ticks after which a read index request counts as lost, and is repeated.
const READ_ROUND_TIMEOUT_TICKS: u32 = 5;

/// Maximum number of messages accepted before the replica processes them, so that they share a sync.
const MAX_EVENTS: usize = 256;

/// The task that owns the replica.
struct Driver {
    replica: Replica,
    local: Arc<LocalState>,
    integrity: Arc<Integrity>,
    feed: Feed,
    /// Index of the last installed snapshot, which contains all earlier membership changes.
    installed: u64,
    /// Control messages of other members, and events about them.
    events: mpsc::Receiver<Event>,
    /// Appends and proposals of other members.
    entries: mpsc::Receiver<Vec<ReplicaMessage>>,
    peers: Arc<Peers>,
    /// Received store that the replica has yet to see.
    offered: Option<StoreOffer>,
    /// Received store, set just before its message is passed to the replica.
    received: Option<ReceivedStore>,
    catching_up: CatchingUp,
    revocations: Revocations,
    unsynced: Unsynced,
    /// Index after which the log should be checked for entries to delete.
    purge_after: u64,
    /// The last entry that exceeded the size limit `catch_up_bytes` at the last purge check. A change
    /// triggers another check.
    checked_excess: u64,
    /// The last entry that the log may lack: the store has had it on disk, or it was purged before this member started.
    dispensable: u64,
    /// True if the last group had several proposals.
    is_busy: bool,
    has_proposed_in_tick: bool,
    /// Retry schedule while the log lacks disk space or file descriptors.
    retry: Option<WriteRetry>,
    disk: DiskTasks,
    /// Bounds for the votes and acknowledgements that this outdated member has forgotten. Set while their
    /// term is being written; see [`Driver::restore_promises`].
    promises: Option<Promises>,
    /// True once this member is about to stop. It then refuses to take over leadership.
    declines_leadership: bool,
    /// The term at the start, for as long as the first election may still be hastened.
    hastens_election_in_term: Option<u64>,
    /// End of the log when this member started.
    last_at_start: LogPosition,
    election: epochs::Election,
    broken_lineage: Option<data_loss::BrokenLineage>,
    /// Minimum vote positions that aren't committed yet, by the id of the rejoining member that waits for each.
    rejoins: BTreeMap<u64, (LogPosition, oneshot::Sender<LogPosition>)>,
}

/// Next event of the driver.
enum RaftInput {
    Event(Event),
    Entries(Vec<ReplicaMessage>),
    Stop,
    /// The tick that was due at this time.
    Tick(Instant),
    Disk(Completion),
    Applied,
    /// The log is due for a retry.
    Retry,
    Changed(u64, MembershipChange),
    Propose(QueuedProposal),
    Read(Waiter),
}

impl Driver {
    /// Runs the driver and its `links` until the server stops and all accepted proposals are in the log, until the log
    /// fails, or until damage is reported.
    async fn run(mut self, links: TaskGroup, stop: CancellationToken) {
        let driving = async {
            if let Err(halt) = self.drive_and_sync(&stop).await {
                self.halt(&halt).await;
            }
        };
        links.run_with(driving).await;

        self.peers.close();
        self.disk.close().await;
    }

    /// Fails the waiting calls, and lets another member lead.
    async fn halt(&mut self, halt: &Halt) {
        halt_member(
            &self.local,
            &self.integrity,
            &self.feed.pending,
            WriteTarget::Log,
            halt,
        );
        self.peers.set_witness_term(None);
        if self.has_others() {
            // Publish that there is no leader, so that clients move to other members.
            self.feed.publish_no_leader();
        }

        if let Some(message) = self.replica.timeout_now_message() {
            self.peers.send(vec![message]);
            // If the links were closed at once, the message could be lost.
            sleep(self.local.settings.heartbeat_interval).await;
        }
    }

    async fn drive_and_sync(&mut self, stop: &CancellationToken) -> Result<(), Halt> {
        self.drive(stop).await?;
        self.finish_writes().await?;
        Ok(self.replica.sync_log().map_err(Arc::new)?)
    }

    /// Proposes an operation that no caller waits for. Returns false if the replica refuses it.
    fn propose_own(&mut self, op: Op) -> bool {
        let time_unix_ms = self.local.clock.unix_ms();
        let entry = LogEntry {
            time_unix_ms,
            by_member: true,
            op: Some(op),
            ..LogEntry::default()
        };

        let data = log_entry::encode(self.feed.pending.next_id(), &entry);
        self.replica.propose(Bytes::new(), data).is_ok()
    }

    /// Applies a membership change to the replica. An invalid change has no effect on any member.
    fn apply_change(&mut self, index: u64, change: MembershipChange) {
        if index <= self.installed {
            // The change is older than a received store, which already contains it.
            return;
        }

        if let Err(error) = self.replica.apply_change(change) {
            warn!(?change, %error, "ignored an invalid membership change");
        }

        if self.has_others() {
            // Clear this before other members learn of the change. From then on, they may acknowledge writes that this
            // member hasn't applied, so its reads need the barrier.
            self.feed.reads.alone.store(false, Ordering::SeqCst);
        }
    }

    /// Waits for an input, adds whatever else has arrived, and lets the replica advance, until the member stops.
    async fn drive(&mut self, stop: &CancellationToken) -> Result<(), Halt> {
        let mut ticks = interval(self.local.settings.heartbeat_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stop_deadline = None;
        let mut stopped = pin!(stop.cancelled());
        let mut damaged = pin!(self.integrity.damaged());

        loop {
            let input = tokio::select! {
                biased;
                damage = &mut damaged => return Err(Halt::Damaged(damage)),
                () = &mut stopped, if stop_deadline.is_none() => RaftInput::Stop,
                () = self.local.progress.reached() => RaftInput::Applied,
                Some((index, change)) = self.feed.changes.recv() => RaftInput::Changed(index, change),
                () = until_instant(self.retry.as_ref().map(|retry| retry.at)), if !self.disk.is_writing() => RaftInput::Retry,
                // Ticks have priority over inputs that may always be ready.
                due = ticks.tick(), if !self.is_alone() => RaftInput::Tick(due),
                completion = self.disk.next() => RaftInput::Disk(completion),
                proposal = self.feed.proposals.recv(), if self.takes_proposals() => match proposal {
                    Some(proposal) => RaftInput::Propose(proposal),
                    None => return Ok(()),
                },
                Some(read) = self.feed.reads.queue.recv() => RaftInput::Read(read),
                Some(event) = self.events.recv() => RaftInput::Event(event),
                Some(messages) = self.entries.recv(), if self.takes_entries() => RaftInput::Entries(messages),
                // Stop at once if the accepted proposals can't be logged or applied any more.
                () = std::future::ready(()), if stop_deadline.is_some_and(|at| !self.can_finish(at)) => return Ok(()),
            };

            let is_proposal = matches!(input, RaftInput::Propose(_));
            match input {
                RaftInput::Stop => {
                    // Accepted proposals are still logged, but no new ones are accepted.
                    self.feed.proposals.close();
                    // Proposals wait during a leadership transfer, which may never complete.
                    self.replica.cancel_transfer();
                    stop_deadline = Some(Instant::now() + self.local.settings.election_timeout);
                }
                RaftInput::Tick(due) => self.tick(due)?,
                RaftInput::Disk(completion) => self.finish_disk_task(completion)?,
                RaftInput::Applied | RaftInput::Retry => {}
                RaftInput::Event(event) => self.handle_event(event)?,
                RaftInput::Entries(messages) => self.step_entries(messages),
                RaftInput::Changed(index, change) => self.apply_change(index, change),
                RaftInput::Propose(proposal) => {
                    // Under load or on a slow disk, let ready tasks run before the write begins, so that
                    // their proposals join the batch.
                    if self.is_busy || self.disk.is_slow() {
                        // Yielding also wakes another thread, which a single writer on a fast disk shouldn't
                        // pay for.
                        yield_to_ready_tasks().await;
                    }
                    self.propose_group(proposal);
                }
                RaftInput::Read(read) => self.add_read(read),
            }

            // Take everything else that is queued, so that it shares the next write.
            self.take_queued_reads();
            self.take_queued_messages()?;
            if let Some(offer) = self.offered.take() {
                self.offer_store(offer).await?;
            }

            self.advance()?;
            if self.feed.reads.rounds.is_due() {
                // The last round of reads has ended, and more reads are waiting for the next one.
                self.advance()?;
            }
            if is_proposal && self.is_alone() && !self.is_busy && !self.disk.is_slow() {
                self.write_in_this_task().await?;
            }
            self.start_disk_tasks();
            self.prepare_log().await;
        }
    }

    /// Takes what other members have sent, so that it shares the next sync and isn't starved by proposals.
    fn take_queued_messages(&mut self) -> Result<(), Halt> {
        for _ in 0..MAX_EVENTS {
            let Ok(event) = self.events.try_recv() else {
                break;
            };
            self.handle_event(event)?;
        }

        // Take only the batches that are queued now. `takes_entries` doesn't see their size until the replica advances.
        for _ in 0..self.entries.len() {
            if self.takes_entries()
                && let Ok(messages) = self.entries.try_recv()
            {
                self.step_entries(messages);
            }
        }
        Ok(())
    }

    fn step_entries(&mut self, messages: Vec<ReplicaMessage>) {
        for message in messages {
            // A member that can't write must not become the leader, since it would have to hand over at once.
            let is_declined = message.is_timeout_now()
                && (self.declines_leadership || self.local.health.blocker().is_some());
            if !is_declined {
                self.step(message);
            }
        }
    }

    fn tick(&mut self, due: Instant) -> Result<(), Halt> {
        if !self.disk.is_writing() {
            self.local.progress.count_log_pulse();
        }

        // Ticks pause while this member is alone, so the first one afterwards is late too. It isn't counted,
        // since no follower has acknowledged anything by then.
        let is_late = due.elapsed() > self.local.settings.heartbeat_interval;
        if is_late && self.has_acknowledging_follower() {
            self.local.metrics.server.heartbeat_send_failures.inc();
        }

        self.run_detector(Some(Evidence::Tick))?;
        if self.integrity.detector().needs_reports() {
            self.peers.compare_logs_again();
        }

        self.hasten_first_election();
        self.tick_election();
        self.replica.tick();
        self.has_proposed_in_tick = false;
        self.feed.reads.rounds.tick(READ_ROUND_TIMEOUT_TICKS);
        self.feed.reads.rounds.retain(|read| !read.is_closed());
        // Force a purge check, since the store may have flushed more entries by now.
        self.purge_after = 0;
        Ok(())
    }

    fn has_acknowledging_follower(&self) -> bool {
        let followers = self.replica.followers();
        followers.iter().any(|follower| follower.matched > 0)
    }

    /// Handles an event. Replies may fail to be sent, since their callers may be gone.
    fn handle_event(&mut self, event: Event) -> Result<(), Halt> {
        match event {
            Event::Message(message) => self.step(message),
            Event::Validate(message, reply) => {
                let valid = self.replica.validate(&message, self.local.clock.unix_ms());
                if valid.is_err() {
                    self.peers.compare_logs_again();
                }
                let _ = reply.send(valid);
            }
            Event::Received(offer) => self.offered = Some(*offer),
            Event::Unreachable(id) => {
                if self.replica.status().leader == Some(id) {
                    // Unlike other messages, proposals aren't repeated.
                    self.feed.pending.strand_sent();
                }
                self.replica.unreachable(id);
                self.run_detector(Some(Evidence::Unreachable(id)))?;
            }
            Event::Empty(id) => {
                self.replica.unreachable(id);
                self.run_detector(Some(Evidence::Empty(id)))?;
            }
            Event::SnapshotSent(id, delivered) => self.replica.snapshot_sent(id, delivered),
            Event::Transfer(to) => self.replica.transfer_leader(to),
            Event::DeclineLeadership => self.declines_leadership = true,
            Event::Purge => self.purge_after = 0,
            Event::StoreRivals(reply) => {
                self.store_rivals();
                let _ = reply.send(());
            }
            Event::Followers(reply) => {
                let _ = reply.send(self.follower_progress());
            }
            Event::Rejoin(id, reply) => {
                if let Ok(position) = self.replica.propose_min_vote_position(id) {
                    self.rejoins.insert(id, (position, reply));
                }
            }
            Event::Summary(id, reply) => {
                let _ = reply.send((self.replica.summary(), self.durable_index_of(id)));
            }
            Event::CompareLogs(id, log, reply) => {
                let report = self.report_to(id, &log)?;
                let _ = reply.send(report);
            }
            Event::Report {
                peer,
                durable_index,
                response,
                reply,
            } => {
                let conflicts = self.receive_report(peer, durable_index, *response)?;
                let _ = reply.send(conflicts);
            }
            Event::MinVotePosition(position) => self.restore_promises(Promises {
                min_vote_position: position,
                term: position.term,
            })?,
        }
        Ok(())
    }

    /// Returns the commit index, and the progress of the other members if this one leads.
    fn follower_progress(&self) -> ProgressResponse {
        let followers = self
            .replica
            .followers()
            .into_iter()
            .map(|follower| FollowerProgress {
                id: follower.id,
                matched: follower.matched,
                // A member answers heartbeats without its disk, but can't lead or vote without it.
                recent: follower.recent && !self.peers.is_log_stalled(follower.id),
            })
            .collect();

        ProgressResponse {
            committed: self.replica.committed(),
            followers,
        }
    }

    /// Offers a received store to the replica. Unlike other inputs, this waits for the disk, since
    /// the replica takes no messages while it resets its log.
    async fn offer_store(&mut self, offer: StoreOffer) -> Result<(), Halt> {
        let StoreOffer {
            message,
            position,
            membership,
            store: received,
        } = offer;

        // Handle earlier outputs first. Otherwise the applier could get entries after the store that already contains
        // them.
        self.finish_writes().await?;
        if self.retry.is_some() {
            received.refuse();
            return Ok(());
        }

        // Mark the store before the replica sees it. Even a failed reset of the log may reach the disk, and then the
        // next start needs this store.
        let received = received.offered();
        match self.replica.adopt_store(position, membership) {
            Ok(true) => {
                self.installed = position.index;
                self.feed.send(ApplierCommand::Install(received, position));
            }
            // The store doesn't replace a lost one. Keep it, in case the replica accepts the snapshot message
            // below.
            Ok(false) | Err(ReplicaError::Stalled(_)) => self.received = Some(received),
            Err(error) => return Err(Arc::new(error).into()),
        }

        if let Some(message) = message {
            self.step(message);
        }
        self.finish_writes().await
    }

    /// Handles a message of another member.
    fn step(&mut self, message: ReplicaMessage) {
        if self.is_awaited_vote(&message) {
            self.add_vote(message);
        } else {
            self.step_replica(message);
        }
    }

    /// Passes a message to the replica, unless it is invalid or this member is outdated.
    fn step_replica(&mut self, message: ReplicaMessage) {
        // A member with an older copy of its data has forgotten votes and acknowledgements, which Raft relies on
        // (section 3.8 of the thesis). It could vote twice in a term, or for a log that lacks a committed entry.
        if self.integrity.detector().is_outdated() {
            return;
        }

        if message.is_proposal() {
            self.begin_epoch();
        }

        let from = message.from();
        if let Err(invalid) = self.replica.step(message, self.local.clock.unix_ms()) {
            self.peers.rejections.add(from, invalid.name(), &invalid);
            // Unless the message is forged, one of the two members has lost data.
            self.peers.compare_logs_again();
        }
    }

    /// Starts the writes and reads that the replica has queued.
    fn start_disk_tasks(&mut self) {
        while let Some(read) = self.replica.next_read() {
            self.disk.start_read(read);
        }

        if let Some(write) = self.next_write() {
            self.disk.start_write(write);
        }
    }

    fn next_write(&mut self) -> Option<LogWrite> {
        if self.awaits_retry() {
            return None;
        }

        let write = self.replica.next_write()?;
        self.unsynced.start_write();
        Some(write)
    }

    /// Writes the log in the driver's own task. A single server can afford that, since it sends no heartbeats. A separate
    /// task would make the runtime wake a second thread for each put: see docs/design/decisions/0006.
    async fn write_in_this_task(&mut self) -> Result<(), Halt> {
        let Some(write) = self.next_write() else {
            return Ok(());
        };
        let written = self.disk.write(write).await;
        self.finish_write(written)?;
        self.advance()?;

        if !self.is_idle() {
            // No other thread can take the applier that was just woken, so it must run before this task blocks again.
            yield_to_ready_tasks().await;
        }
        Ok(())
    }

    fn awaits_retry(&self) -> bool {
        self.retry
            .as_ref()
            .is_some_and(|retry| Instant::now() < retry.at)
    }

    /// Advances the replica until all its changes are written, or the disk is full.
    async fn finish_writes(&mut self) -> Result<(), Halt> {
        loop {
            self.advance()?;
            self.start_disk_tasks();
            if !self.disk.is_writing() {
                return Ok(());
            }

            let completion = self.disk.next().await;
            self.finish_disk_task(completion)?;
        }
    }

    fn finish_disk_task(&mut self, completion: Completion) -> Result<(), Halt> {
        match completion {
            Completion::Write(written) => self.finish_write(written),
            Completion::Read(fetched) => Ok(self.replica.finish_read(fetched).map_err(Arc::new)?),
        }
    }

    /// Preallocates space in the log while the driver is idle.
    async fn prepare_log(&mut self) {
        if !self.replica.needs_preparation() || !self.is_idle() {
            return;
        }

        // Let the applier and the callers that it has woken run first.
        yield_to_ready_tasks().await;
        if self.is_idle()
            && let Some(write) = self.replica.next_preparation()
        {
            self.disk.start_write(write);
        }
    }

    fn is_idle(&self) -> bool {
        self.feed.proposals.is_empty() && self.events.is_empty() && self.entries.is_empty()
    }

    /// Returns true if accepted proposals can still be logged and applied.
    fn can_finish(&self, deadline: Instant) -> bool {
        // With other members, progress may depend on their disks, so the wait is limited.
        let has_time = self.is_alone() || Instant::now() < deadline;
        let reaches_leader = self.bytes_waiting_for_leader().is_some();
        has_time && self.retry.is_none() && reaches_leader && !self.feed.applier.is_closed()
    }

    fn has_leader(&self) -> bool {
        self.replica.status().leader.is_some()
    }

    fn has_others(&self) -> bool {
        let membership = self.replica.membership();
        membership.voters.len() + membership.learners.len() > 1
    }

    /// Returns whether this member is the only one, leads, and is up to date. It then needs neither ticks nor
    /// a read barrier.
    fn is_alone(&self) -> bool {
        self.feed.reads.alone.load(Ordering::SeqCst)
    }

    /// Proposes the queued proposals that fit into a group.
    fn propose_group(&mut self, first: QueuedProposal) {
        self.begin_epoch();

        let mut bytes = 0;
        let mut count = 0;
        let mut next = Some(first);
        while let Some(proposal) = next {
            count += 1;
            // Skip proposals whose caller has given up, since they must not overwrite newer writes.
            if self.feed.pending.send_if_wanted(proposal.id) {
                bytes += proposal.data.len();
                self.propose(proposal);
            }

            if bytes >= MAX_GROUP_BYTES {
                break;
            }
            next = self.feed.proposals.try_recv().ok();
        }

        self.is_busy = count > 1;
        self.has_proposed_in_tick = true;
    }

    fn propose(&mut self, proposal: QueuedProposal) {
        let QueuedProposal {
            id, change, data, ..
        } = proposal;
        let proposed = match change {
            Some(change) => self.replica.propose_change(Bytes::new(), change, data),
            None => self.replica.propose(Bytes::new(), data),
        };

        match proposed {
            Ok(()) if self.is_alone() => {}
            Ok(()) => self.feed.pending.stamp(ProposalStage::Proposed, [id]),
            Err(ProposalRefusal::Overloaded) => self
                .feed
                .pending
                .refuse(id, EtcdError::RequestTooManyRequests),
            // This leader is being removed.
            Err(ProposalRefusal::NoLeader) => {
                self.feed.pending.refuse(id, EtcdError::LeaderChanged)
            }
        }
    }

    /// Lets the replica process its inputs, and handles the outputs.
    fn advance(&mut self) -> Result<(), Halt> {
        if self.awaits_retry() {
            // Reads that already have their read index only wait for the applier.
            self.feed.reads.serve(self.local.progress.applied());
            return Ok(());
        }

        self.record_applied()?;
        self.begin_epoch();
        self.end_broken_lineage();
        self.request_read_index();

        self.with_outputs(|replica, sink| replica.advance(sink))?;
        self.store_min_vote_position()?;
        // A received store that is still here after all writes was not installed by the replica.
        if !self.replica.is_saving()
            && let Some(unused) = self.received.take()
        {
            unused.refuse();
        }

        if self.feed.applier.is_closed() && self.has_others() {
            // A member that can't apply entries must not lead, so the others take over.
            return self.local.health.failure().map_or(Ok(()), Err);
        }

        self.feed.publish_committed(self.replica.committed())?;
        let log_start = self.replica.log().start().index;
        self.check_log_start(log_start)?;
        self.local.progress.set_log_start(log_start);
        self.feed.reads.serve(self.local.progress.applied());
        self.serve_rejoins();
        self.follow_applier();
        Ok(())
    }

    /// Decides whether reads may skip the barrier, and tells the applier when to wake the driver.
    fn follow_applier(&self) {
        let awaited_before_alone = self.awaited_before_alone();
        let is_alone = self.is_sole_leader() && awaited_before_alone.is_none();
        if is_alone != self.is_alone() {
            self.feed.reads.alone.store(is_alone, Ordering::SeqCst);
        }

        // The applier wakes the driver when it reaches the first entry that anything waits for.
        let awaited = [
            awaited_before_alone,
            self.awaited_for_room(),
            self.feed.reads.rounds.awaited(),
            self.replica.blocking_change(),
        ];
        let first_awaited = awaited.into_iter().flatten().min();
        self.local.progress.set_awaited(first_awaited);
    }

    fn finish_write(&mut self, written: FinishedWrite) -> Result<(), Halt> {
        self.local.progress.count_log_pulse();
        if let Err(halt) = self.with_outputs(|replica, sink| replica.finish_write(written, sink)) {
            return self.on_log_failure(halt);
        }
        self.unsynced.finish_write(&self.feed.pending);

        if let Some(retry) = self.retry.take() {
            retry.succeeded(&self.local.health);
            self.feed.raft_status.send_replace(self.replica.status());
        }
        Ok(())
    }

    /// Schedules a retry if the log lacked disk space or a file descriptor.
    fn on_log_failure(&mut self, halt: Halt) -> Result<(), Halt> {
        if !halt.is_transient() {
            return Err(halt);
        }

        let retry = WriteRetry::schedule(
            self.retry.take(),
            WriteTarget::Log,
            &halt,
            &self.local.health,
        );
        self.retry = Some(retry);

        if self.has_others() {
            // If this member is the leader, the others elect another one.
            self.feed.publish_no_leader();
        }
        Ok(())
    }

    /// Records the applied index, and deletes log entries that are no longer needed.
    fn record_applied(&mut self) -> Result<(), Violation> {
        // Read the applied index first and the membership changes second, since the applier publishes them in
        // the opposite order. Otherwise the replica could count a change as applied before it has received
        // it, and begin the next one. Only one change at a time is safe (section 4.1 of the thesis).
        let applied = self.local.progress.applied();
        let committed = self.replica.committed();
        invariant!(
            applied <= committed,
            "entry {applied} is applied, but the commit index is {committed}"
        )?;

        while let Ok((index, change)) = self.feed.changes.try_recv() {
            self.apply_change(index, change);
        }

        if let Ok(term) = self.replica.log().term(applied) {
            self.replica.applied(LogPosition {
                term,
                index: applied,
            });
        }

        self.revocations.forget_through(applied);
        self.purge_log(applied)
    }

    /// Responds to each request for a minimum vote position once that is committed, and drops the request if it never
    /// will be.
    fn serve_rejoins(&mut self) {
        if self.rejoins.is_empty() {
            return;
        }

        let status = self.replica.status();
        for (id, (position, reply)) in std::mem::take(&mut self.rejoins) {
            // A committed minimum vote position is in the logs of a majority. A candidate that holds a forgotten vote
            // of the rejoining member lacks it, and so can't win.
            if self.replica.has_committed(position) {
                // The caller may be gone.
                let _ = reply.send(position);
            } else if status.role == Role::Leader && status.term == position.term {
                self.rejoins.insert(id, (position, reply));
            }
        }
    }

    /// Returns whether this member leads, and no other member can acknowledge writes. Even a learner could: it may
    /// learn that it was promoted, and which entries are committed, before this member does.
    fn is_sole_leader(&self) -> bool {
        // A new leader knows what is committed only after it has committed an entry itself (section 6.4 of the thesis).
        self.replica.status().role == Role::Leader
            && !self.has_others()
            && self.replica.has_committed_in_term()
    }

    /// Returns the entry that must be applied before reads may skip the barrier: the last one that may have been
    /// acknowledged in an earlier term. From then on, reads skip it until another member is added.
    fn awaited_before_alone(&self) -> Option<u64> {
        if self.is_alone() || !self.is_sole_leader() {
            return None;
        }

        let committed = self.replica.committed();
        (self.local.progress.applied() < committed).then_some(committed)
    }
}
