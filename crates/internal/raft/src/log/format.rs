//! The format of the log's files. Numbers are little-endian.
//!
//! A segment consists of a header of 512 bytes and consecutive frames. The rest of the file contains zeros, or data
//! from an earlier use of the file. Each frame starts at a multiple of 8 bytes.
//!
//! | header, from byte | bytes | field |
//! |---|---|---|
//! | 0 | 8 | `STENTLOG` |
//! | 8 | 4 | format version, 1. The positions of magic, version and checksum are the same in every version |
//! | 12 | 4 | CRC32C of the 512 bytes without this field |
//! | 16 | 8 | salt: a random number, equal in all segments of a log |
//! | 24 | 8 | segment number, starting at 1. A recycled file gets a new number |
//! | 32 | 8 | sequence number of the first frame |
//! | 40 | 8 | epoch in which the segment was started |
//! | 48 | 16 | start: term and index of the entry before the first one in the log |
//! | 64 | 16 | last: term and index of the last entry |
//! | 80 | 24 | hard state: term, vote, commit |
//! | 104 | 408 | zeros |
//!
//! | frame, from byte | bytes | field |
//! |---|---|---|
//! | 0 | 4 | `STFR` |
//! | 4 | 4 | CRC32C from byte 8 to the end of the payload |
//! | 8 | 4 | length of the payload in bytes |
//! | 12 | 4 | kind |
//! | 16 | 8 | mark, derived from the salt and the segment number |
//! | 24 | 8 | sequence number, which increases by one per frame |
//! | 32 | 8 | epoch, which increases by one whenever the log is opened |
//! | 40 | 8 | synced: sequence number up to which all frames were on disk when this frame was written |
//! | 48 | 8 | length of the segment's file that was on disk when this frame was written |
//! | 56 | | payload, padded with zeros to a multiple of 8 |
//!
//! In the file, these bytes are interrupted by *stamps* of 8 bytes: one at the end of each sector of 512 bytes, and one
//! at the end of the frame. A stamp shows that its sector was written, whatever the sector contained before. So if a
//! frame has all of its stamps but a wrong checksum, it is damaged and not torn. Stamps serve no other purpose, and the
//! checksum doesn't cover them.
//!
//! | stamp, from bit | bits | field |
//! |---|---|---|
//! | 0 | 1 | set in the last stamp of a frame |
//! | 1 | 15 | number of failed writes so far, since the next frame takes the place of one that has failed |
//! | 16 | 48 | derived from the mark, the sequence number and the epoch |
//!
//! | kind | payload |
//! |---|---|
//! | 1, opening | empty |
//! | 2, entries | flags (4 bytes; 1: contains a hard state), number of entries (4), hard state (24) if flagged, index of the first entry (8). For each entry: term (8), kind (4), lengths of context and data (4 each), context, data |
//! | 3, purge | new start: term and index (8 each) |
//! | 4, reset | new start (16), hard state (24) |

use std::ops::Range;

use bytes::{Buf as _, BufMut, Bytes};

use super::{Entry, EntryKind, HardState, LogPosition};

/// Offset of the first frame in a segment, in bytes.
pub(super) const FIRST_FRAME: usize = 512;
/// Size of a frame header in bytes.
pub(super) const FRAME_HEADER: usize = 56;
/// Alignment of frames in bytes.
const ALIGNMENT: usize = 8;
/// Size in bytes of the smallest unit that a disk writes.
pub(super) const SECTOR: usize = 512;
/// Maximum size of a payload in bytes.
pub(super) const PAYLOAD_MAX: usize = 1 << 30;
/// Upper limit for sequence numbers, epochs, segment numbers and indexes, so that incrementing them never overflows.
pub(super) const NUMBER_END: u64 = 1 << 62;
/// Format version that is written, and the newest that can be read.
pub(super) const VERSION: u32 = 1;

