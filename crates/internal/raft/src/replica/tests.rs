//! Regression tests for problems found by simulating clusters.

mod forwarded;
mod loss;
mod reads;

use std::collections::{BTreeMap, VecDeque};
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
    disk: FaultyDisk,
    committed: VecDeque<Committed>,
    sent: Vec<Message>,
    installed: Vec<LogPosition>,
    /// Read rounds and their indexes.
    answers: Vec<(u64, u64)>,
    /// The highest term of a message that was sent before the term was persisted.
    too_early: Option<u64>,
}

/// Outputs of a [`Member`], separate from its replica.
struct MemberOutputs<'a>(
    &'a mut Vec<Message>,
    &'a mut VecDeque<Committed>,
    &'a mut Vec<LogPosition>,
    Vec<(u64, u64)>,
    FaultyDisk,
    &'a mut Vec<(u64, u64)>,
);

impl Outputs for MemberOutputs<'_> {
    fn send(&mut self, messages: Vec<Message>) {
        let disk = self.4.copy();
        let kept = Log::open(Arc::new(disk), log::Options::default()).unwrap().unwrap().hard_state().term;
        self.3.extend(messages.iter().map(|message| (message.term(), kept)));
        self.0.extend(messages);
    }
    fn commit(&mut self, entries: Vec<Committed>) {
        self.1.extend(entries);
    }
    fn may_read(&mut self, round: u64, index: u64) {
        self.5.push((round, index));
    }
    fn status_changed(&mut self, _: RaftStatus) {}
    fn install(&mut self, position: LogPosition, _: &Membership) {
        self.1.clear();
        self.2.push(position);
    }
}

impl Member {
    fn new(id: u64, start: LogPosition, membership: Membership) -> Member {
        Member::with(Options::new(id, start, membership))
    }

    fn with(options: Options) -> Member {
        let disk = FaultyDisk::new();
        let log = Log::create(Arc::new(disk.clone()), options.applied, log::Options::default()).unwrap();
        Member::of(log, disk, options)
    }

    fn of(log: Log, disk: FaultyDisk, options: Options) -> Member {
        let id = options.id;
        let replica = Replica::new(log, options, Box::new(move || id)).unwrap();
        let committed = VecDeque::new();
        let sent = Vec::new();
        let installed = Vec::new();
        let answers = Vec::new();
        Member { replica, disk, committed, sent, installed, answers, too_early: None }
    }

    /// Splits the member into its replica and the receiver of its outputs.
    fn parts(&mut self) -> (&mut Replica, MemberOutputs<'_>) {
        let (sent, committed, installed) = (&mut self.sent, &mut self.committed, &mut self.installed);
        let taking = MemberOutputs(sent, committed, installed, Vec::new(), self.disk.clone(), &mut self.answers);
        (&mut self.replica, taking)
    }

    fn advance(&mut self) {
        let (replica, mut taking) = self.parts();
        replica.advance(&mut taking).unwrap();
        // A pre-vote request contains the next term.
        let early = taking.3.into_iter().filter(|(term, kept)| *term > *kept + 1 || (*term > *kept && *kept > 0));
        self.too_early = self.too_early.max(early.map(|(term, _)| term).max());
    }

