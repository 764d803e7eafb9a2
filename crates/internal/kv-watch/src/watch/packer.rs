//! Combines responses into frames that fill the DATA frames of HTTP/2.

use bytes::{Bytes, BytesMut};
use stentor_proto::grpc::framing::{PREFIX_BYTES, Prefix};
use stentor_watch::engine::Outbox;

/// Size of a DATA frame, unless the client accepts larger ones.
pub(super) const FRAME_BYTES: usize = 16 << 10;

/// Number of bytes by which a small response may exceed the current frame. The rest is sent in the next frame, instead
/// of delaying the whole response.
const OVERHANG_BYTES: usize = 4 << 10;

/// Minimum size of a frame's buffer.
const MIN_BUFFER_BYTES: usize = 512;
const _: () = assert!(MIN_BUFFER_BYTES <= FRAME_BYTES + OVERHANG_BYTES);

/// Encoded responses with their prefixes, until the connection takes them.
#[derive(Default)]
pub(super) struct Packer {
    bytes: BytesMut,
    /// Length of the last frame, which is an estimate for the next one.
    last_frame_len: usize,
}

impl Packer {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes.len() >= FRAME_BYTES
    }

    /// Returns the next frame, or `None` if there is no data. Holds no memory when it is empty.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        if self.bytes.is_empty() {
            return None;
        }

        let frame = if self.is_full() {
            self.bytes.split_to(FRAME_BYTES)
        } else {
            std::mem::take(&mut self.bytes)
        };
        if self.bytes.is_empty() {
            // Even when empty, the remainder of a split would keep the frame's buffer alive.
            self.bytes = BytesMut::new();
        }

        self.last_frame_len = frame.len();
        Some(frame.freeze())
    }

    /// Makes room for the whole frame at once, since growing step by step would copy it again.
    fn reserve(&mut self, len: usize) {
        let needed = len.min(self.room());
        if self.bytes.capacity() >= self.bytes.len() + needed {
            return;
        }

        // The size is estimated from the last frame instead of using the maximum. A frame keeps its whole buffer until it
        // is sent, but the memory budget counts only its length.
        let estimated_frame =
            (2 * self.last_frame_len).clamp(MIN_BUFFER_BYTES, FRAME_BYTES + OVERHANG_BYTES);
        let estimated_rest = estimated_frame.saturating_sub(self.bytes.len());
        self.bytes.reserve(estimated_rest.max(needed));
    }
}

impl Outbox for Packer {
    fn room(&self) -> usize {
        if self.is_full() {
            0
        } else {
            FRAME_BYTES + OVERHANG_BYTES - self.bytes.len()
        }
    }

    fn begin(&mut self, len: usize) {
        self.reserve(PREFIX_BYTES + len);
        // A stream cancels a watcher rather than send it a response above 4 GiB.
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        self.bytes.extend_from_slice(&Prefix::encode(len));
    }

    fn put(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        self.bytes.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_frames_have_small_buffers() {
        let mut packer = Packer::default();
        for _ in 0..3 {
            packer.begin(1000);
            packer.put(&[0; 1000]);
            assert!(packer.bytes.capacity() <= 2 * packer.bytes.len());
            packer.take().unwrap();
        }
    }

    #[test]
    fn frames_are_filled_completely() {
        let mut packer = Packer::default();
        assert!(packer.take().is_none());

        let mut sent = Vec::new();
        let mut expected = Vec::new();
        for n in 0..200u8 {
            while packer.room() == 0 {
                let frame = packer.take().unwrap();
                assert_eq!(frame.len(), FRAME_BYTES);
                sent.extend_from_slice(&frame);
            }

            let message = vec![n; 40 * usize::from(n)];
            packer.begin(message.len());
            expected.push(0);
            expected.extend_from_slice(&(message.len() as u32).to_be_bytes());
            expected.extend_from_slice(&message);

            // Behaves like a stream: data that doesn't fit is written later.
            let mut rest = &message[..];
            while !rest.is_empty() {
                if packer.room() == 0 {
                    sent.extend_from_slice(&packer.take().unwrap());
                }
                let (now, later) = rest.split_at(rest.len().min(packer.room()));
                packer.put(now);
                rest = later;
            }
        }

        while let Some(frame) = packer.take() {
            sent.extend_from_slice(&frame);
        }
        assert!(sent == expected);
        assert_eq!(packer.bytes.capacity(), 0);
    }
}
