//! Content of log entries.

use bytes::Bytes;

use crate::error::ReplicaError;
use crate::log::{EntryKind, RaftLogEntry};
use crate::membership::MembershipChange;

/// Content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A no-op entry, with which a leader starts its term.
    NoOp,
    /// Proposed data.
    Entry(Bytes),
    /// A membership change with the proposed data. [`Replica::apply_change`](crate::Replica::apply_change) must follow.
    Change(MembershipChange, Bytes),
}

impl Payload {
    /// Size of the proposed data in bytes.
    pub fn len(&self) -> usize {
        match self {
            Payload::NoOp => 0,
            Payload::Entry(data) | Payload::Change(_, data) => data.len(),
        }
    }

    /// Returns whether there is no proposed data.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Decodes an entry.
    ///
    /// # Errors
    /// [`ReplicaError::Change`] if it contains an invalid membership change.
    pub fn of(entry: RaftLogEntry) -> Result<Payload, ReplicaError> {
        let index = entry.position.index;
        match entry.kind {
            EntryKind::Normal if entry.data.is_empty() => Ok(Payload::NoOp),
            EntryKind::Normal => Ok(Payload::Entry(entry.data)),
            EntryKind::Change => {
                let (change, data) = MembershipChange::decode(&entry.data)
                    .map_err(|cause| ReplicaError::Change { index, cause })?;
                Ok(Payload::Change(change, data))
            }
            EntryKind::ChangeV2 => Err(ReplicaError::Change {
                index,
                cause: "this type of change is not supported".to_owned(),
            }),
        }
    }
}
