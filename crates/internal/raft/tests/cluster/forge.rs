//! Forges messages by changing some fields of real ones.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use stentor_proto::peerpb::{RaftEntry, RaftMessage, RaftSnapshot};
use stentor_raft::ReplicaMessage;

/// Number of message types in the Raft library. Members use only some of them.
const KINDS: u32 = 19;

/// Changes one to three fields of a message. Returns `None` if the result can't be parsed as a message.
pub(crate) fn forge(message: &ReplicaMessage, random: &mut SmallRng) -> Option<ReplicaMessage> {
    let mut wire = message.to_wire().ok()?;
    for _ in 0..random.random_range(1..=3) {
        change(&mut wire, random);
    }
    ReplicaMessage::from_wire(wire).ok()
}

/// Creates a message without payload that claims a higher term, as if there had been other elections.
pub(crate) fn of_later_term(
    message: &ReplicaMessage,
    random: &mut SmallRng,
) -> Option<ReplicaMessage> {
    const HEARTBEAT: u32 = 8;
    const TIMEOUT_NOW: u32 = 14;
    let term =
        message.term().max(1) + [1, 7, 1 << 20, u64::from(u32::MAX) / 4][random.random_range(0..4)];
    let kind = [HEARTBEAT, HEARTBEAT, TIMEOUT_NOW][random.random_range(0..3)];
    let wire = RaftMessage {
        kind,
        from: message.from(),
        to: message.to(),
        term,
        ..RaftMessage::default()
    };
    ReplicaMessage::from_wire(wire).ok()
}

fn change(wire: &mut RaftMessage, random: &mut SmallRng) {
    match random.random_range(0..16) {
        0 => wire.kind = random.random_range(0..KINDS),
        1 => wire.from = random.random_range(0..6),
        2 => wire.to = random.random_range(0..6),
        3 | 4 => wire.term = number(wire.term, random),
        5 => wire.log_term = number(wire.log_term, random),
        6 | 7 => wire.index = number(wire.index, random),
        8 | 9 => wire.commit = number(wire.commit, random),
        10 => wire.commit_term = number(wire.commit_term, random),
        11 => (wire.reject, wire.reject_hint) = (!wire.reject, number(wire.reject_hint, random)),
        12 => match random.random_range(0..3) {
            0 => wire.request_snapshot = number(wire.request_snapshot, random),
            1 => wire.priority = random.random_range(-1..=1),
            _ => wire.context = Bytes::from(vec![7; random.random_range(0..100)]),
        },
        13 | 14 => change_entries(&mut wire.entries, random),
        _ => change_snapshot(&mut wire.snapshot, random),
    }
}

/// Returns a similar number, or one that may cause an overflow.
fn number(was: u64, random: &mut SmallRng) -> u64 {
    let far = [
        0,
        1,
        1 << 32,
        1 << 40,
        (1 << 61) - 1,
        1 << 61,
        (1 << 62) - 1,
        1 << 62,
        1 << 63,
        u64::MAX - 1,
        u64::MAX,
    ];
    match random.random_range(0..6) {
        0 => was.wrapping_add(1),
        1 => was.wrapping_sub(1),
        2 => was.wrapping_add(random.random_range(2..20)),
        3 => was.wrapping_sub(random.random_range(2..20)),
        _ => *far.choose(random).unwrap(),
    }
}

fn change_entries(entries: &mut Vec<RaftEntry>, random: &mut SmallRng) {
    let Some(at) = (!entries.is_empty()).then(|| random.random_range(0..entries.len())) else {
        let (term, index) = (number(1, random), number(1, random));
        entries.push(RaftEntry {
            term,
            index,
            data: "forged".into(),
            ..RaftEntry::default()
        });
        return;
    };
    match random.random_range(0..6) {
        0 => entries.clear(),
        1 => drop(entries.remove(at)),
        2 => entries.push(entries[at].clone()),
        3 => entries.reverse(),
        4 => entries[at].term = number(entries[at].term, random),
        _ => entries[at].index = number(entries[at].index, random),
    }
}

fn change_snapshot(snapshot: &mut Option<RaftSnapshot>, random: &mut SmallRng) {
    let Some(known) = snapshot else {
        *snapshot = Some(RaftSnapshot {
            term: 1,
            index: 1,
            voters: vec![1, 2, 3],
            learners: Vec::new(),
        });
        return;
    };
    match random.random_range(0..6) {
        0 => *snapshot = None,
        1 => known.term = number(known.term, random),
        2 => known.index = number(known.index, random),
        3 => known.voters.clear(),
        4 => known.learners.extend(known.voters.first().copied()),
        _ => known.voters.push(random.random_range(0..6)),
    }
}
