//! Salvages the readable entries of a damaged log.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::disk::{LogDisk, LogDiskFile};
use super::end_marker::StoredMarker;
use super::error::failed_to;
use super::files::{Name, list, segment_name};
use super::format::{
    self, FIRST_FRAME, FrameOrder, FramePayload, SECTOR, SegmentHeader, SegmentMark,
};
use super::index::{FrameLocation, Index, IndexedEntry};
use super::read::corrupt;
use super::{LogError, LogPosition, RaftLogEntry, ReadError};

/// Stands for the term of an entry that wasn't found. No leader has this term.
const UNKNOWN_TERM: u64 = 0;

/// The entries that follow a given position without a gap, in a log that may be damaged. Damage before that position
/// doesn't matter. Changes no file.
///
/// Acknowledged entries and votes may be missing, so a member must never continue with these entries in the same
/// lineage.
#[derive(Debug)]
pub struct SalvagedLog {
    segments: BTreeMap<u64, (Arc<dyn LogDiskFile>, SegmentMark)>,
    after: LogPosition,
    /// May start before `after`.
    index: Index,
    /// The last frame that was read.
    last_frame: Option<FrameOrder>,
    /// True if frames were unreadable after the last indexed entry. They may have overwritten that entry.
    has_gap: bool,
    /// Index of the last entry that was seen, even after a gap.
    end: u64,
}

impl SalvagedLog {
    /// Finds the entries after a position in the log with this [id](super::Log::id), and ignores files of other logs.
    /// Without an id, uses the id in the end marker, or else that of the oldest segment.
    ///
    /// # Errors
    /// [`LogError::Io`] if the files can't be listed or opened.
    pub fn find(
        disk: &dyn LogDisk,
        id: Option<u64>,
        after: LogPosition,
    ) -> Result<SalvagedLog, LogError> {
        let mut files = BTreeMap::new();
        for (name, kind) in list(disk)? {
            if let Name::Segment(number) = kind {
                files.insert(number, disk.open(&name).map_err(failed_to("open", &name))?);
            }
        }

        // The log's id is the salt that its frames are marked with. Frames of other logs fail to decode.
        let marker = StoredMarker::read(disk)?;
        let mut salt = id.or(marker.end().map(|end| end.salt));
        let mut salvaged = SalvagedLog {
            segments: BTreeMap::new(),
            after,
            index: Index::new(after, after),
            last_frame: None,
            has_gap: false,
            end: 0,
        };

        for (number, file) in files {
            let bytes = read_skipping_bad_sectors(&*file)
                .map_err(failed_to("read", &segment_name(number)))?;
            if salt.is_none()
                && let Ok(header) = SegmentHeader::decode(&bytes)
            {
                salt = Some(header.salt);
            }
            if let Some(salt) = salt {
                let mark = SegmentMark::new(salt, number);
                salvaged.scan_segment(number, &bytes, mark);
                salvaged.segments.insert(number, (file, mark));
            }
        }

        if !salvaged.continues_position() {
            salvaged.index.reset(after);
        }
        Ok(salvaged)
    }

    /// Returns whether the entries that were found can follow `after`. They may be stale: a later
    /// leader may have overwritten them before that position was reached.
    fn continues_position(&self) -> bool {
        let LogPosition { term, index } = self.after;
        let found = self.index.term(index);
        if found != Ok(term) && found != Ok(UNKNOWN_TERM) {
            return false;
        }
        self.index.term(index + 1).is_ok_and(|next| next >= term)
    }

