//! The end marker: a small file that names the last synced frame.
//!
//! A log can't tell by itself that its end is missing: zeroed frames look like frames that were never written, and an
//! older copy is a valid log. So each sync is followed by a write to a small file outside of the log's directory, which
//! names the last frame. Appends don't wait for that file to reach the disk. After a power failure it may therefore
//! lag, but it is never ahead.
//!
//! | from byte | bytes | field |
//! |---|---|---|
//! | 0 | 8 | `STENTEND` |
//! | 8 | 8 | salt of the log |
//! | 16 | 8 | number of the segment with the last synced frame |
//! | 24 | 8 | sequence number of that frame |
//! | 32 | 4 | checksum of that frame |
//! | 36 | 4 | CRC32C of the bytes before |

use std::io;
use std::sync::Arc;

use bytes::BufMut as _;

use super::LogError;
use super::disk::{Disk, File};
use super::files::exhausted_or_io;
use super::format::{Fields, put_numbers};

/// File name of the log's end marker. The file belongs to the log: move or remove them together.
pub const END_MARKER: &str = "log.end";

const MAGIC: [u8; 8] = *b"STENTEND";
/// Size of the marker in bytes, without and with its checksum.
const FIELDS: usize = 36;
const BYTES: usize = FIELDS + 4;

/// A frame that was synced, along with all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct End {
    pub salt: u64,
    pub segment: u64,
    pub sequence: u64,
    pub crc: u32,
}

impl End {
    fn encode(&self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        let mut fields = &mut bytes[..];
        fields.put_slice(&MAGIC);
        put_numbers(&mut fields, [self.salt, self.segment, self.sequence]);
        fields.put_u32_le(self.crc);
        let crc = crc32c::crc32c(&bytes[..FIELDS]);
        bytes[FIELDS..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; BYTES]) -> Option<End> {
        let mut fields = Fields(bytes.strip_prefix(&MAGIC)?);
        let end = End {
            salt: fields.u64()?,
            segment: fields.u64()?,
            sequence: fields.u64()?,
            crc: fields.u32()?,
        };
        (end.encode() == *bytes).then_some(end)
    }
}

/// The result of reading the end marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoredMarker {
    Missing,
    /// The file says nothing about the end, but it proves that there was a log.
    Unreadable,
    End(End),
}

impl StoredMarker {
    pub(super) fn read(disk: &dyn Disk) -> Result<StoredMarker, LogError> {
        let file = match disk.open_end_marker() {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(StoredMarker::Missing);
            }
            Err(error) => return Err(LogError::io("open", END_MARKER, error)),
        };
        // The marker may be the only evidence of damage. A power failure must not make a refused log look intact again.
        let _ = file.sync();
        let mut bytes = [0; BYTES];
        let end = file
            .read(&mut bytes, 0)
            .ok()
            .and_then(|()| End::decode(&bytes));
        Ok(end.map_or(StoredMarker::Unreadable, StoredMarker::End))
    }

    pub(super) fn end(self) -> Option<End> {
        match self {
            StoredMarker::End(end) => Some(end),
            StoredMarker::Missing | StoredMarker::Unreadable => None,
        }
    }
}

/// The end marker, open for writing. A failed write only makes it lag, so it doesn't fail the change of the log.
#[derive(Debug)]
pub(super) struct EndMarker {
    file: Arc<dyn File>,
    /// Segments that the marker named when it was last written, and when it was last synced.
    written: u64,
    synced: u64,
    is_failing: bool,
}

impl EndMarker {
    /// Opens the marker, or creates it. The log must be durable by now, since the file proves that it exists.
    pub(super) fn open(disk: &dyn Disk) -> Result<EndMarker, LogError> {
        let file = match disk.open_end_marker() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create_end_marker(),
            opened => opened,
        };
        let file = file.map_err(|e| exhausted_or_io("open", END_MARKER, e))?;
        Ok(EndMarker {
            file,
            written: 0,
            synced: 0,
            is_failing: false,
        })
    }

    pub(super) fn write(&mut self, end: End) {
        self.written = end.segment;
        let result = self.file.write(&end.encode(), 0);
        self.report(result);
    }

    /// Returns whether a power failure could leave the marker a whole segment behind.
    pub(super) fn needs_sync(&self) -> bool {
        self.synced != self.written
    }

    pub(super) fn sync(&mut self) {
        self.synced = self.written;
        let result = self.file.sync();
        self.report(result);
    }

    fn report(&mut self, result: io::Result<()>) {
        if let Err(error) = &result
            && !self.is_failing
        {
            tracing::warn!(
                name = END_MARKER,
                %error,
                "can't write the log's end marker: a loss of the last entries may go unnoticed"
            );
        }
        self.is_failing = result.is_err();
    }
}
