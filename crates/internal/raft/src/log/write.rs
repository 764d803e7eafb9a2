//! Changes the log.

use std::io;

use super::end_marker::{End, EndMarker};
use super::files::{exhausted_or_io, segment_name};
use super::format::{self, FIRST_FRAME, FRAME_HEADER, Kind, Order, PAYLOAD_MAX, Stamp};
use super::index::FrameLocation;
use super::{Durability, Entry, HardState, Log, LogError, LogPosition};
use crate::failpoints;

/// Space in bytes reserved for purges and resets, so that they can free space on a full disk.
const RESERVE: u64 = 256;
/// Maximum factor by which the preallocation of a segment grows.
const MAX_PREALLOCATION_GROWTH: u64 = 16;
/// Maximum size in bytes of a frame buffer that is kept for reuse.
const MAX_REUSED_FRAME: usize = 1 << 20;

impl Log {
    /// Appends a hard state, entries or both atomically. New entries follow the last one, or replace all entries from
    /// the first new index on. Without either, and with [`Durability::Synced`], this is equivalent to
    /// [`sync`](Log::sync).
    ///
    /// The cache may keep references to the entries' bytes.
    ///
    /// # Errors
    /// [`LogError::Misplaced`] if the entries are not consecutive or leave a gap. [`LogError::TooLarge`] if they exceed
    /// 1 GiB. [`LogError::Exhausted`] without disk space. These errors change nothing. After any other error the log
    /// refuses all changes.
    pub fn append(
        &mut self,
        hard_state: Option<HardState>,
        entries: &[Entry],
        durability: Durability,
    ) -> Result<(), LogError> {
        self.check_usable()?;
        if hard_state.is_none() && entries.is_empty() {
            return if durability == Durability::Synced {
                self.sync()
            } else {
                Ok(())
            };
        }
        let next = self.check_indexes(entries)?;
        let bytes = format::entries_bytes(entries);
        if bytes > PAYLOAD_MAX as u64 {
            return Err(LogError::TooLarge {
                bytes,
                most: PAYLOAD_MAX as u64,
            });
        }
        // Write before changing the index, so that an append which has found the disk full can be repeated.
        let location = self.write(Kind::Entries, durability, |out| {
            format::put_entries(out, hard_state, next, entries)
        })?;

        let mut contents = self.contents.lock();
        contents
            .index
            .append(entries.iter().map(|entry| entry.position), location);
        contents.cache.append(entries);
        contents.hard_state = hard_state.unwrap_or(contents.hard_state);
        Ok(())
    }

    /// Waits until all appends are on disk.
    ///
    /// # Errors
    /// Errors of the file system. After one, the log refuses all changes.
    pub fn sync(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        self.sync_current()
    }

    /// Waits until all appends and the log's end marker are on disk, so that any later loss is noticed. Call this
    /// before a clean stop.
    ///
    /// # Errors
    /// As [`sync`](Log::sync).
    pub fn sync_all(&mut self) -> Result<(), LogError> {
        self.sync()?;
        self.end_marker.iter_mut().for_each(EndMarker::sync);
        Ok(())
    }

    /// Removes the entries up to this index. They can't be read any more, and segments without other entries are
    /// recycled. Has no effect if the entries were purged before.
    ///
    /// # Errors
    /// [`LogError::Misplaced`] if the log doesn't contain the entry yet. [`LogError::Exhausted`] as with
    /// [`append`](Log::append), but some space is reserved for purging on a full disk. After any other error the log
    /// refuses all changes.
    pub fn purge(&mut self, through: u64) -> Result<(), LogError> {
        self.check_usable()?;
        if through <= self.start().index {
            return Ok(());
        }
        let term = self.term(through).map_err(|_| self.misplaced(through))?;
        let to = LogPosition {
            term,
            index: through,
        };
        self.write(Kind::Purge, Durability::Buffered, |out| {
            format::put_position(out, to)
        })?;
        self.contents.lock().index.purge(to);
        self.evict(through);
        let frees_a_file = self
            .files
            .older
            .front()
            .is_some_and(|segment| segment.number < self.first_segment());
        if frees_a_file && !self.options.keeps_purged {
            // Without this frame, recovery would miss the entries of the removed segments.
            self.sync_current()?;
            self.retire();
        }
        Ok(())
    }

