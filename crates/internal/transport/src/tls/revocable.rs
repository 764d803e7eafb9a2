//! Closes the open connections whose certificates were revoked, or whose authority is no longer trusted.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use stentor_conventions::tls::{Verifier, describe};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::rules::common_name;

/// An encrypted stream on which every operation fails once the other side's certificate is no longer trusted.
#[derive(Debug)]
pub struct Revocable<S> {
    stream: S,
    state: Arc<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The certificates of the other side, its own first. Empty if it has presented none.
    chain: Vec<CertificateDer<'static>>,
    /// Why the connection was closed.
    withdrawn: OnceLock<String>,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

/// The connections whose certificates were verified.
#[derive(Default)]
pub(super) struct OpenConnections(Mutex<Vec<OpenConnection>>);

struct OpenConnection {
    state: Weak<State>,
    accepted_at: UnixTime,
    /// The last verifier that has accepted the certificate.
    verifier: Arc<Verifier>,
}

impl<S> Revocable<S> {
    pub(super) fn new(stream: S, chain: Vec<CertificateDer<'static>>) -> Revocable<S> {
        let state = Arc::new(State {
            chain,
            ..State::default()
        });
        Revocable { stream, state }
    }

    /// Returns the certificate that the other side has presented.
    pub(super) fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.state.chain.first()
    }
}

impl OpenConnections {
    /// Adds a connection that `verifier` has just accepted.
    pub(super) fn add<S>(&self, stream: &Revocable<S>, verifier: Arc<Verifier>) {
        self.0.lock().push(OpenConnection {
            state: Arc::downgrade(&stream.state),
            accepted_at: UnixTime::now(),
            verifier,
        });
    }

    /// Closes the connections that `current` no longer trusts, and forgets those that have ended. After a change of the
    /// verifier, this verifies a signature for each connection, so it may block for a while.
    pub(super) fn close_untrusted(&self, current: &Arc<Verifier>) {
        // New connections must not wait for the lock meanwhile.
        let mut connections = std::mem::take(&mut *self.0.lock());
        connections.retain_mut(|connection| connection.stays_open(current));
        self.0.lock().append(&mut connections);
    }
}

impl OpenConnection {
    fn stays_open(&mut self, current: &Arc<Verifier>) -> bool {
        let Some(state) = self.state.upgrade() else {
            return false;
        };
        let Some((certificate, intermediates)) = state.chain.split_first() else {
            return false;
        };
        if Arc::ptr_eq(&self.verifier, current) {
            return true;
        }

        self.verifier = Arc::clone(current);
        let Err(refusal) =
            current.check_not_withdrawn(certificate, intermediates, self.accepted_at)
        else {
            return true;
        };

        let error = describe(&refusal);
        let name = common_name(certificate).unwrap_or_default();
        tracing::warn!(name, %error, "closing a connection whose certificate is no longer trusted");
        state.close(error);
        false
    }
}

impl State {
    fn close(&self, reason: String) {
        self.withdrawn.get_or_init(|| reason);
        self.reader.wake();
        self.writer.wake();
    }

    /// Fails if the connection was closed. Otherwise, `waker` will wake the task when that happens.
    fn check(&self, waker: &AtomicWaker, cx: &Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());
        match self.withdrawn.get() {
            None => Ok(()),
            Some(reason) => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                format!("the peer certificate is no longer trusted: {reason}"),
            )),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.state.check(&self.state.reader, cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.state.check(&self.state.writer, cx)?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.state.check(&self.state.writer, cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.check(&self.state.writer, cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.check(&self.state.writer, cx)?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
