//! Reads entries.

use std::io;

use super::files::{Segment, segment_name};
use super::format;
use super::index::{FrameLocation, Index};
use super::{Entry, Log, ReadError, Unavailable};

/// Maximum number of bytes of consecutive frames that are read at a time.
const READ_AT_ONCE: usize = 128 << 10;

impl Log {
    /// Returns the entries from `from` (inclusive) to `to` (exclusive), up to `max_bytes` of context and data, but at
    /// least one. Recent entries come from memory, others from disk, where their checksums are verified. Entries from
    /// disk share a buffer with the others of their append. Returns no entries if `to` is not above `from`.
    ///
    /// # Errors
    /// [`ReadError::Unavailable`] if the log doesn't contain all of them, regardless of `max_bytes`;
    /// [`ReadError::Corrupt`] if the data on disk is corrupt; errors of the file system.
    pub fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, ReadError> {
        self.entries_of(&self.index, from, to, max_bytes)
    }

    /// [`Log::entries`] with a given index of the same files.
    pub(super) fn entries_of(
        &self,
        index: &Index,
        from: u64,
        to: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, ReadError> {
        if from >= to {
            return Ok(Vec::new());
        }
        index.check(from)?;
        index.check(to - 1)?;
        let mut taken = Vec::new();
        let mut bytes = 0;
        let mut is_beyond_limit = |entry: &Entry| {
            bytes += (entry.context.len() + entry.data.len()) as u64;
            bytes > max_bytes && entry.position.index > from
        };
        let cached = self.cache.first().unwrap_or(to);
        let mut next = from;
        let mut part = Part::default();
        while next < to.min(cached) {
            let (location, indexes) = index.find(next)?;
            let (last, _) = index.find(to.min(cached) - 1)?;
            let entries = self.read(&mut part, location, indexes.start, last)?;
            let end = indexes.end.min(to);
            for entry in entries
                .into_iter()
                .filter(|entry| (next..end).contains(&entry.position.index))
            {
                if is_beyond_limit(&entry) {
                    return Ok(taken);
                }
                taken.push(entry);
            }
            next = end;
        }
        for index in next..to {
            let entry = self.cache.get(index).ok_or(Unavailable::Purged)?;
            if is_beyond_limit(entry) {
                break;
            }
            taken.push(entry.clone());
        }
        Ok(taken)
    }

    /// Returns all entries of a frame, starting with index `first`. Reads adjacent frames up to `last` into the same
    /// buffer, if they are not too large.
    fn read(
        &self,
        part: &mut Part,
        location: FrameLocation,
        first: u64,
        last: FrameLocation,
    ) -> Result<Vec<Entry>, ReadError> {
        let corrupt = || ReadError::Corrupt {
            file: segment_name(location.segment),
            offset: location.offset,
        };
        let segment = self.segment(location.segment).ok_or_else(corrupt)?;
        if part.get(location).is_none() {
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
                    io::ErrorKind::UnexpectedEof => corrupt(),
                    _ if super::error::is_bad_sector(&source) => corrupt(),
                    _ => ReadError::Io {
                        file: segment.name(),
                        source,
                    },
                })?;
            *part = Part {
                segment: location.segment,
                offset: location.offset,
                bytes,
            };
        }
        let bytes = part.get(location).ok_or_else(corrupt)?;
        let entries = format::entries_of(bytes, location.offset as usize, segment.mark);
        entries
            .filter(|entries| entries.first().is_some_and(|e| e.position.index == first))
            .ok_or_else(corrupt)
    }

    fn segment(&self, number: u64) -> Option<&Segment> {
        if number == self.current.number {
            return Some(&self.current);
        }
        let first = self.files.older.front()?.number;
        self.files
            .older
            .get(usize::try_from(number.checked_sub(first)?).ok()?)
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
    /// Returns a frame if it is in the buffer.
    fn get(&self, location: FrameLocation) -> Option<&[u8]> {
        let from = usize::try_from(location.offset.checked_sub(self.offset)?).ok()?;
        let end = from.checked_add(location.bytes)?;
        self.bytes
            .get(from..end)
            .filter(|_| location.segment == self.segment)
    }
}
