//! A response that is too large to be encoded at once, or that is split into fragments.
//!
//! Only its position in history is kept. Whenever the outbox has room, the next piece is encoded from there, so a
//! client that stops reading in the middle of a gigabyte costs no more memory than any other.

use stentor_mvcc::ChangeId;

use super::Stop;
use super::chunks::Chunks;
use crate::engine::{Outbox, StreamError};
use crate::history::chunk::{Chunk, Events, PrevKv};
use crate::history::excerpt::Remaining;
use crate::outbox::{EncodedEvent, EventRange, FRAGMENT, PIECE_BYTES};
use crate::read::Request;
use crate::watcher::{Options, Watcher};

pub(super) struct LargeResponse {
    /// The header and the watch id of each message, encoded.
    head: Vec<u8>,
    remaining: Remaining,
    /// Number of bytes of the next event that were encoded already.
    offset: usize,
    /// The current message.
    part: Part,
    /// Maximum size of a fragment in bytes; `None` to send a single message.
    fragment_bytes: Option<usize>,
}

/// A message: the whole response, or one of its fragments.
struct Part {
    /// Bytes left to encode.
    left: usize,
    /// True once the message's head was encoded.
    has_begun: bool,
    /// True if the response ends with this message.
    is_last: bool,
}

impl LargeResponse {
    /// Creates a response to `watcher`, in fragments of up to `fragment_bytes` if set.
    pub(super) fn new(
        watcher: &Watcher,
        head: Vec<u8>,
        events: EventRange,
        fragment_bytes: Option<usize>,
    ) -> LargeResponse {
        let whole = head.len() + events.bytes;
        let part = match fragment_bytes {
            None => Part {
                left: whole,
                has_begun: false,
                is_last: true,
            },
            Some(_) => Part {
                left: 0,
                has_begun: true,
                is_last: false,
            },
        };
        let remaining = Remaining {
            span: watcher.span.clone(),
            options: watcher.options,
            from: events.first,
            last: events.last,
            enough: 0,
        };
        LargeResponse {
            head,
            remaining,
            offset: 0,
            part,
            fragment_bytes,
        }
    }

    /// Creates a response with one of the net changes of `watcher`. These have no previous values.
    pub(super) fn of_net_change(
        watcher: &Watcher,
        head: Vec<u8>,
        put: EventRange,
    ) -> LargeResponse {
        let mut response = LargeResponse::new(watcher, head, put, None);
        response.remaining.options = Options::default();
        response
    }

    /// Returns the length of the response in bytes, or `None` if it is sent in fragments, which have their own lengths.
    pub(super) fn len_if_whole(&self) -> Option<usize> {
        self.fragment_bytes.is_none().then_some(self.part.left)
    }

    /// Encodes the next piece. Begins each fragment in `out`.
    pub(super) fn next_piece(
        &mut self,
        chunks: &mut Chunks,
        out: &mut dyn Outbox,
    ) -> Result<Vec<u8>, Stop> {
        let next_fragment = self.fragment_bytes.filter(|_| self.part.left == 0);
        let enough = next_fragment.unwrap_or(PIECE_BYTES) + self.offset;
        let (chunk, end) = chunks.next_events(Remaining {
            enough,
            ..self.remaining.clone()
        })?;
        let mut positions = self.positions(&chunk, enough);
        let mut known = None;
        if self.remaining.options.prev_kv() {
            let mut prev_kvs = Vec::new();
            let mut bytes = 0;
            for prev_kv in chunks.prev_kvs(Events::new(&chunk, &positions, None)?, usize::MAX) {
                bytes += prev_kv.pair_len().unwrap_or(0);
                prev_kvs.push(prev_kv);
                if bytes >= enough {
                    break;
                }
            }
            if prev_kvs.len() < positions.len() && bytes < enough {
                let enough = enough.max(chunks.read_ahead_bytes());
                return Err(Stop::Read(chunks.read(Request::PrevKvs {
                    watcher: None,
                    chunk,
                    positions,
                    enough,
                })));
            }
            positions.truncate(prev_kvs.len());
            known = Some(prev_kvs);
        }
        let events = Events::new(&chunk, &positions, known.as_deref())?;
        if let Some(limit) = next_fragment.filter(|_| !events.is_empty()) {
            self.part = self.next_part(events, limit);
            out.begin(self.part.left);
        }
        self.encode(events, end)
    }

    /// Returns the positions of the next events in a chunk, up to about `enough` bytes.
    fn positions(&self, chunk: &Chunk, enough: usize) -> Vec<u32> {
        let mut bytes = 0;
        let mut positions = Vec::new();
        let mut at = chunk.position_of(self.remaining.from);
        while let Some(record) = chunk
            .get(at)
            .filter(|record| record.id <= self.remaining.last && bytes < enough)
        {
            if self.remaining.wants(record) {
                bytes += record.encoded_pair().len();
                positions.push(at);
            }
            at += 1;
        }
        positions
    }

    /// Begins the next fragment: as many events as fit below `limit` bytes, at least one.
    fn next_part(&self, events: Events<'_>, limit: usize) -> Part {
        let head = self.head.len() + FRAGMENT.len();
        let mut left = head;
        let mut is_last = false;
        for (record, prev_kv) in events.iter() {
            let size = EncodedEvent::len_with(record, prev_kv.and_then(PrevKv::pair_len));
            if left + size >= limit && left > head {
                break;
            }
            left += size;
            is_last = record.id == self.remaining.last;
        }
        if is_last {
            left -= FRAGMENT.len();
        }
        Part {
            left,
            has_begun: false,
            is_last,
        }
    }

    /// Encodes about [`PIECE_BYTES`] of the current message from events that are complete up to `end` (exclusive).
    ///
    /// # Errors
    /// Fails if history has changed since the message was started. A started message can't be withdrawn.
    fn encode(&mut self, events: Events<'_>, end: ChangeId) -> Result<Vec<u8>, Stop> {
        let mut piece = Vec::new();
        if !self.part.has_begun {
            piece.extend_from_slice(&self.head);
            if !self.part.is_last {
                piece.extend(FRAGMENT);
            }
            self.part.has_begun = true;
        }
        let mut is_over = false;
        for (record, prev_kv) in events.iter() {
            if piece.len() >= PIECE_BYTES || piece.len() >= self.part.left {
                break;
            }
            let event = EncodedEvent::new(record, prev_kv.map_or(Ok(None), PrevKv::pair)?);
            let begun = piece.len();
            event.append_part(self.offset, PIECE_BYTES - begun, &mut piece);
            self.offset += piece.len() - begun;
            if self.offset == event.len() {
                is_over = record.id == self.remaining.last;
                self.offset = 0;
                self.remaining.from = record.id.next();
            }
        }
        if events.is_empty() {
            // The rest of this chunk has no matching event.
            self.remaining.from = end;
        }
        let differs = Stop::Failed(StreamError::IncompleteResponse);
        let Some(left) = self.part.left.checked_sub(piece.len()) else {
            return Err(differs);
        };
        self.part.left = left;
        let has_more = self.remaining.from <= self.remaining.last;
        if is_over == self.is_over() && (is_over || has_more) {
            Ok(piece)
        } else {
            Err(differs)
        }
    }

    /// Returns whether the whole response was encoded.
    pub(super) fn is_over(&self) -> bool {
        self.part.is_last && self.part.left == 0
    }
}
