//! A response that is too large to be encoded at once, or that is split into fragments.
//!
//! Only its position in history is kept. Whenever the outbox has room, the next piece is encoded from there, so a
//! client that stops reading in the middle of a gigabyte costs no more memory than any other.

use stentor_mvcc::ChangeId;

use super::Stop;
use super::chunks::HeldHistory;
use crate::engine::{Outbox, StreamError};
use crate::history::chunk::{Events, HistoryChunk, PrevKv, encode_event};
use crate::history::excerpt::RemainingEvents;
use crate::outbox::{EncodedEvent, EventRange, FRAGMENT, PIECE_BYTES};
use crate::read::{PrevKvsRequest, ReadRequest};
use crate::watcher::{Watcher, WatcherOptions};

pub(super) struct LargeResponse {
    /// The header and the watch id of each message, encoded.
    head: Vec<u8>,
    remaining: RemainingEvents,
    /// Number of bytes of the next event that were encoded already.
    event_offset: usize,
    /// The current message.
    message: CurrentMessage,
    /// Maximum size of a fragment in bytes; `None` to send a single message.
    fragment_bytes: Option<usize>,
}

/// A message: the whole response, or one of its fragments.
struct CurrentMessage {
    /// Bytes left to encode.
    bytes_left: usize,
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
        let message = match fragment_bytes {
            None => CurrentMessage {
                bytes_left: head.len() + events.bytes,
                has_begun: false,
                is_last: true,
            },
            // Start as if a fragment had just ended, so that `next_piece` begins the first fragment.
            Some(_) => CurrentMessage {
                bytes_left: 0,
                has_begun: true,
                is_last: false,
            },
        };

        let remaining = RemainingEvents {
            span: watcher.span.clone(),
            options: watcher.options,
            from: events.first,
            last: events.last,
            byte_budget: 0,
        };

        LargeResponse {
            head,
            remaining,
            event_offset: 0,
            message,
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
        response.remaining.options = WatcherOptions::default();
        response
    }

    /// Returns the length of the response in bytes, or `None` if it is sent in fragments, which have their own lengths.
    pub(super) fn len_if_whole(&self) -> Option<usize> {
        self.fragment_bytes
            .is_none()
            .then_some(self.message.bytes_left)
    }

    /// Encodes and returns about [`PIECE_BYTES`] more of the response. `out` is only told when a fragment begins.
    pub(super) fn next_piece(
        &mut self,
        held_history: &mut HeldHistory,
        out: &mut dyn Outbox,
    ) -> Result<Vec<u8>, Stop> {
        // A fragment begins with its length, so all of its events must be loaded for its first piece.
        let new_fragment_bytes = if self.message.bytes_left == 0 {
            self.fragment_bytes
        } else {
            None
        };
        let byte_budget = new_fragment_bytes.unwrap_or(PIECE_BYTES) + self.event_offset;

        let (chunk, chunk_end) = held_history.next_events(RemainingEvents {
            byte_budget,
            ..self.remaining.clone()
        })?;
        let mut positions = self.next_positions(&chunk, byte_budget);

        let mut prev_kvs = None;
        if self.remaining.options.prev_kv() {
            let changes = Events::new(&chunk, &positions, None)?;
            let Some(known) = known_prev_kvs(held_history, changes, byte_budget) else {
                let byte_budget = byte_budget.max(held_history.read_ahead_bytes());
                let request = PrevKvsRequest {
                    watcher: None,
                    chunk,
                    positions,
                    byte_budget,
                };
                return Err(Stop::Read(held_history.read(ReadRequest::PrevKvs(request))));
            };
            positions.truncate(known.len());
            prev_kvs = Some(known);
        }

        let events = Events::new(&chunk, &positions, prev_kvs.as_deref())?;
        if let Some(limit) = new_fragment_bytes
            && !events.is_empty()
        {
            self.message = self.next_fragment(events, limit);
            out.begin(self.message.bytes_left);
        }
        self.encode(events, chunk_end)
    }

