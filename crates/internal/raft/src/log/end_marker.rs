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
use super::disk::{LogDisk, LogDiskFile};
use super::files::exhausted_or_io;
use super::format::{FieldReader, put_numbers};

/// File name of the log's end marker. The file belongs to the log: move or remove them together.
pub const END_MARKER: &str = "log.end";

const MAGIC: [u8; 8] = *b"STENTEND";
/// Size of the marker in bytes, without and with its checksum.
const FIELD_BYTES: usize = 36;
const MARKER_BYTES: usize = FIELD_BYTES + 4;

// A power failure must not tear the marker.
const _: () = assert!(MARKER_BYTES <= super::format::SECTOR);

/// A frame that was synced, along with all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncedEnd {
    pub salt: u64,
    pub segment: u64,
    pub sequence: u64,
    pub crc: u32,
}

impl SyncedEnd {
    fn encode(&self) -> [u8; MARKER_BYTES] {
        let mut bytes = [0; MARKER_BYTES];
        let mut fields = &mut bytes[..];
        fields.put_slice(&MAGIC);
        put_numbers(&mut fields, [self.salt, self.segment, self.sequence]);
        fields.put_u32_le(self.crc);

        let crc = crc32c::crc32c(&bytes[..FIELD_BYTES]);
        bytes[FIELD_BYTES..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; MARKER_BYTES]) -> Option<SyncedEnd> {
        let mut fields = FieldReader(bytes.strip_prefix(&MAGIC)?);
        let end = SyncedEnd {
            salt: fields.u64()?,
            segment: fields.u64()?,
            sequence: fields.u64()?,
            crc: fields.u32()?,
        };

        // Encoding the fields again verifies the checksum.
        (end.encode() == *bytes).then_some(end)
    }
}

/// The result of reading the end marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoredMarker {
    Missing,
    /// The file says nothing about the end, but it proves that there was a log.
    Unreadable,
    End(SyncedEnd),
}

impl StoredMarker {
    pub(super) fn read(disk: &dyn LogDisk) -> Result<StoredMarker, LogError> {
        let file = match disk.open_end_marker() {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(StoredMarker::Missing);
            }
            Err(error) => return Err(LogError::io("open", END_MARKER, error)),
        };

        // Sync the marker before relying on it. It may be the only evidence of damage, and if a power failure
        // rolled it back, a log that was rejected would look intact at the next start.
        let _ = file.sync();

        let mut bytes = [0; MARKER_BYTES];
        if file.read(&mut bytes, 0).is_ok()
            && let Some(end) = SyncedEnd::decode(&bytes)
        {
            Ok(StoredMarker::End(end))
        } else {
            Ok(StoredMarker::Unreadable)
        }
    }

    pub(super) fn end(self) -> Option<SyncedEnd> {
        match self {
            StoredMarker::End(end) => Some(end),
            StoredMarker::Missing | StoredMarker::Unreadable => None,
        }
    }

    /// Returns whether the marker is readable, but doesn't belong to the log with this salt.
    pub(super) fn is_of_another_log(self, salt: u64) -> bool {
        self.end().is_some_and(|end| end.salt != salt)
    }

    /// Logs a warning unless the marker names the end of the log with this salt.
    pub(super) fn warn_if_unusable(self, salt: u64) {
        let problem = match self {
            StoredMarker::Missing => "is missing",
            StoredMarker::Unreadable => "is unreadable",
            StoredMarker::End(_) if self.is_of_another_log(salt) => "belongs to another log",
            StoredMarker::End(_) => return,
        };
        tracing::warn!(
            name = END_MARKER,
            "the log's end marker {problem}: can't check that the log is the newest one"
        );
    }
}

/// The end marker, open for writing. A failed write only leaves the marker outdated, so it is logged and not
/// returned as an error.
#[derive(Debug)]
pub(super) struct EndMarker {
    file: Arc<dyn LogDiskFile>,
    /// Segments that the marker named when it was last written, and when it was last synced.
    written_segment: u64,
    synced_segment: u64,
    is_failing: bool,
}

impl EndMarker {
    /// Opens the marker, or creates it. The log must be durable by now, since the file proves that it exists.
    pub(super) fn open(disk: &dyn LogDisk) -> Result<EndMarker, LogError> {
        let file = match disk.open_end_marker() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create_end_marker(),
            opened => opened,
        };
        let file = file.map_err(|e| exhausted_or_io("open", END_MARKER, e))?;

        Ok(EndMarker {
            file,
            written_segment: 0,
            synced_segment: 0,
            is_failing: false,
        })
    }

    pub(super) fn write(&mut self, end: SyncedEnd) {
        self.written_segment = end.segment;
        let result = self.file.write(&end.encode(), 0);
        self.warn_on_first_failure(result);
    }

    /// Returns whether a power failure could leave the marker a whole segment behind.
    pub(super) fn needs_sync(&self) -> bool {
        self.synced_segment != self.written_segment
    }

    pub(super) fn sync(&mut self) {
        self.synced_segment = self.written_segment;
        let result = self.file.sync();
        self.warn_on_first_failure(result);
    }

    /// Logs the first of a series of failures.
    fn warn_on_first_failure(&mut self, result: io::Result<()>) {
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
