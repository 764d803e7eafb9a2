//! The Raft state machine of one member.

mod data_loss;
mod deferred;
mod internals;
mod lost_store;
mod options;
mod outputs;
mod proposals;
mod read_rounds;
mod reads;
mod ready;
mod replication;
#[cfg(test)]
mod tests;
mod write;

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{Entry, MessageType};
use raft::{Config, RawNode, StateRole};

use self::deferred::DeferredProposals;
pub use self::options::ReplicaOptions;
pub use self::outputs::{CommittedEntry, FollowerStatus, Outputs, RaftStatus, Role};
use self::proposals::{LeavingCheck, join_proposals};
use self::read_rounds::ReadRounds;
pub use self::reads::Witness;
use self::ready::WriteQueue;
use self::replication::Windows;
pub use self::replication::{FinishedRead, LogRead};
pub use self::write::{FinishedWrite, LogWrite};
use crate::error::{ProposalRefusal, ReplicaError};
use crate::log::{Durability, HardState, Log, LogPosition, LogReader};
use crate::logger::logger;
use crate::membership::{Membership, MembershipChange};
use crate::message::ReplicaMessage;
use crate::payload::Payload;
use crate::storage::{self, Storage};
use crate::validation::{self, InvalidMessage, MAX_NUMBER};

/// Number of election timeouts after which a deferred proposal is dropped.
const DEFERRED_PROPOSAL_TIMEOUTS: u64 = 5;

/// Number of election timeouts that a single write may take before the member stops responding. Otherwise its
/// heartbeat responses could keep a leader in office that can't commit anything.
const HUNG_WRITE_TIMEOUTS: usize = 10;

/// Ticks that are left of the minimum election timeout after [`Replica::advance_election_timer`], as in etcd. A
/// leader's heartbeat has that long to arrive.
const TICKS_LEFT_AFTER_ADVANCE: usize = 2;

/// The Raft state machine of one member.
pub struct Replica {
    node: RawNode<Storage>,
    id: u64,
    durability: Durability,
    election_ticks: usize,
    status: RaftStatus,
    /// This member's id and a random number, which distinguish the read rounds of this process from those of other
    /// members and of earlier processes, whose responses may be outdated.
    read_prefix: Vec<u8>,
    /// Read requests of all members while this one is the leader.
    read_rounds: ReadRounds,
    /// Proposals that can't be processed yet.
    deferred: DeferredProposals,
    random: Box<dyn FnMut() -> u64 + Send>,
    /// The last random election timeout, in ticks.
    election_timeout: usize,
    /// Cached result of `is_leaving`.
    leaving: Option<LeavingCheck>,
    /// The leader's request to start an election, received while a membership change had to be applied first.
    postponed_campaign: Option<ReplicaMessage>,
    writes: WriteQueue,
    windows: Windows,
    /// Reads for followers that haven't been handed out yet.
    reads: VecDeque<LogRead>,
    /// Set while this member leads, and its disk is behind those of a majority.
    disk_lag: Option<DiskLag>,
    /// The settings for restarting the library, while this member [lacks a store](Replica::lacks_store).
    awaiting_store: Option<Config>,
    /// See [`ReplicaOptions::min_vote_position`].
    min_vote_position: LogPosition,
    /// See [`Replica::set_required_log`].
    required_log: LogPosition,
    /// The last minimum vote position that this member has proposed for each other one.
    proposed_min_vote_positions: BTreeMap<u64, LogPosition>,
}

/// An entry that is on a majority's disks, but not on the leader's.
#[derive(Clone, Copy)]
struct DiskLag {
    index: u64,
    /// Number of ticks since the leader noticed this.
    ticks: usize,
}

