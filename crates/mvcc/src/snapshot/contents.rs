//! Reads the contents of snapshots.

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;
use stentor_proto::storagepb::{SnapshotEnd, SnapshotHeader};

use super::frame::{CHECKSUM, FRAME_BYTES, HEAD, SnapshotFrameKind, check, parse_head, take_entry};
use super::{RestoreError, Trailer, damage_error};
use crate::engine::Family;
use crate::snapshot::header::{BLOCK, read_header};
use crate::{ChangeId, ProgressLog, Record, meta};

/// Part of a snapshot's contents.
#[derive(Clone, Debug, PartialEq)]
pub enum SnapshotItem {
    /// Change of a key. Changes have ascending ids.
    Change(Record),
    /// Record of an [`Extension`](crate::Extension).
    ExtensionRecord {
        /// Key of the record.
        key: Bytes,
        /// Value of the record.
        value: Bytes,
    },
}

/// Iterates over the contents of a snapshot, for programs that convert it to another format. Ends after an error.
pub struct SnapshotContents<R> {
    frames: FrameReader<R>,
    has_failed: bool,
}

impl<R: Read> SnapshotContents<R> {
    /// Reads the header of a snapshot. A [trailer](Trailer) is ignored.
    ///
    /// # Errors
    /// The data is not a snapshot, or reading failed.
    pub fn open(reader: R) -> Result<SnapshotContents<R>, RestoreError> {
        Ok(SnapshotContents {
            frames: FrameReader::open(reader, None)?,
            has_failed: false,
        })
    }

    /// Returns the header of the snapshot.
    pub fn header(&self) -> &SnapshotHeader {
        &self.frames.header
    }

    fn next_content(&mut self) -> Result<Option<SnapshotItem>, RestoreError> {
        while let Some(SnapshotEntry { key, value, change }) = self.frames.next_entry()? {
            match change {
                Some(record) => return Ok(Some(SnapshotItem::Change(record))),
                // The header has the same information.
                None if meta::is_own(&key) => {}
                None => return Ok(Some(SnapshotItem::ExtensionRecord { key, value })),
            }
        }
        Ok(None)
    }
}

impl<R: Read> Iterator for SnapshotContents<R> {
    type Item = Result<SnapshotItem, RestoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let next = self.next_content();
        self.has_failed = next.is_err();
        next.transpose()
    }
}

/// Reads a whole snapshot with its [trailer](Trailer), and checks its checksums and changes. Returns its header.
///
/// # Errors
/// The data is not a complete and intact snapshot, or reading failed.
pub fn verify(reader: &mut dyn Read) -> Result<SnapshotHeader, RestoreError> {
    let mut frames = FrameReader::open(reader, Some(Trailer::default()))?;
    while frames.next_entry()?.is_some() {}
    Ok(frames.header)
}

/// An entry of the engine.
pub(super) struct SnapshotEntry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The decoded entry, if it belongs to history.
    pub(super) change: Option<Record>,
}

/// Reads a snapshot frame by frame. Verifies checksums, the changes and their order, and that nothing is missing.
pub(super) struct FrameReader<R> {
    source: ChecksummedInput<R>,
    pub(super) header: SnapshotHeader,
    pub(super) log: Option<ProgressLog>,
    /// The rest of the current frame.
    payload: Bytes,
    /// Number of entries so far.
    counts: SnapshotEnd,
    last_change: Option<ChangeId>,
    has_ended: bool,
}

impl<R: Read> FrameReader<R> {
    pub(super) fn open(
        reader: R,
        trailer: Option<Trailer>,
    ) -> Result<FrameReader<R>, RestoreError> {
        let mut source = ChecksummedInput {
            reader,
            position: 0,
            trailer,
        };
        let header = read_header(&mut source)?;
        let counts = SnapshotEnd::default();
        Ok(FrameReader {
            source,
            header,
            log: None,
            payload: Bytes::new(),
            counts,
            last_change: None,
            has_ended: false,
        })
    }

