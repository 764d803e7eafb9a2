//! Frames: entries with a checksum.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};
use stentor_proto::storagepb::{SnapshotEnd, SnapshotHeader};

use super::{RestoreError, damage_error};
use crate::engine::Family;
use crate::snapshot::header::{BLOCK, encode_header};

/// Size in bytes at which a frame is finished.
pub(super) const FRAME_BYTES: usize = 64 << 10;
/// Maximum size of a frame in bytes, sufficient for a single entry of maximum size.
const MAX_FRAME: u32 = 1 << 30;
const _: () = assert!(FRAME_BYTES < MAX_FRAME as usize);

/// Size in bytes of kind and length.
pub(super) const HEAD: usize = 5;
/// Size of the checksum in bytes.
pub(super) const CHECKSUM: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum SnapshotFrameKind {
    Entries = b'E',
    End = b'Z',
}

/// Encodes a snapshot into a buffer, from which the finished bytes are taken.
pub(super) struct FrameEncoder {
    bytes: BytesMut,
    /// Start of the unfinished frame in `bytes`.
    open: Option<usize>,
    /// Number of bytes that were taken.
    taken: u64,
    counts: SnapshotEnd,
}

impl FrameEncoder {
    /// Begins with the header and these records of [`Family::Meta`].
    pub(super) fn new(
        header: &SnapshotHeader,
        mut records: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> FrameEncoder {
        let bytes = BytesMut::from(&encode_header(header)[..]);
        let mut encoder = FrameEncoder {
            bytes,
            open: None,
            taken: 0,
            counts: SnapshotEnd::default(),
        };

        records.sort_unstable();
        for (key, value) in &records {
            encoder.entry(Family::Meta, key, value);
        }
        encoder.finish_frame();
        encoder
    }

    pub(super) fn entry(&mut self, family: Family, key: &[u8], value: &[u8]) {
        let start = self.ensure_frame(SnapshotFrameKind::Entries);
        let (byte, count) = match family {
            Family::History => (0, &mut self.counts.history_entries),
            Family::Meta => (1, &mut self.counts.meta_entries),
        };
        *count += 1;

        self.bytes.put_u8(byte);
        encode_varint(key.len() as u64, &mut self.bytes);
        encode_varint(value.len() as u64, &mut self.bytes);
        self.bytes.put_slice(key);
        self.bytes.put_slice(value);

        if self.bytes.len() - start >= FRAME_BYTES {
            self.finish_frame();
        }
    }

    /// Returns the start of the unfinished frame. Begins one if there is none.
    fn ensure_frame(&mut self, kind: SnapshotFrameKind) -> usize {
        *self.open.get_or_insert_with(|| {
            self.bytes.put_slice(&[kind as u8, 0, 0, 0, 0]);
            self.bytes.len() - HEAD
        })
    }

    /// Finishes the current frame, or adds an empty one.
    pub(super) fn finish_frame(&mut self) {
        let start = self.ensure_frame(SnapshotFrameKind::Entries);
        let frame = &mut self.bytes[start..];
        let len = (frame.len() - HEAD) as u32;
        frame[1..HEAD].copy_from_slice(&len.to_be_bytes());

        let crc = crc32c::crc32c(frame);
        self.bytes.put_u32(crc);
        self.open = None;
    }

    /// Adds the last frame and the padding.
    pub(super) fn end(&mut self) {
        self.finish_frame();
        self.ensure_frame(SnapshotFrameKind::End);
        self.bytes.put_slice(&self.counts.encode_to_vec());
        self.finish_frame();

        let len = self.taken + self.bytes.len() as u64;
        self.bytes
            .put_bytes(0, (len.next_multiple_of(BLOCK) - len) as usize);
    }

    /// Returns the number of bytes that can be taken.
    pub(super) fn ready(&self) -> usize {
        self.open.unwrap_or(self.bytes.len())
    }

    /// Returns the number of bytes that were taken.
    pub(super) fn taken(&self) -> u64 {
        self.taken
    }

    /// Takes up to `max` bytes.
    pub(super) fn take(&mut self, max: usize) -> Bytes {
        let len = self.ready().min(max);
        self.open = self.open.map(|start| start - len);
        self.taken += len as u64;
        self.bytes.split_to(len).freeze()
    }

    pub(super) fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }
}

/// Parses kind and payload length.
pub(super) fn parse_head(head: [u8; HEAD]) -> Result<(SnapshotFrameKind, u32), RestoreError> {
    let [kind, length @ ..] = head;
    let kind = match kind {
        b'E' => SnapshotFrameKind::Entries,
        b'Z' => SnapshotFrameKind::End,
        _ => return Err(damage_error("a frame of an unknown kind")),
    };
    match u32::from_be_bytes(length) {
        len if len > MAX_FRAME => Err(damage_error("a frame that is too long")),
        len => Ok((kind, len)),
    }
}

pub(super) fn check(
    head: [u8; HEAD],
    payload: &[u8],
    sum: [u8; CHECKSUM],
) -> Result<(), RestoreError> {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&head), payload);
    if crc == u32::from_be_bytes(sum) {
        Ok(())
    } else {
        Err(damage_error("the checksum of a frame is wrong"))
    }
}

/// Takes the first entry from a payload: its family, key and value.
pub(super) fn take_entry(payload: &mut Bytes) -> Result<(Family, Bytes, Bytes), RestoreError> {
    let family = match payload.try_get_u8() {
        Ok(0) => Family::History,
        Ok(1) => Family::Meta,
        _ => return Err(damage_error("an entry of an unknown family")),
    };
    let key_len = decode_varint(payload).map_err(|_| entry_cut_short())?;
    let value_len = decode_varint(payload).map_err(|_| entry_cut_short())?;

    let key = take_bytes(payload, key_len)?;
    let value = take_bytes(payload, value_len)?;
    Ok((family, key, value))
}

fn take_bytes(payload: &mut Bytes, len: u64) -> Result<Bytes, RestoreError> {
    match usize::try_from(len) {
        Ok(len) if len <= payload.len() => Ok(payload.split_to(len)),
        _ => Err(entry_cut_short()),
    }
}

fn entry_cut_short() -> RestoreError {
    damage_error("an entry is cut short")
}
