//! Limits open connections, so that file descriptors are left for the log and the store.
//!
//! Connections over the limit are accepted and closed immediately. In the kernel's backlog they would look open to
//! clients, which would wait until their own timeout; closing them lets clients fail over to another member or retry.
//!
//! When the limit is reached, a new connection replaces the oldest one on which nothing was ever received.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::listener::Listener;
use crate::metrics::{ConnectionGauges, Metrics};

/// Minimum time before a silent connection can be replaced.
const SILENT_TIME: Duration = Duration::from_secs(1);

/// Maximum number of open connections, shared by all listeners that use a clone of it.
#[derive(Clone, Debug)]
pub struct ConnectionLimit(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Label in metrics and logs.
    from: &'static str,
    most: usize,
    open: AtomicUsize,
    /// True after the limit was logged, until recovery is logged.
    is_reached: AtomicBool,
    /// Connections that may still be silent, oldest first.
    silent: Mutex<VecDeque<(Instant, Weak<Silent>)>>,
    gauges: ConnectionGauges,
}

/// State of a connection on which nothing was received yet.
#[derive(Debug, Default)]
struct Silent {
    is_evicted: AtomicBool,
    reader: AtomicWaker,
}

impl ConnectionLimit {
    /// Allows `most` open connections. `from` is their label in metrics and logs.
    pub fn new(from: &'static str, most: usize, metrics: &Metrics) -> ConnectionLimit {
        let gauges = metrics.connections.of(from);
        gauges.limit.set(i64::try_from(most).unwrap_or(i64::MAX));
        let (open, is_reached, silent) = Default::default();
        ConnectionLimit(Arc::new(Shared { from, most, open, is_reached, silent, gauges }))
    }

    /// Returns the maximum number of open connections.
    pub fn most(&self) -> usize {
        self.0.most
    }

    /// Admits a connection, or returns `None` at the limit.
    fn admit(&self) -> Option<OpenConnection> {
        let Shared { from, most, open, is_reached, gauges, .. } = &*self.0;
        if open.load(Ordering::SeqCst) < *most || self.close_oldest_silent() {
            open.fetch_add(1, Ordering::SeqCst);
            gauges.open.inc();
            return Some(OpenConnection(self.clone()));
        }
        gauges.refused.inc();
        if !is_reached.swap(true, Ordering::SeqCst) {
            warn!(
                from,
                open = most,
                limit = most,
                "connection limit reached: new connections are refused until others are closed; to allow more, raise \
                 the file descriptor limit (ulimit -n, LimitNOFILE=)"
            );
        }
        None
    }
}

impl ConnectionLimit {
    fn add_silent(&self) -> Arc<Silent> {
        let silent = Arc::<Silent>::default();
        let mut all = self.0.silent.lock();
        while all.front().is_some_and(|(_, first)| first.strong_count() == 0) {
            all.pop_front();
        }
        all.push_back((Instant::now(), Arc::downgrade(&silent)));
        silent
    }

    /// Closes the oldest silent connection. Returns false if there is none that is old enough.
    fn close_oldest_silent(&self) -> bool {
        let mut all = self.0.silent.lock();
        while let Some((since, first)) = all.front() {
            match first.upgrade() {
                Some(_) if since.elapsed() < SILENT_TIME => return false,
                Some(silent) => {
                    silent.is_evicted.store(true, Ordering::SeqCst);
                    silent.reader.wake();
                    all.pop_front();
                    return true;
                }
                None => drop(all.pop_front()),
            }
        }
        false
    }
}

/// Counts an open connection until it is dropped.
#[derive(Debug)]
struct OpenConnection(ConnectionLimit);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let Shared { from, most, open, is_reached, gauges, .. } = &*self.0.0;
        gauges.open.dec();
        let left = open.fetch_sub(1, Ordering::SeqCst) - 1;
        // The margin prevents the log from alternating between the two lines.
        if left <= most - most.div_ceil(8) && is_reached.swap(false, Ordering::SeqCst) {
            info!(from, open = left, limit = most, "accepting new connections again");
        }
    }
}

/// Wraps a listener and applies a [`ConnectionLimit`].
#[derive(Debug)]
pub struct Limited<L> {
    listener: L,
    limit: ConnectionLimit,
}

