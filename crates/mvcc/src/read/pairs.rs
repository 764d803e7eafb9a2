//! Key-value pairs as the fields of a response.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::ChangeId;

/// Encoded pairs in one buffer, each after its [head](encode_head).
#[derive(Default)]
pub(super) struct EncodedPairs {
    /// The changes that wrote the pairs.
    pub(super) changes: Vec<ChangeId>,
    /// Position of each pair in `bytes`, without its head.
    spans: Vec<Range<usize>>,
    bytes: Bytes,
}

/// Appends the tag and the length of a nested message.
pub(super) fn encode_head(field: u32, length: u64, out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(length, out);
}

impl EncodedPairs {
    pub(super) fn new<'a>(
        field: u32,
        pairs: impl Iterator<Item = (ChangeId, &'a [u8])>,
    ) -> EncodedPairs {
        let (mut changes, pairs): (Vec<ChangeId>, Vec<&[u8]>) = pairs.unzip();
        changes.shrink_to_fit();

        let length = pairs
            .iter()
            .map(|pair| 1 + encoded_len_varint(pair.len() as u64) + pair.len())
            .sum();
        let mut bytes = Vec::with_capacity(length);
        let mut spans = Vec::with_capacity(pairs.len());
        for pair in pairs {
            encode_head(field, pair.len() as u64, &mut bytes);
            let start = bytes.len();
            bytes.extend_from_slice(pair);
            spans.push(start..bytes.len());
        }

        EncodedPairs {
            changes,
            spans,
            bytes: bytes.into(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&*self.changes) + size_of_val(&*self.spans)
    }

    /// Returns the pair of each change, or `None` if it isn't here. `changes` must be in the same order as these pairs.
    pub(super) fn find<'a>(
        &'a self,
        changes: &'a [ChangeId],
    ) -> impl Iterator<Item = Option<&'a [u8]>> {
        let mut next = 0;
        changes.iter().map(move |wanted| {
            let rest = &self.changes[next..];
            let found = next + rest.iter().position(|change| change == wanted)?;
            next = found + 1;
            Some(&self.bytes[self.spans[found].clone()])
        })
    }
}

/// A part of a response, with a limit in bytes. Its first pair may exceed the limit, so that a reader always makes progress.
pub(super) struct Piece {
    pub(super) buffers: Vec<Bytes>,
    pub(super) len: usize,
    max_bytes: usize,
}

impl Piece {
    pub(super) fn new(max_bytes: usize) -> Piece {
        Piece {
            buffers: Vec::new(),
            len: 0,
            max_bytes,
        }
    }

    pub(super) fn room(&self) -> usize {
        self.max_bytes.saturating_sub(self.len)
    }

    pub(super) fn push(&mut self, buffer: Bytes) {
        self.len += buffer.len();
        self.buffers.push(buffer);
    }

    /// Keeps only `length` bytes from `start` on. They are copied, so that the original buffers can be freed.
    pub(super) fn keep(&mut self, mut start: usize, length: usize) {
        if start == 0 && self.len <= length {
            return;
        }

        let whole = std::mem::replace(self, Piece::new(length));
        for buffer in whole.buffers {
            let rest = buffer.get(start..).unwrap_or_default();
            self.push(Bytes::copy_from_slice(&rest[..rest.len().min(self.room())]));
            start = start.saturating_sub(buffer.len());
        }
    }

    /// Appends the pairs that fit, and returns their number.
    pub(super) fn append(&mut self, EncodedPairs { spans, bytes, .. }: &EncodedPairs) -> usize {
        let fitting = spans.partition_point(|span| span.end <= self.room());
        let count = if self.len == 0 {
            fitting.max(1)
        } else {
            fitting
        };

        match spans[..count].last() {
            Some(_) if count == spans.len() => self.push(bytes.clone()),
            // A slice would keep the other pairs in memory.
            Some(last) => self.push(Bytes::copy_from_slice(&bytes[..last.end])),
            None => {}
        }
        count
    }
}
