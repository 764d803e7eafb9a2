//! A simulated cluster with its network and logical time.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use bytes::Bytes;
use protobuf::ProtobufEnum as _;
use raft::eraftpb::MessageType;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use stentor_raft::log::{LogPosition, Unavailable};
use stentor_raft::{
    CommittedEntry, InvalidMessage, Membership, MembershipChange, Payload, ProposalRefusal,
    RaftStatus, Replica, ReplicaError, ReplicaMessage, Role,
};

use crate::check::{self, Checker, Violation};
use crate::forge::{forge, of_later_term};
use crate::losses::{self, Losses};
use crate::member::{Effect, Limits, Member, Outcome, Store};
use crate::network::{Conditions, Envelope, Network};
use crate::reached::{Attacks, Reached};
use crate::reads::Reads;
use crate::witnesses::Witnesses;

/// The agreed entry after which a cluster starts.
pub(crate) const START: LogPosition = LogPosition { term: 1, index: 1 };

/// The wall clock in a tick, in milliseconds since 1970.
pub(crate) fn wall_ms(tick: u64) -> u64 {
    (1 << 40) + 100 * tick
}

pub(crate) struct World {
    pub random: SmallRng,
    pub now: u64,
    pub members: BTreeMap<u64, Member>,
    pub network: Network,
    pub check: Checker,
    pub reached: Reached,
    pub reads: Reads,
    witnesses: Witnesses,
    pub limits: Limits,
    /// Probability in percent that a member does pending work in this tick.
    pub work_percent: u32,
    pub next_id: u64,
    /// True while faults occur.
    pub has_faults: bool,
    /// True if forged messages are sent.
    pub is_attacked: bool,
    /// Outcomes of the forged messages.
    pub attacks: Attacks,
    /// Set if members lose their disks.
    pub losses: Option<Losses>,
    next_proposal: u64,
    /// Pending proposals with their proposer and its incarnation.
    waiting: BTreeMap<u64, (u64, u64)>,
    last_leader: Option<u64>,
    /// Hash of everything that has happened.
    pub trace: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> World {
        let mut random = SmallRng::seed_from_u64(seed);
        let voters = [1, 3, 3, 3, 5][random.random_range(0..5)];
        let max_uncommitted_bytes = [200, 1 << 20, 1 << 20][random.random_range(0..3)];
        let limits = Limits {
            heartbeat_ticks: random.random_range(1..=3),
            max_message_bytes: [0, 200, 1 << 20][random.random_range(0..3)]
                .min(max_uncommitted_bytes),
            max_inflight_messages: [2, 5, 256][random.random_range(0..3)],
            max_inflight_bytes: [50, 400, 1 << 20][random.random_range(0..3)],
            max_uncommitted_bytes,
            max_committed_bytes: [0, 100, 1 << 20][random.random_range(0..3)],
        };

        let conditions = Conditions {
            lost: [0, 20, 100][random.random_range(0..3)],
            repeated: [0, 20, 100][random.random_range(0..3)],
            delay: random.random_range(0..=4),
        };
        let work_percent = [100, 100, 70, 40][random.random_range(0..4)];

        let mut world = World {
            random,
            now: 0,
            members: BTreeMap::new(),
            network: Network::new(conditions),
            check: Checker::new(START),
            reached: Reached::default(),
            reads: Reads::default(),
            witnesses: Witnesses::default(),
            limits,
            work_percent,
            next_id: voters + 1,
            has_faults: true,
            is_attacked: false,
            attacks: Attacks::default(),
            losses: None,
            next_proposal: 1,
            waiting: BTreeMap::new(),
            last_leader: None,
            trace: 0,
        };

        for id in 1..=voters {
            let store = Store {
                applied: START,
                membership: Membership::of_voters(1..=voters),
                ..Store::default()
            };
            world.add_member(id, store);
        }
        world
    }

    /// Adds a member that starts in this tick.
    fn add_member(&mut self, id: u64, store: Store) {
        self.members
            .insert(id, Member::new(id, store, self.limits, &mut self.random));
    }

    /// Adds an empty member that joins the cluster.
    pub(crate) fn join(&mut self, id: u64) {
        if !self.members.contains_key(&id) {
            let store = Store::default();
            self.add_member(id, store);
        }
    }