    /// Returns the positions of the next events in a chunk, up to about `byte_budget`.
    fn next_positions(&self, chunk: &HistoryChunk, byte_budget: usize) -> Vec<u32> {
        let mut bytes = 0;
        let mut positions = Vec::new();
        let mut at = chunk.position_of(self.remaining.from);
        while let Some(record) = chunk.get(at)
            && record.id <= self.remaining.last
            && bytes < byte_budget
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
    fn next_fragment(&self, events: Events<'_>, limit: usize) -> CurrentMessage {
        let head_len = self.head.len() + FRAGMENT.len();
        let mut bytes_left = head_len;
        let mut is_last = false;
        for (record, prev_kv) in events.iter() {
            let event_len = EncodedEvent::len_with(record, prev_kv.and_then(PrevKv::pair_len));
            let has_event = bytes_left > head_len;
            if has_event && bytes_left + event_len >= limit {
                break;
            }
            bytes_left += event_len;
            is_last = record.id == self.remaining.last;
        }

        // The last message of a response isn't marked as a fragment.
        if is_last {
            bytes_left -= FRAGMENT.len();
        }
        CurrentMessage {
            bytes_left,
            has_begun: false,
            is_last,
        }
    }

    /// Encodes about [`PIECE_BYTES`] of the current message. `events` come from a chunk that has every change before
    /// `chunk_end`.
    ///
    /// # Errors
    /// Fails if history has changed since the message was started. A started message can't be withdrawn.
    fn encode(&mut self, events: Events<'_>, chunk_end: ChangeId) -> Result<Vec<u8>, Stop> {
        let mut piece = Vec::new();
        if !self.message.has_begun {
            piece.extend_from_slice(&self.head);
            if !self.message.is_last {
                piece.extend(FRAGMENT);
            }
            self.message.has_begun = true;
        }

        let has_last_event = self.append_events(events, &mut piece)?;
        if events.is_empty() {
            // The rest of this chunk has no matching event.
            self.remaining.from = chunk_end;
        }

        // The events must end exactly at the length that the message has announced.
        let Some(bytes_left) = self.message.bytes_left.checked_sub(piece.len()) else {
            return Err(Stop::Failed(StreamError::IncompleteResponse));
        };
        self.message.bytes_left = bytes_left;
        let is_consistent = if has_last_event {
            self.is_finished()
        } else {
            !self.is_finished() && self.remaining.from <= self.remaining.last
        };
        if !is_consistent {
            return Err(Stop::Failed(StreamError::IncompleteResponse));
        }

        Ok(piece)
    }

    /// Appends events until the piece or the message is full, which may be within an event. Returns whether the last
    /// event of the response is now complete.
    fn append_events(&mut self, events: Events<'_>, piece: &mut Vec<u8>) -> Result<bool, Stop> {
        let mut has_last_event = false;
        for (record, prev_kv) in events.iter() {
            if piece.len() >= PIECE_BYTES || piece.len() >= self.message.bytes_left {
                break;
            }

            let event = encode_event(record, prev_kv)?;
            let len_before = piece.len();
            event.append_part(self.event_offset, PIECE_BYTES - len_before, piece);
            self.event_offset += piece.len() - len_before;

            if self.event_offset == event.len() {
                has_last_event = record.id == self.remaining.last;
                self.event_offset = 0;
                self.remaining.from = record.id.next();
            }
        }
        Ok(has_last_event)
    }

    /// Returns whether the whole response was encoded.
    pub(super) fn is_finished(&self) -> bool {
        self.message.is_last && self.message.bytes_left == 0
    }
}

/// Returns the previous pairs of `changes`, stopping once they reach `byte_budget`. Returns `None` if a pair before
/// that point isn't in memory.
fn known_prev_kvs(
    held_history: &HeldHistory,
    changes: Events<'_>,
    byte_budget: usize,
) -> Option<Vec<PrevKv>> {
    let mut prev_kvs = Vec::new();
    let mut bytes = 0;
    for prev_kv in held_history.prev_kvs(changes, usize::MAX) {
        bytes += prev_kv.pair_len().unwrap_or(0);
        prev_kvs.push(prev_kv);
        if bytes >= byte_budget {
            break;
        }
    }

    if prev_kvs.len() < changes.len() && bytes < byte_budget {
        return None;
    }
    Some(prev_kvs)
}
