//! Finds the boundaries of HTTP/2 frames in a stream of bytes.
//!
//! h2 doesn't report frames, but two rules depend on them: a client must not ping too often, and must finish its
//! handshake in time.

use stentor_proto::grpc::framing::{PREFIX_BYTES, Prefix};

/// Preface with which a client opens every HTTP/2 connection.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Length of a frame header in bytes.
pub(crate) const HEADER_LEN: usize = 9;

/// Maximum payload of a frame in bytes: the default of HTTP/2.
pub(crate) const MAX_FRAME_BYTES: usize = 16 << 10;

/// Frame types that this crate handles.
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PING: u8 = 6;
pub(crate) const CONTINUATION: u8 = 9;

/// Flag of a PING or SETTINGS frame that acknowledges another one.
pub(crate) const FLAG_ACK: u8 = 1;
/// Flag of the last frame of a header block.
pub(crate) const FLAG_END_HEADERS: u8 = 4;
const FLAG_PADDED: u8 = 8;
const FLAG_PRIORITY: u8 = 0x20;
/// Number of bytes before the header block in a HEADERS frame with [`FLAG_PRIORITY`].
const PRIORITY_LEN: usize = 5;

/// Header of a frame, without the stream id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// Length of the payload in bytes.
    pub(crate) length: usize,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
}

impl FrameHeader {
    fn parse([high, mid, low, kind, flags, ..]: &[u8; HEADER_LEN]) -> FrameHeader {
        let length = u32::from_be_bytes([0, *high, *mid, *low]) as usize;
        FrameHeader {
            length,
            kind: *kind,
            flags: *flags,
        }
    }

    /// Returns the header of the frame at the start of `bytes`, or `None` if it is incomplete.
    pub(crate) fn read(bytes: &[u8]) -> Option<FrameHeader> {
        bytes.first_chunk().map(FrameHeader::parse)
    }

    /// Returns the part of a header block in a complete HEADERS or CONTINUATION frame, or `None` if the frame is
    /// malformed.
    pub(crate) fn header_fragment(self, frame: &mut [u8]) -> Option<&mut [u8]> {
        let mut payload = frame.get_mut(HEADER_LEN..)?;
        if self.kind == CONTINUATION {
            return Some(payload);
        }

        if self.flags & FLAG_PADDED != 0 {
            let padding = usize::from(*payload.split_off_first_mut()?);
            let length = payload.len().checked_sub(padding)?;
            payload = payload.get_mut(..length)?;
        }
        if self.flags & FLAG_PRIORITY != 0 {
            payload = payload.get_mut(PRIORITY_LEN..)?;
        }
        Some(payload)
    }
}

/// Finds the headers in a stream of bytes that arrives in pieces of any size. Each header has a fixed length, and
/// contains the length of the payload after it. Used for HTTP/2 frames and for the gRPC messages in them.
#[derive(Debug)]
pub(crate) struct Framing<const HEADER: usize> {
    header: [u8; HEADER],
    /// Number of bytes in `header`.
    filled: usize,
    /// Number of payload bytes that have not arrived yet.
    payload: usize,
}

impl<const HEADER: usize> Default for Framing<HEADER> {
    fn default() -> Self {
        Framing {
            header: [0; HEADER],
            filled: 0,
            payload: 0,
        }
    }
}

impl<const HEADER: usize> Framing<HEADER> {
    /// Returns whether the bytes so far end with a complete payload.
    pub(crate) fn at_boundary(&self) -> bool {
        self.filled == 0 && self.payload == 0
    }

    /// Processes the next bytes and calls `on_header` for each header that they complete. `on_header` returns the
    /// length of the payload.
    fn feed_raw(&mut self, mut bytes: &[u8], mut on_header: impl FnMut(&[u8; HEADER]) -> usize) {
        while !bytes.is_empty() {
            if self.payload > 0 {
                let skipped = self.payload.min(bytes.len());
                self.payload -= skipped;
                bytes = bytes.get(skipped..).unwrap_or_default();
                continue;
            }

            let (header_part, rest) = bytes.split_at((HEADER - self.filled).min(bytes.len()));
            if let Some(destination) = self
                .header
                .get_mut(self.filled..self.filled + header_part.len())
            {
                destination.copy_from_slice(header_part);
            }
            self.filled += header_part.len();
            bytes = rest;

            if self.filled == HEADER {
                self.filled = 0;
                self.payload = on_header(&self.header);
            }
        }
    }
}

/// Finds HTTP/2 frames.
pub(crate) type FrameScanner = Framing<HEADER_LEN>;

impl FrameScanner {
    /// Processes the next bytes and calls `on_frame` for each frame header that they complete.
    pub(crate) fn feed(&mut self, bytes: &[u8], mut on_frame: impl FnMut(FrameHeader)) {
        self.feed_raw(bytes, |header| {
            let frame = FrameHeader::parse(header);
            on_frame(frame);
            frame.length
        });
    }
}

/// Finds gRPC messages.
pub(crate) type MessageScanner = Framing<PREFIX_BYTES>;

impl MessageScanner {
    /// Processes the next bytes and returns the number of message prefixes that they complete.
    pub(crate) fn count(&mut self, bytes: &[u8]) -> u64 {
        let mut messages = 0;
        self.feed_raw(bytes, |prefix| {
            messages += 1;
            Prefix::decode(prefix).length
        });
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: usize) -> Vec<u8> {
        let len = u32::try_from(payload).unwrap().to_be_bytes();
        let mut bytes = vec![len[1], len[2], len[3], kind, flags, 0, 0, 0, 1];
        bytes.resize(HEADER_LEN + payload, 0xaa);
        bytes
    }

    #[test]
    fn frames_are_found_for_any_packet_boundaries() {
        let bytes = [
            frame(4, 0, 18),
            frame(PING, 0, 8),
            frame(DATA, 1, 70_000),
            frame(PING, FLAG_ACK, 8),
        ]
        .concat();

        for piece in [1, 2, 7, 9, 10, 1_000, bytes.len()] {
            let mut scanner = FrameScanner::default();
            let mut seen = Vec::new();
            for chunk in bytes.chunks(piece) {
                scanner.feed(chunk, |frame| seen.push((frame.kind, frame.flags)));
            }
            assert_eq!(
                seen,
                [(4, 0), (PING, 0), (DATA, 1), (PING, FLAG_ACK)],
                "pieces of {piece}"
            );
            assert!(scanner.at_boundary());
        }

        let mut scanner = FrameScanner::default();
        scanner.feed(&bytes[..12], |_| {});
        assert!(!scanner.at_boundary());
    }

    #[test]
    fn messages_are_counted_for_any_packet_boundaries() {
        let bytes = [
            &[0, 0, 0, 0, 0][..],
            &[0, 0, 0, 0, 3, 1, 2, 3],
            &[1, 0, 0, 1, 0],
            &[7; 256],
        ]
        .concat();

        for piece in [1, 3, 5, 6, bytes.len()] {
            let mut scanner = MessageScanner::default();
            assert_eq!(
                bytes
                    .chunks(piece)
                    .map(|chunk| scanner.count(chunk))
                    .sum::<u64>(),
                3,
                "pieces of {piece}"
            );
            assert!(scanner.at_boundary());
        }
    }
}