    pub(crate) fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("a member")
    }

    /// Returns the members that are running and not paused.
    pub(crate) fn active(&self) -> Vec<u64> {
        let active = |member: &&Member| member.replica.is_some() && member.paused_until <= self.now;
        self.members
            .values()
            .filter(active)
            .map(|member| member.id)
            .collect()
    }

    /// Picks one of the numbers.
    pub(crate) fn pick(&mut self, from: &[u64]) -> Option<u64> {
        (!from.is_empty()).then(|| from[self.random.random_range(0..from.len())])
    }

    pub(crate) fn chance(&mut self, of_a_thousand: u32) -> bool {
        self.random.random_ratio(of_a_thousand, 1000)
    }

    /// Advances time by one tick.
    pub(crate) fn tick(&mut self) -> Result<(), Violation> {
        self.now += 1;
        losses::repair(self);
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.start_if_due(id)?;
        }
        for id in self.active() {
            // Clocks run at different speeds.
            if !self.chance(30)
                && let Some(replica) = &mut self.member(id).replica
            {
                replica.tick();
                self.member(id).dirty = true;
            }
            self.advance(id)?;
        }
        while let Some(envelope) = self.network.next(self.now) {
            self.deliver(envelope)?;
        }
        for id in self.active() {
            self.apply(id)?;
            self.keep(id);
            self.retire(id);
        }
        self.retry_reads();
        Ok(())
    }

    fn start_if_due(&mut self, id: u64) -> Result<(), Violation> {
        let now = self.now;
        let World {
            members,
            random,
            check,
            reached,
            has_faults,
            ..
        } = self;
        let Some(member) = members.get_mut(&id) else {
            return Ok(());
        };
        if member.replica.is_some()
            || member.retired
            || member.loss.is_some()
            || member.down_until > now
        {
            return Ok(());
        }

        // A sole voter elects itself in a single step, so crash it there.
        if *has_faults && member.persisted.membership.is_only_voter(id) && random.random_ratio(1, 3)
        {
            member.crash_after = Some(random.random_range(0..6));
        }
        let started = member
            .start(random)
            .map_err(|error| format!("{id} fails to start: {error}"))?;
        reached.count_if("failed opening", started.failed_opening);
        reached.count_if("received store adopted at a restart", started.switched);
        reached.count_if("received store dropped at a restart", started.dropped);

        let Some(replica) = &member.replica else {
            return Ok(());
        };
        check.restarted(id, member.kept, replica.log().hard_state())?;
        member.kept = replica.log().hard_state();

        if let Some(last) = member.failed.take() {
            let kept = replica.log().last() != last;
            reached.count(if kept {
                "failed append kept"
            } else {
                "failed append lost"
            });
        }
        if replica.log().last().index > member.store.applied.index && member.incarnation > 1 {
            reached.count("restart replays entries");
        }

        self.check_log(id)?;
        self.advance(id)
    }

    /// Crashes a member for some ticks.
    pub(crate) fn crash(&mut self, id: u64, power: bool) {
        let down = if self.chance(100) { 40 } else { 8 };
        let until = self.now + self.random.random_range(1..=down);
        let World {
            members,
            random,
            reached,
            ..
        } = self;
        let Some(member) = members
            .get_mut(&id)
            .filter(|member| member.replica.is_some())
        else {
            return;
        };
        reached.count(if power { "power loss" } else { "process crash" });
        reached.count_if("crash during a write", member.is_saving());
        member.crash(power.then_some(random));
        member.down_until = until;
    }

    /// Advances a member, now or later.
    pub(crate) fn advance(&mut self, id: u64) -> Result<(), Violation> {
        if self.random.random_range(0..100) < self.work_percent {
            self.advance_now(id)
        } else {
            Ok(())
        }
    }

    pub(crate) fn advance_now(&mut self, id: u64) -> Result<(), Violation> {
        let member = match self.members.get_mut(&id) {
            Some(member) if member.dirty && member.replica.is_some() => member,
            _ => return Ok(()),
        };

        let before = member.replica.as_ref().map(|replica| replica.log().last());
        let was_stalled = member.replica.as_ref().is_some_and(Replica::is_stalled);
        let (effects, outcome) = member.advance();
        for effect in effects {
            self.take(id, effect)?;
        }

        let power = self.random.random_bool(0.6);
        match outcome {
            Outcome::Well if self.members[&id].is_saving() => self.check_log(id)?,
            Outcome::Well => {
                self.reached.count_if("stalled log resumed", was_stalled);
                self.check_log(id)?;
                let member = self.member(id);
                let unused = std::mem::take(&mut member.received).len() as u64;
                self.reached.add_many("snapshot not needed", unused);
            }
            Outcome::Crashed(what) => {
                self.reached.count(what);
                self.crash(id, power);
            }
            Outcome::Failed(ReplicaError::Stalled(_)) => {
                self.reached.count("stalled log");
                self.member(id).dirty = true;
            }
            Outcome::Failed(error @ ReplicaError::Read(_)) => {
                return Err(format!("{id} fails: {error}"));
            }
            Outcome::Failed(error) => {
                self.reached.count("disk failure");
                self.trace = check::digest(self.trace, error.to_string().as_bytes());
                self.member(id).failed = before;
                self.crash(id, power);
            }
        }
        Ok(())
    }

    fn take(&mut self, id: u64, effect: Effect) -> Result<(), Violation> {
        self.trace = check::digest(self.trace ^ id, &effect.trace());
        match effect {
            Effect::Send(messages) => {
                for message in messages {
                    self.check_persisted(id, &message)?;
                    let has_witness = self.witnesses.check(&self.members[&id], &message)?;
                    self.reached.count_if("read with a witness", has_witness);
                    self.reached
                        .count_if("commit notice", message.is_commit_notice());
                    self.send(id, message);
                }
            }
            Effect::Commit(entries) => {
                if entries.len() > 1 {
                    self.reached.count("several entries committed at once");
                }
                self.member(id).queue.extend(entries);
            }
            Effect::MayRead(round, index) => self.reads.may_read(id, round, index),
            Effect::RoleChanged(status) => self.check_status(id, status)?,
            Effect::Install(position, membership) => self.install(id, position, &membership)?,
        }
        Ok(())
    }

    /// Checks that terms, votes and acknowledged entries were persisted before they are announced.
    fn check_persisted(&mut self, id: u64, message: &ReplicaMessage) -> Result<(), Violation> {
        let Some(replica) = self
            .members
            .get(&id)
            .and_then(|member| member.replica.as_ref())
        else {
            return Ok(());
        };

        let wire = message.to_wire().expect("the replica has made it");
        let kind = MessageType::from_i32(wire.kind as i32).expect("the replica has made it");
        let saved = replica.log().hard_state();
        let last = replica.log().last();

        // Pre-votes contain the next term.
        let is_pre_vote = matches!(
            kind,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse
        );
        if !is_pre_vote && wire.term > saved.term.max(last.term) {
            return Err(format!(
                "{id} sends {kind:?} in term {}, but has persisted {saved:?}",
                wire.term
            ));
        }

        let candidate = match kind {
            MessageType::MsgRequestVote => id,
            MessageType::MsgRequestVoteResponse if !wire.reject => message.to(),
            // The leader of a later term may have replaced the entries since.
            MessageType::MsgAppendResponse
                if !wire.reject && wire.term == saved.term && wire.index > last.index =>
            {
                return Err(format!(
                    "{id} acknowledges {}, but has persisted {last:?}",
                    wire.index
                ));
            }
            MessageType::MsgHeartbeatResponse if replica.is_saving() => {
                self.reached.count("heartbeat answered during a write");
                return Ok(());
            }
            _ => return Ok(()),
        };

        if let Some(member) = self.members.get(&candidate)
            && let Some(standing) = &member.replica
            && standing.term() == message.term()
            && standing.log().hard_state().vote == candidate
            && standing.log().last() < self.members[&id].min_vote_position
        {
            return Err(format!(
                "{id} votes for a log below its minimum vote position"
            ));
        }

        self.check
            .votes(id, message.term(), candidate, replica.log().hard_state())
    }

    fn send(&mut self, id: u64, mut message: ReplicaMessage) {
        let member = self.member(id);
        let mut store = None;
        if message.is_snapshot() {
            let copy = member.store.clone();
            message.set_snapshot(copy.applied, &copy.membership);
            store = Some(copy);
        }
        let sender_incarnation = member.incarnation;
        let to = message.to();
        let is_snapshot = store.is_some();
        let envelope = Envelope {
            message,
            store,
            sender_incarnation,
        };
        self.reached.count_if("snapshot sent", is_snapshot);
        match self.network.send(self.now, envelope, &mut self.random) {
            0 => {
                self.reached.count("message lost");
                self.report_undelivered(id, to, is_snapshot);
            }
            1 => {}
            _ => self.reached.count("message repeated"),
        }
    }

    fn report_undelivered(&mut self, id: u64, to: u64, is_snapshot: bool) {
        let reports_failure = self.random.random_bool(0.5);
        let Some(replica) = &mut self.member(id).replica else {
            return;
        };
        if is_snapshot {
            replica.snapshot_sent(to, false);
            self.reached.count("snapshot lost");
        } else if reports_failure {
            replica.unreachable(to);
        }
    }

    fn deliver(&mut self, envelope: Envelope) -> Result<(), Violation> {
        let from = envelope.message.from();
        let to = envelope.message.to();
        if let Some(receiver) = self.members.get(&to)
            && receiver.paused_until > self.now
        {
            self.network
                .put(receiver.paused_until, envelope, &mut self.random);
            return Ok(());
        }

        let is_up = self
            .members
            .get(&to)
            .is_some_and(|member| member.replica.is_some());
        let is_blocked = self.network.is_blocked(&envelope.message);
        let is_sender_running = self
            .members
            .get(&from)
            .is_some_and(|sender| sender.incarnation == envelope.sender_incarnation);
        let is_snapshot = envelope.store.is_some();
        self.reached.count_if("message blocked", is_blocked);
        if is_blocked || !is_up {
            if is_sender_running {
                self.report_undelivered(from, to, is_snapshot);
            }
            return Ok(());
        }

        if is_sender_running
            && is_snapshot
            && let Some(sender) = self
                .members
                .get_mut(&from)
                .and_then(|sender| sender.replica.as_mut())
        {
            sender.snapshot_sent(to, true);
        }
        if is_snapshot && self.has_faults {
            self.inject_install_fault(to);
        }

        self.receive(envelope)
    }

    /// Passes a message to its receiver, and checks that the receiver considers it valid.
    fn receive(&mut self, envelope: Envelope) -> Result<(), Violation> {
        let to = envelope.message.to();
        let now = self.now;
        let is_misled = self.attacks.accepted > 0;
        let lacks_min_vote_positions = self
            .losses
            .as_ref()
            .is_some_and(|losses| !losses.uses_min_vote_positions);

        self.witnesses.arrives(&envelope.message);
        let member = self.member(to);
        member.received.extend(envelope.store);
        member.dirty = true;
        let message = envelope.message.clone();
        if let Some(replica) = &mut member.replica
            && let Err(invalid) = replica.step(envelope.message, wall_ms(now))
            // A forged vote may have made the member a second leader of its term.
            && !(is_misled && invalid == InvalidMessage::NotLeader)
            && !(lacks_min_vote_positions && invalid == InvalidMessage::Commit)
            && !(invalid == InvalidMessage::Snapshot && is_for_removed(&message))
        {
            return Err(format!(
                "{to} rejects a valid message, {invalid}: {message:?}"
            ));
        }

        if self.is_attacked && self.chance(100) {
            self.attack(to, &message);
        }
        self.advance(to)
    }

    /// Sends two forged messages to a member: one that it must reject, and one with a later term that looks valid.
    fn attack(&mut self, to: u64, real: &ReplicaMessage) {
        let World {
            members,
            random,
            attacks,
            now,
            ..
        } = self;
        let Some(replica) = members
            .get_mut(&to)
            .and_then(|member| member.replica.as_mut())
        else {
            return;
        };
        if let Some(forged) = forge(real, random)
            && let Err(invalid) = replica.validate(&forged, wall_ms(*now))
        {
            attacks.count(Some(Err(invalid)));
            assert_eq!(replica.step(forged, wall_ms(*now)), Err(invalid));
        }
        if random.random_ratio(1, 10)
            && let Some(forged) = of_later_term(real, random)
        {
            attacks.count(Some(replica.step(forged, wall_ms(*now))));
        }
    }

    /// Occasionally injects a fault while a snapshot is being installed.
    fn inject_install_fault(&mut self, id: u64) {
        let (what, after) = (
            self.random.random_range(0..16),
            self.random.random_range(0..6),
        );
        let member = self.member(id);
        match what {
            0 | 1 => member.crash_after = Some(after),
            2 => member.disk.fail_write(u64::from(after), ErrorKind::Other),
            3 => member.disk.fail_sync(u64::from(after), ErrorKind::Other),
            _ => {}
        }
    }

    fn check_status(&mut self, id: u64, status: RaftStatus) -> Result<(), Violation> {
        self.reached.count_if(
            "change of leader during a write",
            self.members[&id].is_saving(),
        );
        if status.role != Role::Leader {
            return Ok(());
        }
        self.reached.count("election");
        self.reached.count_if(
            "leader changed",
            self.last_leader.is_some_and(|last| last != id),
        );
        self.last_leader = Some(id);
        self.check.leads(status.term, id)?;
        let Some(replica) = self
            .members
            .get(&id)
            .and_then(|member| member.replica.as_ref())
        else {
            return Ok(());
        };
        let log = replica.log();
        self.check
            .is_complete(status.term, id, log.start().index, |index| {
                log.term(index).ok()
            })
    }

    fn install(
        &mut self,
        id: u64,
        position: LogPosition,
        membership: &Membership,
    ) -> Result<(), Violation> {
        let member = self.member(id);
        let received = member
            .received
            .drain(..)
            .find(|store| store.applied == position);
        let Some(received) = received else {
            return Err(format!(
                "{id} installs {position:?} without having received it"
            ));
        };
        if received.applied.index <= member.store.applied.index {
            return Err(format!(
                "{id} installs {position:?}, but has already applied {:?}",
                member.store.applied
            ));
        }

        member.store = received.clone();
        member.persisted = received;
        member.queue.clear();
        let chain = member.store.chain;

        self.reached.count("snapshot installed");
        self.check.installed(id, position, chain)?;
        if let Some(known) = self.check.membership_at(position.index)
            && known != membership
        {
            return Err(format!("{id} installs {membership:?} at {position:?}"));
        }
        Ok(())
    }

    /// Checks the changed part of a member's log.
    fn check_log(&mut self, id: u64) -> Result<(), Violation> {
        let World {
            members,
            check,
            reached,
            ..
        } = self;
        let Some(member) = members.get_mut(&id) else {
            return Ok(());
        };
        let Some(replica) = &member.replica else {
            return Ok(());
        };
        let log = replica.log();
        let checked_terms = &mut member.checked_terms;
        reached.count_if(
            "commit ahead of the leader's disk",
            replica.status().role == Role::Leader && replica.committed() > log.last().index,
        );

        if !replica.is_saving()
            && log.hard_state().term.max(log.last().term) != replica.status().term
        {
            return Err(format!(
                "{id} is in {:?}, but its log has {:?}",
                replica.status(),
                log.hard_state()
            ));
        }
        if replica.membership() != &member.store.membership {
            return Err(format!(
                "{id} has {:?}, but its store has {:?}",
                replica.membership(),
                member.store.membership
            ));
        }

        let start = log.start().index;
        let last = log.last().index;
        member.kept = log.hard_state();
        member.is_below_min_vote_position = log.last() < member.min_vote_position;

        // Only the entries after the last unchanged one need to be checked again.
        let mut same = last;
        while same > start && checked_terms.get(&same).copied() != log.term(same).ok() {
            same -= 1;
        }
        let cut = checked_terms.split_off(&(same + 1));
        if !cut.is_empty() && same > start {
            reached.count("conflicting entries truncated");
            check.truncated(id, same, member.store.applied.index)?;
        }

        let entries = log
            .entries(same + 1, last + 1, u64::MAX)
            .map_err(|error| format!("{id} reads: {error}"))?;
        for entry in entries {
            let at = entry.position;
            let content = check::digest(
                check::digest(entry.kind as u64, &entry.context),
                &entry.data,
            );
            let before: Result<u64, Unavailable> = log.term(at.index - 1);
            check.logged(at, content, before.ok())?;
            checked_terms.insert(at.index, at.term);
        }
        *checked_terms = checked_terms.split_off(&(start + 1));
        Ok(())
    }

    /// Applies some committed entries.
    fn apply(&mut self, id: u64) -> Result<(), Violation> {
        let most = self.random.random_range(0..12_usize);
        for _ in 0..most {
            let Some(entry) = self.member(id).queue.pop_front() else {
                break;
            };
            self.apply_one(id, &entry)?;
        }
        self.advance(id)?;
        let Some(member) = self.members.get(&id) else {
            return Ok(());
        };
        let leads = member
            .replica
            .as_ref()
            .is_some_and(|replica| replica.status().role == Role::Leader);
        let name = if leads {
            "read served by a leader"
        } else {
            "read served by a follower"
        };
        let applied = member.store.applied.index;
        let incarnation = member.incarnation;
        let served = self
            .reads
            .serve(id, incarnation, applied, &mut self.check)?;
        self.reached.add_many(name, served);
        Ok(())
    }

    fn apply_one(&mut self, id: u64, entry: &CommittedEntry) -> Result<(), Violation> {
        let World {
            members,
            check,
            reached,
            waiting,
            now,
            ..
        } = self;
        let Some(member) = members.get_mut(&id) else {
            return Ok(());
        };
        let Some(replica) = &mut member.replica else {
            return Ok(());
        };

        let store = &mut member.store;
        let chain = check::chained(store.chain, entry.position, check::digest_of(entry));
        check.applied(id, replica.status().term, store.applied.index, entry, chain)?;
        reached.count("entry applied");

        if let Payload::Change(change, _) = &entry.payload {
            if !matches!(change, MembershipChange::Remove(_))
                && store.removed.contains(&change.id())
            {
                // The store refuses the change, so don't apply it to the replica.
                reached.count("change without effect");
            } else {
                match replica.apply_change(*change) {
                    Ok(membership) => {
                        count_change(reached, *change, &store.membership, replica.status());
                        store.membership = membership;
                    }
                    // All members refuse the change, so the entry has no effect.
                    Err(_) => reached.count("change without effect"),
                }
            }

            if let MembershipChange::Remove(gone) = change
                && !store.membership.contains(*gone)
            {
                store.removed.insert(*gone);
            }
            check.check_membership(id, entry.position.index, &store.membership)?;
            if *change == MembershipChange::Remove(id) && !store.membership.contains(id) {
                member.removed_at.get_or_insert(*now);
            }
        }

        store.applied = entry.position;
        store.chain = chain;
        replica.applied(entry.position);
        member.dirty = true;

        if let Some(proposal) = check::proposal_of(entry)
            && waiting.get(&proposal) == Some(&(id, member.incarnation))
        {
            waiting.remove(&proposal);
            check.acknowledged(proposal, entry.position.index);
            reached.count("proposal acknowledged");
        }
        Ok(())
    }

    /// Occasionally persists the store, and purges the log.
    fn keep(&mut self, id: u64) {
        if !self.chance(100) {
            return;
        }
        let behind = self.random.random_range(0..12);
        let purges = self.chance(500);
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        member.persisted = member.store.clone();
        let through = member.persisted.applied.index.saturating_sub(behind);
        if let Some(replica) = &mut member.replica
            && purges
            && through > replica.log().start().index
        {
            replica.purge(through);
            member.dirty = true;
            self.reached.count("purge");
            self.reached
                .count_if("purge during a read", member.io.is_reading());
        }
    }

    /// Shuts down a removed member permanently, once a majority of the others has applied the removal.
    fn retire(&mut self, id: u64) {
        let now = self.now;
        let Some(member) = self
            .members
            .get(&id)
            .filter(|member| member.removed_at.is_some_and(|at| at + 15 < now))
        else {
            return;
        };
        let others = &member.store.membership.voters;
        let knows = |other: &&u64| {
            let membership = self.members.get(other).map(|other| &other.store.membership);
            membership
                .is_some_and(|membership| membership.contains(**other) && !membership.contains(id))
        };
        if 2 * others.iter().filter(knows).count() > others.len() {
            self.member(id).crash(None);
            self.member(id).retired = true;
        }
    }

    /// Proposes an entry and returns its number.
    pub(crate) fn propose(
        &mut self,
        id: u64,
        change: Option<MembershipChange>,
    ) -> Result<u64, Violation> {
        let proposal = self.next_proposal;
        self.next_proposal += 1;
        let context = Bytes::copy_from_slice(&proposal.to_be_bytes());
        let data = vec![proposal as u8; self.random.random_range(1..60)].into();

        let member = self.member(id);
        let incarnation = member.incarnation;
        let Some(replica) = &mut member.replica else {
            return Ok(proposal);
        };
        let leads = replica.status().role == Role::Leader;
        let result = match change {
            None => replica.propose(context, data),
            Some(change) => replica.propose_change(context, change, data),
        };
        member.dirty = true;

        match result {
            Ok(()) => {
                self.reached.count(if leads {
                    "proposal of a leader"
                } else {
                    "proposal forwarded"
                });
                self.waiting.insert(proposal, (id, incarnation));
            }
            Err(refused) => {
                let what = match refused {
                    ProposalRefusal::NoLeader => "refused: no leader",
                    ProposalRefusal::Overloaded => "refused: too many entries",
                };
                self.reached.count(what);
                self.check.refused(proposal)?;
            }
        }

        self.advance(id)?;
        Ok(proposal)
    }

    /// Starts a read.
    pub(crate) fn read(&mut self, id: u64) -> Result<(), Violation> {
        let min_index = self.check.min_index();
        let now = self.now;
        let member = self.members.get_mut(&id).expect("a member");
        let Some(replica) = &mut member.replica else {
            return Ok(());
        };
        let round = self.reads.begin(id, member.incarnation, min_index, now);
        replica.read_index(round);
        self.witnesses.asks(member, round);
        member.dirty = true;
        self.advance(id)
    }

    fn retry_reads(&mut self) {
        let members = &self.members;
        let is_there = |member: &Member, incarnation| {
            member.replica.is_some() && member.incarnation == incarnation
        };
        self.reads.drop_crashed(|id, incarnation| {
            members
                .get(&id)
                .is_some_and(|member| is_there(member, incarnation))
        });
        for (id, incarnation) in self.reads.overdue(self.now) {
            if let Some(member) = self.members.get_mut(&id)
                && let Some(replica) = &mut member.replica
            {
                self.reached.count("read repeated");
                let round = self.reads.retry(id, incarnation, self.now);
                replica.read_index(round);
                self.witnesses.asks(member, round);
                member.dirty = true;
            }
        }
    }

    /// Returns the number of accepted proposals that were never applied.
    pub(crate) fn lost_proposals(&self) -> u64 {
        self.waiting
            .keys()
            .filter(|proposal| !self.check.is_applied(**proposal))
            .count() as u64
    }
}

fn count_change(
    reached: &mut Reached,
    change: MembershipChange,
    before: &Membership,
    status: RaftStatus,
) {
    reached.count(match change {
        MembershipChange::AddLearner(_) => "learner added",
        MembershipChange::AddVoter(id) if before.learners.contains(&id) => "learner promoted",
        MembershipChange::AddVoter(_) => "voter added",
        MembershipChange::Remove(id) if before.voters.contains(&id) => "voter removed",
        MembershipChange::Remove(_) => "learner removed",
    });
    reached.count_if(
        "leader removed",
        change == MembershipChange::Remove(status.leader.unwrap_or(0)),
    );
    let adds = matches!(change, MembershipChange::AddVoter(_));
    reached.count_if(
        "voter added to a sole one",
        adds && before.voters.len() == 1,
    );
}

/// Returns whether a snapshot's membership lacks its receiver, which was removed after the leader had decided to send
/// it.
fn is_for_removed(message: &ReplicaMessage) -> bool {
    message
        .snapshot()
        .is_some_and(|(_, membership)| !membership.contains(message.to()))
}
