//! A response that is too large to be encoded at once, or that is split into fragments.
//!
//! Only its position in history is kept. Whenever the outbox has room, the next piece is encoded from there, so a
//! client that stops reading in the middle of a gigabyte costs no more memory than any other.

use stentor_mvcc::{ChangeId, Record};

use super::chunks::Chunks;
use super::{Stop, StreamError};
use crate::collections::span::Span;
use crate::history::chunk::{Chunk, Events, PrevKv};
use crate::history::excerpt::Remaining;
use crate::outbox::{EncodedEvent, EventRange, Outbox, PIECE_BYTES, append_head, head_len};
use crate::read::Request;
use crate::watcher::{Options, Watcher};

pub(super) struct LargeResponse {
    span: Span,
    options: Options,
    watch_id: i64,
    /// The encoded header field of each message.
    header: Vec<u8>,
    /// The next event, and how many of its bytes were encoded already.
    next: ChangeId,
    offset: usize,
    /// The last event.
    last: ChangeId,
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
        header: Vec<u8>,
        events: EventRange,
        fragment_bytes: Option<usize>,
    ) -> LargeResponse {
        let whole = head_len(&header, watcher.id, false) + events.bytes;
        let part = match fragment_bytes {
            None => Part { left: whole, has_begun: false, is_last: true },
            Some(_) => Part { left: 0, has_begun: true, is_last: false },
        };
        LargeResponse {
            span: watcher.span.clone(),
            options: watcher.options,
            watch_id: watcher.id,
            header,
            next: events.first,
            offset: 0,
            last: events.last,
            part,
            fragment_bytes,
        }
    }

    /// Returns the length of the response in bytes, or `None` if it is sent in fragments, which have their own lengths.
    pub(super) fn len_if_whole(&self) -> Option<usize> {
        self.fragment_bytes.is_none().then_some(self.part.left)
    }

    /// Encodes the next piece. Begins each fragment in `out`.
    pub(super) fn next_piece(&mut self, chunks: &mut Chunks, out: &mut dyn Outbox) -> Result<Vec<u8>, Stop> {
        let next_fragment = self.fragment_bytes.filter(|_| self.part.left == 0);
        let enough = next_fragment.unwrap_or(PIECE_BYTES) + self.offset;
        let (chunk, end) = chunks.next_events(self.remaining(enough))?;
        let mut positions = self.positions(&chunk, enough);
        let mut known = None;
        if self.options.prev_kv() {
            let prev_kvs = chunks.prev_kvs(Events::new(&chunk, &positions, None)?, usize::MAX);
            let bytes: usize = prev_kvs.iter().filter_map(PrevKv::pair_len).sum();
            if prev_kvs.len() < positions.len() && bytes < enough {
                return Err(Stop::Read(chunks.read(Request::PrevKvs { watcher: None, chunk, positions, enough })));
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
        let mut at = chunk.position_of(self.next);
        while let Some(record) = chunk.get(at).filter(|record| record.id <= self.last && bytes < enough) {
            if self.wants(record) {
                bytes += record.encoded_pair().len();
                positions.push(at);
            }
            at += 1;
        }
        positions
    }

    fn wants(&self, record: &Record) -> bool {
        self.span.contains(record.key()) && self.options.pass(record)
    }

    /// Begins the next fragment: as many events as fit below `limit` bytes, at least one.
    fn next_part(&self, events: Events<'_>, limit: usize) -> Part {
        let head = head_len(&self.header, self.watch_id, true);
        let mut left = head;
        let mut is_last = false;
        for (record, prev_kv) in events.iter() {
            let size = EncodedEvent::len_with(record, prev_kv.and_then(PrevKv::pair_len));
            if left + size >= limit && left > head {
                break;
            }
            left += size;
            is_last = record.id == self.last;
        }
        if is_last {
            left -= head - head_len(&self.header, self.watch_id, false);
        }
        Part { left, has_begun: false, is_last }
    }

    /// Describes the events that are still to be sent.
    fn remaining(&self, enough: usize) -> Remaining {
        Remaining { span: self.span.clone(), options: self.options, from: self.next, last: self.last, enough }
    }

    /// Encodes about [`PIECE_BYTES`] of the current message from events that are complete up to `end` (exclusive).
    ///
    /// # Errors
    /// Fails if history has changed since the message was started. A started message can't be withdrawn.
    fn encode(&mut self, events: Events<'_>, end: ChangeId) -> Result<Vec<u8>, Stop> {
        let mut piece = Vec::new();
        if !self.part.has_begun {
            append_head(&mut piece, &self.header, self.watch_id, !self.part.is_last);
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
                is_over = record.id == self.last;
                self.offset = 0;
                self.next = record.id.next();
            }
        }
        if events.is_empty() {
            // The rest of this chunk has no matching event.
            self.next = end;
        }
        let differs = Stop::Failed(StreamError::IncompleteResponse);
        let Some(left) = self.part.left.checked_sub(piece.len()) else { return Err(differs) };
        self.part.left = left;
        let has_more = self.next <= self.last;
        if is_over == self.is_over() && (is_over || has_more) { Ok(piece) } else { Err(differs) }
    }

    /// Returns whether the whole response was encoded.
    pub(super) fn is_over(&self) -> bool {
        self.part.is_last && self.part.left == 0
    }
}
