//! Regression tests for problems found by simulating clusters.

mod data_loss;
mod forwarded;
mod internals;
mod reads;
mod replication;
mod violations;
mod without_disk;
mod writes;

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut, Index, IndexMut};
use std::sync::Arc;
use stentor_harness::disk::FaultyDisk;

use bytes::Bytes;

use super::*;
use crate::log;

const START: LogPosition = LogPosition { term: 1, index: 1 };

/// Any time is valid here, since it only limits terms.
const NOW: u64 = 0;

/// A member that applies committed entries at once.
struct Member {
    replica: Replica,
    outputs: Recorder,
}

/// Records the outputs of a replica.
#[derive(Default)]
struct Recorder {
    disk: FaultyDisk,
    committed: VecDeque<CommittedEntry>,
    sent: Vec<ReplicaMessage>,
    installed: Vec<LogPosition>,
    /// Read rounds and their indexes.
    reads: Vec<(u64, u64)>,
    /// The highest term of a message that was sent before the term was persisted.
    too_early: Option<u64>,
}

impl Outputs for Recorder {
    fn send(&mut self, messages: Vec<ReplicaMessage>) {
        let saved = open(&self.disk.copy()).hard_state().term;
        // A pre-vote request contains the next term.
        let early = messages
            .iter()
            .map(ReplicaMessage::term)
            .filter(|term| *term > saved + 1 || (*term > saved && saved > 0));
        self.too_early = self.too_early.max(early.max());
        self.sent.extend(messages);
    }

    fn commit(&mut self, entries: Vec<CommittedEntry>) {
        self.committed.extend(entries);
    }

    fn may_read(&mut self, round: u64, index: u64) {
        self.reads.push((round, index));
    }

    fn status_changed(&mut self, _: RaftStatus) {}

    fn install(&mut self, position: LogPosition, _: &Membership) {
        self.committed.clear();
        self.installed.push(position);
    }
}

fn open(disk: &FaultyDisk) -> Log {
    Log::open(Arc::new(disk.clone()), log::LogOptions::default())
        .unwrap()
        .unwrap()
}

fn message(msg_type: MessageType, from: u64, to: u64, term: u64, index: u64) -> ReplicaMessage {
    ReplicaMessage(raft::eraftpb::Message {
        msg_type,
        from,
        to,
        term,
        index,
        ..Default::default()
    })
}

impl Member {
    fn new(id: u64, start: LogPosition, membership: Membership) -> Member {
        Member::with(ReplicaOptions::new(id, start, membership))
    }

    fn with(options: ReplicaOptions) -> Member {
        let disk = FaultyDisk::new();
        let log = Log::create(
            Arc::new(disk.clone()),
            options.applied,
            log::LogOptions::default(),
        )
        .unwrap();
        Member::of(log, disk, options)
    }

    fn of(log: Log, disk: FaultyDisk, options: ReplicaOptions) -> Member {
        let id = options.id;
        let replica = Replica::new(log, options, Box::new(move || id)).unwrap();
        Member {
            replica,
            outputs: Recorder {
                disk,
                ..Recorder::default()
            },
        }
    }

    fn advance(&mut self) {
        self.replica.advance_blocking(&mut self.outputs).unwrap();
    }

    /// Advances the member and takes its messages.
    fn take_sent(&mut self) -> Vec<ReplicaMessage> {
        self.advance();
        std::mem::take(&mut self.outputs.sent)
    }

    fn step(&mut self, message: ReplicaMessage) {
        self.replica.step(message, NOW).unwrap();
    }

    fn role(&self) -> Role {
        self.replica.status().role
    }

    fn propose_change(&mut self, change: MembershipChange) {
        self.replica
            .propose_change(Bytes::new(), change, Bytes::new())
            .unwrap();
    }

    fn apply(&mut self) {
        while let Some(entry) = self.outputs.committed.pop_front() {
            if let Payload::Change(change, _) = entry.payload {
                self.replica.apply_change(change).unwrap();
            }
            self.replica.applied(entry.position);
        }
    }