impl Replica {
    /// Creates a replica that continues from `log`. Uses `random` for election timeouts.
    ///
    /// # Errors
    /// Log and store don't fit together, the options are invalid, or the term of the minimum vote position can't be
    /// written.
    pub fn new(
        mut log: Log,
        options: ReplicaOptions,
        mut random: Box<dyn FnMut() -> u64 + Send>,
    ) -> Result<Replica, ReplicaError> {
        let start = log.start();
        // An empty store can't be rebuilt from a log whose beginning was purged; see `lost_store`.
        let lacks_store = options.applied.index == 0 && start.index > 0;
        let applied = if lacks_store { start } else { options.applied };
        check_initial_state(&log, applied)?;

        let hard_state = log.hard_state();
        if hard_state.term < options.min_vote_position.term {
            // This member lost its data, and may have voted in any term before that of its minimum vote
            // position. Skip those terms, so that it can't vote twice.
            let raised = HardState {
                term: options.min_vote_position.term,
                vote: 0,
                ..hard_state
            };
            log.append(Some(raised), &[], options.durability)?;
        }

        let config = options.to_raft(applied.index);
        let windows = Windows::new(&options);
        let storage = Storage::new(log.reader(), applied, options.membership);
        let node = RawNode::new(&config, storage, &logger()).map_err(library_error)?;

        let read_prefix = [options.id, random()].map(u64::to_be_bytes).concat();
        let status = RaftStatus {
            term: node.raft.term,
            leader: None,
            role: Role::Follower,
        };
        let mut replica = Replica {
            node,
            id: options.id,
            durability: options.durability,
            election_ticks: options.election_ticks,
            status,
            read_prefix,
            read_rounds: ReadRounds::default(),
            deferred: DeferredProposals::default(),
            random,
            election_timeout: options.election_ticks,
            leaving: None,
            postponed_campaign: None,
            writes: WriteQueue::new(log),
            windows,
            reads: VecDeque::new(),
            disk_lag: None,
            awaiting_store: lacks_store.then_some(config),
            min_vote_position: options.min_vote_position,
            required_log: LogPosition::default(),
            proposed_min_vote_positions: BTreeMap::new(),
        };

        replica.draw_election_timeout();
        Ok(replica)
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.deferred
            .tick(DEFERRED_PROPOSAL_TIMEOUTS * self.election_ticks as u64);
        if self.is_stalled() {
            return;
        }
        self.writes.tick();

        self.restore_election_timeout();
        if self.is_leader() {
            self.tick_windows();
            self.read_rounds.ask_all();
            self.node.tick();
            self.resign_if_disk_lags();
        } else if self.is_saving_vote() {
            // Don't tick until the vote is saved and sent. Otherwise no election could finish on disks that
            // take half an election timeout for a write.
        } else if self.can_campaign() && !self.is_saving() {
            self.node.tick();
        } else {
            // Time passes, but this member must not start an election now.
            internals::count_tick(&mut self.node.raft);
        }
    }

    /// Skips most of the minimum election timeout, for a member that knows no leader. The random part of the timeout
    /// remains, so that members which do this together don't split the vote.
    pub fn advance_election_timer(&mut self) {
        let elapsed = self.election_ticks.saturating_sub(TICKS_LEFT_AFTER_ADVANCE);
        internals::advance_election_timer(&mut self.node.raft, elapsed);
    }

    /// Resigns if a committed entry is still not on this leader's disk after an election timeout.
    ///
    /// Heartbeats need no disk, so the followers would never replace such a leader. If all disks are slow,
    /// nothing is committed, and the leader stays.
    fn resign_if_disk_lags(&mut self) {
        let log = &self.node.raft.raft_log;
        self.disk_lag = match self.disk_lag {
            Some(lag) if lag.index > log.persisted => Some(DiskLag {
                ticks: lag.ticks + 1,
                ..lag
            }),
            _ if log.committed > log.persisted => Some(DiskLag {
                index: log.committed,
                ticks: 0,
            }),
            _ => None,
        };

        if let Some(lag) = self.disk_lag
            && lag.ticks >= self.election_timeout
        {
            tracing::warn!("this member's disk is far behind the others: transferring leadership");
            self.resign_if_possible();
        }
    }

