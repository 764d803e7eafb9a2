//! The byte stream below HTTP/2, and what it reveals about the server: whether it speaks HTTP/2, wants fewer pings,
//! refuses the client's certificate, or has closed the connection before a request was sent.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use stentor_proto::debug_fields;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::Status;

use crate::Endpoint;
use crate::fault::Fault;
use crate::reason::Reason;
use crate::transport::connection::keepalive::FrameScanner;
use crate::transport::connection::preface::{ServerPreface, Unusable};
use crate::transport::{Activity, ClientEvent, Counter, DialOptions};

/// A byte stream of any kind.
pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

const CLOSED: &str = "the server closed the connection without a response";

/// State kept across successive connections to an endpoint for one purpose.
#[derive(Debug, Default)]
pub(crate) struct DialHistory {
    /// True if a connection was ever open.
    was_open: AtomicBool,
    /// Number of attempts, including automatic reconnects.
    pub(super) attempts: AtomicUsize,
}

/// State of the byte stream below a gRPC channel, which opens a new one when it is used after a disconnect. A stream
/// counts as open once the server has sent its first HTTP/2 frame.
pub(crate) struct ChannelState {
    pub(super) options: DialOptions,
    pub(super) endpoint: Endpoint,
    pub(super) history: Arc<DialHistory>,
    /// Reason why the server refused this client's certificate. In TLS 1.3 it arrives after the handshake, where the
    /// HTTP/2 library reports only a closed connection.
    pub(super) refusal: Mutex<Option<Reason>>,
    status: watch::Sender<IoStatus>,
    output: Mutex<Output>,
    /// When the host last sent anything, including the end of the stream.
    pub(super) received: Activity,
    /// When it last sent part of a response. Pings and window updates may come from a proxy.
    pub(crate) progress: Activity,
}

#[derive(Debug, Default)]
struct IoStatus {
    /// Number of open streams: at most one, except while a new one replaces the previous one.
    open: usize,
    /// Reason why the last stream could not be used.
    failure: Option<Unusable>,
    /// The server's limit for concurrent HTTP/2 streams.
    #[cfg_attr(not(feature = "raw"), allow(dead_code))]
    max_streams: Option<u32>,
}

/// Counts the writes of a channel, and the streams that can still write.
#[derive(Default)]
struct Output {
    /// Number of streams that haven't ended, including those that aren't open yet.
    streams: usize,
    writes: WriteCount,
}

/// Number of attempts to write to the streams of a channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteCount(u64);

impl ChannelState {
    pub(super) fn new(
        options: DialOptions,
        endpoint: Endpoint,
        history: Arc<DialHistory>,
    ) -> ChannelState {
        let (refusal, status, output, received, progress) = Default::default();
        ChannelState {
            options,
            endpoint,
            history,
            refusal,
            status,
            output,
            received,
            progress,
        }
    }

    /// Classifies the status of a call on the channel.
    pub(crate) fn fault(&self, status: &Status) -> Fault {
        self.explain(Fault::from_status(status, self.endpoint.as_str()))
    }

    /// Like [`fault`](Self::fault), for a call that began at `writes`. Recognizes a request that was never sent.
    pub(crate) fn fault_since(&self, writes: WriteCount, status: &Status) -> Fault {
        match self.fault(status) {
            Fault::Connection { endpoint, reason } if self.has_ended_at(writes) => {
                Fault::Unreachable { endpoint, reason }
            }
            fault => fault,
        }
    }

    pub(crate) fn writes(&self) -> WriteCount {
        self.output.lock().writes
    }

    /// Returns whether the connection has ended without another write. While a stream is left, the HTTP/2 library could
    /// still flush a request from its buffer.
    pub(crate) fn has_ended_at(&self, writes: WriteCount) -> bool {
        let output = self.output.lock();
        output.streams == 0 && output.writes == writes
    }

    /// Replaces a broken connection by the refusal that caused it.
    pub(super) fn explain(&self, fault: Fault) -> Fault {
        match (fault, self.refusal.lock().clone()) {
            (
                Fault::Connection { endpoint, .. } | Fault::Unreachable { endpoint, .. },
                Some(reason),
            ) => Fault::Tls { endpoint, reason },
            (fault, _) => fault,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.status.borrow().open > 0
    }

    #[cfg(feature = "raw")]
    pub(crate) fn max_streams(&self) -> Option<u32> {
        self.status.borrow().max_streams
    }

    /// Records the result of a read. Timeouts are no sign of life.
    fn received(&self, read: &io::Result<()>) {
        if read.as_ref().map_or_else(
            |error| error.kind() == io::ErrorKind::ConnectionReset,
            |()| true,
        ) {
            self.received.record();
        }
    }

    /// Waits until a stream is open, or until it is known why that is impossible.
    pub(super) async fn wait_until_open(&self) -> Result<(), Unusable> {
        let mut status = self.status.subscribe();
        // The sender lives as long as `self`.
        match status
            .wait_for(|status| status.open > 0 || status.failure.is_some())
            .await
            .as_deref()
        {
            Ok(IoStatus {
                open: 0,
                failure: Some(failure),
                ..
            }) => Err(failure.clone()),
            _ => Ok(()),
        }
    }
}

/// Byte stream that inspects the received bytes.
///
/// It recognizes the server's first HTTP/2 frame, and the GOAWAY frame of a server that wants fewer pings. The HTTP/2
/// library reports the latter to a call in progress only as a broken connection.
pub(super) struct MonitoredIo {
    io: Box<dyn Io>,
    frames: FrameScanner,
    /// `None` once the server has sent its first HTTP/2 frame.
    preface: Option<ServerPreface>,
    has_ended: bool,
    state: Arc<ChannelState>,
}

impl MonitoredIo {
    pub(super) fn new(io: Box<dyn Io>, state: Arc<ChannelState>) -> MonitoredIo {
        state.output.lock().streams += 1;
        let preface = Some(ServerPreface::default());
        MonitoredIo {
            io,
            frames: FrameScanner::default(),
            preface,
            has_ended: false,
            state,
        }
    }

