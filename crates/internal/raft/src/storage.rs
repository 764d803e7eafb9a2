//! Provides the log to the Raft library, as it will be once all queued writes are done.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

use raft::eraftpb::{self, EntryType};
use raft::{GetEntriesContext, RaftState, StorageError};

use crate::log::{
    EntryKind, LimitedEntries, LogPosition, LogReader, RaftLogEntry, ReadError, Unavailable,
};
use crate::membership::Membership;

/// The log, and other state that the library needs.
pub(crate) struct Storage {
    pub(crate) log: LogReader,
    /// The entry before the first one. Queued writes change only entries up to here, and those in `tail`.
    start: LogPosition,
    last: LogPosition,
    /// The entries appended since this process started that aren't both written and committed yet. They end
    /// at `last`, and hide the log's entries at the same indexes.
    tail: VecDeque<RaftLogEntry>,
    tail_bytes: u64,
    /// The entries for the next append that the library sends; see `replica/replication.rs`.
    pub(crate) outgoing: RefCell<Vec<RaftLogEntry>>,
    /// The membership as of `applied`.
    pub(crate) membership: Membership,
    /// The last applied entry.
    pub(crate) applied: LogPosition,
    /// The first read error. It is kept here because the library can't handle errors from every call.
    pub(crate) failure: RefCell<Option<ReadError>>,
}

impl Storage {
    /// Creates the storage for a log without queued writes.
    pub(crate) fn new(log: LogReader, applied: LogPosition, membership: Membership) -> Storage {
        Storage {
            start: log.start(),
            last: log.last(),
            log,
            tail: VecDeque::new(),
            tail_bytes: 0,
            outgoing: RefCell::default(),
            membership,
            applied,
            failure: RefCell::default(),
        }
    }

    pub(crate) fn start(&self) -> LogPosition {
        self.start
    }

    pub(crate) fn last(&self) -> LogPosition {
        self.last
    }

    pub(crate) fn tail_bytes(&self) -> u64 {
        self.tail_bytes
    }

    /// Returns the index of the first entry of the tail. Earlier entries come from the log.
    pub(crate) fn tail_start(&self) -> u64 {
        self.last.index + 1 - self.tail.len() as u64
    }

    /// Adds an entry, replacing any entries at or after its index.
    pub(crate) fn append(&mut self, entry: RaftLogEntry) {
        let kept = entry.position.index.saturating_sub(self.tail_start());
        for replaced in self.tail.drain(kept as usize..) {
            self.tail_bytes -= replaced.bytes();
        }

        self.last = entry.position;
        self.tail_bytes += entry.bytes();
        self.tail.push_back(entry);
    }

    /// Drops the entries up to this index from the tail. The log must have them by now.
    pub(crate) fn release(&mut self, through: u64) {
        let count = (through + 1).saturating_sub(self.tail_start());
        for released in self.tail.drain(..count as usize) {
            self.tail_bytes -= released.bytes();
        }
    }

    /// Removes the entries up to an applied one.
    pub(crate) fn purge(&mut self, through: u64) {
        if let Ok(term) = raft::Storage::term(self, through) {
            self.start = LogPosition {
                term,
                index: through,
            };
        }
    }

    /// Removes all entries. The next one follows `start`.
    pub(crate) fn reset(&mut self, start: LogPosition) {
        self.start = start;
        self.last = start;
        self.tail.clear();
        self.tail_bytes = 0;
    }

    /// Returns entries from index `from`, which must exist, up to `max_bytes`. Returns `None` if they would
    /// have to be read from disk.
    pub(crate) fn entries_in_memory(&self, from: u64, max_bytes: u64) -> Option<Vec<RaftLogEntry>> {
        let mut older = Vec::new();
        if from < self.tail_start() {
            older = self
                .log
                .cached_entries(from, self.tail_start(), max_bytes)?;
        }
        Some(self.with_tail(older, from..self.last.index + 1, max_bytes))
    }

    /// Returns the entries of a range without reading the disk: membership changes are complete, and all others blank.
    ///
    /// The blanks can't be left out. The library takes a shorter list for one that has reached a size limit, and would
    /// then overlook the changes among the entries that it hasn't handed to the storage yet.
    fn changes_among_blanks(&self, range: Range<u64>) -> Vec<eraftpb::Entry> {
        let in_log = self
            .log
            .changes(range.start..range.end.min(self.tail_start()));
        let in_tail = self.tail.iter().filter(|entry| {
            entry.kind != EntryKind::Normal && range.contains(&entry.position.index)
        });

        let mut entries = vec![eraftpb::Entry::default(); (range.end - range.start) as usize];
        for change in in_log.into_iter().chain(in_tail.cloned()) {
            let at = (change.position.index - range.start) as usize;
            entries[at] = to_raft(change);
        }
        entries
    }

    /// Continues the `older` entries of a range, which come from the log, with those of the tail.
    fn with_tail(
        &self,
        older: Vec<RaftLogEntry>,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Vec<RaftLogEntry> {
        let next = range.start + older.len() as u64;
        let Some(skipped) = next.checked_sub(self.tail_start()) else {
            return older;
        };
        let newer = self
            .tail
            .range(skipped as usize..)
            .take((range.end - next) as usize);

        let mut taken = LimitedEntries::new(max_bytes);
        taken.extend(older.into_iter().chain(newer.cloned()));
        taken.entries
    }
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
        context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        // raft-rs sets `can_async` only when it wants entries for a follower. The requested range is then ignored:
        // `replica/replication.rs` limits the bytes in flight, and has put what may be sent into `outgoing`.
        if context.can_async() {
            return Ok(self.outgoing.take().into_iter().map(to_raft).collect());
        }

        // raft-rs sets no limit only when it searches the unapplied entries for membership changes, around an election.
        let Some(max_bytes) = max_size.into() else {
            return Ok(self.changes_among_blanks(low..high));
        };

        let log_end = high.min(self.tail_start());
        match self.log.entries(low, log_end, max_bytes) {
            Ok(older) => {
                let entries = self.with_tail(older, low..high, max_bytes);
                Ok(entries.into_iter().map(to_raft).collect())
            }
            Err(ReadError::Unavailable(unavailable)) => Err(unavailable.into()),
            Err(error) => {
                self.failure.borrow_mut().get_or_insert(error);
                // An empty list is the only result that the library accepts everywhere. The replica checks
                // `failure` before the missing entries have any visible effect.
                Ok(Vec::new())
            }
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.start.index {
            return Err(Unavailable::Purged.into());
        }
        if index == self.start.index {
            return Ok(self.start.term);
        }

        let Some(at) = index.checked_sub(self.tail_start()) else {
            return Ok(self.log.term(index)?);
        };
        let entry = self.tail.get(at as usize).ok_or(Unavailable::Beyond)?;
        Ok(entry.position.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.index)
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

pub(crate) fn to_raft(entry: RaftLogEntry) -> eraftpb::Entry {
    let RaftLogEntry {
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

pub(crate) fn from_raft(entry: &eraftpb::Entry) -> RaftLogEntry {
    RaftLogEntry {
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
