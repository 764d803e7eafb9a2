//! Index of the log: which entries exist, their terms, and the frames that contain them.
//!
//! It also has what elections and comparisons of logs need to know about entries, so that neither waits for the disk.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::{EntryKind, LogPosition, RaftLogEntry, Unavailable};

/// Location of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameLocation {
    /// Number of the segment.
    pub segment: u64,
    /// Offset in the segment in bytes.
    pub offset: u64,
    /// Size in the file in bytes.
    pub bytes: usize,
}

/// The entries that one frame holds: from index `first` up to the `first` of the next frame.
#[derive(Clone, Copy, Debug)]
struct FrameEntries {
    first: u64,
    location: FrameLocation,
}

/// Consecutive entries of the same term: from index `first` up to the `first` of the next run.
#[derive(Clone, Copy, Debug)]
struct TermRun {
    first: u64,
    term: u64,
}

/// What the index keeps of an entry.
#[derive(Clone, Debug)]
pub(super) struct IndexedEntry {
    position: LogPosition,
    checksum: u32,
    /// The whole entry, if it changes the membership. Such entries are small and rare.
    change: Option<Box<RaftLogEntry>>,
}

impl IndexedEntry {
    pub(super) fn of(entry: &RaftLogEntry) -> IndexedEntry {
        // Copy the bytes, since they may share the buffer of a whole frame.
        let change = (entry.kind != EntryKind::Normal).then(|| RaftLogEntry {
            context: Bytes::copy_from_slice(&entry.context),
            data: Bytes::copy_from_slice(&entry.data),
            ..*entry
        });
        IndexedEntry {
            position: entry.position,
            checksum: crc32c::crc32c(&entry.data),
            change: change.map(Box::new),
        }
    }
}

#[derive(Debug)]
pub(super) struct Index {
    start: LogPosition,
    last: LogPosition,
    frames: VecDeque<FrameEntries>,
    runs: VecDeque<TermRun>,
    /// Checksums of the data of consecutive entries, up to the last one.
    checksums: VecDeque<u32>,
    /// The entries that change the membership.
    changes: Vec<RaftLogEntry>,
    /// Entries up to this index exist according to the oldest segment's header, but are in no frame that was
    /// read. That is harmless once they are purged.
    missing_through: u64,
}

impl Index {
    /// Creates the index of a log before any frame was read.
    pub(super) fn new(start: LogPosition, last: LogPosition) -> Index {
        let missing_through = if last.index > start.index {
            last.index
        } else {
            0
        };
        Index {
            start,
            last,
            frames: VecDeque::new(),
            runs: VecDeque::new(),
            checksums: VecDeque::new(),
            changes: Vec::new(),
            missing_through,
        }
    }

    pub(super) fn start(&self) -> LogPosition {
        self.start
    }

    pub(super) fn last(&self) -> LogPosition {
        self.last
    }

    /// Returns whether every entry was found in a frame.
    pub(super) fn is_complete(&self) -> bool {
        self.missing_through <= self.start.index
    }

    /// The first entry that is in a frame; one after the last if there is none.
    pub(super) fn first_present(&self) -> u64 {
        self.start.index.max(self.missing_through).saturating_add(1)
    }

    /// Returns whether an entry with this index can be appended.
    pub(super) fn accepts(&self, index: u64) -> bool {
        index > self.start.index && index - 1 <= self.last.index
    }

    /// Returns the segment with the first entry.
    pub(super) fn first_segment(&self) -> Option<u64> {
        self.frames.front().map(|frame| frame.location.segment)
    }

    /// Returns the index of the last entry in the segments before `segment`, or the log's start if there is
    /// none.
    pub(super) fn last_before(&self, segment: u64) -> u64 {
        let earlier = self
            .frames
            .partition_point(|frame| frame.location.segment < segment);
        let last = match self.frames.get(earlier) {
            Some(frame) => frame.first - 1,
            None => self.last.index,
        };
        last.max(self.start.index)
    }

    /// Adds the consecutive entries of one frame, replacing existing entries at or after the first new index.
    /// That index must pass [`Index::accepts`].
    pub(super) fn append(
        &mut self,
        entries: impl IntoIterator<Item = IndexedEntry>,
        location: FrameLocation,
    ) {
        for (nth, entry) in entries.into_iter().enumerate() {
            let position = entry.position;
            if nth == 0 {
                self.truncate(position.index);
                self.frames.push_back(FrameEntries {
                    first: position.index,
                    location,
                });
            }

            if self.runs.back().is_none_or(|run| run.term != position.term) {
                self.runs.push_back(TermRun {
                    first: position.index,
                    term: position.term,
                });
            }
            self.checksums.push_back(entry.checksum);
            self.changes.extend(entry.change.map(|change| *change));
            self.last = position;
        }
    }

    fn truncate(&mut self, from: u64) {
        while self.frames.back().is_some_and(|frame| frame.first >= from) {
            self.frames.pop_back();
        }
        while self.runs.back().is_some_and(|run| run.first >= from) {
            self.runs.pop_back();
        }
        self.missing_through = self.missing_through.min(from.saturating_sub(1));

        self.checksums
            .truncate(self.checksums_through(from.saturating_sub(1)));
        let kept = self
            .changes
            .partition_point(|change| change.position.index < from);
        self.changes.truncate(kept);
    }

    /// Returns how many of the checksums belong to entries up to this index.
    fn checksums_through(&self, index: u64) -> usize {
        let later = self.last.index.saturating_sub(index);
        (self.checksums.len() as u64).saturating_sub(later) as usize
    }

