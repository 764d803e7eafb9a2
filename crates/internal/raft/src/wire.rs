//! Encoding of messages between members. Received messages are parsed by prost into our own types and then converted,
//! so the library's own parser never sees external data.

use protobuf::ProtobufEnum;
use raft::eraftpb::{self, EntryType, MessageType};
use stentor_proto::peerpb::{RaftChange, RaftEntry, RaftMessage, RaftSnapshot, raft_change};

use crate::log::LogPosition;
use crate::membership::{Membership, MembershipChange};
use crate::message::ReplicaMessage;
use crate::storage;

/// Errors of converting a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The message type is unknown to this version.
    #[error("unknown message type {0}: run the same version on all members")]
    Kind(u32),
    /// The membership change is unknown to this version.
    #[error("unknown membership change: run the same version on all members")]
    Change,
    /// An entry of this member's own log is invalid.
    #[error("unreadable membership change: {0}")]
    Own(String),
}

impl ReplicaMessage {
    /// Converts a message for sending.
    ///
    /// # Errors
    /// [`WireError::Own`].
    pub fn to_wire(&self) -> Result<RaftMessage, WireError> {
        let message = &self.0;
        let entries = message.entries.iter().map(entry_to_wire);

        Ok(RaftMessage {
            kind: message.msg_type.value().unsigned_abs(),
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries: entries.collect::<Result<_, _>>()?,
            commit: message.commit,
            commit_term: message.commit_term,
            snapshot: message.snapshot.as_ref().map(snapshot_to_wire),
            request_snapshot: message.request_snapshot,
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: message.context.clone(),
            priority: message.priority,
        })
    }

    /// Converts a received message.
    ///
    /// # Errors
    /// [`WireError::Kind`], [`WireError::Change`].
    pub fn from_wire(wire: RaftMessage) -> Result<ReplicaMessage, WireError> {
        let kind = i32::try_from(wire.kind)
            .ok()
            .and_then(MessageType::from_i32)
            .ok_or(WireError::Kind(wire.kind))?;
        let entries = wire.entries.into_iter().map(entry_from_wire);

        Ok(ReplicaMessage(eraftpb::Message {
            msg_type: kind,
            to: wire.to,
            from: wire.from,
            term: wire.term,
            log_term: wire.log_term,
            index: wire.index,
            entries: entries.collect::<Result<_, _>>()?,
            commit: wire.commit,
            commit_term: wire.commit_term,
            snapshot: wire.snapshot.map(snapshot_from_wire).into(),
            request_snapshot: wire.request_snapshot,
            reject: wire.reject,
            reject_hint: wire.reject_hint,
            context: wire.context,
            priority: wire.priority,
            ..Default::default()
        }))
    }
}

fn snapshot_to_wire(snapshot: &eraftpb::Snapshot) -> RaftSnapshot {
    let metadata = snapshot.get_metadata();
    let membership = Membership::from_raft(metadata.get_conf_state());
    RaftSnapshot {
        term: metadata.term,
        index: metadata.index,
        voters: membership.voters.into_iter().collect(),
        learners: membership.learners.into_iter().collect(),
    }
}

fn snapshot_from_wire(wire: RaftSnapshot) -> eraftpb::Snapshot {
    let position = LogPosition {
        term: wire.term,
        index: wire.index,
    };
    let membership = Membership {
        voters: wire.voters.into_iter().collect(),
        learners: wire.learners.into_iter().collect(),
    };
    storage::snapshot(position, &membership)
}

fn entry_to_wire(entry: &eraftpb::Entry) -> Result<RaftEntry, WireError> {
    let (change, data) = match entry.entry_type {
        EntryType::EntryNormal => (None, entry.data.clone()),
        EntryType::EntryConfChange => {
            let (change, data) = MembershipChange::decode(&entry.data).map_err(WireError::Own)?;
            (Some(change_to_wire(change)), data)
        }
        EntryType::EntryConfChangeV2 => {
            return Err(WireError::Own("it is of the second kind".to_owned()));
        }
    };

    Ok(RaftEntry {
        term: entry.term,
        index: entry.index,
        change,
        data,
        context: entry.context.clone(),
    })
}

