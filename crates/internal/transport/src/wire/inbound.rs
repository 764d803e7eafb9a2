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
    payload: usize,
    authorities: AuthorityFilter,
    held: BytesMut,
    /// Number of bytes in `held` that can be passed on.
    ready: usize,
}

impl Inbound {
    /// Passes on held bytes that are complete now. Returns whether there were any.
    pub(crate) fn pass_on(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        let len = self.ready.min(buf.remaining());
        buf.put_slice(self.held.get(..len).unwrap_or_default());
        self.held.advance(len);
        self.ready -= len;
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
            let complete = self.pass(read, on_frame);
            self.held
                .extend_from_slice(read.get(complete..).unwrap_or_default());
            buf.set_filled(start + complete);
        } else {
            let mut held = std::mem::take(&mut self.held);
            held.extend_from_slice(read);
            self.ready = self.pass(&mut held, on_frame);
            self.held = held;
            buf.set_filled(start);
        }
    }

    /// Releases incomplete frames after the client has closed its side, so that h2 reports the error. Returns whether
    /// there were any.
    pub(crate) fn end(&mut self) -> bool {
        self.ready = self.held.len();
        self.ready > 0
    }

    /// Processes the next bytes of the connection, and returns how many of them belong to complete frames.
    fn pass(&mut self, bytes: &mut [u8], mut on_frame: impl FnMut(FrameHeader)) -> usize {
        let mut passed = 0;
        loop {
            let skipped = self.payload.min(bytes.len() - passed);
            self.payload -= skipped;
            passed += skipped;
            let rest = bytes.get_mut(passed..).unwrap_or_default();
            let Some(frame) = FrameHeader::read(rest) else {
                return passed;
            };
            let block = match frame.kind {
                frames::HEADERS => HeaderBlock::split_off(rest),
                _ => Split::Other,
            };
            match block {
                Split::Whole(mut block) => {
                    block.filter(&mut self.authorities);
                    passed += block.frames_len;
                }
                Split::Incomplete => return passed,
                Split::Other => {
                    passed += HEADER_LEN;
                    self.payload = frame.length;
                }
            }
            on_frame(frame);
        }
    }
}

/// Header block of a HEADERS frame and the CONTINUATION frames after it.
struct HeaderBlock<'b> {
    first: &'b mut [u8],
    more: Vec<&'b mut [u8]>,
    /// Total length of its frames in bytes.
    frames_len: usize,
}

/// Beginning of a frame.
enum Split<'b> {
    Whole(HeaderBlock<'b>),
    Incomplete,
    /// Not a header block, or an invalid one, for which h2 closes the connection.
    Other,
}

impl<'b> HeaderBlock<'b> {
    fn split_off(mut rest: &'b mut [u8]) -> Split<'b> {
        let mut block = HeaderBlock {
            first: &mut [],
            more: Vec::new(),
            frames_len: 0,
        };
        for number in 0..MAX_BLOCK_FRAMES {
            let Some(frame) = FrameHeader::read(rest) else {
                return Split::Incomplete;
            };
            let expected = if number == 0 {
                frames::HEADERS
            } else {
                frames::CONTINUATION
            };
            if frame.kind != expected || frame.length > MAX_FRAME_BYTES {
                return Split::Other;
            }
            let Some(whole) = rest.split_off_mut(..HEADER_LEN + frame.length) else {
                return Split::Incomplete;
            };
            block.frames_len += whole.len();
            let Some(fragment) = frame.header_fragment(whole) else {
                return Split::Other;
            };
            if number == 0 {
                block.first = fragment;
            } else {
                block.more.push(fragment);
            }
            if frame.flags & frames::FLAG_END_HEADERS != 0 {
                return Split::Whole(block);
            }
        }
        Split::Other
    }

    fn filter(&mut self, authorities: &mut AuthorityFilter) {
        if self.more.is_empty() {
            return authorities.filter(self.first);
        }
        // A field can be split between two frames at any byte.
        let mut joined = [&*self.first, &self.more.concat()].concat();
        authorities.filter(&mut joined);
        let mut rest = &joined[..];
        rest.copy_to_slice(self.first);
        for fragment in &mut self.more {
            rest.copy_to_slice(fragment);
        }
    }
}
