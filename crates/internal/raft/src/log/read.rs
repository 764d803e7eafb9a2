//! Reads a log, also while another thread writes to it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::cache::EntryCache;
use super::error::is_bad_sector;
use super::files::{Segment, segment_name};
use super::format;
use super::index::{FrameLocation, Index};
use super::{HardState, LogPosition, RaftLogEntry, ReadError, Unavailable};
use crate::membership::MembershipChange;

/// Maximum number of bytes of consecutive frames that are read at a time.
const READ_AHEAD_BYTES: usize = 128 << 10;

/// Read access to a [`Log`](super::Log). A change becomes visible once it is written. Only
/// [`LogReader::entries`] reads the disk, and may then wait for a write.
#[derive(Clone, Debug)]
pub struct LogReader(Arc<Mutex<Contents>>);

/// The state that readers share with the writer. Its lock is never held during I/O.
#[derive(Debug)]
pub(super) struct Contents {
    pub index: Index,
    pub cache: EntryCache,
    pub hard_state: HardState,
    /// All segments, oldest first. The recorded length of the last one may be outdated.
    pub segments: Vec<Segment>,
}

impl LogReader {
    pub(super) fn new(contents: Contents) -> LogReader {
        LogReader(Arc::new(Mutex::new(contents)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock()
    }

    /// Returns the position of the entry before the first one. It is the position after which the log was created or
    /// reset, or the last purged entry.
    pub fn start(&self) -> LogPosition {
        self.lock().index.start()
    }

    /// Position of the last entry, or the start if there is none.
    pub fn last(&self) -> LogPosition {
        self.lock().index.last()
    }

    /// The newest hard state.
    pub fn hard_state(&self) -> HardState {
        self.lock().hard_state
    }

    /// Returns the term of an entry, or of the one before the first.
    ///
    /// # Errors
    /// The log doesn't contain the entry.
    pub fn term(&self, index: u64) -> Result<u64, Unavailable> {
        self.lock().index.term(index)
    }

    /// Returns the checksum of the data that was proposed with the entry at this position, if the log has that entry.
    pub(crate) fn checksum(&self, position: LogPosition) -> Option<u32> {
        let LogPosition { term, index: at } = position;
        let index = &self.lock().index;
        if index.term(at) != Ok(term) {
            return None;
        }

        match index.changes(at..at + 1).next() {
            None => index.checksum(at),
            Some(change) => {
                let (_, data) = MembershipChange::decode(&change.data).ok()?;
                Some(crc32c::crc32c(&data))
            }
        }
    }

    /// Returns the entries in a range that change the membership.
    pub(crate) fn changes(&self, indexes: Range<u64>) -> Vec<RaftLogEntry> {
        self.lock().index.changes(indexes).cloned().collect()
    }

    /// Returns the index up to which to [purge](super::Log::purge) in order to keep at least `bytes` bytes, plus at
    /// most two segments. Returns the log's start if it is that small already.
    pub fn excess(&self, bytes: u64) -> u64 {
        let Contents {
            index, segments, ..
        } = &*self.lock();

        // The current file isn't counted, since it may still be empty.
        let mut kept = 0;
        for segment in segments.iter().rev().skip(1) {
            kept += segment.bytes;
            if kept >= bytes {
                return index.last_before(segment.number);
            }
        }
        index.start().index
    }

    /// Frees the memory of the entries up to this index. They are read from disk if they are needed again.
    pub(crate) fn evict(&self, through: u64) {
        self.lock().cache.purge(through);
    }

    /// Like [`LogReader::entries`], but returns `None` instead of reading the disk.
    pub(crate) fn cached_entries(
        &self,
        from: u64,
        to: u64,
        max_bytes: u64,
    ) -> Option<Vec<RaftLogEntry>> {
        let cache = &self.lock().cache;
        cache.get(from)?;

        let mut collected = LimitedEntries::new(max_bytes);
        collected.extend(cache.range(from, to));
        Some(collected.entries)
    }

    /// Returns the entries from `from` (inclusive) to `to` (exclusive), up to `max_bytes` of context and data, but at
    /// least one. Recent entries come from memory, others from disk, where their checksums are verified. Entries from
    /// disk share a buffer with the others of their append. Returns no entries if `to` is not above `from`.
    ///
    /// # Errors
    /// [`ReadError::Unavailable`] if the log doesn't contain all of them, regardless of `max_bytes`;
    /// [`ReadError::Corrupt`] if the data on disk is corrupt; errors of the file system. Entries that are
    /// purged during the call may seem corrupt too, since their file is reused.
    pub fn entries(
        &self,
        from: u64,
        to: u64,
        max_bytes: u64,
    ) -> Result<Vec<RaftLogEntry>, ReadError> {
        self.entries_of(None, from, to, max_bytes)
    }

    /// Like [`LogReader::entries`], but locates the entries with `index` if one is given. A
    /// [`ReadOnlyLog`](super::ReadOnlyLog) uses that to read purged entries.
    pub(super) fn entries_of(
        &self,
        index: Option<&Index>,
        from: u64,
        to: u64,
        max_bytes: u64,
    ) -> Result<Vec<RaftLogEntry>, ReadError> {
        let mut collected = LimitedEntries::new(max_bytes);
        let mut buffer = SegmentReadBuffer::default();
        let mut next = from;
        while next < to && !collected.is_full() {
            let contents = self.lock();
            let index = index.unwrap_or(&contents.index);
            index.check_contains(next)?;
            index.check_contains(to - 1)?;

            // The cache extends to the end of the log, so it serves the whole rest of the range.
            let first_cached = contents.cache.first().unwrap_or(to);
            if next >= first_cached {
                collected.extend(contents.cache.range(next, to));
                break;
            }

            // Locate the next frame under the lock, but read it without the lock.
            let (location, indexes) = index.find(next)?;
            let (last_frame, _) = index.find(to.min(first_cached) - 1)?;
            let segment = contents.segment(location)?;
            let wanted = next..indexes.end.min(to);
            let last_wanted = LogPosition {
                term: index.term(wanted.end - 1)?,
                index: wanted.end - 1,
            };
            drop(contents);

            let entries = buffer.read(&segment, location, indexes.start, last_frame)?;
            // A disk that has lost a write may return a discarded frame, with other entries for the same indexes.
            if !entries.iter().any(|entry| entry.position == last_wanted) {
                return Err(corrupt(location));
            }
            collected.extend(
                entries
                    .into_iter()
                    .filter(|entry| wanted.contains(&entry.position.index)),
            );
            next = wanted.end;
        }
        Ok(collected.entries)
    }
}

impl Contents {
    fn segment(&self, location: FrameLocation) -> Result<Segment, ReadError> {
        match self
            .segments
            .binary_search_by_key(&location.segment, |segment| segment.number)
        {
            Ok(at) => Ok(self.segments[at].clone()),
            Err(_) => Err(corrupt(location)),
        }
    }
}

/// Creates the error for a damaged frame.
pub(super) fn corrupt(location: FrameLocation) -> ReadError {
    ReadError::Corrupt {
        file: segment_name(location.segment),
        offset: location.offset,
    }
}

/// Collects entries up to a size, but at least one.
pub(crate) struct LimitedEntries {
    pub(crate) entries: Vec<RaftLogEntry>,
    /// Total size of the entries offered so far. Includes the first rejected entry, so that all later ones
    /// are rejected too.
    bytes: u64,
    max_bytes: u64,
}

impl LimitedEntries {
    pub(crate) fn new(max_bytes: u64) -> LimitedEntries {
        LimitedEntries {
            entries: Vec::new(),
            bytes: 0,
            max_bytes,
        }
    }

    pub(crate) fn extend(&mut self, entries: impl IntoIterator<Item = RaftLogEntry>) {
        for entry in entries {
            self.bytes += entry.bytes();
            if self.is_full() && !self.entries.is_empty() {
                return;
            }
            self.entries.push(entry);
        }
    }

    fn is_full(&self) -> bool {
        self.bytes > self.max_bytes
    }
}

/// A part of a segment that was read.
#[derive(Default)]
struct SegmentReadBuffer {
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl SegmentReadBuffer {
    /// Returns all entries of the frame at `location`, and checks that they start at `first_index`. If the
    /// frame isn't buffered, reads it from disk, and reads ahead towards `last_frame`.
    fn read(
        &mut self,
        segment: &Segment,
        location: FrameLocation,
        first_index: u64,
        last_frame: FrameLocation,
    ) -> Result<Vec<RaftLogEntry>, ReadError> {
        if self.get(location).is_none() {
            *self = SegmentReadBuffer::load(segment, location, last_frame)?;
        }

        if let Some(frame) = self.get(location)
            && let Some(entries) = format::entries_of(frame, location.offset as usize, segment.mark)
            && entries
                .first()
                .is_some_and(|entry| entry.position.index == first_index)
        {
            Ok(entries)
        } else {
            Err(corrupt(location))
        }
    }

    /// Reads the frame at `location` from the disk, and reads ahead towards the end of `last_frame`.
    fn load(
        segment: &Segment,
        location: FrameLocation,
        last_frame: FrameLocation,
    ) -> Result<SegmentReadBuffer, ReadError> {
        let end = if last_frame.segment == location.segment {
            last_frame.offset + last_frame.bytes as u64
        } else {
            segment.bytes
        };
        let wanted_bytes =
            usize::try_from(end.saturating_sub(location.offset)).unwrap_or(READ_AHEAD_BYTES);
        let mut bytes = vec![0; wanted_bytes.min(READ_AHEAD_BYTES).max(location.bytes)];

        match segment.file.read(&mut bytes, location.offset) {
            Ok(()) => Ok(SegmentReadBuffer {
                segment: location.segment,
                offset: location.offset,
                bytes,
            }),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof || is_bad_sector(&error) => {
                Err(corrupt(location))
            }
            Err(source) => Err(ReadError::Io {
                file: segment.name(),
                source,
            }),
        }
    }

    /// Returns a frame if it is in the buffer.
    fn get(&self, location: FrameLocation) -> Option<&[u8]> {
        if location.segment != self.segment {
            return None;
        }

        let from = usize::try_from(location.offset.checked_sub(self.offset)?).ok()?;
        let end = from.checked_add(location.bytes)?;
        self.bytes.get(from..end)
    }
}
