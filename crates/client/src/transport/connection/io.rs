//! The byte stream below HTTP/2, and what it reveals about the server: whether it speaks HTTP/2, wants fewer pings,
//! refuses the client's certificate, or has closed the connection before a request was sent.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use stentor_conventions::debug_fields;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::Status;

use crate::Endpoint;
use crate::fault::Fault;
use crate::reason::Reason;
use crate::transport::connection::keepalive::FrameScanner;
use crate::transport::connection::preface::{PrefaceFailure, ServerPreface};
use crate::transport::{ClientEvent, Counter, DialOptions, LastActivity};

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
    pub(super) certificate_refusal: Mutex<Option<Reason>>,
    status: watch::Sender<IoStatus>,
    write_state: Mutex<WriteState>,
    /// When the host last sent anything, including the end of the stream.
    pub(super) received: LastActivity,
    /// When the host last sent part of a response. Pings and window updates may come from a proxy.
    pub(crate) progress: LastActivity,
}

#[derive(Debug, Default)]
struct IoStatus {
    /// Number of open streams: at most one, except while a new one replaces the previous one.
    open: usize,
    /// Reason why the last stream could not be used.
    failure: Option<PrefaceFailure>,
    /// The server's limit for concurrent HTTP/2 streams.
    #[cfg_attr(not(feature = "raw"), allow(dead_code))]
    max_streams: Option<u32>,
}

/// Counts the writes of a channel, and the streams that can still write.
#[derive(Default)]
struct WriteState {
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
        ChannelState {
            options,
            endpoint,
            history,
            certificate_refusal: Mutex::default(),
            status: watch::Sender::default(),
            write_state: Mutex::default(),
            received: LastActivity::default(),
            progress: LastActivity::default(),
        }
    }

    /// Classifies the status of a call on the channel.
    pub(crate) fn fault(&self, status: &Status) -> Fault {
        self.blame_certificate_refusal(Fault::from_status(status, self.endpoint.as_str()))
    }

    /// Like [`fault`](Self::fault), but recognizes a request that was never sent. `writes` is the write count from
    /// before the call.
    pub(crate) fn fault_since(&self, writes: WriteCount, status: &Status) -> Fault {
        match self.fault(status) {
            Fault::Connection { endpoint, reason } if self.has_ended_at(writes) => {
                Fault::Unreachable { endpoint, reason }
            }
            fault => fault,
        }
    }

    pub(crate) fn writes(&self) -> WriteCount {
        self.write_state.lock().writes
    }

    /// Returns whether the connection has ended with its write count still at `writes`, so that nothing was sent since.
    /// As long as a stream is alive, the HTTP/2 library could still flush a buffered request.
    pub(crate) fn has_ended_at(&self, writes: WriteCount) -> bool {
        let write_state = self.write_state.lock();
        write_state.streams == 0 && write_state.writes == writes
    }

    /// Turns a connection failure into a TLS failure if the server refused the client's certificate.
    pub(super) fn blame_certificate_refusal(&self, fault: Fault) -> Fault {
        match (fault, self.certificate_refusal.lock().clone()) {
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

    /// Records a read as a sign of life. A reset comes from the host and counts; other errors, such as timeouts, don't.
    fn record_read(&self, read: &io::Result<()>) {
        let is_sign_of_life = match read {
            Ok(()) => true,
            Err(error) => error.kind() == io::ErrorKind::ConnectionReset,
        };
        if is_sign_of_life {
            self.received.record();
        }
    }

    /// Waits until a stream is open, or until it is known why that is impossible.
    pub(super) async fn wait_until_open(&self) -> Result<(), PrefaceFailure> {
        let mut status = self.status.subscribe();
        // The wait can't fail, since the sender lives as long as `self`.
        let settled = status
            .wait_for(|status| status.open > 0 || status.failure.is_some())
            .await;

        match settled.as_deref() {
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
        state.write_state.lock().streams += 1;

        MonitoredIo {
            io,
            frames: FrameScanner::default(),
            preface: Some(ServerPreface::default()),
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
            *self.state.certificate_refusal.lock() = Some(reason);
        }
        Poll::Ready(read)
    }

    /// Counts a write, or refuses it if the stream has ended. [`ChannelState::has_ended_at`] relies on both.
    fn before_write(&self) -> io::Result<()> {
        if self.has_ended {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.state.write_state.lock().writes.0 += 1;
        Ok(())
    }

    /// Reads pending data after a failed write, since an unread TLS alert may contain the reason.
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

        let verdict = match read {
            Err(error) => Some(Err(PrefaceFailure::Ended(describe_io_error(error)))),
            Ok(()) if bytes.is_empty() => Some(Err(PrefaceFailure::Ended(CLOSED.into()))),
            Ok(()) => preface.receive(bytes),
        };

        match verdict {
            None => {}
            Some(Ok(())) => self.mark_open(),
            Some(Err(failure)) => self
                .state
                .status
                .send_modify(|status| status.failure = Some(failure)),
        }
    }

    /// Publishes that the server speaks HTTP/2, and reports a reconnect unless this is the first connection.
    fn mark_open(&mut self) {
        let max_streams = self
            .preface
            .take()
            .and_then(|preface| preface.max_streams());
        self.state.status.send_modify(|status| {
            status.open += 1;
            status.max_streams = max_streams;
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
    fn mark_ended(&mut self) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }

        self.state.write_state.lock().streams -= 1;
        self.state.status.send_modify(|status| {
            let failure = match self.preface {
                None => {
                    status.open -= 1;
                    PrefaceFailure::Closed
                }
                Some(_) => PrefaceFailure::Ended(CLOSED.into()),
            };
            // An earlier reason is more specific.
            status.failure.get_or_insert(failure);
        });
    }
}

impl Drop for MonitoredIo {
    fn drop(&mut self) {
        self.mark_ended();
    }
}

impl AsyncRead for MonitoredIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        // A refusal must be recorded before `inspect_preface` wakes the caller of `open`, which looks for it.
        let read = ready!(self.read(context, buffer));
        let this = &mut *self;
        let new_bytes = buffer.filled().get(filled_before..).unwrap_or_default();

        this.state.record_read(&read);
        this.inspect_preface(&read, new_bytes);

        let wants_fewer_pings = this.frames.receive(new_bytes, &this.state.progress);
        if wants_fewer_pings {
            this.state.options.keep_alive.slow_down();
        }

        // Record the end before the HTTP/2 library fails the open calls, which then ask whether they were sent.
        if read.is_err() || new_bytes.is_empty() {
            this.mark_ended();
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
fn describe_io_error(error: &io::Error) -> Reason {
    let copy = match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    };
    Reason::of(copy)
}

debug_fields!(ChannelState { endpoint });