const SEGMENT_MAGIC: [u8; 8] = *b"STENTLOG";
const FRAME_MAGIC: [u8; 4] = *b"STFR";
/// Offsets of the checksums.
const SEGMENT_CRC: usize = 12;
pub(super) const FRAME_CRC: usize = 4;
/// Size of a stamp, and of the part of a sector before it, in bytes.
pub(super) const STAMP: usize = 8;
pub(super) const PIECE: usize = SECTOR - STAMP;
const WITH_HARD_STATE: u32 = 1;
/// Size of an entry's fields before context and data, in bytes.
const ENTRY_HEADER: usize = 20;

/// The header of a segment. Summarizes all earlier frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub salt: u64,
    pub number: u64,
    pub first_sequence: u64,
    pub epoch: u64,
    pub start: LogPosition,
    pub last: LogPosition,
    pub hard_state: HardState,
}

/// Reason for a missing header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoHeader {
    /// The header was never written, or is incomplete or corrupt.
    Bad,
    /// The header is valid, but has a newer version.
    Newer(u32),
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; FIRST_FRAME] {
        let mut header = [0; FIRST_FRAME];
        let mut fields = &mut header[..];
        fields.put_slice(&SEGMENT_MAGIC);
        fields.put_u32_le(VERSION);
        fields.put_u32_le(0);
        put_numbers(
            &mut fields,
            [self.salt, self.number, self.first_sequence, self.epoch],
        );
        put_position(&mut fields, self.start);
        put_position(&mut fields, self.last);
        put_hard_state(&mut fields, self.hard_state);
        set_header_crc(&mut header);
        header
    }

    /// Decodes the header at the start of a file.
    pub(super) fn decode(file: &[u8]) -> Result<SegmentHeader, NoHeader> {
        let header = file.get(..FIRST_FRAME).ok_or(NoHeader::Bad)?;
        let mut fields = Fields(header);
        let magic = fields.bytes(SEGMENT_MAGIC.len());
        let version = fields.u32().ok_or(NoHeader::Bad)?;
        let crc = fields.u32();
        if magic != Some(&SEGMENT_MAGIC[..]) || crc != Some(header_crc(header)) || version == 0 {
            return Err(NoHeader::Bad);
        }
        if version > VERSION {
            return Err(NoHeader::Newer(version));
        }
        let mut decoded = || {
            Some(SegmentHeader {
                salt: fields.u64()?,
                number: fields.u64()?,
                first_sequence: fields.u64()?,
                epoch: fields.u64()?,
                start: fields.position()?,
                last: fields.position()?,
                hard_state: fields.hard_state()?,
            })
        };
        decoded()
            .filter(SegmentHeader::is_possible)
            .ok_or(NoHeader::Bad)
    }

    fn is_possible(&self) -> bool {
        [
            self.number,
            self.first_sequence,
            self.last.index,
            self.epoch,
        ]
        .iter()
        .all(|number| *number < NUMBER_END)
            && self.number > 0
            && self.first_sequence > 0
            && self.start.index <= self.last.index
    }

    /// Returns the mark of the segment's frames.
    pub(super) fn mark(&self) -> Mark {
        Mark::new(self.salt, self.number)
    }
}

fn header_crc(header: &[u8]) -> u32 {
    crc32c::crc32c_append(
        crc32c::crc32c(&header[..SEGMENT_CRC]),
        &header[SEGMENT_CRC + 4..],
    )
}

pub(super) fn set_header_crc(header: &mut [u8; FIRST_FRAME]) {
    let crc = header_crc(header);
    (&mut header[SEGMENT_CRC..]).put_u32_le(crc);
}

/// Distinguishes the frames of a segment from other data in the same file: frames from an earlier use of the file, and
/// client data that imitates frames. It depends on a random salt, so clients can't guess it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark(u64);

impl Mark {
    pub(super) fn new(salt: u64, segment: u64) -> Mark {
        Mark(mixed(mixed(salt).wrapping_add(segment)))
    }
}

/// A value at the end of each sector, which shows that the sector was written as part of a particular frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp(u64);

impl Stamp {
    const LAST: u64 = 1;
    /// The bits that a reader knows in advance.
    const KEY: u64 = !0xffff;

    pub(super) fn new(mark: Mark, sequence: u64, epoch: u64) -> Stamp {
        Stamp(mixed(mixed(mark.0.wrapping_add(epoch)).wrapping_add(sequence)) & Stamp::KEY)
    }

