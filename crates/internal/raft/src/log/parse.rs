//! Functions for fuzzing: logs made from arbitrary bytes.

use std::sync::Arc;

use super::disk::Disk as _;
use super::files::segment_name;
use super::format::{self, FIRST_FRAME, FRAME_CRC, PIECE, SECTOR, STAMP, SegmentHeader};
use super::{Log, LogError, Options, memory};

/// Opens a log that consists of this segment.
///
/// # Errors
/// As [`Log::open`].
pub fn open(segment: &[u8], options: Options) -> Result<(memory::Disk, Option<Log>), LogError> {
    let disk = memory::Disk::new();
    let name = SegmentHeader::decode(segment).map_or(1, |header| header.number);
    disk.put(&segment_name(name), segment.to_vec());
    let log = Log::open(Arc::new(disk.clone()), options)?;
    Ok((disk, log))
}

/// Returns the segments of a log, oldest first.
pub fn segments(disk: &memory::Disk) -> Vec<Vec<u8>> {
    let names = disk.list().unwrap_or_default().into_iter().filter(|name| name.ends_with(".log"));
    names.filter_map(|name| disk.contents(&name)).collect()
}

/// Returns the segment with corrected checksums of header and frames.
pub fn with_right_checksums(segment: &[u8]) -> Vec<u8> {
    let mut segment = segment.to_vec();
    segment.first_chunk_mut().into_iter().for_each(format::set_header_crc);
    let Ok(header) = SegmentHeader::decode(&segment) else { return segment };
    let mut at = FIRST_FRAME;
    while let Some(frame) = format::unstamped(&segment[at..], at, header.mark()) {
        let field = at + FRAME_CRC + if at % SECTOR == PIECE { STAMP } else { 0 };
        segment[field..][..4].copy_from_slice(&crc32c::crc32c(&frame[8..]).to_le_bytes());
        at += format::stored_bytes(frame.len(), at);
    }
    segment
}
