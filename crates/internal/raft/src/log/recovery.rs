//! Recovers a log: finds its segments, replays their frames, and determines the end.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::disk::{Disk, File};
use super::end_marker::{End, StoredMarker};
use super::error::failed_to;
use super::files::{Name, Segment, list, segment_name};
use super::format::{
    self, FIRST_FRAME, Frame, Kind, Mark, NoHeader, Payload, SegmentHeader, Stamp,
};
use super::index::{FrameLocation, Index};
use super::{HardState, LogError};

/// A recovered log.
#[derive(Debug)]
pub(super) struct RecoveredLog {
    /// Earlier segments, oldest first.
    pub older: VecDeque<Segment>,
    /// The last segment.
    pub current: Segment,
    pub state: Replay,
    /// A part of the last segment that was readable but may not be on disk, with its offset.
    pub possibly_unsynced: (u64, Bytes),
    /// A segment after the last one, which was never used.
    pub unfinished: Option<String>,
    /// Segments of this log that a crash has brought back after they were purged.
    pub purged: Vec<String>,
    pub marker: StoredMarker,
}

/// A file with the name of a segment.
struct Candidate {
    name: String,
    file: Arc<dyn File>,
    /// The header, if it is valid. While a file is being recycled, its number differs from the name's.
    header: Option<SegmentHeader>,
}

/// A segment with a valid header.
struct OpenSegment {
    header: SegmentHeader,
    name: String,
    file: Arc<dyn File>,
}

/// Which entries to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Entries that belong to the log.
    Log,
    /// Entries in any file, including purged entries, and entries from before a reset.
    Files,
}

