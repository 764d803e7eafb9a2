use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use stentor_transport::Listener;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Bytes buffered per direction of a connection.
const PIPE_BYTES: usize = 64 << 10;

/// The simulated network between a server and its clients.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<State>>);

struct State {
    /// Accepts new connections; `None` while the server is stopped.
    server: Option<mpsc::UnboundedSender<DuplexStream>>,
    reachable: bool,
    /// Cancelled to break all current connections.
    links: CancellationToken,
    /// Losses on current and new connections.
    lost: Arc<Lost>,
}

/// Directions in which data is dropped.
#[derive(Default)]
struct Lost {
    answers: AtomicBool,
    requests: AtomicBool,
}

impl Network {
    pub(crate) fn new() -> Network {
        let (links, lost) = Default::default();
        Network(Arc::new(Mutex::new(State { server: None, reachable: true, links, lost })))
    }

    /// Directs new connections to the returned listener.
    pub(crate) fn listen(&self) -> Pipes {
        let (server, accepted) = mpsc::unbounded_channel();
        self.0.lock().server = Some(server);
        Pipes { accepted }
    }

    /// Breaks every connection.
    pub(crate) fn cut(&self) {
        std::mem::take(&mut self.0.lock().links).cancel();
    }

    /// Refuses new connections.
    pub(crate) fn close(&self) {
        self.0.lock().reachable = false;
    }

    /// Drops everything that the server sends after its first bytes.
    pub(crate) fn lose_answers(&self) {
        self.0.lock().lost.answers.store(true, Ordering::Relaxed);
    }

    /// Drops everything that clients send after their first bytes.
    pub(crate) fn lose_requests(&self) {
        self.0.lock().lost.requests.store(true, Ordering::Relaxed);
    }

    /// Accepts new connections, without losses.
    pub(crate) fn repair(&self) {
        let mut state = self.0.lock();
        state.reachable = true;
        // A connection that has lost data is unusable. It keeps losing data until it breaks.
        let lost = std::mem::take(&mut state.lost);
        if lost.answers.load(Ordering::Relaxed) || lost.requests.load(Ordering::Relaxed) {
            std::mem::take(&mut state.links).cancel();
        }
    }

    pub(crate) fn connect(&self) -> io::Result<Link> {
        let state = self.0.lock();
        if !state.reachable {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        state.link(state.links.clone(), state.lost.clone())
    }

    /// Opens a connection that faults don't affect.
    pub(crate) fn connect_past_faults(&self) -> io::Result<Link> {
        self.0.lock().link(CancellationToken::new(), Arc::default())
    }
}

impl State {
    fn link(&self, cut: CancellationToken, lost: Arc<Lost>) -> io::Result<Link> {
        let (client, accepted) = tokio::io::duplex(PIPE_BYTES);
        match self.server.as_ref().map(|server| server.send(accepted)) {
            Some(Ok(())) => Ok(Link::new(client, cut, lost)),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }
}

/// The client's end of a connection.
pub(crate) struct Link {
    /// `None` once the connection is cut. The server sees its end as well.
    pipe: Option<DuplexStream>,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    lost: Arc<Lost>,
    /// The first bytes of each side always arrive: clients send no request before the server's first frame.
    has_read: bool,
    has_written: bool,
}

impl Link {
    fn new(pipe: DuplexStream, cut: CancellationToken, lost: Arc<Lost>) -> Link {
        Link { pipe: Some(pipe), cut: Box::pin(cut.cancelled_owned()), lost, has_read: false, has_written: false }
    }

    fn poll_pipe<T>(
        self: &mut Pin<&mut Self>,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut DuplexStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.pipe.is_some() && self.cut.as_mut().poll(cx).is_ready() {
            self.pipe = None;
        }
        match &mut self.pipe {
            Some(pipe) => poll(Pin::new(pipe), cx),
            None => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }
}

impl AsyncRead for Link {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        loop {
            ready!(self.poll_pipe(cx, |pipe, cx| pipe.poll_read(cx, buf)))?;
            let is_end = buf.filled().len() == before;
            let is_first = !std::mem::replace(&mut self.has_read, true);
            if is_end || is_first || !self.lost.answers.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
            buf.set_filled(before);
        }
    }
}

impl AsyncWrite for Link {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let is_lost = self.has_written && self.lost.requests.load(Ordering::Relaxed);
        let written = self
            .poll_pipe(cx, |pipe, cx| if is_lost { Poll::Ready(Ok(bytes.len())) } else { pipe.poll_write(cx, bytes) });
        self.has_written |= written.is_ready();
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_pipe(cx, |pipe, cx| pipe.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_pipe(cx, |pipe, cx| pipe.poll_shutdown(cx))
    }
}

/// The server's end of the network.
pub(crate) struct Pipes {
    accepted: mpsc::UnboundedReceiver<DuplexStream>,
}

impl Listener for Pipes {
    type Io = DuplexStream;

    async fn accept(&mut self) -> io::Result<(DuplexStream, SocketAddr)> {
        match self.accepted.recv().await {
            Some(pipe) => Ok((pipe, self.local_addr())),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> SocketAddr {
        ([127, 0, 0, 1], 1).into()
    }
}
