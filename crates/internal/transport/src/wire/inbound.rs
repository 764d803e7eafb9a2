//! Processes bytes from a client before the HTTP/2 library reads them.

use bytes::{Buf, BytesMut};
use tokio::io::ReadBuf;

use crate::wire::authority::AuthorityFilter;
use crate::wire::frames::{self, FrameHeader, HEADER_LEN, MAX_FRAME_BYTES};

/// Maximum number of frames in a header block. h2 accepts six (see its `calc_max_continuation_frames`), and closes the
/// connection if there are more.
const MAX_BLOCK_FRAMES: usize = 8;

/// Reports each frame to the connection, and filters header blocks.
///
/// Frames are inspected and changed in place, in h2's read buffer. Only an incomplete frame header or header block is
/// held back, at most [`MAX_BLOCK_FRAMES`] frames of [`MAX_FRAME_BYTES`]; h2 could not process it yet anyway.
#[derive(Debug, Default)]
pub(crate) struct Inbound {
    /// Number of payload bytes of the current frame that have not arrived yet.
    payload_left: usize,
    authorities: AuthorityFilter,
    held: BytesMut,
    /// Number of bytes in `held` that can be passed on.
    ready_len: usize,
}

impl Inbound {
    /// Copies held bytes that are now complete to `buf`. Returns whether there were any.
    pub(crate) fn release_held(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        let len = self.ready_len.min(buf.remaining());
        buf.put_slice(self.held.get(..len).unwrap_or_default());
        self.held.advance(len);
        self.ready_len -= len;

        if self.held.is_empty() {
            // Frees the buffer, so that an idle connection uses no memory for it.
            self.held = BytesMut::new();
        }
        len > 0
    }

    /// Processes newly read bytes, which start at `start` in `buf`. Leaves complete frames in `buf`, and holds back the
    /// rest. Calls `on_frame` for each frame except CONTINUATION.
    pub(crate) fn take(
        &mut self,
        buf: &mut ReadBuf<'_>,
        start: usize,
        on_frame: impl FnMut(FrameHeader),
    ) {
        let Some(read) = buf.filled_mut().get_mut(start..) else {
            return;
        };

        if self.held.is_empty() {
            let complete_len = self.process_frames(read, on_frame);
            self.held
                .extend_from_slice(read.get(complete_len..).unwrap_or_default());
            buf.set_filled(start + complete_len);
        } else {
            let mut held = std::mem::take(&mut self.held);
            held.extend_from_slice(read);
            self.ready_len = self.process_frames(&mut held, on_frame);
            self.held = held;
            buf.set_filled(start);
        }
    }

    /// Releases incomplete frames after the client has closed its side, so that h2 reports the error. Returns whether
    /// there were any.
    pub(crate) fn end(&mut self) -> bool {
        self.ready_len = self.held.len();
        self.ready_len > 0
    }

    /// Reports the frames in `bytes`, and filters their header blocks in place. Returns the number of bytes that may be
    /// passed to h2: all except an incomplete frame header or header block at the end.
    fn process_frames(&mut self, bytes: &mut [u8], mut on_frame: impl FnMut(FrameHeader)) -> usize {
        let mut processed_len = 0;
        loop {
            let skipped = self.payload_left.min(bytes.len() - processed_len);
            self.payload_left -= skipped;
            processed_len += skipped;

            let rest = bytes.get_mut(processed_len..).unwrap_or_default();
            let Some(frame) = FrameHeader::read(rest) else {
                return processed_len;
            };

            let block = match frame.kind {
                frames::HEADERS => HeaderBlock::split_off(rest),
                _ => BlockSearch::Other,
            };
            match block {
                BlockSearch::Whole(mut block) => {
                    block.filter(&mut self.authorities);
                    processed_len += block.frames_len;
                }
                BlockSearch::Incomplete => return processed_len,
                BlockSearch::Other => {
                    processed_len += HEADER_LEN;
                    self.payload_left = frame.length;
                }
            }
            on_frame(frame);
        }
    }
}

/// Header block of a HEADERS frame and the CONTINUATION frames after it.
struct HeaderBlock<'b> {
    first: &'b mut [u8],
    continuations: Vec<&'b mut [u8]>,
    /// Total length of its frames in bytes.
    frames_len: usize,
}

/// Result of looking for a header block at the start of some bytes.
enum BlockSearch<'b> {
    Whole(HeaderBlock<'b>),
    Incomplete,
    /// Not a header block, or an invalid one, for which h2 closes the connection.
    Other,
}

impl<'b> HeaderBlock<'b> {
    /// Collects the fragments of the header block with which `rest` begins.
    fn split_off(mut rest: &'b mut [u8]) -> BlockSearch<'b> {
        let mut block = HeaderBlock {
            first: &mut [],
            continuations: Vec::new(),
            frames_len: 0,
        };

        for number in 0..MAX_BLOCK_FRAMES {
            let Some(frame) = FrameHeader::read(rest) else {
                return BlockSearch::Incomplete;
            };
            let expected = if number == 0 {
                frames::HEADERS
            } else {
                frames::CONTINUATION
            };
            if frame.kind != expected || frame.length > MAX_FRAME_BYTES {
                return BlockSearch::Other;
            }

            let Some(frame_bytes) = rest.split_off_mut(..HEADER_LEN + frame.length) else {
                return BlockSearch::Incomplete;
            };
            block.frames_len += frame_bytes.len();
            let Some(fragment) = frame.header_fragment(frame_bytes) else {
                return BlockSearch::Other;
            };
            if number == 0 {
                block.first = fragment;
            } else {
                block.continuations.push(fragment);
            }

            if frame.flags & frames::FLAG_END_HEADERS != 0 {
                return BlockSearch::Whole(block);
            }
        }
        BlockSearch::Other
    }

    fn filter(&mut self, authorities: &mut AuthorityFilter) {
        if self.continuations.is_empty() {
            return authorities.filter(self.first);
        }

        // A field can be split between two frames at any byte.
        let mut joined = [&*self.first, &self.continuations.concat()].concat();
        authorities.filter(&mut joined);

        let mut rest = &joined[..];
        rest.copy_to_slice(self.first);
        for fragment in &mut self.continuations {
            rest.copy_to_slice(fragment);
        }
    }
}
