//! Recovers a log: finds its segments, replays their frames, and determines the end.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::disk::{LogDisk, LogDiskFile};
use super::end_marker::{StoredMarker, SyncedEnd};
use super::error::failed_to;
use super::files::{Name, Segment, list, segment_name};
use super::format::{
    self, FIRST_FRAME, Frame, FrameKind, FramePayload, NoHeader, SectorStamp, SegmentHeader,
    SegmentMark,
};
use super::index::{FrameLocation, Index, IndexedEntry};
use super::{HardState, LogError};

/// A recovered log.
#[derive(Debug)]
pub(super) struct RecoveredLog {
    /// Earlier segments, oldest first.
    pub older: VecDeque<Segment>,
    /// The last segment.
    pub current: Segment,
    pub state: Replay,
    pub possibly_unsynced: UnsyncedTail,
    /// A segment after the last one, which was never used.
    pub unfinished: Option<String>,
    /// Segments of this log that a crash has brought back after they were purged.
    pub purged: Vec<String>,
    pub marker: StoredMarker,
}

/// A part of the last segment that was readable, but may not be on disk.
#[derive(Debug)]
pub(super) struct UnsyncedTail {
    pub offset: u64,
    pub bytes: Bytes,
}

/// A file with the name of a segment.
struct SegmentCandidate {
    name: String,
    file: Arc<dyn LogDiskFile>,
    /// The header, if it is valid. While a file is being recycled, its number differs from the name's.
    header: Option<SegmentHeader>,
}

/// A segment with a valid header.
struct OpenSegment {
    header: SegmentHeader,
    name: String,
    file: Arc<dyn LogDiskFile>,
}

/// Which entries to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecoveryScope {
    /// Entries that belong to the log.
    Log,
    /// Entries in any file, including purged entries, and entries from before a reset.
    Files,
}

