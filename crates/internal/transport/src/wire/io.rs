//! Byte stream between a connection and the HTTP library: batches writes, and checks what clients send.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::budget::Charge;
use crate::client::CurrentConnection;
use crate::listener::ByteStream;
use crate::state::ConnectionState;
use crate::wire::frames::{self, FrameScanner, MAX_FRAME_BYTES, PREFACE};
use crate::wire::inbound::Inbound;
use crate::wire::pings::PingRule;

/// GOAWAY frame with the error ENHANCE_YOUR_CALM and the text `too_many_pings`, which makes gRPC clients ping less
/// often. The last stream id is the maximum, so the frame refuses none of the open streams.
const TOO_MANY_PINGS: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// Protocol of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
}

/// Maximum number of bytes collected before they are written.
const GATHERED_BYTES: usize = 64 << 10;

/// Above this number of bytes, more data is likely to follow immediately.
const BULK_BYTES: usize = 8 << 10;
const _: () = assert!(BULK_BYTES < GATHERED_BYTES);

/// Memory that is charged for the headers of a response, with their stream.
const HEADERS_BYTES: usize = 1 << 10;

/// Number of calls after which a poll of the connection reads no more. h2 reads all that it can before it lets the server
/// accept a call, which after a pause of the server is a whole socket buffer.
pub(crate) const CALLS_PER_POLL: usize = 1024;

/// Wraps an accepted stream:
///
/// - Batches writes. System calls are the most expensive part of delivering an event, and the HTTP/2 library makes one
///   for each larger frame. This wrapper collects its writes, and delays the flush by one poll of the connection's task
///   if there is much data or several streams are open, so that streams woken by the same commit can add their frames.
/// - Lets the server accept calls before it reads many more.
/// - Counts pings, and closes the connection if there are too many.
/// - Charges calls that begin while the client reads nothing. Even a refusal stays in the HTTP/2 library until it is sent.
/// - Detects the end of the handshake.
/// - Makes every `:authority` acceptable to the HTTP/2 library
///   ([`AuthorityFilter`](crate::wire::authority::AuthorityFilter)).
pub(crate) struct ServerIo {
    stream: Box<dyn ByteStream>,
    /// Bytes that were not written to the stream yet.
    gathered: BytesMut,
    /// The [poll](ConnectionState::polls) in which a flush was first delayed. A flush in a later poll must write.
    delayed_in_poll: Option<usize>,
    /// Charge for the calls that began while the socket was full. `None` after a complete flush.
    backlog_charge: Option<Charge>,
    protocol: Protocol,
    /// Bytes that were read to detect the protocol, and not passed on yet.
    first_bytes: Bytes,
    inbound: Inbound,
    /// The [poll](ConnectionState::polls) of the last read, and the number of calls that began in it.
    read_in_poll: usize,
    calls_in_poll: usize,
    outbound_frames: FrameScanner,
    pings: PingRule,
    has_too_many_pings: bool,
    /// True once [`TOO_MANY_PINGS`] was gathered.
    is_closing: bool,
    state: Arc<ConnectionState>,
}

impl ServerIo {
    /// Waits until the client has sent enough to tell its protocol.
    pub(crate) async fn open(
        mut stream: Box<dyn ByteStream>,
        pings: PingRule,
        state: Arc<ConnectionState>,
    ) -> io::Result<Self> {
        let mut buffer = [0; PREFACE.len()];
        let mut len = 0;
        while len < PREFACE.len() && PREFACE.starts_with(&buffer[..len]) {
            match stream.read(&mut buffer[len..]).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read_len => len += read_len,
            }
        }

        let (protocol, first_bytes) = match &buffer[..len] {
            PREFACE => (Protocol::Http2, Bytes::from_static(PREFACE)),
            other => (Protocol::Http1, Bytes::copy_from_slice(other)),
        };

