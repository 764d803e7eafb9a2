//! Functions for fuzzing: logs made from arbitrary bytes.

use std::sync::Arc;

use super::disk::Disk as _;
use super::files::segment_name;
use super::format::{FIRST_FRAME, SegmentHeader, correct_frame};
use super::{Log, LogError, Options, memory};

/// Opens a log that consists of this segment.
///
/// # Errors
/// As [`Log::open`].
pub fn open(segment: &[u8], options: Options) -> Result<(memory::Disk, Option<Log>), LogError> {
    let disk = memory::Disk::new();
    let name = SegmentHeader::decode(segment).map_or(1, |header| header.number);
    let write = || {
        disk.create(&segment_name(name))?.write(segment, 0)?;
        disk.sync()
    };
    write().unwrap_or_else(|e| unreachable!("memory can be written: {e}"));
    let log = Log::open(Arc::new(disk.clone()), options)?;
    Ok((disk, log))
}

/// Returns the segments of a log, oldest first.
pub fn segments(disk: &memory::Disk) -> Vec<Vec<u8>> {
    let read = |name: &String| {
        let file = disk.open(name)?;
        let mut bytes = vec![0; file.bytes()? as usize];
        file.read(&mut bytes, 0)?;
        Ok(bytes)
    };
    let names = disk.list().unwrap_or_default().into_iter().filter(|name| name.ends_with(".log"));
    let read = names.map(|name| read(&name)).collect::<std::io::Result<_>>();
    read.unwrap_or_else(|e| unreachable!("memory can be read: {e}"))
}

/// Returns the segment with corrected checksums of header and frames.
pub fn with_right_checksums(segment: &[u8]) -> Vec<u8> {
    let mut segment = segment.to_vec();
    super::format::correct_header(&mut segment);
    let Ok(header) = SegmentHeader::decode(&segment) else { return segment };
    let mut at = FIRST_FRAME;
    while let Some(bytes) = correct_frame(&mut segment, at, header.mark()) {
        at += bytes;
    }
    segment
}
