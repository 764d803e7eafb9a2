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
//! | 1 | 15 | number of failed writes so far, to tell a failed write from the next one at the same offset |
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

use super::{EntryKind, HardState, LogPosition, RaftLogEntry};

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
/// Size of a [`SectorStamp`] in bytes.
pub(super) const STAMP: usize = 8;
/// Number of bytes of a sector that precede its stamp.
pub(super) const PIECE: usize = SECTOR - STAMP;

// The segment's header shares no sector with a frame, and a stamp keeps the next frame aligned.
const _: () = assert!(FIRST_FRAME.is_multiple_of(SECTOR));
const _: () = assert!(SECTOR.is_multiple_of(ALIGNMENT) && STAMP.is_multiple_of(ALIGNMENT));
// The length of a payload is stored in four bytes.
const _: () = assert!(PAYLOAD_MAX <= u32::MAX as usize);
// The log takes every index that a peer may send.
const _: () = assert!(crate::validation::MAX_NUMBER < NUMBER_END);

const WITH_HARD_STATE: u32 = 1;
/// Maximum size of a payload's fields before its first entry, in bytes.
const ENTRIES_PREFIX: u64 = 40;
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
        let mut fields = FieldReader(header);
        let magic = fields.bytes(SEGMENT_MAGIC.len());
        let version = fields.u32().ok_or(NoHeader::Bad)?;
        let crc = fields.u32();

        if magic != Some(&SEGMENT_MAGIC[..]) || crc != Some(header_crc(header)) || version == 0 {
            return Err(NoHeader::Bad);
        }
        if version > VERSION {
            return Err(NoHeader::Newer(version));
        }

        match SegmentHeader::read_fields(fields) {
            Some(header) if header.is_possible() => Ok(header),
            _ => Err(NoHeader::Bad),
        }
    }

    /// Reads the fields that follow the checksum.
    fn read_fields(mut fields: FieldReader<'_>) -> Option<SegmentHeader> {
        Some(SegmentHeader {
            salt: fields.u64()?,
            number: fields.u64()?,
            first_sequence: fields.u64()?,
            epoch: fields.u64()?,
            start: fields.position()?,
            last: fields.position()?,
            hard_state: fields.hard_state()?,
        })
    }

    fn is_possible(&self) -> bool {
        let counters = [
            self.number,
            self.first_sequence,
            self.last.index,
            self.epoch,
        ];
        counters.iter().all(|counter| *counter < NUMBER_END)
            && self.number > 0
            && self.first_sequence > 0
            && self.start.index <= self.last.index
    }

    /// Returns the mark of the segment's frames.
    pub(super) fn mark(&self) -> SegmentMark {
        SegmentMark::new(self.salt, self.number)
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
pub(super) struct SegmentMark(u64);

impl SegmentMark {
    pub(super) fn new(salt: u64, segment: u64) -> SegmentMark {
        SegmentMark(mix_bits(mix_bits(salt).wrapping_add(segment)))
    }
}

/// A value at the end of each sector, which shows that the sector was written as part of a particular frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SectorStamp(u64);

impl SectorStamp {
    /// The flag of a frame's last stamp.
    const LAST: u64 = 1;
    /// The bits that identify the frame. A reader can compute them in advance, unlike the flag and the number
    /// of failed writes.
    const KEY: u64 = !0xffff;

    pub(super) fn new(mark: SegmentMark, sequence: u64, epoch: u64) -> SectorStamp {
        SectorStamp(
            mix_bits(mix_bits(mark.0.wrapping_add(epoch)).wrapping_add(sequence))
                & SectorStamp::KEY,
        )
    }

    /// Returns whether every sector of this frame was written: each sector ends with this stamp, until a
    /// stamp is flagged as the last. `bytes` starts at the frame's file offset `at`.
    pub(super) fn is_in_all_sectors(self, bytes: &[u8], at: usize) -> bool {
        let mut first_stamp = None;
        // The frame's length field may be damaged, so any word may turn out to be the last stamp.
        for (nth, word) in bytes.as_chunks::<STAMP>().0.iter().enumerate() {
            let word = u64::from_le_bytes(*word);

            // Stamps must also agree on the number of failed writes. Otherwise they come from
            // different attempts to write at this offset.
            let stamp = word & !SectorStamp::LAST;
            let is_stamp =
                word & SectorStamp::KEY == self.0 && *first_stamp.get_or_insert(stamp) == stamp;
            if is_stamp && word & SectorStamp::LAST != 0 {
                return true;
            }

            let ends_sector = (at + nth * STAMP) % SECTOR == PIECE;
            if ends_sector && !is_stamp {
                break;
            }
        }
        false
    }
}

/// Mixes the bits of a number, so that every output bit depends on every input bit.
fn mix_bits(number: u64) -> u64 {
    let number = (number ^ (number >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 29)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    number ^ (number >> 32)
}

/// Type of a frame, with its code on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    Opening = 1,
    Entries = 2,
    Purge = 3,
    Reset = 4,
}

impl FrameKind {
    fn of(code: u32) -> Option<FrameKind> {
        [
            FrameKind::Opening,
            FrameKind::Entries,
            FrameKind::Purge,
            FrameKind::Reset,
        ]
        .into_iter()
        .find(|kind| *kind as u32 == code)
    }
}

/// Position of a frame in the sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameOrder {
    pub sequence: u64,
    pub epoch: u64,
    /// Sequence number up to which all frames were on disk when this frame was written.
    pub synced: u64,
    /// Length of the segment's file that was on disk.
    pub synced_bytes: u64,
}

