//! Sends responses to the client.
//!
//! Responses are never interleaved: a response begins only after the previous one was sent completely. At most one
//! response is partially sent. Its rest is stored as bytes or, for a large response, as a position in history. Replies
//! to requests precede events; other modules decide the order of everything else.

use std::collections::VecDeque;

use prost::Message;
use stentor_proto::etcdserverpb::WatchResponse;

use super::Stop;
use super::chunks::HeldHistory;
use super::large::LargeResponse;
use super::reply::Reply;
use crate::engine::{Outbox, StreamError};
use crate::outbox::PIECE_BYTES;

/// Maximum number of unsent replies. Beyond it the stream takes no further requests.
const MAX_REPLIES: usize = 16;

#[derive(Default)]
pub(super) struct ResponseOutput {
    /// Replies to requests, and cancellations by the server.
    replies: VecDeque<Reply>,
    /// Sum of [`Reply::event_bytes`] of `replies`.
    reply_event_bytes: usize,
    /// Encoded bytes that the outbox had no room for. The first `flushed_len` of them have been flushed since.
    unsent: Vec<u8>,
    flushed_len: usize,
    /// Number of bytes at the end of the encoder's events that follow `unsent`. The encoder must keep them.
    unsent_event_bytes: usize,
    /// The rest of a response that is too large to be encoded at once.
    large: Option<Box<LargeResponse>>,
    /// Reason why the stream can't continue, if any.
    error: Option<StreamError>,
    /// Error that ends the stream once the replies are sent.
    pub(super) closing: Option<StreamError>,
}

impl ResponseOutput {
    /// Ends the stream, possibly within a response.
    pub(super) fn fail(&mut self, error: StreamError) {
        self.unsent = Vec::new();
        self.flushed_len = 0;
        self.unsent_event_bytes = 0;
        self.large = None;
        self.error.get_or_insert(error);
    }

    pub(super) fn error(&self) -> Option<StreamError> {
        self.error
    }

    pub(super) fn accepts_requests(&self) -> bool {
        self.replies.len() < MAX_REPLIES && self.closing.is_none()
    }

    pub(super) fn reply(&mut self, reply: Reply) {
        self.reply_event_bytes += reply.event_bytes();
        self.replies.push_back(reply);
    }

    pub(super) fn next_reply(&mut self) -> Option<Reply> {
        let reply = self.replies.pop_front()?;
        self.reply_event_bytes -= reply.event_bytes();
        Some(reply)
    }

    /// Returns the memory of unsent responses in bytes, beyond the one piece that any stream may hold.
    pub(super) fn excess_bytes(&self) -> usize {
        // The flushed part counts too, since `unsent` is freed as a whole.
        (self.reply_event_bytes + self.unsent.len()).saturating_sub(PIECE_BYTES)
    }

    /// Returns the number of encoded bytes that wait for room.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len() - self.flushed_len + self.unsent_event_bytes
    }

    /// Returns whether the encoder's events were sent only in part.
    pub(super) fn needs_events(&self) -> bool {
        self.unsent_event_bytes > 0
    }

    /// Returns whether the last response was sent completely.
    pub(super) fn is_between_responses(&self) -> bool {
        self.unsent_bytes() == 0 && self.large.is_none()
    }

    /// Moves unsent bytes to the outbox, as many as it has room for. `events` are those of the last [`ResponseOutput::send`].
    pub(super) fn flush(&mut self, events: &[u8], out: &mut dyn Outbox) {
        self.flushed_len += put_some(&self.unsent[self.flushed_len..], out);
        if self.flushed_len == self.unsent.len() {
            self.unsent = Vec::new();
            self.flushed_len = 0;
            self.unsent_event_bytes -=
                put_some(&events[events.len() - self.unsent_event_bytes..], out);
        }
    }

    /// Sends an encoded response, as far as it fits into the outbox.
    pub(super) fn send(&mut self, head: &[u8], events: &[u8], out: &mut dyn Outbox) {
        out.begin(head.len() + events.len());
        if out.room() >= head.len() + events.len() {
            out.put(head);
            out.put(events);
            return;
        }

        self.unsent = head.to_vec();
        self.flushed_len = 0;
        self.unsent_event_bytes = events.len();
        self.flush(events, out);
    }

    pub(super) fn send_message(&mut self, response: &WatchResponse, out: &mut dyn Outbox) {
        self.send(&response.encode_to_vec(), &[], out);
    }

    /// Begins a response that is encoded piece by piece.
    pub(super) fn begin_large(&mut self, response: LargeResponse, out: &mut dyn Outbox) {
        if let Some(len) = response.len_if_whole() {
            out.begin(len);
        }
        self.large = Some(Box::new(response));
    }

    /// Sends the next piece of a large response. Returns false if there is none.
    pub(super) fn continue_large(
        &mut self,
        held_history: &mut HeldHistory,
        out: &mut dyn Outbox,
    ) -> Result<bool, Stop> {
        let Some(large) = &mut self.large else {
            return Ok(false);
        };

        let piece = large.next_piece(held_history, out)?;
        if large.is_finished() {
            self.large = None;
            held_history.excerpt = None;
        }

        if !piece.is_empty() {
            self.unsent = piece;
            self.flushed_len = 0;
            self.flush(&[], out);
        }
        Ok(true)
    }
}

/// Puts as many bytes as there is room for, and returns their number.
fn put_some(bytes: &[u8], out: &mut dyn Outbox) -> usize {
    let len = out.room().min(bytes.len());
    if len > 0 {
        out.put(&bytes[..len]);
    }
    len
}
