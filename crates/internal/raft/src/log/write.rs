//! Changes the log.

use std::io;

use stentor_conventions::invariant;

use super::end_marker::{EndMarker, SyncedEnd};
use super::files::{exhausted_or_io, segment_name};
use super::format::{
    self, FIRST_FRAME, FRAME_HEADER, FrameKind, FrameOrder, PAYLOAD_MAX, SectorStamp,
};
use super::index::{FrameLocation, IndexedEntry};
use super::{Durability, HardState, Log, LogError, LogPosition, RaftLogEntry};
use crate::failpoints;

/// Space in bytes reserved for purges and resets, so that they can free space on a full disk.
const RESERVED_BYTES: u64 = 256;

// A purge stores two numbers and a reset five. Both frames fit, each with a stamp.
const _: () =
    assert!(2 * (FRAME_HEADER + format::STAMP) + 7 * size_of::<u64>() <= RESERVED_BYTES as usize);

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
        entries: &[RaftLogEntry],
        durability: Durability,
    ) -> Result<(), LogError> {
        self.check_usable()?;
        if hard_state.is_none() && entries.is_empty() {
            return match durability {
                Durability::Synced => self.sync(),
                Durability::Buffered => Ok(()),
            };
        }

        let first_index = self.check_indexes(entries)?;
        let bytes = format::entries_bytes(entries);
        if bytes > PAYLOAD_MAX as u64 {
            return Err(LogError::TooLarge {
                bytes,
                most: PAYLOAD_MAX as u64,
            });
        }

        // Write before changing the index, so that an append that fails on a full disk can be retried.
        let location = self.write(FrameKind::Entries, durability, |out| {
            format::put_entries(out, hard_state, first_index, entries)
        })?;

        // Compute the checksums before taking the lock that readers need.
        let indexed: Vec<_> = entries.iter().map(IndexedEntry::of).collect();
        let mut contents = self.contents.lock();
        contents.index.append(indexed, location);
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
        self.sync_if_needed()
    }

    /// Waits until all appends and the log's end marker are on disk, so that any later loss is noticed. Call this
    /// before a clean stop.
    ///
    /// # Errors
    /// As [`sync`](Log::sync).
    pub fn sync_all(&mut self) -> Result<(), LogError> {
        self.sync()?;
        if let Some(end_marker) = &mut self.end_marker {
            end_marker.sync();
        }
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
        self.write(FrameKind::Purge, Durability::Buffered, |out| {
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
            // Sync the purge before freeing segments. If a crash lost it, recovery would report them as
            // missing.
            self.sync_if_needed()?;
            self.free_purged_segments()?;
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
        if !format::has_valid_index(&start) {
            return Err(self.misplaced(start.index));
        }

        self.write(FrameKind::Reset, Durability::Synced, |out| {
            format::put_position(out, start);
            format::put_hard_state(out, hard_state);
        })?;

        let mut contents = self.contents.lock();
        contents.index.reset(start);
        contents.cache.clear();
        contents.hard_state = hard_state;
        drop(contents);

        self.free_purged_segments()
    }

    /// Prepares files for later appends: preallocates space, or creates the next segment. Call this repeatedly while
    /// there is nothing to append, until it returns false. Each call syncs, which appends have to wait for.
    ///
    /// # Errors
    /// [`LogError::Exhausted`], which can be ignored, since the log is unchanged. After any other error the log refuses
    /// all changes.
    pub fn prepare(&mut self) -> Result<bool, LogError> {
        self.check_usable()?;
        if let Some(end_marker) = &mut self.end_marker
            && end_marker.needs_sync()
        {
            end_marker.sync();
            return Ok(true);
        }

        let step = self.options.preallocation_bytes;
        let segment_bytes = self.options.segment_bytes;
        if self.needs_preallocation() {
            self.extend((self.current.bytes + step).min(segment_bytes))?;
            self.sync_file()?;
            return Ok(true);
        }

        if !self.is_segment_half_full() {
            return Ok(false);
        }
        let number = self.current.number.saturating_add(1);
        self.files
            .prepare_spare(number, step, segment_bytes)
            .map_err(|error| self.fail_unless_exhausted(error))
    }

    /// Returns whether [`Log::prepare`] has nothing to do.
    pub fn is_prepared(&self) -> bool {
        let needs_marker_sync = self.end_marker.as_ref().is_some_and(EndMarker::needs_sync);
        let needs_spare =
            self.is_segment_half_full() && !self.files.has_spare(self.options.segment_bytes);
        !(needs_marker_sync || self.needs_preallocation() || needs_spare)
    }

    /// Returns whether the current segment can still grow, and is running out of allocated space.
    fn needs_preallocation(&self) -> bool {
        let free_bytes = self.current.bytes.saturating_sub(self.end);
        self.current.bytes < self.options.segment_bytes
            && free_bytes < self.options.preallocation_bytes / 2
    }

    fn is_segment_half_full(&self) -> bool {
        self.end >= self.options.segment_bytes / 2
    }

    /// Checks the positions of new entries. Returns the index of the first one, or of the next entry if there are none.
    fn check_indexes(&self, entries: &[RaftLogEntry]) -> Result<u64, LogError> {
        let after_last = self.last().index.saturating_add(1);
        let Some(first) = entries.first().map(|entry| entry.position.index) else {
            return Ok(after_last);
        };
        if !self.contents.lock().index.accepts(first) {
            return Err(self.misplaced(first));
        }

        for (expected, RaftLogEntry { position, .. }) in (first..).zip(entries) {
            if position.index != expected || !format::has_valid_index(position) {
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

    /// Appends a frame whose payload `encode_payload` produces. The caller must update the index, the cache
    /// and the hard state.
    pub(super) fn write(
        &mut self,
        kind: FrameKind,
        durability: Durability,
        encode_payload: impl FnOnce(&mut Vec<u8>),
    ) -> Result<FrameLocation, LogError> {
        let mut frame = std::mem::take(&mut self.frame_buffer);
        frame.clear();
        frame.resize(FRAME_HEADER, 0);
        encode_payload(&mut frame);

        let result = self.write_frame(kind, durability, &mut frame);
        if frame.capacity() <= MAX_REUSED_FRAME {
            self.frame_buffer = frame;
        }
        result
    }

    /// Completes an encoded frame, writes it at the end of the log, and syncs it if `durability` requires
    /// that.
    fn write_frame(
        &mut self,
        kind: FrameKind,
        durability: Durability,
        frame: &mut Vec<u8>,
    ) -> Result<FrameLocation, LogError> {
        // Allocate space first. That may start a new segment, and the frame's header and stamps depend on its
        // segment and offset. Entries leave a reserve, so that a purge still fits on a full disk.
        let reserve = if kind == FrameKind::Entries {
            RESERVED_BYTES
        } else {
            0
        };
        self.make_room(format::max_stored_bytes(frame.len()) as u64 + reserve)?;
        let marker = self.seal(kind, frame);

        // Prefer a single direct write, and fall back to a buffered write and a separate sync.
        let is_durable = durability == Durability::Synced && self.write_through(frame)?;
        if !is_durable && let Err(error) = self.current.file.write(frame, self.end) {
            // Some file systems can run out of space even when overwriting allocated blocks. `self.end`
            // stays, so the next frame overwrites the partial one.
            return Err(self.write_failed(error));
        }

        let location = FrameLocation {
            segment: self.current.number,
            offset: self.end,
            bytes: frame.len(),
        };
        self.end += frame.len() as u64;
        self.next_sequence += 1;
        self.pending_marker = Some(marker);

        if is_durable {
            self.mark_synced();
        } else if durability == Durability::Synced {
            self.sync_file()?;
        }
        Ok(location)
    }

    /// Adds the header and the stamps that make a frame the next one of the log. Returns the content
    /// of the end marker for when the frame is synced.
    fn seal(&self, kind: FrameKind, frame: &mut Vec<u8>) -> SyncedEnd {
        let mark = self.current.mark;
        let order = FrameOrder {
            sequence: self.next_sequence,
            epoch: self.epoch,
            synced: self.synced_sequence,
            synced_bytes: self.synced_bytes,
        };
        let crc = format::seal(frame, kind, order, mark);

        let stamp = SectorStamp::new(mark, order.sequence, order.epoch);
        format::stamp(frame, self.end as usize, stamp, self.failed_writes);

        SyncedEnd {
            salt: self.salt,
            segment: self.current.number,
            sequence: order.sequence,
            crc,
        }
    }

    /// Writes and syncs a frame in one operation. Returns false if earlier frames must be synced too, or if the file
    /// doesn't support it.
    fn write_through(&mut self, frame: &[u8]) -> Result<bool, LogError> {
        // A direct write syncs only its own bytes, so all earlier frames must be synced already. So must the
        // preallocated space: otherwise each direct write would have to allocate its blocks.
        if self.synced_sequence + 1 != self.next_sequence || self.synced_bytes != self.current.bytes
        {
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
            self.begin_next_segment()?;
        }

        if self.end + bytes <= self.current.bytes {
            return Ok(());
        }
        let preallocated =
            (self.current.bytes + self.options.preallocation_bytes).min(self.options.segment_bytes);
        match self.extend(preallocated.max(self.end + bytes)) {
            // The preallocation ran out of space, but got far enough for this frame.
            Err(LogError::Exhausted(_)) if self.end + bytes <= self.current.bytes => Ok(()),
            result => result,
        }
    }

    fn extend(&mut self, bytes: u64) -> Result<(), LogError> {
        self.current.extend(bytes).map_err(|e| self.write_failed(e))
    }

    /// Starts a new segment. The previous one is synced completely first, since recovery treats any unreadable frame
    /// before the last segment as damage.
    fn begin_next_segment(&mut self) -> Result<(), LogError> {
        self.sync_if_needed()?;

        let header = self.header(self.current.number + 1);
        let new = self
            .files
            .create_segment(&header, self.options.preallocation_bytes)
            .map_err(|error| exhausted_or_io("create", &segment_name(header.number), error))
            .map_err(|error| self.fail_unless_exhausted(error))?;

        let old = std::mem::replace(&mut self.current, new);
        self.files.older.push_back(old);
        self.publish_segments();
        self.end = FIRST_FRAME as u64;

        // Sync the header before the first frame, because recovery treats frames without a header as damage. Sync it
        // before retiring old segments too, because it replaces them as the record of the log's state.
        self.sync_file()?;
        self.free_purged_segments()
    }

    /// Syncs if there may be unsynced frames.
    fn sync_if_needed(&mut self) -> Result<(), LogError> {
        if self.synced_sequence + 1 == self.next_sequence {
            Ok(())
        } else {
            self.sync_file()
        }
    }

    pub(super) fn sync_file(&mut self) -> Result<(), LogError> {
        failpoints::BEFORE_SYNC.hit();
        if let Err(error) = self.current.file.sync() {
            // A failed sync is final, even on a full disk. Linux marks the unwritten pages as clean, so a
            // second sync would succeed without them (Rebello et al., "Can Applications Recover from
            // fsync Failures?", USENIX ATC 2020).
            let error = LogError::io("sync", &self.current.name(), error);
            return Err(self.fail_unless_exhausted(error));
        }
        failpoints::AFTER_SYNC.hit();

        self.synced_bytes = self.current.bytes;
        self.mark_synced();
        Ok(())
    }

    /// Records that all frames are on disk.
    fn mark_synced(&mut self) {
        self.synced_sequence = self.next_sequence - 1;

        // Write the end marker only after the sync. If it could be ahead of the disk, a power failure would look like
        // lost data.
        if let Some(end_marker) = &mut self.end_marker
            && let Some(end) = self.pending_marker.take()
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

    /// Frees the segments that hold no entry of the log, unless [`LogOptions::keeps_purged`](super::LogOptions) is set.
    /// The purge or reset that made them superfluous must be synced.
    pub(super) fn free_purged_segments(&mut self) -> Result<(), LogError> {
        if self.options.keeps_purged {
            return Ok(());
        }

        invariant!(
            self.synced_sequence + 1 == self.next_sequence,
            "segments are freed, but the frames from {} until {} are not synced",
            self.synced_sequence + 1,
            self.next_sequence
        )?;
        self.files
            .retire_before(self.first_segment(), self.options.segment_bytes);
        self.publish_segments();
        Ok(())
    }

    fn check_usable(&self) -> Result<(), LogError> {
        match &self.failure {
            Some(cause) => Err(LogError::Failed {
                cause: cause.clone(),
            }),
            None => Ok(()),
        }
    }

    fn write_failed(&mut self, error: io::Error) -> LogError {
        // The next frame has the same offset and sequence number as the failed one. The counter gives it
        // different stamps, or a torn mix of both would look like one complete frame that is damaged.
        self.failed_writes = self.failed_writes.wrapping_add(1);
        self.fail_unless_exhausted(exhausted_or_io("write", &self.current.name(), error))
    }

    /// Makes the log refuse all further changes, unless the error is [`LogError::Exhausted`].
    fn fail_unless_exhausted(&mut self, error: LogError) -> LogError {
        if !matches!(error, LogError::Exhausted(_)) {
            tracing::error!(%error, "a write to the log failed: the log is read-only until the process restarts");
            self.failure = Some(error.to_string());
        }
        error
    }
}