    /// Replaces the log's content after a snapshot was installed: removes all entries, continues after `start`, and
    /// sets the hard state. Durable and atomic.
    ///
    /// # Errors
    /// As [`purge`](Log::purge). [`LogError::Misplaced`] is returned for an index of 2^62 or more.
    pub fn reset(&mut self, start: LogPosition, hard_state: HardState) -> Result<(), LogError> {
        self.check_usable()?;
        if !format::is_countable(&start) {
            return Err(self.misplaced(start.index));
        }
        self.write(Kind::Reset, Durability::Synced, |out| {
            format::put_position(out, start);
            format::put_hard_state(out, hard_state);
        })?;

        let mut contents = self.contents.lock();
        contents.index.reset(start);
        contents.cache.clear();
        contents.hard_state = hard_state;
        drop(contents);

        self.retire();
        Ok(())
    }

    /// Prepares files for later appends: preallocates space, or creates the next segment. Call this repeatedly while
    /// there is nothing to append, until it returns false. Each call syncs, and takes some milliseconds.
    ///
    /// # Errors
    /// [`LogError::Exhausted`], which can be ignored, since the log is unchanged. After any other error the log refuses
    /// all changes.
    pub fn prepare(&mut self) -> Result<bool, LogError> {
        self.check_usable()?;
        if let Some(end_marker) = self
            .end_marker
            .as_mut()
            .filter(|end_marker| end_marker.needs_sync())
        {
            end_marker.sync();
            return Ok(true);
        }
        let step = self.preallocation_step();
        let segment_bytes = self.options.segment_bytes;
        if self.current.bytes < segment_bytes
            && self.current.bytes.saturating_sub(self.end) < step / 2
        {
            self.extend((self.current.bytes + step).min(segment_bytes))?;
            self.sync_file()?;
            return Ok(true);
        }
        if self.end < segment_bytes / 2 {
            return Ok(false);
        }
        let number = self.current.number.saturating_add(1);
        self.files
            .prepare_spare(number, step, segment_bytes)
            .map_err(|error| self.fail_unless_exhausted(error))
    }

    /// Returns whether [`Log::prepare`] has nothing to do.
    pub fn is_prepared(&self) -> bool {
        let segment_bytes = self.options.segment_bytes;
        let has_room = self.current.bytes.saturating_sub(self.end) >= self.preallocation_step() / 2;
        (self.current.bytes >= segment_bytes || has_room)
            && (self.end < segment_bytes / 2 || self.files.has_spare(segment_bytes))
            && !self.end_marker.as_ref().is_some_and(EndMarker::needs_sync)
    }

    /// Checks the positions of new entries. Returns the index of the first one, or of the next entry if there are none.
    fn check_indexes(&self, entries: &[Entry]) -> Result<u64, LogError> {
        let after_last = self.last().index.saturating_add(1);
        let Some(first) = entries.first().map(|entry| entry.position.index) else {
            return Ok(after_last);
        };
        if !self.contents.lock().index.accepts(first) {
            return Err(self.misplaced(first));
        }
        for (expected, Entry { position, .. }) in (first..).zip(entries) {
            if position.index != expected || !format::is_countable(position) {
                return Err(self.misplaced(position.index));
            }
        }
        Ok(first)
    }

    fn misplaced(&self, index: u64) -> LogError {
        let first = self.start().index.saturating_add(1);
        LogError::Misplaced {
            index,
            first,
            last: self.last().index,
        }
    }