/// Finds and reads the whole log. Changes nothing.
pub(super) fn find(disk: &dyn Disk, scope: Scope) -> Result<Option<RecoveredLog>, LogError> {
    let marker = StoredMarker::read(disk)?;
    let mut candidates = BTreeMap::new();
    let mut has_spare = false;
    for (name, kind) in list(disk)? {
        match kind {
            Name::Segment(number) => drop(candidates.insert(number, Candidate::open(disk, name)?)),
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
    // Go backwards from the newest segment. Purged ones are retired without a sync, so a crash can bring back any of
    // them. Whether a gap matters shows only after the purges were replayed.
    let mut chain = VecDeque::new();
    let mut number = candidates.last_key_value().map_or(0, |(number, _)| *number);
    while let Some(segment) = candidates
        .get(&number)
        .and_then(|candidate| candidate.as_segment(number))
    {
        candidates.remove(&number);
        chain.push_front(segment);
        number -= 1;
    }
    let Some(first) = chain.front().map(|first| first.header) else {
        return Err(match candidates.last_key_value() {
            Some((_, last)) => no_header(&last.name),
            None => LogError::corrupt(
                &segment_name(marker.end().map_or(1, |end| end.segment)),
                0,
                "this segment is missing, and so are all others",
            ),
        });
    };
    let mut state = Replay::new(
        &first,
        scope,
        marker.end().filter(|end| end.salt == first.salt),
    );
    let (older, current, possibly_unsynced) = replay(chain, &mut state)?;
    if !state.index.is_complete() {
        return Err(match candidates.get(&number) {
            Some(before) => no_header(&before.name),
            None => LogError::corrupt(&segment_name(number), 0, "this segment is missing"),
        });
    }
    let mut purged = Vec::new();
    for Candidate { name, header, .. } in candidates.into_values() {
        match header {
            Some(_) => purged.push(name),
            None => {
                tracing::warn!(%name, "the log doesn't need this unreadable file: it can be removed")
            }
        }
    }
    Ok(Some(RecoveredLog {
        older,
        current,
        state,
        possibly_unsynced,
        unfinished,
        purged,
        marker,
    }))
}

impl Candidate {
    fn open(disk: &dyn Disk, name: String) -> Result<Candidate, LogError> {
        let file = disk.open(&name).map_err(failed_to("open", &name))?;
        let mut first = [0; FIRST_FRAME];
        if file.bytes().map_err(|e| LogError::read(&name, e))? >= FIRST_FRAME as u64 {
            file.read(&mut first, 0)
                .map_err(|e| LogError::read(&name, e))?;
        }
        match SegmentHeader::decode(&first) {
            Err(NoHeader::Newer(found)) => Err(LogError::Version {
                file: name,
                found,
                supported: format::VERSION,
            }),
            header => Ok(Candidate {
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
fn was_never_created(candidates: &BTreeMap<u64, Candidate>) -> Result<bool, LogError> {
    let (1, Some(first)) = (candidates.len(), candidates.get(&1)) else {
        return Ok(candidates.is_empty());
    };
    let bytes = contents(&first.name, &*first.file)?;
    let rest = |at: usize| bytes.get(at..).unwrap_or_default();
    let unused = match first.header {
        None => FIRST_FRAME,
        Some(header)
            if header.number == 1
                && format::frame(rest(FIRST_FRAME), FIRST_FRAME, header.mark()).is_none() =>
        {
            FIRST_FRAME + format::max_stored_bytes(format::FRAME_HEADER)
        }
        Some(_) => return Ok(false),
    };
    Ok(rest(unused).iter().all(|byte| *byte == 0))
}

/// Checks that all segments belong to one log.
fn check_salts(
    candidates: &BTreeMap<u64, Candidate>,
    marker: StoredMarker,
) -> Result<(), LogError> {
    let mut salts = candidates
        .values()
        .filter_map(|candidate| Some((&candidate.name, candidate.header?.salt)));
    let marker = marker
        .end()
        .map(|end| end.salt)
        .filter(|marker| salts.clone().any(|(_, salt)| salt == *marker));
    let own = marker.or_else(|| salts.clone().next().map(|(_, salt)| salt));
    match salts.find(|(_, salt)| Some(*salt) != own) {
        Some((name, _)) => Err(LogError::corrupt(
            name,
            0,
            "this segment belongs to another log",
        )),
        None => Ok(()),
    }
}

/// Removes the last candidate if a crash came before its header was written, and returns its name.
fn take_unfinished(candidates: &mut BTreeMap<u64, Candidate>) -> Result<Option<String>, LogError> {
    let last = candidates
        .last_key_value()
        .filter(|(number, last)| last.as_segment(**number).is_none());
    let Some((&number, last)) = last else {
        return Ok(None);
    };
    // A header is synced before the first frame and before the next segment are written.
    let before = number
        .checked_sub(1)
        .and_then(|before| candidates.get(&before)?.as_segment(before));
    let mark = Mark::new(
        before.ok_or_else(|| no_header(&last.name))?.header.salt,
        number,
    );
    let bytes = contents(&last.name, &*last.file)?;
    let is_of_later_use = last.header.is_some_and(|header| header.number > number);
    if is_of_later_use
        || format::candidates(&bytes, 0).any(|(at, rest)| format::begins(rest, at, mark))
    {
        return Err(no_header(&last.name));
    }
    Ok(candidates.remove(&number).map(|last| last.name))
}

fn no_header(name: &str) -> LogError {
    LogError::corrupt(
        name,
        0,
        "the segment's header is unreadable, or that of another segment",
    )
}

fn contents(name: &str, file: &dyn File) -> Result<Bytes, LogError> {
    contents_in(BytesMut::new(), name, file)
}

/// Reads a file into the buffer, replacing its content.
fn contents_in(mut buffer: BytesMut, name: &str, file: &dyn File) -> Result<Bytes, LogError> {
    let error = |e| LogError::read(name, e);
    let length = usize::try_from(file.bytes().map_err(error)?)
        .map_err(|e| error(std::io::Error::other(e)))?;
    buffer.resize(length, 0);
    file.read(&mut buffer, 0).map_err(error)?;
    Ok(buffer.freeze())
}

/// The fields `older`, `current` and `possibly_unsynced` of a [`RecoveredLog`].
type Replayed = (VecDeque<Segment>, Segment, (u64, Bytes));

/// Reads consecutive segments, at least one.
fn replay(mut chain: VecDeque<OpenSegment>, state: &mut Replay) -> Result<Replayed, LogError> {
    let mut older = VecDeque::new();
    // Reuse the buffer: mapping new pages takes as long as reading.
    let mut buffer = BytesMut::new();
    while let Some(OpenSegment { header, name, file }) = chain.pop_front() {
        state.begin(&header, &name)?;
        let bytes = contents_in(buffer, &name, &*file)?;
        let next = chain.front().map(|next| next.header.first_sequence);
        let end = state.replay_segment(&name, &bytes, &header, next)?;
        let segment = Segment {
            number: header.number,
            file,
            bytes: bytes.len() as u64,
            mark: header.mark(),
        };
        if next.is_none() {
            let from = if end == FIRST_FRAME {
                0
            } else {
                state.unsynced.front().map_or(end, |(_, offset)| *offset)
            };
            state.end = end;
            return Ok((older, segment, (from as u64, bytes.slice(from..end))));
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
    pub next: u64,
    /// Sequence number up to which all frames are known to be on disk.
    pub synced: u64,
    /// Length that this segment is known to have had on disk.
    synced_bytes: u64,
    /// The frame that the end marker names, if the marker belongs to this log.
    marker: Option<End>,
    /// Frames of this segment that may not be on disk: sequence number and offset.
    unsynced: VecDeque<(u64, usize)>,
    /// File and offset of an incomplete append.
    pub torn: Option<(String, u64)>,
    /// The entries of [`Scope::Files`]; `None` for [`Scope::Log`].
    pub history: Option<History>,
}

/// Index of all entries in the files, whether they still belong to the log or not.
#[derive(Debug)]
pub(super) struct History {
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
    pub(super) fn new(first: &SegmentHeader, scope: Scope, marker: Option<End>) -> Replay {
        Replay {
            salt: first.salt,
            end: FIRST_FRAME,
            index: Index::new(first.start, first.last),
            hard_state: first.hard_state,
            epoch: first.epoch,
            newest_epoch: first.epoch,
            next: first.first_sequence,
            synced: first.first_sequence.saturating_sub(1),
            synced_bytes: 0,
            marker,
            unsynced: VecDeque::new(),
            torn: None,
            history: (scope == Scope::Files).then(|| History {
                before_resets: Vec::new(),
                since: Index::new(first.start, first.last),
            }),
        }
    }

    /// Checks that a segment continues the previous one, possibly in a new epoch.
    fn begin(&mut self, header: &SegmentHeader, name: &str) -> Result<(), LogError> {
        let same = header.first_sequence == self.next
            && header.epoch >= self.epoch
            && header.start == self.index.start()
            && header.last == self.index.last()
            && header.hard_state == self.hard_state;
        if !same {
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

    /// Reads the frames of a segment, up to the frame before `until`. Returns the end of the last one.
    fn replay_segment(
        &mut self,
        name: &str,
        bytes: &Bytes,
        header: &SegmentHeader,
        until: Option<u64>,
    ) -> Result<usize, LogError> {
        let mark = header.mark();
        let mut at = FIRST_FRAME;
        self.synced = self.next.saturating_sub(1);
        self.synced_bytes = 0;
        self.unsynced.clear();
        while until.is_none_or(|until| self.next < until) {
            let found = bytes
                .get(at..)
                .and_then(|rest| format::frame(rest, at, mark));
            let Some(frame) = found.filter(|frame| self.is_next(frame)) else {
                if until.is_some() {
                    return Err(LogError::corrupt(
                        name,
                        at,
                        "this frame is unreadable, although a later segment exists",
                    ));
                }
                self.check_end(name, bytes, at, header)?;
                break;
            };
            if self
                .marker
                .is_some_and(|marker| marker.sequence == self.next && marker.crc != frame.crc)
            {
                return Err(LogError::corrupt(
                    name,
                    at,
                    "another frame was synced here: this is a diverged copy",
                ));
            }
            let location = FrameLocation {
                segment: header.number,
                offset: at as u64,
                bytes: frame.bytes,
            };
            format::payload(frame.kind, &frame.payload)
                .and_then(|content| self.apply(content, location))
                .ok_or_else(|| {
                    LogError::corrupt(name, at, "this frame contradicts earlier ones")
                })?;
            self.advance_past(&frame, at);
            at += frame.bytes;
        }
        Ok(at)
    }

    fn is_next(&self, frame: &Frame) -> bool {
        let order = frame.order;
        let in_epoch =
            order.epoch == self.epoch || (order.epoch > self.epoch && frame.kind == Kind::Opening);
        order.sequence == self.next && in_epoch && order.synced < order.sequence
    }

    fn advance_past(&mut self, frame: &Frame, at: usize) {
        self.epoch = frame.order.epoch;
        self.newest_epoch = self.newest_epoch.max(self.epoch);
        self.synced = self.synced.max(frame.order.synced);
        self.synced_bytes = self.synced_bytes.max(frame.order.synced_bytes);
        self.unsynced.push_back((frame.order.sequence, at));
        while self
            .unsynced
            .front()
            .is_some_and(|(sequence, _)| *sequence <= self.synced)
        {
            self.unsynced.pop_front();
        }
        self.next = self.next.saturating_add(1);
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
        let mark = header.mark();
        let rest = bytes.get(at..).unwrap_or_default();
        let corrupt = |detail| Err(LogError::corrupt(name, at, detail));
        if (bytes.len() as u64) < self.synced_bytes {
            return Err(LogError::corrupt(
                name,
                bytes.len(),
                "the file was cut off here",
            ));
        }
        if Stamp::new(mark, self.next, self.epoch).is_in_all_sectors(rest, at) {
            return corrupt("this frame is unreadable, although it was written completely");
        }
        let mut torn = format::begins(rest, at, mark);
        for later in
            format::candidates(bytes, at).filter_map(|(at, rest)| format::frame(rest, at, mark))
        {
            self.newest_epoch = self.newest_epoch.max(later.order.epoch);
            // Frames of an earlier epoch were discarded before.
            if later.order.sequence > self.next && later.order.epoch >= self.epoch {
                // A later frame alone proves nothing, since a disk reorders unsynced writes.
                if later.order.synced >= self.next {
                    return corrupt("this frame is unreadable, although it was synced");
                }
                torn = true;
            }
        }
        if let Some(marker) = self.marker.filter(|marker| marker.sequence >= self.next) {
            return Err(if marker.segment > header.number {
                LogError::corrupt(
                    &segment_name(marker.segment),
                    0,
                    "this segment is missing or empty",
                )
            } else {
                LogError::corrupt(
                    name,
                    at,
                    "the log ends here, although more was synced: it may be an older copy",
                )
            });
        }
        // The creation of a log is complete only with its first frame.
        if self.next == 1 {
            return corrupt("the first frame is unreadable");
        }
        if torn {
            self.torn = Some((name.to_owned(), at as u64));
        }
        Ok(())
    }

    /// Returns `None` if the payload is inconsistent.
    fn apply(&mut self, payload: Payload, location: FrameLocation) -> Option<()> {
        match payload {
            Payload::Opening => {}
            Payload::Entries(hard_state, entries) => {
                if let Some(first) = entries.first() {
                    self.index.accepts(first.position.index).then_some(())?;
                    self.index
                        .append(entries.iter().map(|entry| entry.position), location);
                    if let Some(history) = &mut self.history {
                        history
                            .since
                            .append(entries.iter().map(|entry| entry.position), location);
                    }
                }
                self.hard_state = hard_state.unwrap_or(self.hard_state);
            }
            Payload::Purge(to) => {
                self.index.check(to.index).ok()?;
                if self.index.term(to.index).is_ok_and(|term| term != to.term) {
                    return None;
                }
                self.index.purge(to);
            }
            Payload::Reset(start, hard_state) => {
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
