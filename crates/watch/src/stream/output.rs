//! Sends responses to the client.
//!
//! Responses are never interleaved: a response begins only after the previous one was sent completely. At most one
//! response is partially sent. Its rest is stored as bytes or, for a large response, as a position in history. Replies
//! to requests precede events; other modules decide the order of everything else.

use std::collections::VecDeque;

use prost::Message;
use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_proto::etcdserverpb::WatchResponse;

use super::Stop;
use super::chunks::HeldHistory;
use super::large::LargeResponse;
use super::reply::Reply;
use crate::engine::{HeaderFn, Outbox, StreamError};
use crate::hub::remote_events::RemoteEvents;
use crate::outbox::PIECE_BYTES;

/// Maximum number of unsent replies. Beyond it the stream takes no further requests.
const MAX_REPLIES: usize = 16;

/// A response that waits for its turn.
enum QueuedResponse {
    Reply(Reply),
    /// A response to a remote watcher: its other fields, and its events.
    Remote(Vec<u8>, RemoteEvents),
}

#[derive(Default)]
pub(super) struct ResponseOutput {
    /// Replies to requests, cancellations by the server, and responses to remote watchers.
    replies: VecDeque<QueuedResponse>,
    /// Sum of [`RemoteEvents::own_bytes`] in `replies`.
    reply_event_bytes: usize,
    /// Encoded bytes that the outbox had no room for. The first `flushed_len` of them have been flushed since.
    unsent: Vec<u8>,
    flushed_len: usize,
    /// Number of bytes at the end of the events that follow `unsent`. They are in `remote_events` if that is set, and
    /// otherwise in the encoder, which must keep them.
    unsent_event_bytes: usize,
    remote_events: Option<RemoteEvents>,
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
        self.remote_events = None;
        self.large = None;
        self.error.get_or_insert(error);
    }

    /// Ends the stream because of a violated invariant, where no error can be returned.
    pub(super) fn fail_for(&mut self, _: Violation) {
        self.fail(StreamError::Internal);
    }

    pub(super) fn error(&self) -> Option<StreamError> {
        self.error
    }

    pub(super) fn accepts_requests(&self) -> bool {
        self.replies.len() < MAX_REPLIES && self.closing.is_none()
    }

    pub(super) fn reply(&mut self, reply: Reply) {
        self.replies.push_back(QueuedResponse::Reply(reply));
    }

    /// Queues a response to a remote watcher. `head` has all fields but the events.
    pub(super) fn reply_remote(&mut self, head: &WatchResponse, events: RemoteEvents) {
        self.reply_event_bytes += events.own_bytes();
        self.replies
            .push_back(QueuedResponse::Remote(head.encode_to_vec(), events));
    }

    /// Begins to send the oldest queued response. Returns false if there is none.
    pub(super) fn send_next_reply(
        &mut self,
        header: &HeaderFn,
        out: &mut dyn Outbox,
    ) -> Result<bool, Violation> {
        match self.replies.pop_front() {
            Some(QueuedResponse::Reply(reply)) => self.send_message(&reply.encode(header), out)?,
            Some(QueuedResponse::Remote(head, events)) => {
                self.reply_event_bytes -= events.own_bytes();
                self.send(&head, events.encoded(), out)?;
                self.remote_events = (self.unsent_bytes() > 0).then_some(events);
            }
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the memory that only this stream needs for unsent responses, in bytes, beyond the one piece that any
    /// stream may hold.
    pub(super) fn excess_bytes(&self) -> usize {
        // Flushed bytes still count, because a buffer is freed only when all of it is sent.
        let sending_bytes = self
            .remote_events
            .as_ref()
            .map_or(0, RemoteEvents::own_bytes);
        (self.reply_event_bytes + self.unsent.len() + sending_bytes).saturating_sub(PIECE_BYTES)
    }

    /// Returns the number of encoded bytes that wait for room.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len() - self.flushed_len + self.unsent_event_bytes
    }

    /// Returns whether the encoder's events were sent only in part.
    pub(super) fn needs_events(&self) -> bool {
        self.unsent_event_bytes > 0 && self.remote_events.is_none()
    }

    /// Returns whether the last response was sent completely.
    pub(super) fn is_between_responses(&self) -> bool {
        self.unsent_bytes() == 0 && self.large.is_none()
    }

    /// Moves unsent bytes to the outbox, as many as it has room for.
    ///
    /// Pass the same `events` as to the last [`ResponseOutput::send`]. A response to a remote watcher keeps its own
    /// events, and ignores this argument.
    pub(super) fn flush(&mut self, events: &[u8], out: &mut dyn Outbox) {
        let events = self
            .remote_events
            .as_ref()
            .map_or(events, RemoteEvents::encoded);

        self.flushed_len += put_some(&self.unsent[self.flushed_len..], out);
        if self.flushed_len == self.unsent.len() {
            self.unsent = Vec::new();
            self.flushed_len = 0;
            self.unsent_event_bytes -=
                put_some(&events[events.len() - self.unsent_event_bytes..], out);
        }

        if self.unsent_bytes() == 0 {
            self.remote_events = None;
        }
    }

    /// Sends an encoded response, as far as it fits into the outbox.
    pub(super) fn send(
        &mut self,
        head: &[u8],
        events: &[u8],
        out: &mut dyn Outbox,
    ) -> Result<(), Violation> {
        invariant!(
            self.is_between_responses(),
            "a response begins within another one"
        )?;

        out.begin(head.len() + events.len());
        if out.room() >= head.len() + events.len() {
            out.put(head);
            out.put(events);
            return Ok(());
        }

        self.unsent = head.to_vec();
        self.flushed_len = 0;
        self.unsent_event_bytes = events.len();
        self.flush(events, out);
        Ok(())
    }

    pub(super) fn send_message(
        &mut self,
        response: &WatchResponse,
        out: &mut dyn Outbox,
    ) -> Result<(), Violation> {
        self.send(&response.encode_to_vec(), &[], out)
    }

    /// Begins a response that is encoded piece by piece.
    pub(super) fn begin_large(
        &mut self,
        response: LargeResponse,
        out: &mut dyn Outbox,
    ) -> Result<(), Violation> {
        invariant!(
            self.is_between_responses(),
            "a large response begins within another one"
        )?;

        if let Some(len) = response.len_if_whole() {
            out.begin(len);
        }
        self.large = Some(Box::new(response));
        Ok(())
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