    fn propose(&mut self, entries: u64) {
        for _ in 0..entries {
            self.replica.propose(Bytes::new(), "data".into()).unwrap();
        }
    }
}

/// The running members by id.
struct Cluster(BTreeMap<u64, Member>);

impl Deref for Cluster {
    type Target = BTreeMap<u64, Member>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Index<u64> for Cluster {
    type Output = Member;

    fn index(&self, id: u64) -> &Member {
        &self.0[&id]
    }
}

impl IndexMut<u64> for Cluster {
    fn index_mut(&mut self, id: u64) -> &mut Member {
        self.0.get_mut(&id).unwrap()
    }
}

impl Cluster {
    fn of_voters(count: u64) -> Cluster {
        Cluster(
            (1..=count)
                .map(|id| (id, Member::new(id, START, Membership::of_voters(1..=count))))
                .collect(),
        )
    }

    /// Creates a cluster of voters in which member 1 leads.
    fn with_leader(count: u64) -> Cluster {
        let mut cluster = Cluster::of_voters(count);
        cluster.elect(1);
        cluster
    }

    fn elect(&mut self, id: u64) {
        self[id].replica.campaign().unwrap();
        self.deliver_all();
        assert_eq!(self[id].role(), Role::Leader);
    }

    /// Delivers messages, except to missing members.
    fn deliver(&mut self, messages: Vec<ReplicaMessage>) {
        for message in messages {
            if let Some(member) = self.get_mut(&message.to()) {
                member.step(message);
            }
        }
    }

    /// Delivers the messages that have been sent so far. Returns false if there were none.
    fn deliver_sent(&mut self) -> bool {
        // A message must carry its sender's id.
        assert!(self.iter().all(|(id, member)| {
            member
                .outputs
                .sent
                .iter()
                .all(|message| message.from() == *id)
        }));
        let sent: Vec<ReplicaMessage> = self
            .values_mut()
            .flat_map(|member| member.outputs.sent.drain(..))
            .collect();
        let has_sent = !sent.is_empty();
        self.deliver(sent);
        has_sent
    }

    /// Advances the members and delivers their messages until there are none left. Returns their number.
    fn deliver_all(&mut self) -> usize {
        let mut count = 0;
        loop {
            for member in self.values_mut() {
                member.advance();
                member.apply();
                member.advance();
                count += member.outputs.sent.len();
            }
            if !self.deliver_sent() {
                return count;
            }
        }
    }

    /// Delivers a leader's heartbeat.
    fn deliver_heartbeat(&mut self, id: u64) {
        self[id].replica.tick();
        self.deliver_all();
    }

