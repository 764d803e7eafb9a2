//! Recovers a log: finds its segments, replays their frames, and determines the end.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::disk::{Disk, File};
use super::files::{Name, Segment, segment_name};
use super::format::{self, ALIGNMENT, FIRST_FRAME, FRAME_HEADER, Frame, Kind, Mark, NoHeader, Payload, SegmentHeader};
use super::index::{FrameLocation, Index};
use super::{HardState, LogError};

/// A recovered log.
#[derive(Debug)]
pub(super) struct RecoveredLog {
    /// Earlier segments, oldest first.
    pub older: VecDeque<Segment>,
    /// The last segment.
    pub current: Segment,
    pub salt: u64,
    pub state: Replay,
    /// End of the frames in the last segment.
    pub end: u64,
    /// A part of the last segment that was readable but may not be on disk, with its offset.
    pub possibly_unsynced: (u64, Bytes),
    /// Segments that don't belong to the log: purged, or never used.
    pub leftovers: Vec<String>,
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
    let names = disk.list().map_err(|e| LogError::io("list", "", e))?;
    let mut numbers: BTreeSet<u64> = BTreeSet::new();
    for name in &names {
        numbers.extend(match Name::of(name) {
            Some(Name::Segment(number)) => Some(number),
            _ => None,
        });
    }
    let Some((last, mut leftovers)) = last_segment(disk, &mut numbers)? else { return Ok(None) };
    let mut chain = VecDeque::from([last]);
    while let Some(before) = segment_before(disk, &chain, &mut numbers)? {
        chain.push_front(before);
    }
    leftovers.extend(numbers.into_iter().map(segment_name));
    replay(chain, leftovers, scope)
}

/// Returns the newest segment with a header, and the names of later ones: at most one, which was not used yet.
fn last_segment(disk: &dyn Disk, numbers: &mut BTreeSet<u64>) -> Result<Option<(OpenSegment, Vec<String>)>, LogError> {
    let Some(number) = numbers.pop_last() else { return Ok(None) };
    let (name, file) = opened(disk, number)?;
    match begun(number, file.clone())? {
        Some(begun) => return Ok(Some((begun, Vec::new()))),
        // If the creation of a log was interrupted, its first segment contains only zeros.
        None if numbers.is_empty() => {
            let bytes = contents(&name, &*file)?;
            let used = number > 1 || frames_from(&bytes, 0).any(format::looks_like_a_frame);
            return if used { Err(no_header(&name)) } else { Ok(None) };
        }
        None => {}
    }
    // A header is synced before the first frame and before the next segment are written.
    let Some(before) = numbers.pop_last().filter(|before| before.checked_add(1) == Some(number)) else {
        return Err(no_header(&name));
    };
    let (before_name, before_file) = opened(disk, before)?;
    let before = begun(before, before_file)?.ok_or_else(|| no_header(&before_name))?;
    let mark = Mark::new(before.header.salt, number);
    if frames_from(&contents(&name, &*file)?, 0).any(|bytes| format::begins(bytes, mark)) {
        return Err(no_header(&name));
    }
    tracing::warn!(%name, "ignored an unfinished log file");
    Ok(Some((before, vec![name])))
}

fn no_header(name: &str) -> LogError {
    LogError::corrupt(name, 0, "the segment's header is unreadable")
}

/// Returns the segment before the first of the chain, if it exists.
fn segment_before(
    disk: &dyn Disk,
    chain: &VecDeque<OpenSegment>,
    numbers: &mut BTreeSet<u64>,
) -> Result<Option<OpenSegment>, LogError> {
    let Some(first) = chain.front().map(|first| first.header) else { return Ok(None) };
    let Some(number) = first.number.checked_sub(1).filter(|number| numbers.contains(number)) else { return Ok(None) };
    let before = begun(number, opened(disk, number)?.1)?.filter(|before| before.header.salt == first.salt);
    if before.is_some() {
        numbers.remove(&number);
    }
    Ok(before)
}

fn opened(disk: &dyn Disk, number: u64) -> Result<(String, Arc<dyn File>), LogError> {
    let name = segment_name(number);
    let file = disk.open(&name).map_err(|e| LogError::io("open", &name, e))?;
    Ok((name, file))
}

