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
    if let Some(header) = segment.first_chunk_mut() {
        format::set_header_crc(header);
    }
    let Ok(header) = SegmentHeader::decode(&segment) else {
        return segment;
    };

    let mut at = FIRST_FRAME;
    while let Some(frame) = format::unstamped(&segment[at..], at, header.mark()) {
        // A frame that starts in the last word of a sector begins with that sector's stamp.
        let start = if at % SECTOR == PIECE { at + STAMP } else { at };
        let crc = crc32c::crc32c(&frame[8..]);
        segment[start + FRAME_CRC..][..4].copy_from_slice(&crc.to_le_bytes());
        at += format::stored_bytes(frame.len(), at);
    }
    segment
}