    /// Starts an election immediately, if this member [can campaign](Replica::can_campaign). A sole voter wins at once.
    ///
    /// # Errors
    /// An error in the Raft library.
    pub fn campaign(&mut self) -> Result<(), ReplicaError> {
        if self.can_campaign() && !self.is_saving() {
            self.node.campaign().map_err(library_error)
        } else {
            Ok(())
        }
    }

    /// Processes a message from another member. `unix_ms` is the time of its arrival in milliseconds since 1970.
    ///
    /// # Errors
    /// [`InvalidMessage`] if no correct member sends this message. It then has no effect.
    pub fn step(&mut self, message: ReplicaMessage, unix_ms: u64) -> Result<(), InvalidMessage> {
        self.validate(&message, unix_ms)?;
        self.step_valid(message);
        Ok(())
    }

    /// Checks a message without processing it.
    ///
    /// # Errors
    /// As [`Replica::step`].
    pub fn validate(&self, message: &ReplicaMessage, unix_ms: u64) -> Result<(), InvalidMessage> {
        let raft = &self.node.raft;
        let state = validation::Receiver {
            id: self.id,
            term: raft.term,
            max_term: validation::max_term(unix_ms),
            is_term_saved: self.is_term_saved(),
            role: raft.state,
            leader: raft.leader_id,
            last: raft.raft_log.last_index(),
            min_vote_index: self.min_vote_position.index,
            committed: self.committed_position(),
        };
        validation::validate(&message.0, &state)
    }

    /// Processes a valid message.
    fn step_valid(&mut self, mut message: ReplicaMessage) {
        if message.is_proposal() {
            for entry in message.0.take_entries().into_iter() {
                self.propose_for_another(message.from(), entry);
            }
            return;
        }

        // Unlike a proposal, any other message can be dropped: Raft recovers from its loss.
        if self.is_log_unavailable() || self.abstains_from(&message.0) {
            return;
        }

        self.undo_stale_acknowledgement(&message.0);
        self.finish_probing(&message.0);

        match message.0.msg_type {
            MessageType::MsgHeartbeat => self.step_heartbeat(message),
            MessageType::MsgHeartbeatResponse => self.step_heartbeat_response(message),
            MessageType::MsgTimeoutNow => self.step_timeout_now(message),
            MessageType::MsgReadIndex => self.step_read_request(message),
            _ => self.step_library(message),
        }
    }

    /// Returns whether the log is hung, stalled or being reset.
    fn is_log_unavailable(&self) -> bool {
        let is_hung = self.writes.ticks >= HUNG_WRITE_TIMEOUTS * self.election_ticks;
        is_hung || self.is_stalled() || self.is_installing()
    }

    fn step_heartbeat(&mut self, mut heartbeat: ReplicaMessage) {
        // Below the minimum vote position, a heartbeat may commit entries that this member has lost. Its log
        // may have older entries at those indexes, which must not be committed instead.
        let log = &self.node.raft.raft_log;
        let max_commit = if self.last() < self.min_vote_position {
            log.committed
        } else {
            log.last_index()
        };
        heartbeat.0.commit = heartbeat.0.commit.min(max_commit);

        self.step_library(heartbeat);
    }

    /// Processes the leader's request to start an election.
    fn step_timeout_now(&mut self, request: ReplicaMessage) {
        // A sole voter becomes the leader as soon as it starts an election, and the library panics if its log is not
        // saved by then. Ignore the request, because the election timeout starts an election soon.
        let raft = &self.node.raft;
        let is_saved = raft.raft_log.persisted == raft.raft_log.last_index();
        if raft.prs().is_singleton() && !is_saved {
            return;
        }

        self.step_library(request.clone());

        // The library ignores this request until all changes are applied, and the sender doesn't repeat it.
        let raft = &self.node.raft;
        if raft.state == StateRole::Follower && raft.raft_log.applied < raft.raft_log.committed {
            self.postponed_campaign = Some(request);
        }
    }

    fn step_library(&mut self, message: ReplicaMessage) {
        if let Err(error) = self.node.step(message.0) {
            tracing::debug!(%error, "ignored a message");
        }
    }