    /// Reads from the stream, and records a refusal of the client's certificate.
    fn read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.io).poll_read(context, buffer));
        #[cfg(feature = "tls")]
        if let Err(error) = &read
            && self.state.options.has_tls()
            && let Some(reason) = super::tls::refusal(error)
        {
            *self.state.refusal.lock() = Some(reason);
        }
        Poll::Ready(read)
    }

    /// Counts a write, or refuses it if the stream has ended. [`ChannelState::has_ended_at`] relies on both.
    fn before_write(&self) -> io::Result<()> {
        if self.has_ended {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.state.output.lock().writes.0 += 1;
        Ok(())
    }

    /// Reads pending data after a failed write, since an unread alert may contain the reason.
    fn after_write<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if matches!(written, Poll::Ready(Err(_))) && self.state.options.has_tls() {
            let _ = self.read(context, &mut ReadBuf::new(&mut [0; 64]));
        }
        written
    }

    /// Inspects the result of a read until the server has proved that it speaks HTTP/2. `bytes` is empty at the end of
    /// the connection.
    fn inspect_preface(&mut self, read: &io::Result<()>, bytes: &[u8]) {
        let Some(preface) = &mut self.preface else {
            return;
        };
        let decided = match read {
            Err(error) => Some(Err(Unusable::Ended(copied(error)))),
            Ok(()) if bytes.is_empty() => Some(Err(Unusable::Ended(CLOSED.into()))),
            Ok(()) => preface.receive(bytes),
        };
        match decided {
            None => {}
            Some(Ok(())) => self.opened(),
            Some(Err(failure)) => self
                .state
                .status
                .send_modify(|status| status.failure = Some(failure)),
        }
    }

    fn opened(&mut self) {
        let max_streams = self
            .preface
            .take()
            .and_then(|preface| preface.max_streams());
        self.state.status.send_modify(|status| {
            (status.open, status.max_streams) = (status.open + 1, max_streams)
        });
        let ChannelState {
            options,
            endpoint,
            history,
            ..
        } = &*self.state;
        if history.was_open.swap(true, Ordering::Relaxed) {
            options.observer.count(Counter::Reconnects, 1);
            options.observer.emit(|| ClientEvent::Reconnected {
                endpoint: endpoint.clone(),
            });
        }
    }

    /// Records the end of the stream, once.
    fn end(&mut self) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        self.state.output.lock().streams -= 1;
        self.state.status.send_modify(|status| {
            let failure = match self.preface {
                None => {
                    status.open -= 1;
                    Unusable::Closed
                }
                Some(_) => Unusable::Ended(CLOSED.into()),
            };
            // An earlier reason is more specific.
            status.failure.get_or_insert(failure);
        });
    }
}

impl Drop for MonitoredIo {
    fn drop(&mut self) {
        self.end();
    }
}

impl AsyncRead for MonitoredIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        // A refusal must be recorded before `inspect_preface` wakes the caller of `open`, which looks for it.
        let read = ready!(self.read(context, buffer));
        let this = &mut *self;
        let new = buffer.filled().get(before..).unwrap_or_default();
        this.state.received(&read);
        this.inspect_preface(&read, new);
        if this.frames.receive(new, &this.state.progress) {
            this.state.options.keep_alive.slow_down();
        }
        // Recorded before the HTTP/2 library fails the open calls, which then ask whether they were sent.
        if read.is_err() || new.is_empty() {
            this.end();
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for MonitoredIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.before_write()?;
        let written = Pin::new(&mut self.io).poll_write(context, bytes);
        self.after_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.before_write()?;
        let written = Pin::new(&mut self.io).poll_write_vectored(context, slices);
        self.after_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.io).poll_flush(context);
        self.after_write(context, written)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

/// Describes an error that is also passed on to the HTTP/2 library. `io::Error` can't be cloned.
fn copied(error: &io::Error) -> Reason {
    let similar = || io::Error::new(error.kind(), error.to_string());
    Reason::of(
        error
            .raw_os_error()
            .map_or_else(similar, io::Error::from_raw_os_error),
    )
}

debug_fields!(ChannelState { endpoint });
