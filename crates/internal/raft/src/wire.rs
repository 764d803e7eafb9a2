//! Encoding of messages between members. Received messages are parsed by prost into our own types and then converted,
//! so the library's own parser never sees external data.

use protobuf::ProtobufEnum;
use raft::eraftpb::{self, EntryType, MessageType};
use stentor_proto::peerpb::{RaftChange, RaftEntry, RaftMessage, RaftSnapshot, raft_change};

use crate::log::LogPosition;
use crate::membership::{Change, Membership};
use crate::message::Message;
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

impl Message {
    /// Converts a message for sending.
    ///
    /// # Errors
    /// [`WireError::Own`].
    pub fn to_wire(&self) -> Result<RaftMessage, WireError> {
        let message = &self.0;
        let metadata = message.get_snapshot().get_metadata();
        let membership = Membership::from_raft(metadata.get_conf_state());
        Ok(RaftMessage {
            kind: message.msg_type.value().unsigned_abs(),
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries: message
                .entries
                .iter()
                .map(entry_to_wire)
                .collect::<Result<_, _>>()?,
            commit: message.commit,
            commit_term: message.commit_term,
            snapshot: message.has_snapshot().then(|| RaftSnapshot {
                term: metadata.term,
                index: metadata.index,
                voters: membership.voters.into_iter().collect(),
                learners: membership.learners.into_iter().collect(),
            }),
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
    pub fn from_wire(wire: RaftMessage) -> Result<Message, WireError> {
        let kind = i32::try_from(wire.kind)
            .ok()
            .and_then(MessageType::from_i32)
            .ok_or(WireError::Kind(wire.kind))?;
        let snapshot = wire.snapshot.map(
            |RaftSnapshot {
                 term,
                 index,
                 voters,
                 learners,
             }| {
                let membership = Membership {
                    voters: voters.into_iter().collect(),
                    learners: learners.into_iter().collect(),
                };
                storage::snapshot(LogPosition { term, index }, &membership)
            },
        );
        Ok(Message(eraftpb::Message {
            msg_type: kind,
            to: wire.to,
            from: wire.from,
            term: wire.term,
            log_term: wire.log_term,
            index: wire.index,
            entries: wire
                .entries
                .into_iter()
                .map(entry_from_wire)
                .collect::<Result<_, _>>()?,
            commit: wire.commit,
            commit_term: wire.commit_term,
            snapshot: snapshot.into(),
            request_snapshot: wire.request_snapshot,
            reject: wire.reject,
            reject_hint: wire.reject_hint,
            context: wire.context,
            priority: wire.priority,
            ..Default::default()
        }))
    }
}

fn entry_to_wire(entry: &eraftpb::Entry) -> Result<RaftEntry, WireError> {
    let (change, data) = match entry.entry_type {
        EntryType::EntryNormal => (None, entry.data.clone()),
        EntryType::EntryConfChange => {
            let (change, data) = Change::decode(&entry.data).map_err(WireError::Own)?;
            let kind = match change {
                Change::AddVoter(_) => raft_change::Kind::AddVoter,
                Change::AddLearner(_) => raft_change::Kind::AddLearner,
                Change::Remove(_) => raft_change::Kind::Remove,
            };
            (
                Some(RaftChange {
                    kind: kind.into(),
                    member_id: change.id(),
                }),
                data,
            )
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
        Some(RaftChange { kind, member_id }) => {
            let change = match raft_change::Kind::try_from(kind) {
                Ok(raft_change::Kind::AddVoter) => Change::AddVoter(member_id),
                Ok(raft_change::Kind::AddLearner) => Change::AddLearner(member_id),
                Ok(raft_change::Kind::Remove) => Change::Remove(member_id),
                Err(_) => return Err(WireError::Change),
            };
            (
                EntryType::EntryConfChange,
                change.encode(wire.data).map_err(WireError::Own)?,
            )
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
        change.data = Change::AddLearner(9).encode("who".into()).unwrap();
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
        let wire = Message(sent.clone()).to_wire().unwrap();
        assert_eq!(Message::from_wire(wire).unwrap().0, sent);

        let mut snapshot = eraftpb::Message::default();
        snapshot.set_msg_type(MessageType::MsgSnapshot);
        let mut snapshot = Message(snapshot);
        let membership = Membership {
            voters: [1, 2].into(),
            learners: [3].into(),
        };
        snapshot.set_snapshot(LogPosition { term: 4, index: 5 }, &membership);
        let arrived = Message::from_wire(snapshot.to_wire().unwrap()).unwrap();
        assert_eq!(
            arrived.snapshot(),
            Some((LogPosition { term: 4, index: 5 }, membership))
        );
        assert_eq!(Message(message()).snapshot(), None);
    }

    #[test]
    fn unknown_messages_are_refused() {
        let wire = Message(message()).to_wire().unwrap();
        for kind in [99, u32::MAX] {
            let wire = RaftMessage {
                kind,
                ..wire.clone()
            };
            assert_eq!(Message::from_wire(wire).unwrap_err(), WireError::Kind(kind));
        }
        let mut wire = wire;
        wire.entries[1].change = Some(RaftChange {
            kind: 17,
            member_id: 1,
        });
        assert_eq!(Message::from_wire(wire).unwrap_err(), WireError::Change);
    }
}