    fn apply(&mut self) {
        while let Some(entry) = self.committed.pop_front() {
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

type Members = BTreeMap<u64, Member>;

fn voters(count: u64) -> Members {
    let membership = Membership::of_voters(1..=count);
    (1..=count).map(|id| (id, Member::new(id, START, membership.clone()))).collect()
}

/// Delivers messages until there are none left, except to missing members.
fn deliver_all(members: &mut Members) {
    loop {
        for member in members.values_mut() {
            member.advance();
            member.apply();
            member.advance();
        }
        // A message must carry its sender's id.
        let is_own = |(id, member): (&u64, &Member)| member.sent.iter().all(|message| message.from() == *id);
        assert!(members.iter().all(is_own));
        let sent: Vec<Message> = members.values_mut().flat_map(|member| member.sent.drain(..)).collect();
        if sent.is_empty() {
            return;
        }
        for message in sent {
            if let Some(member) = members.get_mut(&message.to()) {
                member.replica.step(message, NOW).unwrap();
            }
        }
    }
}

fn get(members: &mut Members, id: u64) -> &mut Member {
    members.get_mut(&id).unwrap()
}

/// Makes a member the leader.
fn elect(members: &mut Members, id: u64) {
    get(members, id).replica.campaign().unwrap();
    deliver_all(members);
    assert_eq!(get(members, id).replica.status().role, Role::Leader);
}

/// Delivers a leader's heartbeat.
fn deliver_heartbeat(members: &mut Members, id: u64) {
    get(members, id).replica.tick();
    deliver_all(members);
}

/// Creates a cluster of three members, the third of which has received a snapshot from the first.
fn with_a_snapshot() -> Members {
    let mut members = voters(3);
    let third = members.remove(&3).unwrap();
    elect(&mut members, 1);
    get(&mut members, 1).propose(5);
    deliver_all(&mut members);
    for member in members.values_mut() {
        let last = member.replica.log().last().index;
        member.replica.purge(last).unwrap();
    }
    members.insert(3, third);
    (0..4).for_each(|_| deliver_heartbeat(&mut members, 1));
    members
}

#[test]
fn members_can_campaign_after_a_snapshot() {
    let mut members = with_a_snapshot();
    assert_eq!(get(&mut members, 3).installed.len(), 1);
    // No membership change was applied since, so the membership can only come from the snapshot.
    get(&mut members, 1).propose(1);
    deliver_all(&mut members);
    let third = get(&mut members, 3);
    third.replica.campaign().unwrap();
    assert_eq!(third.replica.status().role, Role::Follower);
    deliver_all(&mut members);
}

#[test]
fn removed_leaders_transfer_leadership() {
    let mut members = voters(3);
    elect(&mut members, 1);
    let first = get(&mut members, 1);
    // An earlier entry is not committed everywhere when the leader applies its own removal.
    first.propose(3);
    first.replica.propose_change(Bytes::new(), Change::Remove(1), Bytes::new()).unwrap();
    deliver_all(&mut members);
    assert_ne!(get(&mut members, 1).replica.status().role, Role::Leader);
    let leads = |member: &&mut Member| member.replica.status().role == Role::Leader;
    let mut ticks = 0;
    while members.values_mut().filter(leads).count() == 0 {
        ticks += 1;
        assert!(ticks < 60, "nobody follows");
        members.values_mut().for_each(|member| member.replica.tick());
        deliver_all(&mut members);
    }
    members.values_mut().find(leads).unwrap().propose(1);
    deliver_all(&mut members);
    let last = get(&mut members, 2).replica.log().last();
    assert_eq!(
        (get(&mut members, 2).replica.committed(), get(&mut members, 3).replica.committed()),
        (last.index, last.index)
    );
}

/// The successor is asked to start an election before it has applied the removal, and the request is not repeated.
#[test]
fn a_successor_may_apply_the_leaders_removal_later() {
    let mut members = voters(3);
    elect(&mut members, 1);
    get(&mut members, 1).replica.propose_change(Bytes::new(), Change::Remove(1), Bytes::new()).unwrap();
    for _ in 0..6 {
        members.values_mut().for_each(Member::advance);
        get(&mut members, 1).apply();
        let sent: Vec<Message> = members.values_mut().flat_map(|member| member.sent.drain(..)).collect();
        for message in sent {
            get(&mut members, message.to()).replica.step(message, NOW).unwrap();
        }
    }
    assert!([2, 3].iter().all(|id| get(&mut members, *id).committed.len() == 1));
    members.remove(&1);
    // If the old leader applies the change first, a proposal of the other member has to wait, since there is no link to
    // the old leader any more.
    let second = get(&mut members, 2);
    second.apply();
    second.advance();
    assert_eq!((second.replica.status().leader, second.sent.len()), (None, 0));
    deliver_all(&mut members);
    assert_eq!(get(&mut members, 3).replica.status().role, Role::Leader, "without a tick");
}

/// The removed member may be gone, but a member that has forgotten the removal needs its vote.
#[test]
fn the_last_remaining_member_leads_after_a_crash() {
    for (leader, left) in [(1, 1), (2, 1)] {
        let mut members = voters(2);
        elect(&mut members, leader);
        let before = get(&mut members, left).replica.log().last();
        get(&mut members, leader).replica.propose_change(Bytes::new(), Change::Remove(2), Bytes::new()).unwrap();
        // Stop as soon as the remaining member has learned of the commit.
        while get(&mut members, left).committed.is_empty() {
            let sent: Vec<Message> = members.values_mut().flat_map(|member| member.sent.drain(..)).collect();
            sent.into_iter().for_each(|message| get(&mut members, message.to()).replica.step(message, NOW).unwrap());
            members.values_mut().for_each(Member::advance);
        }
        let disk = get(&mut members, left).disk.copy();
        let log = Log::open(Arc::new(disk.clone()), log::Options::default()).unwrap().unwrap();
        // Simulate a store that had not persisted the entry.
        let mut member = Member::of(log, disk, Options::new(left, before, Membership::of_voters(1..=2)));
        for _ in 0..60 {
            member.replica.tick();
            member.advance();
            member.apply();
        }
        assert_eq!(member.replica.status().role, Role::Leader, "left by {leader}");
    }
}

#[test]
fn unreadable_entries_stop_a_member_before_it_sends_anything() {
    let mut members = voters(1);
    elect(&mut members, 1);
    get(&mut members, 1).propose(5);
    deliver_all(&mut members);
    let disk = get(&mut members, 1).disk.clone();
    drop(members);
    // Read everything from disk again.
    let log = Log::open(Arc::new(disk.clone()), log::Options::default()).unwrap().unwrap();
    let mut member = Member::of(log, disk.clone(), Options::new(1, START, Membership::of_voters(1..=3)));
    assert!((0..1_000).all(|offset| disk.flip("0000000000000001.log", offset, 1)));
    let mut heartbeat = raft::eraftpb::Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    let last = member.replica.log().last();
    (heartbeat.from, heartbeat.to, heartbeat.term, heartbeat.commit) = (2, 1, last.term, last.index);
    member.replica.step(Message(heartbeat), NOW).unwrap();
    assert_eq!(member.replica.committed(), last.index);
    // An election searches them for membership changes.
    member.replica.campaign().unwrap();
    let (replica, mut taking) = member.parts();
    assert!(matches!(replica.advance(&mut taking), Err(ReplicaError::Read(_))));
    assert!(member.sent.is_empty() && member.committed.is_empty());
}

#[test]
fn concurrent_membership_changes_are_serialized() {
    let mut members = voters(3);
    elect(&mut members, 1);
    for id in 1..=3 {
        let replica = &mut get(&mut members, id).replica;
        for change in [Change::AddLearner(id + 3), Change::Remove(id + 3), Change::AddLearner(id + 6)] {
            replica.propose_change(Bytes::new(), change, Bytes::new()).unwrap();
        }
    }
    assert!(get(&mut members, 1).replica.awaited().is_some());
    deliver_all(&mut members);
    let expected = Membership { voters: [1, 2, 3].into(), learners: [7, 8, 9].into() };
    assert!(members.values().all(|member| *member.replica.membership() == expected));
    assert_eq!(get(&mut members, 1).replica.awaited(), None);
}

#[test]
fn refused_membership_changes_do_not_block_later_ones() {
    let options = |id| Options {
        max_uncommitted_bytes: 10,
        max_message_bytes: 9,
        ..Options::new(id, START, Membership::of_voters(1..=3))
    };
    let mut members: Members = (1..=3).map(|id| (id, Member::with(options(id)))).collect();
    elect(&mut members, 1);
    let leader = get(&mut members, 1);
    leader.replica.propose(Bytes::new(), "more than ten bytes".into()).unwrap();
    let change = || (Bytes::new(), Change::AddLearner(4), Bytes::from("its record"));
    let (context, add, data) = change();
    assert_eq!(leader.replica.propose_change(context, add, data), Err(Refused::TooMuch));
    deliver_all(&mut members);
    let (context, add, data) = change();
    get(&mut members, 1).replica.propose_change(context, add, data).unwrap();
    deliver_all(&mut members);
    assert!(members.values().all(|member| member.replica.membership().learners.contains(&4)));
}

#[test]
fn the_last_voter_can_be_elected_without_knowing_of_the_commit() {
    let mut members = voters(2);
    elect(&mut members, 1);
    get(&mut members, 2).propose(1);
    get(&mut members, 2).advance();
    let forwarded: Vec<Message> = get(&mut members, 2).sent.drain(..).collect();
    let first = get(&mut members, 1);
    first.replica.propose_change(Bytes::new(), Change::Remove(1), Bytes::new()).unwrap();
    assert_eq!(first.replica.propose(Bytes::new(), "late".into()), Err(Refused::NoLeader));
    forwarded.into_iter().for_each(|message| first.replica.step(message, NOW).unwrap());
    let removal = {
        first.advance();
        first.replica.log().last()
    };
    // The second member has acknowledged the entry, and then nothing from the first arrives any more.
    for message in std::mem::take(&mut first.sent) {
        get(&mut members, 2).replica.step(message, NOW).unwrap();
    }
    get(&mut members, 2).advance();
    let answers = std::mem::take(&mut get(&mut members, 2).sent);
    let first = get(&mut members, 1);
    answers.into_iter().for_each(|message| first.replica.step(message, NOW).unwrap());
    first.advance();
    first.apply();
    first.advance();
    first.sent.clear();
    assert_eq!((first.replica.committed(), first.replica.log().last()), (removal.index, removal));
    assert!(get(&mut members, 2).replica.committed() < removal.index);
    for _ in 0..30 {
        members.values_mut().for_each(|member| member.replica.tick());
        deliver_all(&mut members);
    }
    let second = &get(&mut members, 2).replica;
    assert_eq!((second.status().role, second.membership()), (Role::Leader, &Membership::of_voters([2])));
}

#[test]
fn proposals_are_distinguished_from_other_messages() {
    let mut members = voters(3);
    elect(&mut members, 1);
    let second = get(&mut members, 2);
    second.propose(1);
    second.replica.read_index(1);
    second.advance();
    let kinds: Vec<(u64, bool)> = second.sent.iter().map(|message| (message.to(), message.is_proposal())).collect();
    assert_eq!(kinds, [(1, true), (1, false)]);
}

#[test]
fn sole_voters_persist_their_term_before_sending() {
    let membership = Membership { voters: [1].into(), learners: [2].into() };
    let mut members: Members = (1..=2).map(|id| (id, Member::new(id, START, membership.clone()))).collect();
    elect(&mut members, 1);
    assert_eq!(get(&mut members, 1).too_early, None);
    // Repeat with a term that is already persisted.
    let first = get(&mut members, 1);
    first.replica.node.raft.become_follower(5, raft::INVALID_ID);
    first.advance();
    elect(&mut members, 1);
    assert_eq!(get(&mut members, 1).replica.status().term, 6);
    assert_eq!(get(&mut members, 1).too_early, None);
}

#[test]
fn membership_changes_included_in_a_snapshot_are_ignored() {
    let mut members = voters(3);
    elect(&mut members, 1);
    // The third member has a committed but unapplied change when the snapshot arrives.
    get(&mut members, 1).replica.propose_change(Bytes::new(), Change::AddLearner(4), Bytes::new()).unwrap();
    for _ in 0..6 {
        for member in members.values_mut() {
            member.advance();
        }
        let sent: Vec<Message> = members.values_mut().flat_map(|member| member.sent.drain(..)).collect();
        for message in sent {
            if let Some(member) = members.get_mut(&message.to()) {
                member.replica.step(message, NOW).unwrap();
            }
        }
    }
    let mut third = members.remove(&3).unwrap();
    assert_eq!(third.committed.len(), 1, "{:?}", third.committed);
    deliver_all(&mut members);
    get(&mut members, 1).replica.propose_change(Bytes::new(), Change::Remove(4), Bytes::new()).unwrap();
    deliver_all(&mut members);
    let first = get(&mut members, 1);
    let last = first.replica.log().last();
    let term = first.replica.status().term;
    let mut message = raft::eraftpb::Message::default();
    message.set_msg_type(raft::eraftpb::MessageType::MsgSnapshot);
    (message.from, message.to, message.term) = (1, 3, term);
    let mut message = Message(message);
    message.set_snapshot(last, &Membership::of_voters(1..=3));
    third.replica.step(message, NOW).unwrap();
    third.apply();
    third.advance();
    assert_eq!(third.installed, [last]);
    assert_eq!(third.replica.membership(), &Membership::of_voters(1..=3));
    let known: Vec<u64> = {
        let mut known: Vec<u64> = third.replica.node.raft.prs().iter().map(|(id, _)| *id).collect();
        known.sort_unstable();
        known
    };
    assert_eq!(known, [1, 2, 3]);
}

#[test]
fn randomness_comes_only_from_the_given_source() {
    let mut members = voters(3);
    let first = get(&mut members, 1);
    // The member starts an election and gives up before anyone has answered.
    for _ in 0..5 {
        first.replica.campaign().unwrap();
        first.replica.node.raft.become_follower(0, raft::INVALID_ID);
        first.advance();
        assert_eq!(first.replica.node.raft.randomized_election_timeout(), 11);
    }
}

#[test]
fn crashes_after_installing_a_snapshot_leave_a_usable_log() {
    use raft::eraftpb::MessageType;

    let mut member = Member::new(3, START, Membership::of_voters(1..=3));
    let at = LogPosition { term: 2, index: 7 };
    let message = |kind| {
        let mut message = raft::eraftpb::Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (1, 3, 2);
        message
    };
    let mut snapshot = Message(message(MessageType::MsgSnapshot));
    snapshot.set_snapshot(at, &Membership::of_voters(1..=3));
    // A later entry is committed before the snapshot is installed.
    let mut append = message(MessageType::MsgAppend);
    (append.log_term, append.index, append.commit) = (at.term, at.index, at.index + 1);
    append.set_entries(vec![Entry { term: 2, index: at.index + 1, ..Entry::default() }].into());
    member.replica.step(snapshot, NOW).unwrap();
    member.replica.step(Message(append), NOW).unwrap();
    member.disk.fail_write(1, std::io::ErrorKind::Other);
    let (replica, mut taking) = member.parts();
    assert!(matches!(replica.advance(&mut taking), Err(ReplicaError::Log(_))));
    let disk = member.disk.clone();
    drop(member);
    disk.crash(&mut || 0);
    let log = Log::open(Arc::new(disk), log::Options::default()).unwrap().unwrap();
    assert_eq!((log.start(), log.last(), log.hard_state().commit), (at, at, at.index));
    let options = Options::new(3, at, Membership::of_voters(1..=3));
    assert_eq!(Replica::new(log, options, Box::new(|| 0)).unwrap().committed(), at.index);
}
