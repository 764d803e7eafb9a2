//! A write to the log, which the replica hands out instead of waiting for the disk.

use std::io;

use crate::failpoints;
use crate::log::{Durability, Entry, HardState, Log, LogError, LogPosition};

/// Size in bytes at which a frame takes no further entries. Reading an entry reads its whole frame.
const FRAME_BYTES: u64 = 1 << 20;

/// Changes of the log that share a sync, in the order in which they are made.
#[derive(Default)]
pub(super) struct Changes {
    /// Comes first, since it may free the space that the others need.
    pub purge: Option<u64>,
    pub reset: Option<LogPosition>,
    /// Consecutive entries.
    pub entries: Vec<Entry>,
    /// Present whenever there is a reset or an entry.
    pub hard_state: Option<HardState>,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.purge.is_none() && self.hard_state.is_none()
    }

    /// Adds an entry, in place of all from its index on.
    pub(super) fn append(&mut self, entry: Entry) {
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
    /// What is left to do. A write without any changes prepares files for later ones.
    pub(super) changes: Changes,
    pub(super) durability: Durability,
}

/// The result of a [`LogWrite`], for [`Replica::finish_write`](super::Replica::finish_write).
#[must_use = "the replica can't write again until it gets the result"]
pub struct Written {
    pub(super) write: LogWrite,
    pub(super) result: Result<(), LogError>,
}

impl LogWrite {
    /// Returns whether this appends entries.
    pub fn has_entries(&self) -> bool {
        !self.changes.entries.is_empty()
    }

    /// Writes and syncs the log. Blocks.
    pub fn run(mut self) -> Written {
        let result = self.write();
        Written {
            write: self,
            result,
        }
    }

    /// Removes each change once it is made, so that a retry on a full disk continues from there.
    fn write(&mut self) -> Result<(), LogError> {
        if self.changes.is_empty() {
            return unless_exhausted(self.log.prepare().map(drop));
        }
        if let Some(through) = self.changes.purge.take() {
            unless_exhausted(self.log.purge(through))?;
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
        while let Some(count) = full_frame(entries) {
            let so_far = committed_up_to(entries[count - 1].position, hard_state);
            self.log
                .append(Some(so_far), &entries[..count], Durability::Buffered)?;
            entries.drain(..count);
        }
        self.log.append(Some(hard_state), entries, self.durability)
    }
}

/// Returns the number of entries that fill a frame, if more follow.
fn full_frame(entries: &[Entry]) -> Option<usize> {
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
fn unless_exhausted(result: Result<(), LogError>) -> Result<(), LogError> {
    match result {
        Err(LogError::Exhausted(_)) => Ok(()),
        result => result,
    }
}
