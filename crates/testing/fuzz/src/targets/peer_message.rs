//! Raft messages from other members, passed to replicas in every role.

use std::sync::Arc;

use prost::Message as _;
use stentor_proto::peerpb::{RaftEntry, RaftMessage, RaftSnapshot};
use stentor_raft::log::{self, Log, LogPosition, memory};
use stentor_raft::{
    CommittedEntry, Membership, Outputs, RaftStatus, Replica, ReplicaMessage, ReplicaOptions,
};

use crate::{Outcome, Target};

/// The input is a sequence of messages, each preceded by its length, sender and receiver.
pub const PEER_MESSAGE: Target = Target {
    name: "peer_message",
    decode,
    samples,
    refuses: true,
    cost: 4,
};

/// This member, and another one.
const OWN_ID: u64 = 1;
const PEER_ID: u64 = 2;
const START: LogPosition = LogPosition { term: 1, index: 1 };
/// Some time in 2026, in milliseconds since 1970.
const NOW: u64 = 1_790_000_000_000;

const APPEND: u32 = 3;
const APPEND_RESPONSE: u32 = 4;
const VOTE_RESPONSE: u32 = 6;
const SNAPSHOT: u32 = 7;
const HEARTBEAT: u32 = 8;
const TIMEOUT_NOW: u32 = 14;
const PRE_VOTE_RESPONSE: u32 = 18;

fn decode(mut bytes: &[u8]) -> Outcome {
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let Ok(wire) = RaftMessage::decode_length_delimited(&mut bytes) else {
            return Outcome::Refused;
        };
        let Ok(message) = ReplicaMessage::from_wire(wire) else {
            return Outcome::Refused;
        };
        messages.push(message);
    }

    let mut outcome = Outcome::Accepted;
    for leads in [false, true] {
        let mut member = FuzzedMember::new();
        if leads {
            member.lead();
        }

        for message in &messages {
            if member.replica.step(message.clone(), NOW).is_err() {
                outcome = Outcome::Refused;
            }
        }

        member.advance();
        member.replica.tick();
        member.advance();
        member.restart();
    }
    outcome
}

struct FuzzedMember {
    replica: Replica,
    disk: memory::MemoryLogDisk,
    applied: LogPosition,
    membership: Membership,
}

impl FuzzedMember {
    /// A follower of a log with a few entries.
    fn new() -> FuzzedMember {
        let disk = memory::MemoryLogDisk::new();
        let membership = Membership::of_voters([OWN_ID, PEER_ID, 3]);
        let created = Log::create(Arc::new(disk.clone()), START, log::LogOptions::default());
        let log = created.unwrap_or_else(|error| unreachable!("a log in memory: {error}"));
        let replica = replica(log, START, &membership);
        let mut member = FuzzedMember {
            replica,
            disk,
            applied: START,
            membership,
        };

        let entries = (2..6).map(|index| RaftEntry {
            term: 1,
            index,
            data: "data".into(),
            ..RaftEntry::default()
        });
        member.receive(RaftMessage {
            log_term: START.term,
            index: START.index,
            commit: 4,
            entries: entries.collect(),
            ..message_of(APPEND, 1)
        });
        member
    }

    /// Makes the replica the leader in term 2.
    fn lead(&mut self) {
        self.replica
            .campaign()
            .unwrap_or_else(|error| unreachable!("it may: {error}"));
        self.advance();
        self.receive(message_of(PRE_VOTE_RESPONSE, 2));
        self.receive(message_of(VOTE_RESPONSE, 2));
        assert_eq!(self.replica.status().leader, Some(OWN_ID));
    }

    fn receive(&mut self, wire: RaftMessage) {
        let message = ReplicaMessage::from_wire(wire)
            .unwrap_or_else(|error| unreachable!("it is one: {error}"));
        assert_eq!(self.replica.step(message, NOW), Ok(()));
        self.advance();
    }

    fn advance(&mut self) {
        let mut taken = RecordedOutputs::default();
        let advanced = self.replica.advance_blocking(&mut taken);
        assert!(
            advanced.is_ok(),
            "a message has stopped a member: {advanced:?}"
        );

        if let Some((position, membership)) = taken.installed {
            self.applied = position;
            self.membership = membership;
        }
        if let Some(position) = taken.committed
            && position.index > self.applied.index
        {
            self.applied = position;
        }
        self.replica.applied(self.applied);
    }

    /// Checks that the replica can start again with its log.
    fn restart(self) {
        let FuzzedMember {
            replica: ended,
            disk,
            applied,
            membership,
        } = self;
        drop(ended);
        let Ok(Some(log)) = Log::open(Arc::new(disk), log::LogOptions::default()) else {
            unreachable!("the log is damaged");
        };
        replica(log, applied, &membership);
    }
}

fn replica(log: Log, applied: LogPosition, membership: &Membership) -> Replica {
    let started = Replica::new(
        log,
        ReplicaOptions::new(OWN_ID, applied, membership.clone()),
        Box::new(|| 0),
    );
    started.unwrap_or_else(|error| unreachable!("a member fails to start: {error}"))
}

#[derive(Default)]
struct RecordedOutputs {
    committed: Option<LogPosition>,
    installed: Option<(LogPosition, Membership)>,
}

impl Outputs for RecordedOutputs {
    fn send(&mut self, _: Vec<ReplicaMessage>) {}
    fn commit(&mut self, entries: Vec<CommittedEntry>) {
        self.committed = entries.last().map(|entry| entry.position);
    }
    fn may_read(&mut self, _: u64, _: u64) {}
    fn status_changed(&mut self, _: RaftStatus) {}
    fn install(&mut self, position: LogPosition, membership: &Membership) {
        self.installed = Some((position, membership.clone()));
    }
}

fn message_of(kind: u32, term: u64) -> RaftMessage {
    RaftMessage {
        kind,
        term,
        from: PEER_ID,
        to: OWN_ID,
        ..RaftMessage::default()
    }
}

fn samples() -> Vec<Vec<u8>> {
    let entries = [6, 7].map(|index| RaftEntry {
        term: 2,
        index,
        data: "more".into(),
        ..RaftEntry::default()
    });
    let append = RaftMessage {
        log_term: 1,
        index: 5,
        commit: 6,
        entries: entries.into(),
        ..message_of(APPEND, 3)
    };
    let snapshot = RaftSnapshot {
        term: 2,
        index: 9,
        voters: vec![OWN_ID, PEER_ID],
        learners: vec![3],
    };

    let messages = [
        append,
        RaftMessage {
            commit: 5,
            ..message_of(HEARTBEAT, 3)
        },
        RaftMessage {
            index: 6,
            commit: 4,
            ..message_of(APPEND_RESPONSE, 2)
        },
        RaftMessage {
            snapshot: Some(snapshot),
            ..message_of(SNAPSHOT, 3)
        },
        message_of(TIMEOUT_NOW, 1),
    ];

    let mut samples = Vec::from(messages.map(|message| message.encode_length_delimited_to_vec()));
    let append_and_heartbeat = samples[..2].concat();
    samples.push(append_and_heartbeat);
    samples
}