/// A frame with a valid checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub kind: FrameKind,
    pub order: FrameOrder,
    pub crc: u32,
    pub payload: Bytes,
    /// Number of bytes to the start of the next frame.
    pub bytes: usize,
}

/// Splits the first `length` bytes of a frame at file offset `at` into the pieces between its stamps. Yields
/// each piece's range in the unstamped frame, and its shift: the total size of the stamps before it.
fn pieces(
    length: usize,
    at: usize,
) -> impl DoubleEndedIterator<Item = (Range<usize>, usize)> + ExactSizeIterator {
    let first_piece_bytes = PIECE - at % SECTOR;
    (0..(at % SECTOR + length).div_ceil(PIECE)).map(move |nth| {
        let end = first_piece_bytes + nth * PIECE;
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
fn copy_without_stamps(bytes: &[u8], at: usize, out: &mut [u8]) -> Option<()> {
    for (piece, shift) in pieces(out.len(), at) {
        let stored = bytes.get(piece.start + shift..piece.end + shift)?;
        out[piece].copy_from_slice(stored);
    }
    Some(())
}

/// Fills in the header and the checksum of a frame, and returns the checksum. `frame` consists of space for
/// the header, followed by the payload.
pub(super) fn seal(frame: &mut [u8], kind: FrameKind, order: FrameOrder, mark: SegmentMark) -> u32 {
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
pub(super) fn stamp(frame: &mut Vec<u8>, at: usize, stamp: SectorStamp, failed_writes: u16) {
    let padded = frame.len().next_multiple_of(ALIGNMENT);
    frame.resize(stored_bytes(padded, at), 0);

    // Move the last piece first, so that no piece is overwritten before it has moved.
    let mut word = stamp.0 | u64::from(failed_writes << 1) | SectorStamp::LAST;
    for (piece, shift) in pieces(padded, at).rev() {
        let start = piece.start + shift;
        let end = piece.end + shift;
        frame.copy_within(piece, start);
        frame[end..end + STAMP].copy_from_slice(&word.to_le_bytes());
        word &= !SectorStamp::LAST;
    }
}

/// Returns the offsets from `from` on at which a frame of any segment may start, each with the rest of the file.
pub(super) fn frame_candidates(file: &[u8], from: usize) -> impl Iterator<Item = (usize, &[u8])> {
    (from..file.len())
        .step_by(ALIGNMENT)
        .map(|at| (at, &file[at..]))
        .filter(|(_, rest)| rest.starts_with(&FRAME_MAGIC))
}

/// Returns the header of the frame at the start of `bytes` if it belongs to this segment, without verifying the rest.
fn frame_header(bytes: &[u8], at: usize, mark: SegmentMark) -> Option<[u8; FRAME_HEADER]> {
    let mut header = [0; FRAME_HEADER];
    copy_without_stamps(bytes, at, &mut header)?;

    let belongs_to_segment =
        header.starts_with(&FRAME_MAGIC) && header[16..24] == mark.0.to_le_bytes();
    belongs_to_segment.then_some(header)
}

/// Returns whether `bytes`, which are at offset `at`, start like a frame of this segment.
pub(super) fn starts_like_frame(bytes: &[u8], at: usize, mark: SegmentMark) -> bool {
    frame_header(bytes, at, mark).is_some()
}

/// Returns the header and the payload of the frame at the start of `bytes`, without verifying them.
pub(super) fn unstamped(bytes: &[u8], at: usize, mark: SegmentMark) -> Option<Vec<u8>> {
    let header = frame_header(bytes, at, mark)?;
    let length = FieldReader(&header[8..]).length()?;
    if length > PAYLOAD_MAX || stored_bytes(FRAME_HEADER + length, at) > bytes.len() {
        return None;
    }

    let mut frame = vec![0; FRAME_HEADER + length];
    copy_without_stamps(bytes, at, &mut frame)?;
    Some(frame)
}

/// Decodes the frame at the start of `bytes`. Returns `None` if it is incomplete, is damaged, or belongs to
/// another segment. The frame's file offset `at` determines where its stamps are.
pub(super) fn decode_frame(bytes: &[u8], at: usize, mark: SegmentMark) -> Option<Frame> {
    let frame = unstamped(bytes, at, mark)?;

    let mut fields = FieldReader(frame.get(FRAME_CRC..)?);
    let crc = fields.u32()?;
    let _length = fields.u32()?;
    let kind = FrameKind::of(fields.u32()?)?;
    let _mark = fields.u64()?;
    let order = FrameOrder {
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

/// Decodes a frame like [`decode_frame`], and returns its entries. Returns `None` if it is invalid or of another kind.
pub(super) fn entries_of(bytes: &[u8], at: usize, mark: SegmentMark) -> Option<Vec<RaftLogEntry>> {
    let frame = decode_frame(bytes, at, mark)?;
    match decode_payload(frame.kind, &frame.payload)? {
        FramePayload::Entries(_, entries) => Some(entries),
        _ => None,
    }
}

/// Content of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FramePayload {
    Opening,
    Entries(Option<HardState>, Vec<RaftLogEntry>),
    Purge(LogPosition),
    Reset(LogPosition, HardState),
}

/// Decodes a payload. Returns `None` if it is invalid or has extra data.
pub(super) fn decode_payload(kind: FrameKind, bytes: &Bytes) -> Option<FramePayload> {
    let mut fields = FieldReader(bytes);
    let decoded = match kind {
        FrameKind::Opening => FramePayload::Opening,
        FrameKind::Entries => return decode_entries(bytes),
        FrameKind::Purge => FramePayload::Purge(fields.position()?),
        FrameKind::Reset => FramePayload::Reset(
            fields.position().filter(has_valid_index)?,
            fields.hard_state()?,
        ),
    };
    fields.0.is_empty().then_some(decoded)
}

/// Returns whether the index is below [`NUMBER_END`], so that the indexes of further entries can't overflow.
pub(super) fn has_valid_index(position: &LogPosition) -> bool {
    position.index < NUMBER_END
}

/// Decodes the payload of a [`FrameKind::Entries`] frame.
fn decode_entries(bytes: &Bytes) -> Option<FramePayload> {
    let mut fields = FieldReader(bytes);
    let flags = fields.u32()?;
    let count = fields.length()?;
    let hard_state = if flags & WITH_HARD_STATE == 0 {
        None
    } else {
        Some(fields.hard_state()?)
    };
    let first_index = fields.u64()?;

    // Don't allocate more than the payload can contain.
    let max_count = fields.0.len() / ENTRY_HEADER;
    let mut entries = Vec::with_capacity(count.min(max_count));
    for nth in 0..count as u64 {
        let index = first_index.checked_add(nth)?;
        entries.push(read_entry(&mut fields, index, bytes)?);
    }

    let is_valid = fields.0.is_empty() && flags & !WITH_HARD_STATE == 0 && first_index > 0;
    is_valid.then_some(FramePayload::Entries(hard_state, entries))
}

/// Reads the next entry. It shares the memory of `decode_payload`, which `fields` must point into.
fn read_entry(fields: &mut FieldReader<'_>, index: u64, payload: &Bytes) -> Option<RaftLogEntry> {
    let term = fields.u64()?;
    let position = LogPosition { term, index };
    if !has_valid_index(&position) {
        return None;
    }

    let kind = match fields.u32()? {
        0 => EntryKind::Normal,
        1 => EntryKind::Change,
        2 => EntryKind::ChangeV2,
        _ => return None,
    };

    let context_length = fields.length()?;
    let data_length = fields.length()?;
    Some(RaftLogEntry {
        position,
        kind,
        context: payload.slice_ref(fields.bytes(context_length)?),
        data: payload.slice_ref(fields.bytes(data_length)?),
    })
}

/// Returns the size of a payload with these entries in bytes.
pub(super) fn entries_bytes(entries: &[RaftLogEntry]) -> u64 {
    let sizes = entries
        .iter()
        .map(|entry| ENTRY_HEADER as u64 + entry.bytes());
    ENTRIES_PREFIX + sizes.sum::<u64>()
}

/// Encodes a hard state and consecutive entries. `next` is the index of the first entry, or of the next one if there
/// are none.
pub(super) fn put_entries(
    out: &mut Vec<u8>,
    hard_state: Option<HardState>,
    next: u64,
    entries: &[RaftLogEntry],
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
pub(super) struct FieldReader<'a>(pub &'a [u8]);

impl<'a> FieldReader<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32_le().ok()
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }

    /// Reads a length or a count, which takes four bytes.
    fn length(&mut self) -> Option<usize> {
        usize::try_from(self.u32()?).ok()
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