        Ok(ServerIo {
            stream,
            gathered: BytesMut::new(),
            delayed_in_poll: None,
            backlog_charge: None,
            protocol,
            first_bytes,
            inbound: Inbound::default(),
            read_in_poll: 0,
            calls_in_poll: 0,
            outbound_frames: FrameScanner::default(),
            pings,
            has_too_many_pings: false,
            is_closing: false,
            state,
        })
    }

    pub(crate) fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Returns whether to delay a flush, so that other streams can add their frames.
    fn try_delay_flush(&mut self, cx: &mut Context<'_>) -> bool {
        let expects_more = self.gathered.len() >= BULK_BYTES || self.state.open_streams() > 1;
        if self.gathered.is_empty() || !expects_more || self.protocol == Protocol::Http1 {
            return false;
        }

        // Delay for one poll of the connection at most.
        let poll = self.state.polls.load(Relaxed);
        if *self.delayed_in_poll.get_or_insert(poll) != poll {
            return false;
        }

        // A task that wakes itself goes to the end of the scheduler's queue. h2 flushes again when it is polled
        // next.
        cx.waker().wake_by_ref();
        true
    }

    /// Returns whether reading has to wait for the next poll of the connection.
    fn try_delay_read(&mut self, cx: &mut Context<'_>) -> bool {
        let poll = self.state.polls.load(Relaxed);
        if std::mem::replace(&mut self.read_in_poll, poll) != poll {
            self.calls_in_poll = 0;
        }
        if self.calls_in_poll < CALLS_PER_POLL {
            return false;
        }

        cx.waker().wake_by_ref();
        true
    }

    /// Processes the newly read bytes, which start at `start` in `buf`.
    fn inspect_read(&mut self, buf: &mut ReadBuf<'_>, start: usize) {
        self.state.set_has_read();
        self.inbound.take(buf, start, |frame| {
            // The first frame contains the client's settings, so the handshake is complete.
            self.state.set_established();

            match frame.kind {
                frames::HEADERS => {
                    self.calls_in_poll += 1;
                    if let Some(backlog_charge) = &mut self.backlog_charge {
                        backlog_charge.set(backlog_charge.bytes() + HEADERS_BYTES);
                    }
                }
                frames::DATA if frame.length > 0 => self.state.unread.record_arrived(frame.length),
                frames::PING if frame.flags & frames::FLAG_ACK == 0 => {
                    let open_streams = self.state.open_streams();
                    self.has_too_many_pings |= self.pings.is_too_many(Instant::now(), open_streams);
                }
                _ => {}
            }
        });
    }

    fn inspect_written(&mut self, bytes: &[u8]) {
        if self.protocol == Protocol::Http2 {
            self.outbound_frames.feed(bytes, |frame| {
                if matches!(frame.kind, frames::DATA | frames::HEADERS) {
                    self.pings.sent_data();
                }
                if let (frames::HEADERS, Some(backlog_charge)) =
                    (frame.kind, &mut self.backlog_charge)
                {
                    backlog_charge.set(backlog_charge.bytes().saturating_sub(HEADERS_BYTES));
                }
            });
        }
    }

    /// Closes the connection if the client has sent too many pings. Returns `Ready(Ok)` if the connection continues.
    fn poll_goaway(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Wait for a frame boundary. In the middle of one of h2's frames, the client would read the GOAWAY as a part of
        // that frame.
        if self.has_too_many_pings && !self.is_closing && self.outbound_frames.at_boundary() {
            self.gathered.extend_from_slice(TOO_MANY_PINGS);
            self.is_closing = true;
        }
        if !self.is_closing {
            return Poll::Ready(Ok(()));
        }

        ready!(Pin::new(self).poll_shutdown(cx))?;
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the client pings too often",
        )))
    }

    /// Writes all gathered bytes to the stream.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.gathered.is_empty() {
            let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write(cx, &self.gathered)
            else {
                self.backlog_charge
                    .get_or_insert_with(|| self.state.account.for_response());
                CurrentConnection::record_socket_full();
                return Poll::Pending;
            };

            CurrentConnection::record_socket_writable();
            match written? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.gathered.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ServerIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.first_bytes.is_empty() {
            let len = this.first_bytes.len().min(buf.remaining());
            buf.put_slice(&this.first_bytes.split_to(len));
            return Poll::Ready(Ok(()));
        }

        if this.protocol == Protocol::Http1 {
            return Pin::new(&mut this.stream).poll_read(cx, buf);
        }

        if this.try_delay_read(cx) {
            return Poll::Pending;
        }

        let filled_before = buf.filled().len();
        loop {
            if this.inbound.release_held(buf) {
                return Poll::Ready(Ok(()));
            }

            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            if buf.filled().len() == filled_before {
                // The client has closed its side of the connection.
                if this.inbound.end() {
                    continue;
                }
                return Poll::Ready(Ok(()));
            }

            this.inspect_read(buf, filled_before);
            // If all bytes were held back, read again: h2 would interpret an empty read as the end of the stream.
            if buf.filled().len() > filled_before {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for ServerIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_goaway(cx))?;
        if this.gathered.len() >= GATHERED_BYTES {
            ready!(this.poll_drain(cx))?;
        }

        let taken = buf.get(..buf.len().min(GATHERED_BYTES)).unwrap_or_default();
        if this.gathered.len() + taken.len() > BULK_BYTES {
            // Allocate once, instead of growing step by step.
            let spare_bytes =
                (GATHERED_BYTES + MAX_FRAME_BYTES).saturating_sub(this.gathered.len());
            this.gathered.reserve(spare_bytes.max(taken.len()));
        }

        this.gathered.extend_from_slice(taken);
        this.inspect_written(taken);
        Poll::Ready(Ok(taken.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_goaway(cx))?;
        if this.try_delay_flush(cx) {
            return Poll::Ready(Ok(()));
        }

        ready!(this.poll_drain(cx))?;
        // Frees the buffer, so that an idle connection uses no memory for it.
        this.gathered = BytesMut::new();
        this.delayed_in_poll = None;
        this.backlog_charge = None;
        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx))?;
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}