    /// Ticks all members, and delivers the resulting messages.
    fn tick(&mut self) {
        self.values_mut().for_each(|member| member.replica.tick());
        self.deliver_all();
    }
}

/// Creates a cluster of three members, the third of which has received a snapshot from the first.
fn with_a_snapshot() -> Cluster {
    let mut cluster = Cluster::of_voters(3);
    let third = cluster.remove(&3).unwrap();
    cluster.elect(1);
    cluster[1].propose(5);
    cluster.deliver_all();
    for member in cluster.values_mut() {
        let last = member.replica.log().last().index;
        member.replica.purge(last);
    }
    cluster.insert(3, third);
    (0..4).for_each(|_| cluster.deliver_heartbeat(1));
    cluster
}

#[test]
fn members_can_campaign_after_a_snapshot() {
    let mut cluster = with_a_snapshot();
    assert_eq!(cluster[3].outputs.installed.len(), 1);
    // No membership change was applied since, so the membership can only come from the snapshot.
    cluster[1].propose(1);
    cluster.deliver_all();
    let third = &mut cluster[3];
    third.replica.campaign().unwrap();
    assert_eq!(third.role(), Role::Follower);
    cluster.deliver_all();
}

#[test]
fn removed_leaders_transfer_leadership() {
    let mut cluster = Cluster::with_leader(3);
    let first = &mut cluster[1];
    // An earlier entry is not committed everywhere when the leader applies its own removal.
    first.propose(3);
    first.propose_change(MembershipChange::Remove(1));
    cluster.deliver_all();
    assert_ne!(cluster[1].role(), Role::Leader);
    let leads = |member: &&mut Member| member.role() == Role::Leader;
    let mut ticks = 0;
    while cluster.values_mut().filter(leads).count() == 0 {
        ticks += 1;
        assert!(ticks < 60, "nobody follows");
        cluster.tick();
    }
    cluster.values_mut().find(leads).unwrap().propose(1);
    cluster.deliver_all();
    let last = cluster[2].replica.log().last();
    assert_eq!(
        (
            cluster[2].replica.committed(),
            cluster[3].replica.committed()
        ),
        (last.index, last.index)
    );
}

/// The successor is asked to start an election before it has applied the removal, and the request is not repeated.
#[test]
fn a_successor_may_apply_the_leaders_removal_later() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].propose_change(MembershipChange::Remove(1));
    for _ in 0..6 {
        cluster.values_mut().for_each(Member::advance);
        cluster[1].apply();
        cluster.deliver_sent();
    }
    assert!(
        [2, 3]
            .iter()
            .all(|id| cluster[*id].outputs.committed.len() == 1)
    );
    cluster.remove(&1);
    // If the old leader applies the change first, a proposal of the other member has to wait, since there is no link to
    // the old leader any more.
    let second = &mut cluster[2];
    second.apply();
    second.advance();
    assert_eq!(
        (second.replica.status().leader, second.outputs.sent.len()),
        (None, 0)
    );
    cluster.deliver_all();
    assert_eq!(cluster[3].role(), Role::Leader, "without a tick");
}

/// The removed member may be gone, but a member that has forgotten the removal needs its vote.
#[test]
fn the_last_remaining_member_leads_after_a_crash() {
    for (leader, left) in [(1, 1), (2, 1)] {
        let mut cluster = Cluster::of_voters(2);
        cluster.elect(leader);
        let before = cluster[left].replica.log().last();
        cluster[leader].propose_change(MembershipChange::Remove(2));
        // Stop as soon as the remaining member has learned of the commit.
        while cluster[left].outputs.committed.is_empty() {
            cluster.deliver_sent();
            cluster.values_mut().for_each(Member::advance);
        }
        let disk = cluster[left].outputs.disk.copy();
        let log = open(&disk);
        // Simulate a store that had not persisted the entry.
        let mut member = Member::of(
            log,
            disk,
            ReplicaOptions::new(left, before, Membership::of_voters(1..=2)),
        );
        for _ in 0..60 {
            member.replica.tick();
            member.advance();
            member.apply();
        }
        assert_eq!(member.role(), Role::Leader, "left by {leader}");
    }
}

#[test]
fn unreadable_entries_stop_a_member_before_it_sends_anything() {
    let mut cluster = Cluster::with_leader(1);
    cluster[1].propose(5);
    cluster.deliver_all();
    let disk = cluster[1].outputs.disk.clone();
    drop(cluster);
    // Read everything from disk again.
    let log = open(&disk);
    let mut member = Member::of(
        log,
        disk.clone(),
        ReplicaOptions::new(1, START, Membership::of_voters(1..=3)),
    );
    assert!((0..1_000).all(|offset| disk.flip("0000000000000001.log", offset, 1)));
    let last = member.replica.log().last();
    let mut heartbeat = message(MessageType::MsgHeartbeat, 2, 1, last.term, 0);
    heartbeat.0.commit = last.index;
    member.step(heartbeat);
    assert_eq!(member.replica.committed(), last.index);
    // An election searches them for membership changes.
    member.replica.campaign().unwrap();
    assert!(matches!(
        member.replica.advance_blocking(&mut member.outputs),
        Err(ReplicaError::Read(_))
    ));
    assert!(member.outputs.sent.is_empty() && member.outputs.committed.is_empty());
}