    /// Removes the entries up to and including `to`, which must exist.
    pub(super) fn purge(&mut self, to: LogPosition) {
        self.start = to;
        if self.last.index <= to.index {
            return self.reset(to);
        }

        self.checksums.drain(..self.checksums_through(to.index));
        self.changes
            .retain(|change| change.position.index > to.index);

        // A frame or run ends where the next one starts. Drop those that end at or before `to`.
        while self
            .frames
            .get(1)
            .is_some_and(|frame| frame.first - 1 <= to.index)
        {
            self.frames.pop_front();
        }
        while self
            .runs
            .get(1)
            .is_some_and(|run| run.first - 1 <= to.index)
        {
            self.runs.pop_front();
        }
    }

    /// Removes all entries. The next one follows `start`.
    pub(super) fn reset(&mut self, start: LogPosition) {
        *self = Index::new(start, start);
    }

    pub(super) fn term(&self, index: u64) -> Result<u64, Unavailable> {
        if index == self.start.index {
            return Ok(self.start.term);
        }
        self.check_contains(index)?;

        let after = self.runs.partition_point(|run| run.first <= index);
        let at = after.checked_sub(1).ok_or(Unavailable::Purged)?;
        Ok(self.runs[at].term)
    }

    /// Returns the checksum of an entry's data, if that entry exists.
    pub(super) fn checksum(&self, index: u64) -> Option<u32> {
        self.check_contains(index).ok()?;
        let at = self.checksums_through(index).checked_sub(1)?;
        Some(self.checksums[at])
    }

    /// Returns the entries in a range that change the membership.
    pub(super) fn changes(&self, indexes: Range<u64>) -> impl Iterator<Item = &RaftLogEntry> {
        self.changes
            .iter()
            .filter(move |change| indexes.contains(&change.position.index))
    }

    /// Checks that an entry exists.
    pub(super) fn check_contains(&self, index: u64) -> Result<(), Unavailable> {
        if index <= self.start.index {
            Err(Unavailable::Purged)
        } else if index > self.last.index {
            Err(Unavailable::Beyond)
        } else {
            Ok(())
        }
    }

    /// Returns the frame that contains an entry, and the range of indexes in that frame that are still valid.
    pub(super) fn find(&self, index: u64) -> Result<(FrameLocation, Range<u64>), Unavailable> {
        self.check_contains(index)?;

        let after = self.frames.partition_point(|frame| frame.first <= index);
        let at = after.checked_sub(1).ok_or(Unavailable::Purged)?;
        let frame = self.frames[at];

        let end = match self.frames.get(after) {
            Some(next) => next.first,
            None => self.last.index.saturating_add(1),
        };
        Ok((frame.location, frame.first..end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> LogPosition {
        LogPosition { term, index }
    }

    /// Returns a change of the membership whose checksum spells its term and index.
    fn change(position: LogPosition) -> IndexedEntry {
        let entry = RaftLogEntry {
            position,
            kind: EntryKind::Change,
            ..RaftLogEntry::default()
        };
        IndexedEntry {
            checksum: (100 * position.term + position.index) as u32,
            ..IndexedEntry::of(&entry)
        }
    }

    fn location(segment: u64) -> FrameLocation {
        FrameLocation {
            segment,
            offset: 0,
            bytes: 1,
        }
    }

    #[test]
    fn the_index_supports_overwriting_and_purging() {
        let mut index = Index::new(at(1, 10), at(1, 10));
        index.append([at(1, 11), at(2, 12), at(2, 13)].map(change), location(1));
        index.append([at(2, 14)].map(change), location(2));
        index.append([at(3, 13), at(3, 14), at(4, 15)].map(change), location(3));
        assert_eq!(
            [10, 11, 12, 13, 14, 15].map(|n| index.term(n)),
            [Ok(1), Ok(1), Ok(2), Ok(3), Ok(3), Ok(4)]
        );
        assert_eq!(
            (index.term(9), index.term(16)),
            (Err(Unavailable::Purged), Err(Unavailable::Beyond))
        );
        assert_eq!(index.find(12), Ok((location(1), 11..13)));
        assert_eq!(index.find(15), Ok((location(3), 13..16)));
        index.purge(at(2, 12));
        assert_eq!(
            (index.first_segment(), index.term(12), index.term(13)),
            (Some(3), Ok(2), Ok(3))
        );
        assert!(index.accepts(13) && index.accepts(16) && !index.accepts(12) && !index.accepts(17));
        index.purge(at(4, 15));
        assert_eq!(
            (index.first_segment(), index.start(), index.last()),
            (None, at(4, 15), at(4, 15))
        );
    }

    #[test]
    fn checksums_and_changes_are_overwritten_and_purged_with_their_entries() {
        let mut index = Index::new(at(1, 5), at(1, 10));
        index.append([11, 12, 13, 14].map(|n| change(at(1, n))), location(1));
        index.append([change(at(2, 13))], location(2));
        assert_eq!([10, 11].map(|n| index.checksum(n)), [None, Some(111)]);

        index.purge(at(1, 11));
        assert_eq!(
            [11, 12, 13, 14].map(|n| index.checksum(n)),
            [None, Some(112), Some(213), None]
        );
        let changes: Vec<_> = index.changes(0..99).map(|entry| entry.position).collect();
        assert_eq!(changes, [at(1, 12), at(2, 13)]);
    }

    #[test]
    fn missing_entries_are_reported_until_they_are_purged() {
        let mut index = Index::new(at(1, 10), at(2, 20));
        assert!(!index.is_complete());
        index.append([at(3, 18)].map(change), location(1));
        index.purge(at(1, 16));
        assert!(!index.is_complete());
        index.purge(at(2, 17));
        assert!(index.is_complete());
    }
}
