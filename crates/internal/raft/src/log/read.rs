//! Reads a log, also while another thread writes to it.

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::cache::Cache;
use super::files::{Segment, segment_name};
use super::format;
use super::index::{FrameLocation, Index};
use super::{Entry, HardState, LogPosition, ReadError, Unavailable};

/// Maximum number of bytes of consecutive frames that are read at a time.
const READ_AT_ONCE: usize = 128 << 10;

/// Read access to a [`Log`](super::Log). It shows each change once that is written, and never waits
/// for a write.
#[derive(Clone, Debug)]
pub struct LogReader(Arc<Mutex<Contents>>);

/// What a log contains, and where. Its lock is never held during I/O.
#[derive(Debug)]
pub(super) struct Contents {
    pub index: Index,
    pub cache: Cache,
    pub hard_state: HardState,
    /// All segments, oldest first. The last one may have grown since.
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

    /// Returns the index up to which to [purge](super::Log::purge) in order to keep at least `bytes` bytes, plus at most two
    /// segments. Returns the log's start if it is that small already.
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
    pub(crate) fn cached_entries(&self, from: u64, to: u64, max_bytes: u64) -> Option<Vec<Entry>> {
        let cache = &self.lock().cache;
        cache.get(from)?;

        let mut taken = LimitedEntries::new(max_bytes);
        taken.extend(cache.range(from, to));
        Some(taken.entries)
    }

    /// Returns the entries from `from` (inclusive) to `to` (exclusive), up to `max_bytes` of context and data, but at
    /// least one. Recent entries come from memory, others from disk, where their checksums are verified. Entries from
    /// disk share a buffer with the others of their append. Returns no entries if `to` is not above `from`.
    ///
    /// # Errors
    /// [`ReadError::Unavailable`] if the log doesn't contain all of them, regardless of `max_bytes`;
    /// [`ReadError::Corrupt`] if the data on disk is corrupt; errors of the file system. Entries that are
    /// purged during the call may seem corrupt too, since their file is reused.
    pub fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, ReadError> {
        self.entries_of(None, from, to, max_bytes)
    }

    /// [`LogReader::entries`], optionally with another index of the same files.
    pub(super) fn entries_of(
        &self,
        index: Option<&Index>,
        from: u64,
        to: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, ReadError> {
        let mut taken = LimitedEntries::new(max_bytes);
        let mut part = Part::default();
        let mut next = from;
        while next < to && !taken.is_full() {
            let contents = self.lock();
            let index = index.unwrap_or(&contents.index);
            index.check(next)?;
            index.check(to - 1)?;

            let cached = contents.cache.first().unwrap_or(to);
            if next >= cached {
                taken.extend(contents.cache.range(next, to));
                break;
            }

            let (location, indexes) = index.find(next)?;
            let (last, _) = index.find(to.min(cached) - 1)?;
            let segment = contents.segment(location)?;
            drop(contents);

            let wanted = next..indexes.end.min(to);
            let entries = part.read(&segment, location, indexes.start, last)?;
            taken.extend(
                entries
                    .into_iter()
                    .filter(|entry| wanted.contains(&entry.position.index)),
            );
            next = wanted.end;
        }
        Ok(taken.entries)
    }
}

impl Contents {
    fn segment(&self, of: FrameLocation) -> Result<Segment, ReadError> {
        match self
            .segments
            .binary_search_by_key(&of.segment, |segment| segment.number)
        {
            Ok(at) => Ok(self.segments[at].clone()),
            Err(_) => Err(corrupt(of)),
        }
    }
}

fn corrupt(location: FrameLocation) -> ReadError {
    ReadError::Corrupt {
        file: segment_name(location.segment),
        offset: location.offset,
    }
}

/// Collects entries up to a size, but at least one.
pub(crate) struct LimitedEntries {
    pub(crate) entries: Vec<Entry>,
    /// Includes the first entry that didn't fit, so that no later one does.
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

    pub(crate) fn extend(&mut self, entries: impl IntoIterator<Item = Entry>) {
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
struct Part {
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl Part {
    /// Returns all entries of a frame, starting with index `first`. Reads adjacent frames up to `last` into the same
    /// buffer, if they are not too large.
    fn read(
        &mut self,
        segment: &Segment,
        location: FrameLocation,
        first: u64,
        last: FrameLocation,
    ) -> Result<Vec<Entry>, ReadError> {
        if self.get(location).is_none() {
            let end = if last.segment == location.segment {
                last.offset + last.bytes as u64
            } else {
                segment.bytes
            };
            let following =
                usize::try_from(end.saturating_sub(location.offset)).unwrap_or(READ_AT_ONCE);
            let mut bytes = vec![0; following.min(READ_AT_ONCE).max(location.bytes)];
            segment
                .file
                .read(&mut bytes, location.offset)
                .map_err(|source| match source.kind() {
                    io::ErrorKind::UnexpectedEof => corrupt(location),
                    _ if super::error::is_bad_sector(&source) => corrupt(location),
                    _ => ReadError::Io {
                        file: segment.name(),
                        source,
                    },
                })?;
            *self = Part {
                segment: location.segment,
                offset: location.offset,
                bytes,
            };
        }

        let bytes = self.get(location).ok_or_else(|| corrupt(location))?;
        let entries = format::entries_of(bytes, location.offset as usize, segment.mark);
        entries
            .filter(|entries| entries.first().is_some_and(|e| e.position.index == first))
            .ok_or_else(|| corrupt(location))
    }

    /// Returns a frame if it is in the buffer.
    fn get(&self, location: FrameLocation) -> Option<&[u8]> {
        let from = usize::try_from(location.offset.checked_sub(self.offset)?).ok()?;
        let end = from.checked_add(location.bytes)?;
        self.bytes
            .get(from..end)
            .filter(|_| location.segment == self.segment)
    }
}