/// Returns `None` if the file has no header with this number.
fn begun(number: u64, file: Arc<dyn File>) -> Result<Option<OpenSegment>, LogError> {
    let name = segment_name(number);
    let length = file.bytes().map_err(|e| LogError::io("read", &name, e))?;
    let mut first = [0; FIRST_FRAME];
    if length < FIRST_FRAME as u64 {
        return Ok(None);
    }
    file.read(&mut first, 0).map_err(|e| LogError::io("read", &name, e))?;
    match SegmentHeader::decode(&first) {
        Ok(header) if header.number == number => Ok(Some(OpenSegment { header, name, file })),
        Ok(_) | Err(NoHeader::Bad) => Ok(None),
        Err(NoHeader::Newer(found)) => Err(LogError::Version { file: name, found, supported: format::VERSION }),
    }
}

fn contents(name: &str, file: &dyn File) -> Result<Bytes, LogError> {
    contents_in(BytesMut::new(), name, file)
}

/// Reads a file into the buffer, replacing its content.
fn contents_in(mut buffer: BytesMut, name: &str, file: &dyn File) -> Result<Bytes, LogError> {
    let error = |e| LogError::io("read", name, e);
    let length = usize::try_from(file.bytes().map_err(error)?).map_err(|e| error(std::io::Error::other(e)))?;
    buffer.resize(length, 0);
    file.read(&mut buffer, 0).map_err(error)?;
    Ok(buffer.freeze())
}

/// Iterates over all offsets at which a frame may start.
fn frames_from(bytes: &[u8], at: usize) -> impl Iterator<Item = &[u8]> {
    (at..bytes.len()).step_by(ALIGNMENT).filter_map(|at| bytes.get(at..))
}

fn replay(
    mut chain: VecDeque<OpenSegment>,
    leftovers: Vec<String>,
    scope: Scope,
) -> Result<Option<RecoveredLog>, LogError> {
    let Some(first) = chain.front().map(|first| first.header) else { return Ok(None) };
    let mut state = Replay::new(&first, scope);
    let mut older = VecDeque::new();
    // Reuse the buffer: mapping new pages takes as long as reading.
    let mut buffer = BytesMut::new();
    while let Some(begun) = chain.pop_front() {
        let OpenSegment { header, name, file } = begun;
        state.begin(&header, &name)?;
        let bytes = contents_in(buffer, &name, &*file)?;
        let next = chain.front().map(|next| next.header.first_sequence);
        let end = state.segment(&name, &bytes, &header, next)?;
        let segment = Segment { number: header.number, file, bytes: bytes.len() as u64, mark: header.mark() };
        if next.is_some() {
            older.push_back(segment);
            buffer = bytes.try_into_mut().unwrap_or_default();
            continue;
        }
        if header.number == 1 && end == FIRST_FRAME {
            // Creating a log is complete once its first frame was written.
            return Ok(None);
        }
        if !state.index.is_complete() {
            let first = older.front().map_or_else(|| name.clone(), Segment::name);
            return Err(LogError::corrupt(&first, 0, "entries before this segment are missing"));
        }
        let possibly_unsynced =
            if end == FIRST_FRAME { 0 } else { state.unsynced.front().map_or(end, |(_, offset)| *offset) };
        let found = RecoveredLog {
            older,
            current: segment,
            salt: header.salt,
            state,
            end: end as u64,
            possibly_unsynced: (possibly_unsynced as u64, bytes.slice(possibly_unsynced..end)),
            leftovers,
        };
        return Ok(Some(found));
    }
    Ok(None)
}

/// State after the frames read so far.
#[derive(Debug)]
pub(super) struct Replay {
    pub index: Index,
    pub hard_state: HardState,
    pub epoch: u64,
    /// Newest epoch of all frames, including discarded ones.
    pub newest_epoch: u64,
    /// Sequence number of the next frame.
    pub next: u64,
    /// Sequence number up to which all frames are known to be on disk.
    pub synced: u64,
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
    fn new(first: &SegmentHeader, scope: Scope) -> Replay {
        Replay {
            index: Index::new(first.start, first.last),
            hard_state: first.hard_state,
            epoch: first.epoch,
            newest_epoch: first.epoch,
            next: first.first_sequence,
            synced: first.first_sequence.saturating_sub(1),
            unsynced: VecDeque::new(),
            torn: None,
            history: (scope == Scope::Files)
                .then(|| History { before_resets: Vec::new(), since: Index::new(first.start, first.last) }),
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
            return Err(LogError::corrupt(name, 0, "the segment doesn't continue the previous one"));
        }
        self.epoch = header.epoch;
        self.newest_epoch = self.newest_epoch.max(header.epoch);
        Ok(())
    }