    /// Returns whether every sector of this frame was written. `bytes` starts at the frame's offset `at`.
    pub(super) fn is_in_all_sectors(self, bytes: &[u8], at: usize) -> bool {
        let mut first = None;
        for (nth, word) in bytes.as_chunks::<STAMP>().0.iter().enumerate() {
            let word = u64::from_le_bytes(*word);
            let is_stamp =
                word & Stamp::KEY == self.0 && *first.get_or_insert(word >> 1) == word >> 1;
            if is_stamp && word & Stamp::LAST != 0 {
                return true;
            }
            if !is_stamp && (at + nth * STAMP) % SECTOR == PIECE {
                break;
            }
        }
        false
    }
}

/// Mixes the bits of a number, so that every output bit depends on every input bit.
fn mixed(number: u64) -> u64 {
    let number = (number ^ (number >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 29)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    number ^ (number >> 32)
}

/// Type of a frame, with its code on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Opening = 1,
    Entries = 2,
    Purge = 3,
    Reset = 4,
}

impl Kind {
    fn of(code: u32) -> Option<Kind> {
        [Kind::Opening, Kind::Entries, Kind::Purge, Kind::Reset]
            .into_iter()
            .find(|kind| *kind as u32 == code)
    }
}

/// Position of a frame in the sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Order {
    pub sequence: u64,
    pub epoch: u64,
    pub synced: u64,
    /// Length of the segment's file that was on disk.
    pub synced_bytes: u64,
}

/// A frame with a valid checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub kind: Kind,
    pub order: Order,
    pub crc: u32,
    pub payload: Bytes,
    /// Number of bytes to the start of the next frame.
    pub bytes: usize,
}

/// Divides `length` bytes of a frame at offset `at` into the pieces between its stamps. Returns the range of each
/// piece, and the number of bytes by which the stamps before it move it.
fn pieces(
    length: usize,
    at: usize,
) -> impl DoubleEndedIterator<Item = (Range<usize>, usize)> + ExactSizeIterator {
    let first = PIECE - at % SECTOR;
    (0..(at % SECTOR + length).div_ceil(PIECE)).map(move |nth| {
        let end = first + nth * PIECE;
        (end.saturating_sub(PIECE)..end.min(length), nth * STAMP)
    })
}

/// Returns the size in the file of a frame at offset `at` whose header and payload have `length` bytes.
pub(super) fn stored_bytes(length: usize, at: usize) -> usize {
    let padded = length.next_multiple_of(ALIGNMENT);
    padded + pieces(padded, at).len() * STAMP
}

/// Returns the maximum of [`stored_bytes`] over all offsets.
pub(super) fn max_stored_bytes(length: usize) -> usize {
    stored_bytes(length, PIECE)
}

/// Fills `out` with the start of the frame at offset `at`, without stamps.
fn gather(bytes: &[u8], at: usize, out: &mut [u8]) -> Option<()> {
    for (piece, moved) in pieces(out.len(), at) {
        let stored = bytes.get(piece.start + moved..piece.end + moved)?;
        out[piece].copy_from_slice(stored);
    }
    Some(())
}

/// Completes a frame, and returns its checksum. The caller has left space for the header in front of the payload.
pub(super) fn seal(frame: &mut [u8], kind: Kind, order: Order, mark: Mark) -> u32 {
    let length = frame.len().saturating_sub(FRAME_HEADER) as u32;
    let mut header = &mut frame[..FRAME_HEADER];
    header.put_slice(&FRAME_MAGIC);
    header.put_u32_le(0);
    header.put_u32_le(length);
    header.put_u32_le(kind as u32);
    put_numbers(
        &mut header,
        [
            mark.0,
            order.sequence,
            order.epoch,
            order.synced,
            order.synced_bytes,
        ],
    );
    let crc = crc32c::crc32c(&frame[8..]);
    frame[FRAME_CRC..FRAME_CRC + 4].copy_from_slice(&crc.to_le_bytes());
    crc
}