    /// Returns the next entry, or `None` at the end.
    pub(super) fn next_entry(&mut self) -> Result<Option<SnapshotEntry>, RestoreError> {
        while self.payload.is_empty() {
            if self.has_ended {
                return Ok(None);
            }
            self.next_frame()?;
        }

        let (family, key, value) = take_entry(&mut self.payload)?;
        let change = match family {
            Family::History => {
                self.counts.history_entries += 1;
                Some(self.check_change(&key, value.clone())?)
            }
            Family::Meta => {
                self.counts.meta_entries += 1;
                None
            }
        };
        Ok(Some(SnapshotEntry { key, value, change }))
    }

    fn next_frame(&mut self) -> Result<(), RestoreError> {
        let (kind, payload) = self.source.frame()?;
        if let Some(log) = &self.log {
            log.add(payload.len() as u64);
        }

        if kind == SnapshotFrameKind::Entries {
            self.payload = payload;
            return Ok(());
        }

        let expected =
            SnapshotEnd::decode(payload).map_err(|_| damage_error("its end is malformed"))?;
        if expected != self.counts {
            return Err(damage_error("entries are missing"));
        }

        self.source.finish()?;
        self.has_ended = true;
        Ok(())
    }

    fn check_change(&mut self, key: &[u8], value: Bytes) -> Result<Record, RestoreError> {
        let id =
            ChangeId::from_bytes(key).ok_or_else(|| damage_error("a change without a revision"))?;
        if self.last_change.is_some_and(|last| id <= last)
            || id.revision.get() > self.header.revision
        {
            return Err(damage_error(format!("change {id} is out of place")));
        }

        self.last_change = Some(id);
        Record::decode(id, value).map_err(|e| damage_error(format!("change {id}: {e}")))
    }
}

/// Reads the stream and computes its checksum.
struct ChecksummedInput<R> {
    reader: R,
    position: u64,
    /// Missing if the stream has none.
    trailer: Option<Trailer>,
}

impl<R: Read> Read for ChecksummedInput<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.reader.read(into)?;
        if let Some(trailer) = &mut self.trailer {
            trailer.update(&into[..len]);
        }
        self.position += len as u64;
        Ok(len)
    }
}

impl<R: Read> ChecksummedInput<R> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], RestoreError> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes).map_err(read_error)?;
        Ok(bytes)
    }

    fn frame(&mut self) -> Result<(SnapshotFrameKind, Bytes), RestoreError> {
        let head: [u8; HEAD] = self.array()?;
        let (kind, len) = parse_head(head)?;

        // Allocate as data arrives, since a corrupt length could be huge.
        let mut payload = Vec::new();
        while payload.len() < len as usize {
            let start = payload.len();
            payload.resize((len as usize).min(start + 2 * FRAME_BYTES), 0);
            self.read_exact(&mut payload[start..]).map_err(read_error)?;
        }

        check(head, &payload, self.array::<CHECKSUM>()?)?;
        Ok((kind, payload.into()))
    }

    /// Checks what follows the last frame: padding, trailer, and end of the stream.
    fn finish(&mut self) -> Result<(), RestoreError> {
        let mut padding = Vec::new();
        let missing = self.position.next_multiple_of(BLOCK) - self.position;
        self.by_ref()
            .take(missing)
            .read_to_end(&mut padding)
            .map_err(read_error)?;
        if padding.len() < missing as usize || padding.iter().any(|byte| *byte != 0) {
            return Err(damage_error("its end is cut short or overwritten"));
        }

        let Some(trailer) = self.trailer.take() else {
            return Ok(());
        };
        if self.array::<32>()? != trailer.finish() {
            return Err(damage_error("its SHA-256 is another one"));
        }

        match self.read(&mut [0]).map_err(RestoreError::Read)? {
            0 => Ok(()),
            _ => Err(damage_error("something follows its end")),
        }
    }
}

fn read_error(error: io::Error) -> RestoreError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => damage_error("it ends too early"),
        _ => RestoreError::Read(error),
    }
}