    /// Confirms that the entries up to this one were applied to the store.
    pub fn applied(&mut self, position: LogPosition) {
        // A snapshot may have replaced entries that were being applied.
        if position.index > self.node.raft.raft_log.applied {
            self.node.advance_apply_to(position.index);
        }

        // Applied entries stay in memory only while a follower lacks them.
        let mut evictable = position.index;
        if self.is_leader() {
            for (_, progress) in self.node.raft.prs().iter() {
                evictable = evictable.min(progress.matched);
            }
        }
        let storage = self.node.mut_store();
        storage.log.evict(evictable);
        storage.applied = storage.applied.max(position);

        if let Some(request) = self.postponed_campaign.take() {
            self.step_valid(request);
        }
    }

    /// Applies a committed membership change. Must be called for each one, before [`Replica::applied`]. A
    /// leader that is no longer a voter steps down.
    ///
    /// # Errors
    /// The change is not possible, such as removing the last voter.
    pub fn apply_change(&mut self, change: MembershipChange) -> Result<Membership, ReplicaError> {
        if self.node.snap().is_some() || self.is_installing() {
            // A snapshot is being installed. The library already has its membership, which includes this
            // change, so only update the membership that is recorded for the old store.
            let membership = self
                .membership()
                .changed(change)
                .map_err(|e| ReplicaError::Library(e.to_owned()))?;
            self.node.mut_store().membership = membership.clone();
            return Ok(membership);
        }

        let state = self
            .node
            .apply_conf_change(&change.to_raft())
            .map_err(library_error)?;
        let membership = Membership::from_raft(&state);
        self.node.mut_store().membership = membership.clone();
        self.widen_read_rounds();

        let leader = self.node.raft.leader_id;
        if self.is_leader() && !membership.voters.contains(&self.id) {
            self.resign();
        } else if change.id() == leader && !membership.voters.contains(&leader) {
            // The leader is no longer a voter, so it steps down and can't forward proposals. Forget it, which
            // defers proposals until the next leader is known.
            internals::set_leader(&mut self.node.raft, raft::INVALID_ID);
        }
        Ok(membership)
    }

    /// Steps down, and asks the most up-to-date voter to start an election. The library doesn't do that by
    /// itself for a leader that is no longer a voter.
    ///
    /// The successor is assumed to be the leader from now on, so that proposals are forwarded to it: a
    /// removed member never hears who won.
    fn resign(&mut self) {
        let successor = self.successor();
        if let Some(id) = successor {
            self.node.raft.send_timeout_now(id);
        }

        let term = self.term();
        self.node
            .raft
            .become_follower(term, successor.unwrap_or(raft::INVALID_ID));
    }

    /// Returns the voter with the longest log, other than this member. Prefers recently active voters if several logs
    /// are equally long.
    fn successor(&self) -> Option<u64> {
        let voters = &self.membership().voters;
        let members = self.node.raft.prs().iter();
        let (id, _) = members
            .filter(|(id, _)| **id != self.id && voters.contains(id))
            .max_by_key(|(id, progress)| (progress.matched, progress.recent_active, **id))?;
        Some(*id)
    }

    /// Emits all pending outputs, and queues work for the disk. Fetch that work with [`Replica::next_write`]
    /// and [`Replica::next_read`].
    ///
    /// # Errors
    /// The log can't be read, or an invariant is violated. The member must stop then.
    pub fn advance(&mut self, outputs: &mut impl Outputs) -> Result<(), ReplicaError> {
        loop {
            self.propose_deferred();
            self.serve_read_requests(outputs);
            self.replicate();
            if !self.node.has_ready() {
                self.announce_commit(outputs);
                return self.check_log();
            }
            self.handle_ready(outputs)?;
        }
    }

    /// Like [`Replica::advance`], but also does all work for the disk, on this thread.
    ///
    /// # Errors
    /// Those of [`Replica::advance`] and [`Replica::finish_write`].
    pub fn advance_blocking(&mut self, outputs: &mut impl Outputs) -> Result<(), ReplicaError> {
        loop {
            self.advance(outputs)?;
            if let Some(write) = self.next_write() {
                self.finish_write(write.run(), outputs)?;
            } else if let Some(read) = self.next_read() {
                self.finish_read(read.run())?;
            } else {
                return Ok(());
            }
        }
    }