/// Pads a sealed frame, and inserts the stamps that it needs at offset `at`.
pub(super) fn stamp(frame: &mut Vec<u8>, at: usize, stamp: Stamp, failed_writes: u16) {
    let padded = frame.len().next_multiple_of(ALIGNMENT);
    frame.resize(stored_bytes(padded, at), 0);
    let mut word = stamp.0 | u64::from(failed_writes << 1) | Stamp::LAST;
    for (piece, moved) in pieces(padded, at).rev() {
        let start = piece.start + moved;
        let end = piece.end + moved;
        frame.copy_within(piece, start);
        frame[end..end + STAMP].copy_from_slice(&word.to_le_bytes());
        word &= !Stamp::LAST;
    }
}

/// Returns the offsets from `from` on at which a frame of any segment may start, each with the rest of the file.
pub(super) fn candidates(file: &[u8], from: usize) -> impl Iterator<Item = (usize, &[u8])> {
    let offsets = (from..file.len()).step_by(ALIGNMENT);
    offsets.filter_map(|at| {
        Some((
            at,
            file.get(at..)
                .filter(|rest| rest.starts_with(&FRAME_MAGIC))?,
        ))
    })
}

/// Returns the header of the frame at the start of `bytes` if it belongs to this segment, without verifying the rest.
fn frame_header(bytes: &[u8], at: usize, mark: Mark) -> Option<[u8; FRAME_HEADER]> {
    let mut header = [0; FRAME_HEADER];
    gather(bytes, at, &mut header)?;
    (header.starts_with(&FRAME_MAGIC) && header[16..24] == mark.0.to_le_bytes()).then_some(header)
}

/// Returns whether `bytes`, which are at offset `at`, start like a frame of this segment.
pub(super) fn begins(bytes: &[u8], at: usize, mark: Mark) -> bool {
    frame_header(bytes, at, mark).is_some()
}

/// Returns the header and the payload of the frame at the start of `bytes`, without verifying them.
pub(super) fn unstamped(bytes: &[u8], at: usize, mark: Mark) -> Option<Vec<u8>> {
    let length = usize::try_from(Fields(&frame_header(bytes, at, mark)?[8..]).u32()?).ok()?;
    if length > PAYLOAD_MAX || stored_bytes(FRAME_HEADER + length, at) > bytes.len() {
        return None;
    }
    let mut frame = vec![0; FRAME_HEADER + length];
    gather(bytes, at, &mut frame)?;
    Some(frame)
}

/// Decodes the frame at the start of `bytes`, which are at offset `at`.
pub(super) fn frame(bytes: &[u8], at: usize, mark: Mark) -> Option<Frame> {
    let frame = unstamped(bytes, at, mark)?;
    let mut fields = Fields(frame.get(FRAME_CRC..)?);
    let crc = fields.u32()?;
    let _length = fields.u32()?;
    let kind = Kind::of(fields.u32()?)?;
    let _mark = fields.u64()?;
    let order = Order {
        sequence: fields.u64()?,
        epoch: fields.u64()?,
        synced: fields.u64()?,
        synced_bytes: fields.u64()?,
    };
    let is_possible = [order.sequence, order.epoch, order.synced]
        .iter()
        .all(|number| *number < NUMBER_END);
    if !is_possible || crc32c::crc32c(frame.get(8..)?) != crc {
        return None;
    }
    let bytes = stored_bytes(frame.len(), at);
    Some(Frame {
        kind,
        order,
        crc,
        payload: Bytes::from(frame).slice(FRAME_HEADER..),
        bytes,
    })
}

/// Decodes a frame like [`frame`], and returns its entries. Returns `None` if it is invalid or of another kind.
pub(super) fn entries_of(bytes: &[u8], at: usize, mark: Mark) -> Option<Vec<Entry>> {
    let frame = frame(bytes, at, mark)?;
    match payload(frame.kind, &frame.payload)? {
        Payload::Entries(_, entries) => Some(entries),
        _ => None,
    }
}

/// Content of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Payload {
    Opening,
    Entries(Option<HardState>, Vec<Entry>),
    Purge(LogPosition),
    Reset(LogPosition, HardState),
}

