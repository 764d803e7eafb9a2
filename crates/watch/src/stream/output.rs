//! Sends responses to the client.
//!
//! Responses are never interleaved: a response begins only after the previous one was sent completely. At most one
//! response is partially sent. Its rest is stored as bytes or, for a large response, as a position in history. Replies
//! to requests precede events; other modules decide the order of everything else.

use std::collections::VecDeque;

use prost::Message;
use stentor_proto::etcdserverpb::WatchResponse;

use super::Stop;
use super::chunks::Chunks;
use super::large::LargeResponse;
use super::reply::Reply;
use crate::engine::{Outbox, StreamError};

/// Maximum number of unsent replies. Beyond it the stream takes no further requests.
const MAX_REPLIES: usize = 16;

#[derive(Default)]
pub(super) struct Output {
    /// Replies to requests, and cancellations by the server.
    replies: VecDeque<Reply>,
    /// Encoded bytes that the outbox had no room for. `sent` of them were sent since.
    unsent: Vec<u8>,
    sent: usize,
    /// Number of bytes at the end of the encoder's events that follow `unsent`. The encoder must keep them.
    unsent_events: usize,
    /// The rest of a response that is too large to be encoded at once.
    large: Option<Box<LargeResponse>>,
    /// Reason why the stream can't continue, if any.
    error: Option<StreamError>,
    /// Error that ends the stream once the replies are sent.
    pub(super) closing: Option<StreamError>,
}

impl Output {
    /// Ends the stream, possibly within a response.
    pub(super) fn fail(&mut self, error: StreamError) {
        self.unsent = Vec::new();
        self.sent = 0;
        self.unsent_events = 0;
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
        self.replies.push_back(reply);
    }

    pub(super) fn next_reply(&mut self) -> Option<Reply> {
        self.replies.pop_front()
    }

    /// Returns the number of encoded bytes that wait for room.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len() - self.sent + self.unsent_events
    }

    /// Returns whether the encoder's events were sent only in part.
    pub(super) fn needs_events(&self) -> bool {
        self.unsent_events > 0
    }

    /// Returns whether the last response was sent completely.
    pub(super) fn is_between_responses(&self) -> bool {
        self.unsent_bytes() == 0 && self.large.is_none()
    }

    /// Moves unsent bytes to the outbox, as many as it has room for. `events` are those of the last [`Output::send`].
    pub(super) fn flush(&mut self, events: &[u8], out: &mut dyn Outbox) {
        self.sent += put_some(&self.unsent[self.sent..], out);
        if self.sent == self.unsent.len() {
            self.unsent = Vec::new();
            self.sent = 0;
            self.unsent_events -= put_some(&events[events.len() - self.unsent_events..], out);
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
        self.sent = 0;
        self.unsent_events = events.len();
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
        chunks: &mut Chunks,
        out: &mut dyn Outbox,
    ) -> Result<bool, Stop> {
        let Some(large) = &mut self.large else {
            return Ok(false);
        };
        let piece = large.next_piece(chunks, out)?;
        if large.is_over() {
            self.large = None;
            chunks.excerpt = None;
        }
        if !piece.is_empty() {
            self.unsent = piece;
            self.sent = 0;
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