impl<L: Listener> Limited<L> {
    /// Limits the connections of `listener`.
    pub fn new(listener: L, limit: ConnectionLimit) -> Limited<L> {
        Limited { listener, limit }
    }
}

impl<L: Listener> Listener for Limited<L> {
    type Io = LimitedIo<L::Io>;

    async fn accept(&mut self) -> io::Result<(Self::Io, SocketAddr)> {
        loop {
            let (stream, from) = self.listener.accept().await?;
            if let Some(place) = self.limit.admit() {
                let silent = Some(self.limit.add_silent());
                return Ok((LimitedIo { stream, silent, _open: place }, from));
            }
        }
    }

    fn certificate_name(connection: &Self::Io) -> Option<String> {
        L::certificate_name(&connection.stream)
    }

    fn local_addr(&self) -> SocketAddr {
        self.listener.local_addr()
    }
}

/// Connection that counts towards a limit until it is dropped.
#[derive(Debug)]
pub struct LimitedIo<S> {
    stream: S,
    /// `None` once something was received.
    silent: Option<Arc<Silent>>,
    _open: OpenConnection,
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedIo<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Some(silent) = &self.silent else { return Pin::new(&mut self.stream).poll_read(cx, buffer) };
        silent.reader.register(cx.waker());
        if silent.is_evicted.load(Ordering::SeqCst) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let filled = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > filled {
            self.silent = None;
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedIo<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::tests::metrics;

    /// Connects without end.
    struct Endless(Vec<DuplexStream>);

    impl Listener for Endless {
        type Io = DuplexStream;

        async fn accept(&mut self) -> io::Result<(DuplexStream, SocketAddr)> {
            if self.0.len() == 12 {
                return std::future::pending().await;
            }
            let (client, server) = duplex(64);
            self.0.push(client);
            Ok((server, self.local_addr()))
        }

        fn local_addr(&self) -> SocketAddr {
            ([127, 0, 0, 1], 1).into()
        }
    }

    /// Returns a listener with a limit of eight connections, all of them in use.
    async fn filled(metrics: &Metrics) -> (Limited<Endless>, Vec<LimitedIo<DuplexStream>>) {
        let limit = ConnectionLimit::new("clients", 8, metrics);
        let mut listener = Limited::new(Endless(Vec::new()), limit);
        let mut accepted = Vec::new();
        for _ in 0..8 {
            accepted.push(listener.accept().await.unwrap().0);
        }
        (listener, accepted)
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connections_are_replaced_by_new_ones() {
        let (mut listener, mut accepted) = filled(&metrics().1).await;
        listener.listener.0[0].write_all(b"x").await.unwrap();
        assert_eq!(accepted[0].read(&mut [0]).await.unwrap(), 1);
        let mut second = accepted.remove(1);
        let reading = tokio::spawn(async move { second.read(&mut [0]).await });
        tokio::time::sleep(SILENT_TIME).await;
        listener.accept().await.unwrap();
        assert_eq!(reading.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        // The connection that has sent data stays open.
        listener.listener.0[0].write_all(b"y").await.unwrap();
        assert_eq!(accepted[0].read(&mut [0]).await.unwrap(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_beyond_the_limit_are_closed_at_once() {
        let metrics = metrics().1;
        let (mut listener, mut accepted) = filled(&metrics).await;
        let limit = listener.limit.clone();
        // `accept` closes connections over the limit, and continues to wait.
        tokio::select! {
            biased;
            _ = listener.accept() => panic!("more than the limit"),
            () = std::future::ready(()) => {}
        }
        let closed = &mut listener.listener.0[8..];
        for client in &mut *closed {
            assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "the connection must be closed");
        }
        let gauges = metrics.connections.of("clients");
        assert_eq!((gauges.open.get(), gauges.limit.get(), gauges.refused.get()), (8, 8, 4));
        assert!(limit.0.is_reached.load(Ordering::SeqCst));
        // Closing a connection makes room for a new one. Recovery is logged only after several were closed.
        accepted.pop();
        let place = limit.admit().unwrap();
        assert!(limit.admit().is_none());
        drop(place);
        accepted.pop();
        assert!(!limit.0.is_reached.load(Ordering::SeqCst));
        assert_eq!(gauges.open.get(), 6);
    }
}