/// Checks that no segment has a newer format, even if others are damaged. Reads only headers, and changes nothing.
///
/// # Errors
/// [`LogError::Version`], or [`LogError::Io`] if the files can't be listed.
pub fn check_format(disk: &dyn LogDisk) -> Result<(), LogError> {
    for (name, kind) in list(disk)? {
        if let Name::Segment(_) = kind
            && let Err(error @ LogError::Version { .. }) = SegmentCandidate::open(disk, name)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Finds, verifies and replays the whole log, without changing any file. Returns `None` if there has never
/// been a log.
pub(super) fn find(
    disk: &dyn LogDisk,
    scope: RecoveryScope,
) -> Result<Option<RecoveredLog>, LogError> {
    let marker = StoredMarker::read(disk)?;
    let mut candidates = BTreeMap::new();
    let mut has_spare = false;
    for (name, kind) in list(disk)? {
        match kind {
            Name::Segment(number) => {
                candidates.insert(number, SegmentCandidate::open(disk, name)?);
            }
            Name::Spare => has_spare = true,
        }
    }

    // An end marker or a spare file proves that there was a log. A member that mistook a lost log for a new one would
    // forget its vote and the entries that it has acknowledged.
    if marker == StoredMarker::Missing && !has_spare && was_never_created(&candidates)? {
        return Ok(None);
    }
    check_salts(&candidates, marker)?;

    let unfinished = take_unfinished(&mut candidates)?;
    let chain = take_newest_chain(&mut candidates);
    let Some(first) = chain.front().map(|first| first.header) else {
        return Err(no_segment(marker));
    };

    let own_marker = marker.end().filter(|end| end.salt == first.salt);
    let mut state = Replay::new(&first, scope, own_marker);
    let replayed = replay(chain, &mut state)?;
    // If unpurged entries are in none of these segments, the segment before them is needed too.
    if !state.index.is_complete() {
        let needed = first.number - 1;
        return Err(match candidates.get(&needed) {
            Some(candidate) => no_header(&candidate.name),
            None => LogError::corrupt(&segment_name(needed), 0, "this segment is missing"),
        });
    }

    Ok(Some(RecoveredLog {
        older: replayed.older,
        current: replayed.current,
        state,
        possibly_unsynced: replayed.possibly_unsynced,
        unfinished,
        purged: purged_segments(candidates),
        marker,
    }))
}

/// Takes the newest segment and all that precede it without a gap. Returns them oldest first.
///
/// Purged segments are removed without a sync, so a crash can bring back any of them and leave gaps in the
/// numbering. Only replaying the purges shows whether the log needs a segment before a gap.
fn take_newest_chain(candidates: &mut BTreeMap<u64, SegmentCandidate>) -> VecDeque<OpenSegment> {
    let mut chain = VecDeque::new();
    let mut number = candidates.last_key_value().map_or(0, |(number, _)| *number);
    while let Some(candidate) = candidates.get(&number)
        && let Some(segment) = candidate.as_segment(number)
    {
        candidates.remove(&number);
        chain.push_front(segment);
        number -= 1;
    }
    chain
}

/// Returns the names of the segments among the files that the log doesn't need, and warns of the others.
fn purged_segments(unneeded: BTreeMap<u64, SegmentCandidate>) -> Vec<String> {
    let mut purged = Vec::new();
    for SegmentCandidate { name, header, .. } in unneeded.into_values() {
        if header.is_some() {
            purged.push(name);
        } else {
            tracing::warn!(%name, "the log doesn't need this unreadable file: it can be removed");
        }
    }
    purged
}

impl SegmentCandidate {
    fn open(disk: &dyn LogDisk, name: String) -> Result<SegmentCandidate, LogError> {
        let file = disk.open(&name).map_err(failed_to("open", &name))?;
        let length = file.bytes().map_err(|e| LogError::read(&name, e))?;

        let mut encoded = [0; FIRST_FRAME];
        if length >= FIRST_FRAME as u64 {
            file.read(&mut encoded, 0)
                .map_err(|e| LogError::read(&name, e))?;
        }

        match SegmentHeader::decode(&encoded) {
            Err(NoHeader::Newer(found)) => Err(LogError::Version {
                file: name,
                found,
                supported: format::VERSION,
            }),
            header => Ok(SegmentCandidate {
                name,
                file,
                header: header.ok(),
            }),
        }
    }

    /// Returns `None` if the file has no header with this number.
    fn as_segment(&self, number: u64) -> Option<OpenSegment> {
        let header = self.header.filter(|header| header.number == number)?;
        Some(OpenSegment {
            header,
            name: self.name.clone(),
            file: self.file.clone(),
        })
    }
}

/// Returns whether these files are only what an interrupted creation leaves behind. A log exists once its first frame
/// is written.
fn was_never_created(candidates: &BTreeMap<u64, SegmentCandidate>) -> Result<bool, LogError> {
    let first = match candidates.get(&1) {
        Some(first) if candidates.len() == 1 => first,
        _ => return Ok(candidates.is_empty()),
    };
    let bytes = read_segment(&first.name, &*first.file)?;

    // An interrupted creation wrote at most the header and a part of the first frame. The rest of the file
    // must still be zero.
    let mut max_written_bytes = FIRST_FRAME;
    if let Some(header) = first.header {
        if header.number != 1 || frame_at(&bytes, FIRST_FRAME, header.mark()).is_some() {
            return Ok(false);
        }
        max_written_bytes += format::max_stored_bytes(format::FRAME_HEADER);
    }

    let rest = bytes.get(max_written_bytes..).unwrap_or_default();
    Ok(rest.iter().all(|byte| *byte == 0))
}

/// Decodes the frame at an offset of a segment.
fn frame_at(segment: &[u8], at: usize, mark: SegmentMark) -> Option<Frame> {
    format::decode_frame(segment.get(at..)?, at, mark)
}

/// Checks that all segments belong to one log.
fn check_salts(
    candidates: &BTreeMap<u64, SegmentCandidate>,
    marker: StoredMarker,
) -> Result<(), LogError> {
    let expected = expected_salt(candidates, marker);
    for SegmentCandidate { name, header, .. } in candidates.values() {
        if let Some(header) = header
            && Some(header.salt) != expected
        {
            return Err(LogError::corrupt(
                name,
                0,
                "this segment belongs to another log",
            ));
        }
    }
    Ok(())
}

/// Returns the salt of the end marker if any segment shares it, and otherwise that of the oldest segment.
fn expected_salt(
    candidates: &BTreeMap<u64, SegmentCandidate>,
    marker: StoredMarker,
) -> Option<u64> {
    let mut headers = candidates.values().filter_map(|candidate| candidate.header);
    if let Some(end) = marker.end()
        && headers.clone().any(|header| header.salt == end.salt)
    {
        return Some(end.salt);
    }
    headers.next().map(|oldest| oldest.salt)
}

/// Takes the newest file out of `candidates` and returns its name, if a crash interrupted its creation before
/// the header was written. Fails if the file had a header and lost it.
fn take_unfinished(
    candidates: &mut BTreeMap<u64, SegmentCandidate>,
) -> Result<Option<String>, LogError> {
    let Some((&number, last)) = candidates.last_key_value() else {
        return Ok(None);
    };
    if last.as_segment(number).is_some() {
        return Ok(None);
    }

    // A header is synced before the next segment is started, so the previous segment must have one.
    let previous = number
        .checked_sub(1)
        .and_then(|previous| candidates.get(&previous)?.as_segment(previous));
    let Some(previous) = previous else {
        return Err(no_header(&last.name));
    };

    // A header is also synced before the first frame, so any frame proves that the header was lost.
    let mark = SegmentMark::new(previous.header.salt, number);
    let bytes = read_segment(&last.name, &*last.file)?;
    let has_frame = format::frame_candidates(&bytes, 0)
        .any(|(at, rest)| format::starts_like_frame(rest, at, mark));
    // A recycled file may still have the header of an earlier segment, but never that of a later one.
    let has_later_header = last.header.is_some_and(|header| header.number > number);
    if has_frame || has_later_header {
        return Err(no_header(&last.name));
    }

    Ok(candidates.remove(&number).map(|last| last.name))
}

/// Creates the error for a log that has existed, but has no segment left.
fn no_segment(marker: StoredMarker) -> LogError {
    let name = segment_name(marker.end().map_or(1, |end| end.segment));
    LogError::corrupt(&name, 0, "this segment is missing, and so are all others")
}

fn no_header(name: &str) -> LogError {
    LogError::corrupt(
        name,
        0,
        "the segment's header is unreadable, or that of another segment",
    )
}

fn read_segment(name: &str, file: &dyn LogDiskFile) -> Result<Bytes, LogError> {
    read_whole(file, BytesMut::new()).map_err(|error| LogError::read(name, error))
}

/// Reads a file into the buffer, replacing its content.
fn read_whole(file: &dyn LogDiskFile, mut buffer: BytesMut) -> io::Result<Bytes> {
    let length = usize::try_from(file.bytes()?).map_err(io::Error::other)?;
    buffer.resize(length, 0);
    file.read(&mut buffer, 0)?;
    Ok(buffer.freeze())
}

/// The segments of a [`RecoveredLog`].
struct Replayed {
    older: VecDeque<Segment>,
    current: Segment,
    possibly_unsynced: UnsyncedTail,
}

/// Replays the frames of consecutive segments into `state`. `chain` must not be empty.
fn replay(mut chain: VecDeque<OpenSegment>, state: &mut Replay) -> Result<Replayed, LogError> {
    let mut older = VecDeque::new();
    // Reuse the buffer: mapping new pages takes as long as reading.
    let mut buffer = BytesMut::new();

    while let Some(OpenSegment { header, name, file }) = chain.pop_front() {
        state.begin_segment(&header, &name)?;
        let bytes = read_whole(&*file, buffer).map_err(|error| LogError::read(&name, error))?;
        let end_sequence = chain
            .front()
            .map(|end_sequence| end_sequence.header.first_sequence);
        let end = state.replay_segment(&name, &bytes, &header, end_sequence)?;

        let segment = Segment {
            number: header.number,
            file,
            bytes: bytes.len() as u64,
            mark: header.mark(),
        };
        if end_sequence.is_none() {
            state.end = end;
            return Ok(Replayed {
                older,
                current: segment,
                possibly_unsynced: state.unsynced_tail(&bytes),
            });
        }

        older.push_back(segment);
        buffer = bytes.try_into_mut().unwrap_or_default();
    }
    unreachable!("a log has a segment")
}

/// State after the frames read so far.
#[derive(Debug)]
pub(super) struct Replay {
    pub salt: u64,
    /// End of the frames in the last segment.
    pub end: usize,
    pub index: Index,
    pub hard_state: HardState,
    pub epoch: u64,
    /// Newest epoch of all frames, including discarded ones.
    pub newest_epoch: u64,
    /// Sequence number of the next frame.
    pub next_sequence: u64,
    /// Sequence number up to which all frames are known to be on disk.
    pub synced_sequence: u64,
    /// Length that this segment is known to have had on disk.
    synced_bytes: u64,
    /// The frame that the end marker names, if the marker belongs to this log.
    marker: Option<SyncedEnd>,
    /// Frames of this segment that may not be on disk: sequence number and offset.
    unsynced: VecDeque<(u64, usize)>,
    /// File and offset of an incomplete append.
    pub torn: Option<(String, u64)>,
    /// The entries of [`RecoveryScope::Files`]; `None` for [`RecoveryScope::Log`].
    pub history: Option<EntriesInFiles>,
}

/// Index of all entries in the files, whether they still belong to the log or not.
#[derive(Debug)]
pub(super) struct EntriesInFiles {
    /// Entries before each reset, oldest first.
    pub before_resets: Vec<BeforeReset>,
    /// Entries appended after the last reset.
    pub since: Index,
}

/// Entries that a reset removed from the log.
#[derive(Debug)]
pub(super) struct BeforeReset {
    pub index: Index,
    /// Commit index at the time of the reset.
    pub commit: u64,
    /// Index of the snapshot that the log continued from.
    pub reset_to: u64,
}

impl Replay {
    pub(super) fn new(
        first: &SegmentHeader,
        scope: RecoveryScope,
        marker: Option<SyncedEnd>,
    ) -> Replay {
        Replay {
            salt: first.salt,
            end: FIRST_FRAME,
            index: Index::new(first.start, first.last),
            hard_state: first.hard_state,
            epoch: first.epoch,
            newest_epoch: first.epoch,
            next_sequence: first.first_sequence,
            synced_sequence: first.first_sequence.saturating_sub(1),
            synced_bytes: 0,
            marker,
            unsynced: VecDeque::new(),
            torn: None,
            history: (scope == RecoveryScope::Files).then(|| EntriesInFiles {
                before_resets: Vec::new(),
                since: Index::new(first.start, first.last),
            }),
        }
    }

    /// Checks that a segment continues the previous one, possibly in a new epoch.
    fn begin_segment(&mut self, header: &SegmentHeader, name: &str) -> Result<(), LogError> {
        let continues = header.first_sequence == self.next_sequence
            && header.epoch >= self.epoch
            && header.start == self.index.start()
            && header.last == self.index.last()
            && header.hard_state == self.hard_state;
        if !continues {
            return Err(LogError::corrupt(
                name,
                0,
                "the segment doesn't continue the previous one",
            ));
        }

        self.epoch = header.epoch;
        self.newest_epoch = self.newest_epoch.max(header.epoch);
        Ok(())
    }

    /// Replays the frames of a segment, and returns the offset after the last one.
    ///
    /// `end_sequence` is the first sequence number of the next segment: all frames before it must be here.
    /// For the last segment it is `None`, and replay stops at the first invalid frame.
    fn replay_segment(
        &mut self,
        name: &str,
        bytes: &Bytes,
        header: &SegmentHeader,
        end_sequence: Option<u64>,
    ) -> Result<usize, LogError> {
        let mark = header.mark();
        let mut at = FIRST_FRAME;
        self.synced_sequence = self.next_sequence.saturating_sub(1);
        self.synced_bytes = 0;
        self.unsynced.clear();

        while end_sequence.is_none_or(|end_sequence| self.next_sequence < end_sequence) {
            match frame_at(bytes, at, mark) {
                Some(frame) if self.is_next(&frame) => {
                    self.replay_frame(&frame, header.number, at)
                        .map_err(|detail| LogError::corrupt(name, at, detail))?;
                    at += frame.bytes;
                }
                _ if end_sequence.is_some() => {
                    let detail = "this frame is unreadable, although a later segment exists";
                    return Err(LogError::corrupt(name, at, detail));
                }
                _ => {
                    self.check_end(name, bytes, at, header)?;
                    break;
                }
            }
        }
        Ok(at)
    }

    /// Applies the next frame, which is at offset `at` of a segment. An error describes the damage.
    fn replay_frame(&mut self, frame: &Frame, segment: u64, at: usize) -> Result<(), &'static str> {
        if let Some(marker) = self.marker
            && marker.sequence == self.next_sequence
            && marker.crc != frame.crc
        {
            return Err("another frame was synced here: this is a diverged copy");
        }

        let location = FrameLocation {
            segment,
            offset: at as u64,
            bytes: frame.bytes,
        };
        format::decode_payload(frame.kind, &frame.payload)
            .and_then(|payload| self.apply(payload, location))
            .ok_or("this frame contradicts earlier ones")?;

        self.advance_past(frame, at);
        Ok(())
    }

    /// Returns the part of the last segment that no frame proves to be on disk.
    fn unsynced_tail(&self, segment: &Bytes) -> UnsyncedTail {
        let from = if self.end == FIRST_FRAME {
            // Without a frame, even the header may not have been synced.
            0
        } else {
            self.unsynced
                .front()
                .map_or(self.end, |(_, offset)| *offset)
        };
        UnsyncedTail {
            offset: from as u64,
            bytes: segment.slice(from..self.end),
        }
    }

    /// Returns whether a frame continues the log. Only an opening frame can start a new epoch.
    fn is_next(&self, frame: &Frame) -> bool {
        let order = frame.order;
        let in_epoch = order.epoch == self.epoch
            || (order.epoch > self.epoch && frame.kind == FrameKind::Opening);
        order.sequence == self.next_sequence && in_epoch && order.synced < order.sequence
    }

    /// Moves on to the next sequence number, and records which earlier frames this frame proves to be synced.
    fn advance_past(&mut self, frame: &Frame, at: usize) {
        self.epoch = frame.order.epoch;
        self.newest_epoch = self.newest_epoch.max(self.epoch);
        self.synced_sequence = self.synced_sequence.max(frame.order.synced);
        self.synced_bytes = self.synced_bytes.max(frame.order.synced_bytes);

        self.unsynced.push_back((frame.order.sequence, at));
        while self
            .unsynced
            .front()
            .is_some_and(|(sequence, _)| *sequence <= self.synced_sequence)
        {
            self.unsynced.pop_front();
        }

        self.next_sequence = self.next_sequence.saturating_add(1);
    }

    /// Called if the last segment has no valid frame at `at`. Distinguishes the end of the log from damage.
    ///
    /// A checksum can't do that, and truncating at a damaged frame would drop acknowledged entries (Alagappan et al.,
    /// "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018). So the log ends here only if nothing shows
    /// that more was written: not the length of the file, the stamps, later frames or the end marker.
    fn check_end(
        &mut self,
        name: &str,
        bytes: &[u8],
        at: usize,
        header: &SegmentHeader,
    ) -> Result<(), LogError> {
        if (bytes.len() as u64) < self.synced_bytes {
            let detail = "the file was cut off here";
            return Err(LogError::corrupt(name, bytes.len(), detail));
        }

        let mark = header.mark();
        let rest = bytes.get(at..).unwrap_or_default();
        // Each sector of a frame ends with a stamp. If none is missing, the write wasn't torn.
        if SectorStamp::new(mark, self.next_sequence, self.epoch).is_in_all_sectors(rest, at) {
            let detail = "this frame is unreadable, although it was written completely";
            return Err(LogError::corrupt(name, at, detail));
        }

        let has_later_frames = self.scan_later_frames(name, bytes, at, mark)?;
        self.check_end_marker(name, header.number, at)?;

        // The creation of a log is complete only with its first frame.
        if self.next_sequence == 1 {
            return Err(LogError::corrupt(name, at, "the first frame is unreadable"));
        }

        if has_later_frames || format::starts_like_frame(rest, at, mark) {
            self.torn = Some((name.to_owned(), at as u64));
        }
        Ok(())
    }

    /// Returns whether any frame was written after the unreadable one at `at`. Fails if such a frame
    /// shows that the unreadable one was synced. Records the newest epoch of all frames.
    fn scan_later_frames(
        &mut self,
        name: &str,
        bytes: &[u8],
        at: usize,
        mark: SegmentMark,
    ) -> Result<bool, LogError> {
        let mut has_later_frames = false;
        for (offset, rest) in format::frame_candidates(bytes, at) {
            let Some(Frame { order, .. }) = format::decode_frame(rest, offset, mark) else {
                continue;
            };
            self.newest_epoch = self.newest_epoch.max(order.epoch);

            // Skip frames that were discarded by an earlier recovery.
            if order.sequence <= self.next_sequence || order.epoch < self.epoch {
                continue;
            }

            // A later frame alone proves nothing, since a disk reorders unsynced writes.
            if order.synced >= self.next_sequence {
                let detail = "this frame is unreadable, although it was synced";
                return Err(LogError::corrupt(name, at, detail));
            }
            has_later_frames = true;
        }
        Ok(has_later_frames)
    }

    /// Fails if the end marker names a frame that wasn't found before offset `at` of the last segment.
    fn check_end_marker(&self, name: &str, segment: u64, at: usize) -> Result<(), LogError> {
        let Some(marker) = self.marker else {
            return Ok(());
        };

        if marker.sequence < self.next_sequence {
            Ok(())
        } else if marker.segment > segment {
            let detail = "this segment is missing or empty";
            Err(LogError::corrupt(&segment_name(marker.segment), 0, detail))
        } else {
            let detail = "the log ends here, although more was synced: it may be an older copy";
            Err(LogError::corrupt(name, at, detail))
        }
    }

    /// Applies a frame's payload to the index and the hard state. Returns `None` if it contradicts earlier
    /// frames.
    fn apply(&mut self, payload: FramePayload, location: FrameLocation) -> Option<()> {
        match payload {
            FramePayload::Opening => {}
            FramePayload::Entries(hard_state, entries) => {
                if let Some(first) = entries.first() {
                    if !self.index.accepts(first.position.index) {
                        return None;
                    }

                    let indexed = entries.iter().map(IndexedEntry::of);
                    self.index.append(indexed.clone(), location);
                    if let Some(history) = &mut self.history {
                        history.since.append(indexed, location);
                    }
                }
                self.hard_state = hard_state.unwrap_or(self.hard_state);
            }
            FramePayload::Purge(to) => {
                self.index.check_contains(to.index).ok()?;
                if self.index.term(to.index).is_ok_and(|term| term != to.term) {
                    return None;
                }
                self.index.purge(to);
            }
            FramePayload::Reset(start, hard_state) => {
                if let Some(history) = &mut self.history {
                    let index = std::mem::replace(&mut history.since, Index::new(start, start));
                    let commit = self.hard_state.commit;
                    history.before_resets.push(BeforeReset {
                        index,
                        commit,
                        reset_to: start.index,
                    });
                }

                self.index.reset(start);
                self.hard_state = hard_state;
            }
        }
        Some(())
    }
}
