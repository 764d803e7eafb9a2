//! Functions for fuzzing: logs made from arbitrary bytes.

use super::files::segment_name;
use super::format::{self, FIRST_FRAME, FRAME_CRC, PIECE, SECTOR, STAMP, SegmentHeader};

/// Returns the name that the file of a segment must have.
pub fn name_of(segment: &[u8]) -> String {
    segment_name(SegmentHeader::decode(segment).map_or(1, |header| header.number))
}

/// Returns the segment with corrected checksums of header and frames.
pub fn with_right_checksums(segment: &[u8]) -> Vec<u8> {
    let mut segment = segment.to_vec();
    segment
        .first_chunk_mut()
        .into_iter()
        .for_each(format::set_header_crc);
    let Ok(header) = SegmentHeader::decode(&segment) else {
        return segment;
    };
    let mut at = FIRST_FRAME;
    while let Some(frame) = format::unstamped(&segment[at..], at, header.mark()) {
        let field = at + FRAME_CRC + if at % SECTOR == PIECE { STAMP } else { 0 };
        segment[field..][..4].copy_from_slice(&crc32c::crc32c(&frame[8..]).to_le_bytes());
        at += format::stored_bytes(frame.len(), at);
    }
    segment
}