    /// Reads the frames of a segment, up to the frame before `until`. Returns the end of the last one.
    fn segment(
        &mut self,
        name: &str,
        bytes: &Bytes,
        header: &SegmentHeader,
        until: Option<u64>,
    ) -> Result<usize, LogError> {
        let mark = header.mark();
        let mut at = FIRST_FRAME;
        self.synced = self.next.saturating_sub(1);
        self.unsynced.clear();
        while until.is_none_or(|until| self.next < until) {
            let found = bytes.get(at..).and_then(|rest| format::frame(rest, mark));
            // The padding was written and synced with the frame.
            let found = found.filter(|frame| frame.bytes() <= bytes.len() - at);
            let Some(frame) = found.filter(|frame| self.is_next(frame)) else {
                self.end(name, bytes, at, mark, until)?;
                break;
            };
            let content = format::payload(frame.kind, &bytes.slice_ref(frame.payload));
            let place =
                FrameLocation { segment: header.number, offset: at as u64, bytes: FRAME_HEADER + frame.payload.len() };
            content
                .and_then(|content| self.apply(content, place))
                .ok_or_else(|| LogError::corrupt(name, at, "this frame contradicts earlier ones"))?;
            self.count(&frame, at);
            at += frame.bytes();
        }
        Ok(at)
    }

    fn is_next(&self, frame: &Frame<'_>) -> bool {
        let order = frame.order;
        let in_epoch = order.epoch == self.epoch || (order.epoch > self.epoch && frame.kind == Kind::Opening);
        order.sequence == self.next && in_epoch && order.synced < order.sequence
    }

    fn count(&mut self, frame: &Frame<'_>, at: usize) {
        self.epoch = frame.order.epoch;
        self.newest_epoch = self.newest_epoch.max(self.epoch);
        self.synced = self.synced.max(frame.order.synced);
        self.unsynced.push_back((frame.order.sequence, at));
        while self.unsynced.front().is_some_and(|(sequence, _)| *sequence <= self.synced) {
            self.unsynced.pop_front();
        }
        self.next = self.next.saturating_add(1);
    }

    /// Called if there is no valid frame at `at`. Distinguishes the end of the log from corruption.
    fn end(&mut self, name: &str, bytes: &[u8], at: usize, mark: Mark, until: Option<u64>) -> Result<(), LogError> {
        if until.is_some() {
            return Err(LogError::corrupt(name, at, "this frame is unreadable, although a later segment exists"));
        }
        let mut torn = bytes.get(at..).is_some_and(|rest| format::begins(rest, mark));
        for later in frames_from(bytes, at).filter_map(|rest| format::frame(rest, mark)) {
            self.newest_epoch = self.newest_epoch.max(later.order.epoch);
            // Frames of an earlier epoch were discarded before.
            if later.order.sequence > self.next && later.order.epoch >= self.epoch {
                if later.order.synced >= self.next {
                    return Err(LogError::corrupt(name, at, "this frame is unreadable, although it was synced"));
                }
                torn = true;
            }
        }
        if torn {
            self.torn = Some((name.to_owned(), at as u64));
        }
        Ok(())
    }

    /// Returns `None` if the payload is inconsistent.
    fn apply(&mut self, payload: Payload, place: FrameLocation) -> Option<()> {
        match payload {
            Payload::Opening => {}
            Payload::Entries(hard_state, entries) => {
                if let Some(first) = entries.first() {
                    self.index.accepts(first.position.index).then_some(())?;
                    self.index.append(entries.iter().map(|entry| entry.position), place);
                    if let Some(history) = &mut self.history {
                        history.since.append(entries.iter().map(|entry| entry.position), place);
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
                    history.before_resets.push(BeforeReset { index, commit, reset_to: start.index });
                }
                self.index.reset(start);
                self.hard_state = hard_state;
            }
        }
        Some(())
    }
}