    /// Resigns if this member is the leader and there is another voter. No entries are lost by that: those
    /// that this member can't write were already sent to the followers.
    fn resign_if_possible(&mut self) {
        if self.is_leader() && self.is_term_saved() && self.successor().is_some() {
            self.resign();
        }
    }

    /// Returns the message that makes another voter start an election at once, for a leader that has failed
    /// permanently.
    pub fn timeout_now_message(&self) -> Option<ReplicaMessage> {
        if !self.is_leader() {
            return None;
        }

        let to = self.successor()?;
        Some(ReplicaMessage(self.message(MessageType::MsgTimeoutNow, to)))
    }

    /// Returns an error if the library has failed to read an entry, because its state is unreliable afterwards.
    fn check_log(&self) -> Result<(), ReplicaError> {
        match self.node.store().failure.take() {
            Some(error) => Err(ReplicaError::Read(error)),
            None => Ok(()),
        }
    }

    /// Creates a message of the current term, as the library would.
    fn message(&self, msg_type: MessageType, to: u64) -> raft::eraftpb::Message {
        raft::eraftpb::Message {
            msg_type,
            to,
            from: self.id,
            term: self.term(),
            ..Default::default()
        }
    }

    /// Returns whether this member leads. Unlike [`Replica::status`], this doesn't wait for [`Replica::advance`].
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn is_term_saved(&self) -> bool {
        self.writes.saved.term == self.node.raft.term
    }

    fn is_saving_vote(&self) -> bool {
        let is_vote_saved = self.is_term_saved() && self.writes.saved.vote == self.node.raft.vote;
        self.is_saving() && !is_vote_saved
    }