/// Decodes a payload. Returns `None` if it is invalid or has extra data.
pub(super) fn payload(kind: Kind, bytes: &Bytes) -> Option<Payload> {
    let mut fields = Fields(bytes);
    let decoded = match kind {
        Kind::Opening => Payload::Opening,
        Kind::Entries => return entries(bytes),
        Kind::Purge => Payload::Purge(fields.position()?),
        Kind::Reset => Payload::Reset(
            fields.position().filter(is_countable)?,
            fields.hard_state()?,
        ),
    };
    fields.0.is_empty().then_some(decoded)
}

/// Returns whether further entries can follow this position.
pub(super) fn is_countable(position: &LogPosition) -> bool {
    position.index < NUMBER_END
}

fn entries(bytes: &Bytes) -> Option<Payload> {
    let mut fields = Fields(bytes);
    let flags = fields.u32()?;
    let count = fields.u32()?;
    let hard_state = if flags & WITH_HARD_STATE == 0 {
        None
    } else {
        Some(fields.hard_state()?)
    };
    let first = fields.u64()?;
    // Don't allocate more than the payload can contain.
    let most = fields.0.len() / ENTRY_HEADER;
    let mut entries = Vec::with_capacity(most.min(usize::try_from(count).ok()?));
    for nth in 0..u64::from(count) {
        let position = LogPosition {
            term: fields.u64()?,
            index: first.checked_add(nth)?,
        };
        is_countable(&position).then_some(())?;
        let kind = match fields.u32()? {
            0 => EntryKind::Normal,
            1 => EntryKind::Change,
            2 => EntryKind::ChangeV2,
            _ => return None,
        };
        let context = fields.u32()?;
        let data = fields.u32()?;
        let mut part = |length| Some(bytes.slice_ref(fields.bytes(usize::try_from(length).ok()?)?));
        entries.push(Entry {
            position,
            kind,
            context: part(context)?,
            data: part(data)?,
        });
    }
    let whole = fields.0.is_empty() && flags & !WITH_HARD_STATE == 0 && first > 0;
    whole.then_some(Payload::Entries(hard_state, entries))
}

/// Returns the size of a payload with these entries in bytes.
pub(super) fn entries_bytes(entries: &[Entry]) -> u64 {
    let bytes = |entry: &Entry| (ENTRY_HEADER + entry.context.len() + entry.data.len()) as u64;
    40 + entries.iter().map(bytes).sum::<u64>()
}

/// Encodes a hard state and consecutive entries. `next` is the index of the first entry, or of the next one if there
/// are none.
pub(super) fn put_entries(
    out: &mut Vec<u8>,
    hard_state: Option<HardState>,
    next: u64,
    entries: &[Entry],
) {
    let flags = if hard_state.is_some() {
        WITH_HARD_STATE
    } else {
        0
    };
    out.put_u32_le(flags);
    out.put_u32_le(entries.len() as u32);
    if let Some(hard_state) = hard_state {
        put_hard_state(out, hard_state);
    }
    out.put_u64_le(next);
    for entry in entries {
        out.put_u64_le(entry.position.term);
        out.put_u32_le(entry.kind as u32);
        out.put_u32_le(entry.context.len() as u32);
        out.put_u32_le(entry.data.len() as u32);
        out.extend_from_slice(&entry.context);
        out.extend_from_slice(&entry.data);
    }
}

pub(super) fn put_position(out: &mut impl BufMut, position: LogPosition) {
    put_numbers(out, [position.term, position.index]);
}

pub(super) fn put_hard_state(out: &mut impl BufMut, state: HardState) {
    put_numbers(out, [state.term, state.vote, state.commit]);
}

pub(super) fn put_numbers<const N: usize>(out: &mut impl BufMut, numbers: [u64; N]) {
    for number in numbers {
        out.put_u64_le(number);
    }
}

/// Reads fields one after the other.
pub(super) struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32_le().ok()
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }

    fn position(&mut self) -> Option<LogPosition> {
        Some(LogPosition {
            term: self.u64()?,
            index: self.u64()?,
        })
    }

    fn hard_state(&mut self) -> Option<HardState> {
        Some(HardState {
            term: self.u64()?,
            vote: self.u64()?,
            commit: self.u64()?,
        })
    }
}
