//! Reads the body of a request from its stream.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::{Body, Frame, SizeHint};

use super::window::LongStreams;

/// The data of a request. No service reads trailers.
pub(super) struct Incoming {
    stream: RecvStream,
    /// The announced length, which h2 enforces.
    content_length: Option<u64>,
    read_bytes: u64,
    long_streams: Arc<LongStreams>,
}

impl Incoming {
    pub(super) fn new(
        headers: &HeaderMap,
        stream: RecvStream,
        long_streams: Arc<LongStreams>,
    ) -> Incoming {
        Incoming {
            stream,
            content_length: content_length(headers),
            read_bytes: 0,
            long_streams,
        }
    }

    fn is_long(&self) -> bool {
        self.read_bytes >= self.long_streams.min_bytes
    }

    /// Lets the client send as many bytes as were just read.
    fn release(&mut self, bytes: usize) -> Result<(), h2::Error> {
        let was_long = self.is_long();
        self.read_bytes += bytes as u64;
        if self.is_long() && !was_long {
            self.long_streams.insert(&mut self.stream);
        }
        self.stream.flow_control().release_capacity(bytes)
    }
}

fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Some(data) = ready!(self.stream.poll_data(cx)?) else {
            return Poll::Ready(None);
        };
        self.release(data.len())?;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn size_hint(&self) -> SizeHint {
        match self.content_length {
            Some(length) => SizeHint::with_exact(length.saturating_sub(self.read_bytes)),
            None => SizeHint::new(),
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if self.is_long() {
            self.long_streams.remove(&self.stream);
        }
    }
}