fn entry_from_wire(wire: RaftEntry) -> Result<eraftpb::Entry, WireError> {
    let (entry_type, data) = match wire.change {
        None => (EntryType::EntryNormal, wire.data),
        Some(change) => {
            let change = change_from_wire(change)?;
            let data = change.encode(wire.data).map_err(WireError::Own)?;
            (EntryType::EntryConfChange, data)
        }
    };

    Ok(eraftpb::Entry {
        entry_type,
        term: wire.term,
        index: wire.index,
        context: wire.context,
        data,
        ..Default::default()
    })
}

fn change_to_wire(change: MembershipChange) -> RaftChange {
    let kind = match change {
        MembershipChange::AddVoter(_) => raft_change::Kind::AddVoter,
        MembershipChange::AddLearner(_) => raft_change::Kind::AddLearner,
        MembershipChange::Remove(_) => raft_change::Kind::Remove,
    };
    RaftChange {
        kind: kind.into(),
        member_id: change.id(),
    }
}

fn change_from_wire(wire: RaftChange) -> Result<MembershipChange, WireError> {
    match raft_change::Kind::try_from(wire.kind) {
        Ok(raft_change::Kind::AddVoter) => Ok(MembershipChange::AddVoter(wire.member_id)),
        Ok(raft_change::Kind::AddLearner) => Ok(MembershipChange::AddLearner(wire.member_id)),
        Ok(raft_change::Kind::Remove) => Ok(MembershipChange::Remove(wire.member_id)),
        Err(_) => Err(WireError::Change),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LogPosition;

    /// Creates a message with a different value in every field.
    fn message() -> eraftpb::Message {
        let mut normal = eraftpb::Entry {
            term: 3,
            index: 7,
            ..Default::default()
        };
        normal.data = "data".into();
        normal.context = "beside".into();

        let mut change = eraftpb::Entry {
            term: 3,
            index: 8,
            ..Default::default()
        };
        change.set_entry_type(EntryType::EntryConfChange);
        change.data = MembershipChange::AddLearner(9)
            .encode("who".into())
            .unwrap();

        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        message.to = 1;
        message.from = 2;
        message.term = 3;
        message.log_term = 4;
        message.index = 5;
        message.commit = 6;
        message.commit_term = 7;
        message.request_snapshot = 8;
        message.reject = true;
        message.reject_hint = 9;
        message.priority = -10;
        message.context = "context".into();
        message.set_entries(vec![normal, change].into());
        message
    }

    #[test]
    fn messages_survive_conversion() {
        let sent = message();
        let wire = ReplicaMessage(sent.clone()).to_wire().unwrap();
        assert_eq!(ReplicaMessage::from_wire(wire).unwrap().0, sent);

        let mut snapshot = eraftpb::Message::default();
        snapshot.set_msg_type(MessageType::MsgSnapshot);
        let mut snapshot = ReplicaMessage(snapshot);
        let membership = Membership {
            voters: [1, 2].into(),
            learners: [3].into(),
        };
        snapshot.set_snapshot(LogPosition { term: 4, index: 5 }, &membership);
        let arrived = ReplicaMessage::from_wire(snapshot.to_wire().unwrap()).unwrap();
        assert_eq!(
            arrived.snapshot(),
            Some((LogPosition { term: 4, index: 5 }, membership))
        );
        assert_eq!(ReplicaMessage(message()).snapshot(), None);
    }

    #[test]
    fn unknown_messages_are_refused() {
        let wire = ReplicaMessage(message()).to_wire().unwrap();
        for kind in [99, u32::MAX] {
            let wire = RaftMessage {
                kind,
                ..wire.clone()
            };
            assert_eq!(
                ReplicaMessage::from_wire(wire).unwrap_err(),
                WireError::Kind(kind)
            );
        }
        let mut wire = wire;
        wire.entries[1].change = Some(RaftChange {
            kind: 17,
            member_id: 1,
        });
        assert_eq!(
            ReplicaMessage::from_wire(wire).unwrap_err(),
            WireError::Change
        );
    }
}