#[test]
fn concurrent_membership_changes_are_serialized() {
    let mut cluster = Cluster::with_leader(3);
    for id in 1..=3 {
        for change in [
            MembershipChange::AddLearner(id + 3),
            MembershipChange::Remove(id + 3),
            MembershipChange::AddLearner(id + 6),
        ] {
            cluster[id].propose_change(change);
        }
    }
    assert!(cluster[1].replica.blocking_change().is_some());
    cluster.deliver_all();
    let expected = Membership {
        voters: [1, 2, 3].into(),
        learners: [7, 8, 9].into(),
    };
    assert!(
        cluster
            .values()
            .all(|member| *member.replica.membership() == expected)
    );
    assert_eq!(cluster[1].replica.blocking_change(), None);
}

#[test]
fn refused_membership_changes_do_not_block_later_ones() {
    let options = |id| ReplicaOptions {
        max_uncommitted_bytes: 10,
        max_message_bytes: 9,
        ..ReplicaOptions::new(id, START, Membership::of_voters(1..=3))
    };
    let mut cluster = Cluster((1..=3).map(|id| (id, Member::with(options(id)))).collect());
    cluster.elect(1);
    let leader = &mut cluster[1];
    leader
        .replica
        .propose(Bytes::new(), "more than ten bytes".into())
        .unwrap();
    let add = |leader: &mut Member| {
        leader.replica.propose_change(
            Bytes::new(),
            MembershipChange::AddLearner(4),
            "its record".into(),
        )
    };
    assert_eq!(add(leader), Err(ProposalRefusal::Overloaded));
    cluster.deliver_all();
    add(&mut cluster[1]).unwrap();
    cluster.deliver_all();
    assert!(
        cluster
            .values()
            .all(|member| member.replica.membership().learners.contains(&4))
    );
}

#[test]
fn the_last_voter_can_be_elected_without_knowing_of_the_commit() {
    let mut cluster = Cluster::with_leader(2);
    cluster[2].propose(1);
    let forwarded = cluster[2].take_sent();

    let first = &mut cluster[1];
    first.propose_change(MembershipChange::Remove(1));
    assert_eq!(
        first.replica.propose(Bytes::new(), "late".into()),
        Err(ProposalRefusal::NoLeader)
    );
    for message in forwarded {
        first.step(message);
    }
    let sent = first.take_sent();
    let removal = first.replica.log().last();

    // The second member has acknowledged the entry, and then nothing from the first arrives any more.
    cluster.deliver(sent);
    let responses = cluster[2].take_sent();
    let first = &mut cluster[1];
    for message in responses {
        first.step(message);
    }
    first.advance();
    first.apply();
    first.advance();
    first.outputs.sent.clear();

    assert_eq!(
        (first.replica.committed(), first.replica.log().last()),
        (removal.index, removal)
    );
    assert!(cluster[2].replica.committed() < removal.index);

    for _ in 0..30 {
        cluster.tick();
    }
    let second = &cluster[2].replica;
    assert_eq!(
        (second.status().role, second.membership()),
        (Role::Leader, &Membership::of_voters([2]))
    );
}

#[test]
fn proposals_are_distinguished_from_other_messages() {
    let mut cluster = Cluster::with_leader(3);
    let second = &mut cluster[2];
    second.propose(1);
    second.replica.read_index(1);
    second.advance();
    let kinds: Vec<(u64, bool)> = second
        .outputs
        .sent
        .iter()
        .map(|message| (message.to(), message.is_proposal()))
        .collect();
    assert_eq!(kinds, [(1, true), (1, false)]);
}

