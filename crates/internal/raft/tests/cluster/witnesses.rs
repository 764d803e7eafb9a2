//! Checks each read that a leader confirms without a round of heartbeats.
//!
//! A missing condition rarely leads to a stale read, so the conditions themselves are checked, from what the world
//! knows about both members.

use std::collections::BTreeMap;

use raft::eraftpb::MessageType;
use stentor_proto::peerpb::RaftMessage;
use stentor_raft::{Payload, ReplicaMessage};

use crate::check::Violation;
use crate::member::Member;

/// The state of a member when it asked for a read index.
#[derive(Clone, Copy)]
struct Asker {
    term: u64,
    is_being_repaired: bool,
}

#[derive(Default)]
pub(crate) struct Witnesses {
    by_round: BTreeMap<u64, Asker>,
    /// Number of responses to heartbeats that each member has received.
    heartbeat_responses: BTreeMap<u64, u64>,
    /// The receiver's number of `heartbeat_responses` when a read request first arrived, by receiver and round.
    at_arrival: BTreeMap<(u64, u64), u64>,
}

impl Witnesses {
    /// Records that a member asks for a read index.
    pub(crate) fn asks(&mut self, member: &Member, round: u64) {
        let replica = member.replica.as_ref().expect("a running member");
        let asker = Asker {
            term: replica.term(),
            is_being_repaired: replica.last() < member.min_vote_position,
        };
        self.by_round.insert(round, asker);
    }

    /// Records that a message has arrived.
    pub(crate) fn arrives(&mut self, message: &ReplicaMessage) {
        let wire = message.to_wire().expect("a replica has made it");
        let responses = self.heartbeat_responses.entry(wire.to).or_default();

        if wire.kind == MessageType::MsgHeartbeatResponse as u32 {
            *responses += 1;
        } else if let Some(round) = round_of(&wire, MessageType::MsgReadIndex) {
            self.at_arrival
                .entry((wire.to, round))
                .or_insert(*responses);
        }
    }

    /// Checks a message of `leader`. Returns whether it confirms a read with the help of a witness.
    pub(crate) fn check(
        &self,
        leader: &Member,
        message: &ReplicaMessage,
    ) -> Result<bool, Violation> {
        let wire = message.to_wire().expect("a replica has made it");
        let (Some(round), Some(replica)) = (
            round_of(&wire, MessageType::MsgReadIndexResp),
            &leader.replica,
        ) else {
            return Ok(false);
        };

        let membership = &leader.store.membership;
        let had_round =
            self.at_arrival[&(leader.id, round)] != self.heartbeat_responses[&leader.id];
        if had_round || membership.is_only_voter(leader.id) {
            return Ok(false);
        }

        let asker = self.by_round[&round];
        let index_term = replica.log().term(wire.index);
        let mut unapplied = leader.queue.iter();
        let fault = if !membership.voters.contains(&wire.to) {
            "is no voter"
        } else if membership.voters.len() > 3 {
            "makes no majority"
        } else if asker.is_being_repaired {
            "is being repaired"
        } else if asker.term != wire.term {
            "was in another term"
        } else if index_term.is_ok_and(|term| term != wire.term) {
            "asks before the first commit of the term"
        } else if unapplied.any(|entry| matches!(entry.payload, Payload::Change(..))) {
            "asks during a change of the members"
        } else {
            return Ok(true);
        };
        Err(format!(
            "{} confirms a read with {} alone, which {fault}",
            leader.id, wire.to
        ))
    }
}

/// Returns the round in the context of a message, if the message is of this kind.
fn round_of(message: &RaftMessage, kind: MessageType) -> Option<u64> {
    let context = &message.entries.first()?.data;
    let round = u64::from_be_bytes(*context.last_chunk()?);
    (message.kind == kind as u32).then_some(round)
}
