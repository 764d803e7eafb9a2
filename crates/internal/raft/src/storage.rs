//! Provides the log to the Raft library.

use std::cell::RefCell;

use raft::eraftpb::{self, EntryType};
use raft::{GetEntriesContext, RaftState, StorageError};

use crate::log::{self, EntryKind, Log, LogPosition, ReadError, Unavailable};
use crate::membership::Membership;

/// The log, and other state that the library needs.
pub(crate) struct Storage {
    pub(crate) log: Log,
    /// The membership as of `applied`.
    pub(crate) membership: Membership,
    /// The last applied entry.
    pub(crate) applied: LogPosition,
    /// The first read error. The library can't handle one in all places.
    pub(crate) failure: RefCell<Option<ReadError>>,
}

impl raft::Storage for Storage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let stored = self.log.hard_state();
        let state = eraftpb::HardState {
            term: stored.term.max(self.log.last().term),
            vote: stored.vote,
            // Applied entries were committed, although their commit index may not be persisted.
            commit: stored.commit.max(self.applied.index),
            ..Default::default()
        };
        Ok(RaftState::new(state, self.membership.to_raft()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        match self
            .log
            .entries(low, high, max_size.into().unwrap_or(u64::MAX))
        {
            Ok(entries) => Ok(entries.into_iter().map(to_raft).collect()),
            Err(ReadError::Unavailable(unavailable)) => Err(unavailable.into()),
            Err(error) => {
                self.failure.borrow_mut().get_or_insert(error);
                // The only result that the library accepts everywhere. The replica checks for the failure before this
                // has any visible effect.
                Ok(Vec::new())
            }
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.log.term(index).map_err(raft::Error::from)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.start().index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last().index)
    }

    /// Returns only the metadata of a snapshot. The store's data is added when it is sent.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<eraftpb::Snapshot> {
        if self.applied.index < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(snapshot(self.applied, &self.membership))
    }
}

impl From<Unavailable> for raft::Error {
    fn from(unavailable: Unavailable) -> raft::Error {
        match unavailable {
            Unavailable::Purged => StorageError::Compacted.into(),
            Unavailable::Beyond => StorageError::Unavailable.into(),
        }
    }
}

pub(crate) fn snapshot(position: LogPosition, membership: &Membership) -> eraftpb::Snapshot {
    let mut snapshot = eraftpb::Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = position.index;
    metadata.term = position.term;
    metadata.set_conf_state(membership.to_raft());
    snapshot
}

pub(crate) fn to_raft(entry: log::Entry) -> eraftpb::Entry {
    let log::Entry {
        position: LogPosition { term, index },
        kind,
        context,
        data,
    } = entry;
    let entry_type = match kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::Change => EntryType::EntryConfChange,
        EntryKind::ChangeV2 => EntryType::EntryConfChangeV2,
    };
    eraftpb::Entry {
        entry_type,
        term,
        index,
        context,
        data,
        ..Default::default()
    }
}

pub(crate) fn from_raft(entry: &eraftpb::Entry) -> log::Entry {
    log::Entry {
        position: LogPosition {
            term: entry.term,
            index: entry.index,
        },
        kind: match entry.entry_type {
            EntryType::EntryNormal => EntryKind::Normal,
            EntryType::EntryConfChange => EntryKind::Change,
            EntryType::EntryConfChangeV2 => EntryKind::ChangeV2,
        },
        context: entry.context.clone(),
        data: entry.data.clone(),
    }
}