    /// Adds the readable frames of a segment.
    fn scan_segment(&mut self, segment: u64, bytes: &[u8], mark: SegmentMark) {
        for (at, rest) in format::frame_candidates(bytes, FIRST_FRAME) {
            let Some(frame) = format::decode_frame(rest, at, mark) else {
                continue;
            };

            let order = frame.order;
            if let Some(last) = self.last_frame {
                // A frame that is out of order was discarded after an earlier crash.
                if order.sequence <= last.sequence || order.epoch < last.epoch {
                    continue;
                }
                self.has_gap |= order.sequence != last.sequence + 1;
            }
            self.last_frame = Some(order);

            let location = FrameLocation {
                segment,
                offset: at as u64,
                bytes: frame.bytes,
            };
            match format::decode_payload(frame.kind, &frame.payload) {
                Some(FramePayload::Entries(_, entries)) => self.add_entries(&entries, location),
                Some(FramePayload::Opening | FramePayload::Purge(_)) => {}
                // A snapshot up to `after` only discards older entries. A later snapshot skips entries that
                // are needed.
                Some(FramePayload::Reset(start, _)) if start.index <= self.after.index => {
                    self.index.reset(self.after)
                }
                Some(FramePayload::Reset(..)) | None => self.has_gap = true,
            }
        }
    }

    /// Indexes the entries of a frame, unless a gap separates them from the entries found so far.
    fn add_entries(&mut self, entries: &[RaftLogEntry], location: FrameLocation) {
        let Some(first) = entries.first().map(|entry| entry.position) else {
            return;
        };
        let previous_index = first.index - 1;
        self.end = previous_index.saturating_add(entries.len() as u64);

        if previous_index <= self.after.index {
            // These entries replace all that were found so far. Keep the term of their predecessor, since it shows whether
            // they continue `after`. If frames were unreadable, the predecessor may have been overwritten in one of them.
            let term = match self.index.term(previous_index) {
                Ok(term) if !self.has_gap => term,
                _ => UNKNOWN_TERM,
            };
            self.index.reset(LogPosition {
                term,
                index: previous_index,
            });
        } else if !self.can_append(first) {
            self.has_gap = true;
            return;
        }

        self.has_gap = false;
        self.index
            .append(entries.iter().map(IndexedEntry::of), location);
    }

    /// Returns whether an entry certainly follows one that was found before.
    fn can_append(&self, position: LogPosition) -> bool {
        let Ok(previous_term) = self.index.term(position.index - 1) else {
            return false;
        };
        // Across a gap, only entries of the same leader certainly belong together.
        !self.has_gap || previous_term == position.term
    }

    /// Returns the position of the last entry, or the given position if no entry follows it.
    pub fn last(&self) -> LogPosition {
        self.index.last()
    }

    /// Returns the index of the last readable entry, even if it follows a gap, or 0 if there is none.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns whether anything of the log was found, even if it doesn't follow the position.
    pub fn is_found(&self) -> bool {
        self.last_frame.is_some()
    }

    /// Returns the entry with index `from`, and the following ones that were appended with it.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn entries(&self, from: u64) -> Result<Vec<RaftLogEntry>, ReadError> {
        let (location, indexes) = self.index.find(from)?;
        let Some((file, mark)) = self.segments.get(&location.segment) else {
            return Err(corrupt(location));
        };

        let mut bytes = vec![0; location.bytes];
        file.read(&mut bytes, location.offset)
            .map_err(|source| ReadError::Io {
                file: segment_name(location.segment),
                source,
            })?;

        let Some(mut entries) = format::entries_of(&bytes, location.offset as usize, *mark) else {
            return Err(corrupt(location));
        };
        entries.retain(|entry| (from..indexes.end).contains(&entry.position.index));
        Ok(entries)
    }
}

/// Reads a file, with zeros in place of the sectors that the disk can't read.
fn read_skipping_bad_sectors(file: &dyn LogDiskFile) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.bytes()?).map_err(std::io::Error::other)?];
    if file.read(&mut bytes, 0).is_err() {
        for (nth, sector) in bytes.chunks_mut(SECTOR).enumerate() {
            if file.read(sector, (nth * SECTOR) as u64).is_err() {
                sector.fill(0);
            }
        }
    }
    Ok(bytes)
}
