//! A write to the log, which the replica hands out instead of waiting for the disk.

use std::io;

use crate::failpoints;
use crate::log::{Durability, HardState, Log, LogError, LogPosition, RaftLogEntry};

/// Size in bytes at which a frame takes no further entries. Reading an entry reads its whole frame.
const FRAME_BYTES: u64 = 1 << 20;

/// Changes of the log that share a sync, in the order in which they are made.
#[derive(Default)]
pub(super) struct LogChanges {
    /// Comes first, since it may free the space that the others need.
    pub purge: Option<u64>,
    pub reset: Option<LogPosition>,
    /// Consecutive entries.
    pub entries: Vec<RaftLogEntry>,
    /// Present whenever there is a reset or an entry.
    pub hard_state: Option<HardState>,
}

impl LogChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.purge.is_none() && self.hard_state.is_none()
    }

    /// Adds an entry, replacing any entries at or after its index.
    pub(super) fn append(&mut self, entry: RaftLogEntry) {
        if let Some(first) = self.entries.first() {
            let kept = entry.position.index.saturating_sub(first.position.index);
            self.entries.truncate(kept as usize);
        }
        self.entries.push(entry);
    }
}

/// Work for the disk, from [`Replica::next_write`](super::Replica::next_write). It owns the log, so
/// there is only one at a time.
#[must_use = "the replica can't write again until it gets the result"]
pub struct LogWrite {
    pub(super) log: Box<Log>,
    /// The changes that are still to be made. A write without any prepares files for later writes.
    pub(super) changes: LogChanges,
    pub(super) durability: Durability,
}

/// The result of a [`LogWrite`], for [`Replica::finish_write`](super::Replica::finish_write).
#[must_use = "the replica can't write again until it gets the result"]
pub struct FinishedWrite {
    pub(super) write: LogWrite,
    pub(super) result: Result<(), LogError>,
}

impl LogWrite {
    /// Returns whether this appends entries.
    pub fn has_entries(&self) -> bool {
        !self.changes.entries.is_empty()
    }

    /// Writes and syncs the log. Blocks.
    pub fn run(mut self) -> FinishedWrite {
        let result = self.write();
        FinishedWrite {
            write: self,
            result,
        }
    }

    /// Makes the changes in order: purge, reset, append. Each finished change is removed from `self.changes`,
    /// so that a retry after a full disk doesn't repeat it.
    fn write(&mut self) -> Result<(), LogError> {
        if self.changes.is_empty() {
            return ignore_exhausted(self.log.prepare().map(drop));
        }

        if let Some(through) = self.changes.purge.take() {
            ignore_exhausted(self.log.purge(through))?;
        }
        let Some(hard_state) = self.changes.hard_state else {
            return Ok(());
        };

        if let Some(position) = self.changes.reset {
            failpoints::BEFORE_SNAPSHOT.hit();
            self.log
                .reset(position, committed_up_to(position, hard_state))?;
            self.changes.reset = None;
            failpoints::AFTER_SNAPSHOT.hit();
        }

        if let Some(why) = failpoints::BEFORE_SAVE.hit_value() {
            return Err(LogError::Io {
                action: "write",
                file: "log".into(),
                source: io::Error::other(why),
            });
        }
        self.append(hard_state)?;
        failpoints::AFTER_SAVE.hit();
        Ok(())
    }

    /// Appends the entries in frames of limited size, and syncs after the last one.
    fn append(&mut self, hard_state: HardState) -> Result<(), LogError> {
        let entries = &mut self.changes.entries;
        while let Some(count) = entries_in_full_frame(entries) {
            let frame_state = committed_up_to(entries[count - 1].position, hard_state);
            self.log
                .append(Some(frame_state), &entries[..count], Durability::Buffered)?;
            entries.drain(..count);
        }

        self.log.append(Some(hard_state), entries, self.durability)
    }
}

/// Returns how many of the first entries fill a frame, or `None` if all entries fit into one.
fn entries_in_full_frame(entries: &[RaftLogEntry]) -> Option<usize> {
    let mut bytes = 0;
    for (count, entry) in entries.iter().enumerate() {
        if bytes >= FRAME_BYTES {
            return Some(count);
        }
        bytes += entry.bytes();
    }
    None
}

/// Returns the hard state for a frame that ends at `last`. Later entries may be committed already,
/// but a crash can lose their frames.
fn committed_up_to(last: LogPosition, hard_state: HardState) -> HardState {
    HardState {
        commit: hard_state.commit.min(last.index),
        ..hard_state
    }
}

/// Ignores a lack of space or descriptors, for work that can be left undone.
fn ignore_exhausted(result: Result<(), LogError>) -> Result<(), LogError> {
    match result {
        Err(LogError::Exhausted(_)) => Ok(()),
        result => result,
    }
}