    /// Writes a frame after the last one. The caller must apply its content.
    pub(super) fn write(
        &mut self,
        kind: Kind,
        durability: Durability,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> Result<FrameLocation, LogError> {
        let mut frame = std::mem::take(&mut self.frame);
        frame.clear();
        frame.resize(FRAME_HEADER, 0);
        fill(&mut frame);
        let result = self.write_frame(kind, durability, &mut frame);
        if frame.capacity() <= MAX_REUSED_FRAME {
            self.frame = frame;
        }
        result
    }

    fn write_frame(
        &mut self,
        kind: Kind,
        durability: Durability,
        frame: &mut Vec<u8>,
    ) -> Result<FrameLocation, LogError> {
        // Make room before sealing: that may begin a new segment, which changes the mark and the offsets of the stamps.
        let reserve = if kind == Kind::Entries { RESERVE } else { 0 };
        self.make_room(format::max_stored_bytes(frame.len()) as u64 + reserve)?;
        let sequence = self.next;
        let epoch = self.epoch;
        let mark = self.current.mark;
        let order = Order {
            sequence,
            epoch,
            synced: self.synced,
            synced_bytes: self.synced_bytes,
        };
        let crc = format::seal(frame, kind, order, mark);
        format::stamp(
            frame,
            self.end as usize,
            Stamp::new(mark, sequence, epoch),
            self.failed_writes,
        );
        let is_durable = durability == Durability::Synced && self.write_through(frame)?;
        if !is_durable && let Err(error) = self.current.file.write(frame, self.end) {
            // Some file systems need space even for blocks that were written before. The next frame takes this place.
            return Err(self.write_failed(error));
        }
        let location = FrameLocation {
            segment: self.current.number,
            offset: self.end,
            bytes: frame.len(),
        };
        self.end += frame.len() as u64;
        self.next += 1;
        self.unmarked = Some(End {
            salt: self.salt,
            segment: location.segment,
            sequence,
            crc,
        });
        if is_durable {
            self.mark_synced();
        } else if durability == Durability::Synced {
            self.sync_file()?;
        }
        Ok(location)
    }

    /// Writes and syncs a frame in one operation. Returns false if earlier frames must be synced too, or if the file
    /// doesn't support it.
    fn write_through(&mut self, frame: &[u8]) -> Result<bool, LogError> {
        // The file system allocates new blocks when they are synced. Direct writes would do this for each block.
        if self.synced + 1 != self.next || self.synced_bytes != self.current.bytes {
            return Ok(false);
        }
        failpoints::BEFORE_SYNC.hit();
        let written = self.current.file.write_through(frame, self.end);
        let is_durable = written.map_err(|error| self.write_failed(error))?;
        if is_durable {
            failpoints::AFTER_SYNC.hit();
        }
        Ok(is_durable)
    }

    /// Ensures that `bytes` bytes are allocated after the end, in this segment or a new one.
    fn make_room(&mut self, bytes: u64) -> Result<(), LogError> {
        let is_empty = self.end <= FIRST_FRAME as u64;
        if self.end + bytes > self.options.segment_bytes && !is_empty {
            self.begin_next()?;
        }
        if self.end + bytes <= self.current.bytes {
            return Ok(());
        }
        let preallocated =
            (self.current.bytes + self.preallocation_step()).min(self.options.segment_bytes);
        match self.extend(preallocated.max(self.end + bytes)) {
            // There may be enough space for this frame.
            Err(LogError::Exhausted(_)) if self.end + bytes <= self.current.bytes => Ok(()),
            result => result,
        }
    }

    /// Number of bytes to preallocate. Grows with the segment.
    fn preallocation_step(&self) -> u64 {
        let initial = self.options.preallocation_bytes;
        self.end
            .clamp(initial, initial.saturating_mul(MAX_PREALLOCATION_GROWTH))
    }

    fn extend(&mut self, bytes: u64) -> Result<(), LogError> {
        self.current.extend(bytes).map_err(|e| self.write_failed(e))
    }

    /// Starts a new segment. The previous one is synced completely first, since recovery treats any unreadable frame
    /// before the last segment as damage.
    fn begin_next(&mut self) -> Result<(), LogError> {
        self.sync_current()?;
        let header = self.header(self.current.number + 1);
        let new = self.files.take(&header, self.options.preallocation_bytes);
        let new = new.map_err(|error| {
            self.fail_unless_exhausted(exhausted_or_io(
                "create",
                &segment_name(header.number),
                error,
            ))
        })?;
        let old = std::mem::replace(&mut self.current, new);
        self.files.older.push_back(old);
        self.publish_segments();
        self.end = FIRST_FRAME as u64;
        // Sync the header before the first frame, because recovery treats frames without a header as damage. Sync it
        // before retiring old segments too, because it replaces them as the record of the log's state.
        self.sync_file()?;
        self.retire();
        Ok(())
    }

    /// Syncs if there may be unsynced frames.
    fn sync_current(&mut self) -> Result<(), LogError> {
        if self.synced + 1 == self.next {
            Ok(())
        } else {
            self.sync_file()
        }
    }

    pub(super) fn sync_file(&mut self) -> Result<(), LogError> {
        failpoints::BEFORE_SYNC.hit();
        let synced = self.current.file.sync();
        // A failed sync is final, even on a full disk. Linux marks the unwritten pages as clean, so a second sync would
        // succeed without them (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).
        synced.map_err(|e| {
            self.fail_unless_exhausted(LogError::io("sync", &self.current.name(), e))
        })?;
        failpoints::AFTER_SYNC.hit();
        self.synced_bytes = self.current.bytes;
        self.mark_synced();
        Ok(())
    }

    /// Records that all frames are on disk.
    fn mark_synced(&mut self) {
        self.synced = self.next - 1;
        // Write the end marker only after the sync. If it could be ahead of the disk, a power failure would look like
        // lost data.
        if let Some(end_marker) = &mut self.end_marker
            && let Some(end) = self.unmarked.take()
        {
            end_marker.write(end);
        }
    }

    /// Opens the log's end marker, and makes it durable. All frames must be synced.
    pub(super) fn open_end_marker(&mut self) -> Result<(), LogError> {
        self.end_marker = Some(EndMarker::open(&*self.files.disk)?);
        self.mark_synced();
        self.sync_all()
    }

    /// Returns the segment with the first entry, or the current one if the log is empty.
    pub(super) fn first_segment(&self) -> u64 {
        self.contents
            .lock()
            .index
            .first_segment()
            .unwrap_or(self.current.number)
    }

    /// Frees the segments that hold no entry of the log, unless [`Options::keeps_purged`](super::Options) is set. The
    /// purge or reset that made them superfluous must be synced.
    pub(super) fn retire(&mut self) {
        if self.options.keeps_purged {
            return;
        }
        self.files
            .retire_before(self.first_segment(), self.options.segment_bytes);
        self.publish_segments();
    }

    fn check_usable(&self) -> Result<(), LogError> {
        self.failed.as_ref().map_or(Ok(()), |cause| {
            Err(LogError::Failed {
                cause: cause.clone(),
            })
        })
    }

    fn write_failed(&mut self, error: io::Error) -> LogError {
        // The next frame has the same offset and sequence number. With the same stamps too, a mix of both would look
        // like one complete frame that is damaged.
        self.failed_writes = self.failed_writes.wrapping_add(1);
        self.fail_unless_exhausted(exhausted_or_io("write", &self.current.name(), error))
    }

    /// Makes the log refuse all further changes, unless the error is [`LogError::Exhausted`].
    fn fail_unless_exhausted(&mut self, error: LogError) -> LogError {
        if !matches!(error, LogError::Exhausted(_)) {
            tracing::error!(%error, "a write to the log failed: the log is read-only until the process restarts");
            self.failed = Some(error.to_string());
        }
        error
    }
}
