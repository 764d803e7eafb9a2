//! Salvages the readable entries of a damaged log.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::disk::{Disk, File};
use super::end_marker::StoredMarker;
use super::error::failed_to;
use super::files::{Name, list, segment_name};
use super::format::{self, FIRST_FRAME, Mark, Order, Payload, SECTOR, SegmentHeader};
use super::index::{FrameLocation, Index};
use super::{Entry, LogError, LogPosition, ReadError};

/// The entries that follow a given position without a gap, in a log that may be damaged. Damage before that position
/// doesn't matter. Changes no file.
///
/// Acknowledged entries and votes may be missing, so a member must never continue with these entries in the same
/// lineage.
#[derive(Debug)]
pub struct SalvagedLog {
    segments: BTreeMap<u64, (Arc<dyn File>, Mark)>,
    after: LogPosition,
    /// May start before `after`.
    index: Index,
    /// The last frame that was read.
    order: Option<Order>,
    /// True if frames are missing since the last entry, which may have replaced it.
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
        disk: &dyn Disk,
        id: Option<u64>,
        after: LogPosition,
    ) -> Result<SalvagedLog, LogError> {
        let mut files = BTreeMap::new();
        for (name, kind) in list(disk)? {
            if let Name::Segment(number) = kind {
                files.insert(number, disk.open(&name).map_err(failed_to("open", &name))?);
            }
        }
        let mut salt = id.or(StoredMarker::read(disk)?.end().map(|end| end.salt));
        let index = Index::new(after, after);
        let mut salvaged = SalvagedLog {
            segments: BTreeMap::new(),
            after,
            index,
            order: None,
            has_gap: false,
            end: 0,
        };
        for (number, file) in files {
            let bytes = readable(&*file).map_err(failed_to("read", &segment_name(number)))?;
            salt = salt.or_else(|| Some(SegmentHeader::decode(&bytes).ok()?.salt));
            if let Some(salt) = salt {
                salvaged.scan(number, &bytes, Mark::new(salt, number));
                salvaged
                    .segments
                    .insert(number, (file, Mark::new(salt, number)));
            }
        }
        // These entries may be stale: a later leader may have overwritten them before the position was reached.
        let term = |index| salvaged.index.term(index).ok();
        let is_other =
            after.index > salvaged.index.start().index && term(after.index) != Some(after.term);
        if is_other || term(after.index + 1).is_none_or(|next| next < after.term) {
            salvaged.index.reset(after);
        }
        Ok(salvaged)
    }

    fn scan(&mut self, segment: u64, bytes: &[u8], mark: Mark) {
        for (at, rest) in format::candidates(bytes, FIRST_FRAME) {
            let Some(frame) = format::frame(rest, at, mark) else {
                continue;
            };
            let order = frame.order;
            // A frame that is out of order was discarded after an earlier crash.
            if self
                .order
                .is_some_and(|last| order.sequence <= last.sequence || order.epoch < last.epoch)
            {
                continue;
            }
            self.has_gap |= self
                .order
                .is_some_and(|last| order.sequence != last.sequence + 1);
            self.order = Some(order);
            let location = FrameLocation {
                segment,
                offset: at as u64,
                bytes: frame.bytes,
            };
            match format::payload(frame.kind, &frame.payload) {
                Some(Payload::Entries(_, entries)) => self.add(&entries, location),
                Some(Payload::Opening | Payload::Purge(_)) => {}
                Some(Payload::Reset(start, _)) if start.index <= self.after.index => {
                    self.index.reset(self.after)
                }
                Some(Payload::Reset(..)) | None => self.has_gap = true,
            }
        }
    }

    fn add(&mut self, entries: &[Entry], location: FrameLocation) {
        let Some(first) = entries.first().map(|entry| entry.position) else {
            return;
        };
        let before = first.index - 1;
        self.end = before.saturating_add(entries.len() as u64);
        if before <= self.after.index {
            self.index.reset(LogPosition {
                term: 0,
                index: before,
            });
        } else if !self
            .index
            .term(before)
            .is_ok_and(|term| !self.has_gap || term == first.term)
        {
            // Across a gap, only entries of the same leader certainly belong together.
            self.has_gap = true;
            return;
        }
        self.has_gap = false;
        self.index
            .append(entries.iter().map(|entry| entry.position), location);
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
        self.order.is_some()
    }

    /// Returns the entry with index `from`, and the following ones that were appended with it.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn entries(&self, from: u64) -> Result<Vec<Entry>, ReadError> {
        let (location, indexes) = self.index.find(from)?;
        let name = || segment_name(location.segment);
        let corrupt = || ReadError::Corrupt {
            file: name(),
            offset: location.offset,
        };
        let (file, mark) = self.segments.get(&location.segment).ok_or_else(corrupt)?;
        let mut bytes = vec![0; location.bytes];
        file.read(&mut bytes, location.offset)
            .map_err(|source| ReadError::Io {
                file: name(),
                source,
            })?;
        let mut entries =
            format::entries_of(&bytes, location.offset as usize, *mark).ok_or_else(corrupt)?;
        entries.retain(|entry| (from..indexes.end).contains(&entry.position.index));
        Ok(entries)
    }
}

/// Reads a file, with zeros in place of the sectors that the disk can't read.
fn readable(file: &dyn File) -> std::io::Result<Vec<u8>> {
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