#[test]
fn sole_voters_persist_their_term_before_sending() {
    let membership = Membership {
        voters: [1].into(),
        learners: [2].into(),
    };
    let mut cluster = Cluster(
        (1..=2)
            .map(|id| (id, Member::new(id, START, membership.clone())))
            .collect(),
    );
    cluster.elect(1);
    assert_eq!(cluster[1].outputs.too_early, None);
    // Repeat with a term that is already persisted.
    let first = &mut cluster[1];
    first.replica.node.raft.become_follower(5, raft::INVALID_ID);
    first.advance();
    cluster.elect(1);
    assert_eq!(cluster[1].replica.status().term, 6);
    assert_eq!(cluster[1].outputs.too_early, None);
}

#[test]
fn membership_changes_included_in_a_snapshot_are_ignored() {
    let mut cluster = Cluster::with_leader(3);
    // The third member has a committed but unapplied change when the snapshot arrives.
    cluster[1].propose_change(MembershipChange::AddLearner(4));
    for _ in 0..6 {
        for member in cluster.values_mut() {
            member.advance();
        }
        cluster.deliver_sent();
    }
    let mut third = cluster.remove(&3).unwrap();
    assert_eq!(
        third.outputs.committed.len(),
        1,
        "{:?}",
        third.outputs.committed
    );

    cluster.deliver_all();
    cluster[1].propose_change(MembershipChange::Remove(4));
    cluster.deliver_all();

    let first = &mut cluster[1];
    let last = first.replica.log().last();
    let term = first.replica.status().term;
    let mut snapshot = message(MessageType::MsgSnapshot, 1, 3, term, 0);
    snapshot.set_snapshot(last, &Membership::of_voters(1..=3));
    third.step(snapshot);
    third.apply();
    third.advance();

    assert_eq!(third.outputs.installed, [last]);
    assert_eq!(third.replica.membership(), &Membership::of_voters(1..=3));
    let progress = third.replica.node.raft.prs();
    let mut known: Vec<u64> = progress.iter().map(|(id, _)| *id).collect();
    known.sort_unstable();
    assert_eq!(known, [1, 2, 3]);
}

#[test]
fn randomness_comes_only_from_the_given_source() {
    let mut cluster = Cluster::of_voters(3);
    let first = &mut cluster[1];
    // The member starts an election and gives up before anyone has responded.
    for _ in 0..5 {
        first.replica.campaign().unwrap();
        first.replica.node.raft.become_follower(0, raft::INVALID_ID);
        first.advance();
        assert_eq!(first.replica.node.raft.randomized_election_timeout(), 11);
    }
}

#[test]
fn crashes_after_installing_a_snapshot_leave_a_usable_log() {
    let mut member = Member::new(3, START, Membership::of_voters(1..=3));
    let at = LogPosition { term: 2, index: 7 };
    let mut snapshot = message(MessageType::MsgSnapshot, 1, 3, 2, 0);
    snapshot.set_snapshot(at, &Membership::of_voters(1..=3));

    // A later entry is committed before the snapshot is installed.
    let mut append = message(MessageType::MsgAppend, 1, 3, 2, at.index);
    append.0.log_term = at.term;
    append.0.commit = at.index + 1;
    append.0.set_entries(
        vec![Entry {
            term: 2,
            index: at.index + 1,
            ..Entry::default()
        }]
        .into(),
    );

    member.step(snapshot);
    member.step(append);
    member.outputs.disk.fail_write(1, std::io::ErrorKind::Other);
    assert!(matches!(
        member.replica.advance_blocking(&mut member.outputs),
        Err(ReplicaError::Log(_))
    ));

    let disk = member.outputs.disk.clone();
    drop(member);
    disk.crash(&mut || 0);
    let log = open(&disk);
    assert_eq!(
        (log.start(), log.last(), log.hard_state().commit),
        (at, at, at.index)
    );

    let options = ReplicaOptions::new(3, at, Membership::of_voters(1..=3));
    let replica = Replica::new(log, options, Box::new(|| 0)).unwrap();
    assert_eq!(replica.committed(), at.index);
}