    fn hard_state(&self) -> HardState {
        let state = self.node.raft.hard_state();
        HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
        }
    }

    /// Reports a change of the term, the leader or the role, and resets the state that depends on them.
    fn update_status(&mut self, outputs: &mut impl Outputs) {
        let raft = &self.node.raft;
        let role = match raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        };
        let leader = Some(raft.leader_id).filter(|id| *id != raft::INVALID_ID);
        let status = RaftStatus {
            term: raft.term,
            leader,
            role,
        };

        if status != self.status {
            self.status = status;
            self.read_rounds.cancel();
            self.windows.clear();
            self.disk_lag = None;
            self.draw_election_timeout();
            outputs.status_changed(status);
        }
        self.restore_election_timeout();
    }

    /// Draws an election timeout from our own source, so that runs are reproducible. The library uses the system's
    /// randomness.
    fn draw_election_timeout(&mut self) {
        let spread = (self.random)() % self.election_ticks.max(1) as u64;
        self.election_timeout = self.election_ticks + spread as usize;
        self.restore_election_timeout();
    }

    /// Restores our election timeout. The library draws a new one whenever the role changes, even briefly.
    fn restore_election_timeout(&mut self) {
        self.node
            .raft
            .set_randomized_election_timeout(self.election_timeout);
    }

    /// Transfers leadership to another voter, if this member is the leader. The voter is asked to start an election
    /// once it has all entries. Until then, for at most an election timeout, proposals of this member are refused, and
    /// forwarded ones are deferred.
    pub fn transfer_leader(&mut self, to: u64) {
        // Otherwise the library forwards the request, and panics if it reaches a member that is no longer the leader.
        if self.is_leader() && !self.is_stalled() {
            self.node.transfer_leader(to);
        }
    }

    /// Cancels a leadership transfer that is not complete yet.
    pub fn cancel_transfer(&mut self) {
        self.node.raft.abort_leader_transfer();
    }

    /// Returns whether a leadership transfer is in progress.
    pub fn is_transferring_leadership(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Reports that a message to this member could not be delivered.
    pub fn unreachable(&mut self, id: u64) {
        self.node.report_unreachable(id);
        if self.read_rounds.asks(id) {
            self.widen_read_rounds();
        }
    }

    /// Reports whether a snapshot for this member was delivered.
    pub fn snapshot_sent(&mut self, id: u64, delivered: bool) {
        let status = if delivered {
            raft::SnapshotStatus::Finish
        } else {
            raft::SnapshotStatus::Failure
        };
        self.node.report_snapshot(id, status);
    }

    /// Makes the log and its end marker durable, before a clean stop. Blocks. No write may be under way.
    ///
    /// # Errors
    /// The log has failed.
    pub fn sync_log(&mut self) -> Result<(), ReplicaError> {
        let Some(log) = &mut self.writes.log else {
            panic!("the log was closed during a write")
        };
        Ok(log.sync_all()?)
    }

    /// Id of this member.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the known term, leader and role.
    pub fn status(&self) -> RaftStatus {
        self.status
    }

    /// The newest known term. Unlike [`Replica::status`], this doesn't wait for [`Replica::advance`].
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Index of the last entry known to be committed.
    pub fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Position of the last entry known to be committed.
    pub fn committed_position(&self) -> LogPosition {
        let index = self.committed();
        LogPosition {
            term: self.node.raft.raft_log.term(index).unwrap_or_default(),
            index,
        }
    }

    /// Returns whether this leader has committed an entry of its own term. Only then does it know the commit index.
    pub fn has_committed_in_term(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }

    /// Position of the last entry as of [`Replica::advance`]. It may not be written yet.
    pub fn last(&self) -> LogPosition {
        self.node.store().last()
    }

    /// Size in bytes of the entries that stay in memory until they are written and committed.
    pub fn pending_bytes(&self) -> u64 {
        self.node.store().tail_bytes()
    }

    /// The log, as far as it is written.
    pub fn log(&self) -> &LogReader {
        &self.node.store().log
    }

    /// The membership after the last applied change.
    pub fn membership(&self) -> &Membership {
        &self.node.store().membership
    }

    /// Progress of the other members; empty if this member is not the leader.
    pub fn followers(&self) -> Vec<FollowerStatus> {
        if !self.is_leader() {
            return Vec::new();
        }

        let members = self.node.raft.prs().iter();
        let mut others: Vec<_> = members
            .filter(|(id, _)| **id != self.id)
            .map(|(id, progress)| FollowerStatus {
                id: *id,
                matched: progress.matched,
                recent: progress.recent_active,
                needs_snapshot: progress.state == raft::ProgressState::Snapshot,
            })
            .collect();
        others.sort_by_key(|other| other.id);
        others
    }
}

/// Checks that the library can start from this log, and from a store at position `applied`.
fn check_initial_state(log: &Log, applied: LogPosition) -> Result<(), ReplicaError> {
    let start = log.start();
    let last = log.last();
    if applied.index < start.index || applied.index > last.index {
        return Err(ReplicaError::StoreOutsideLog {
            applied,
            first: start.index + 1,
            last: last.index,
        });
    }

    let hard_state = log.hard_state();
    let term = hard_state.term.max(last.term);
    if term > MAX_NUMBER || hard_state.commit > last.index {
        return Err(ReplicaError::InvalidHardState {
            term,
            commit: hard_state.commit,
            last: last.index,
        });
    }
    Ok(())
}

fn send(outputs: &mut impl Outputs, messages: Vec<raft::eraftpb::Message>) {
    if !messages.is_empty() {
        outputs.send(
            join_proposals(messages)
                .into_iter()
                .map(ReplicaMessage)
                .collect(),
        );
    }
}

fn decode_committed(entry: Entry) -> Result<CommittedEntry, ReplicaError> {
    let entry = storage::from_raft(&entry);
    Ok(CommittedEntry {
        position: entry.position,
        context: entry.context.clone(),
        payload: Payload::of(entry)?,
    })
}

fn library_error(error: raft::Error) -> ReplicaError {
    ReplicaError::Library(error.to_string())
}
