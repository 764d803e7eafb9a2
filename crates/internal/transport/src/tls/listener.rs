//! Performs handshakes concurrently, so that slow or silent clients don't delay others.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use super::accepting::{Acceptor, HandshakeRefusal};
use super::rules::common_name;
use crate::listener::{Accepted, Listener};

/// Limits of concurrent handshakes.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandshakeLimits {
    /// Maximum duration of a handshake.
    pub(super) time: Duration,
    /// Maximum number of handshakes. Further connections wait in the kernel's queue.
    pub(super) at_once: usize,
    /// Minimum age at which the oldest handshake may be aborted when the limit is reached.
    pub(super) grace: Duration,
}

const LIMITS: HandshakeLimits = HandshakeLimits {
    time: Duration::from_secs(10),
    at_once: 1024,
    grace: Duration::from_secs(1),
};

/// First byte of a TLS handshake. No HTTP request begins with it.
const HANDSHAKE_FIRST_BYTE: u8 = 0x16;

#[derive(Clone, Copy, Debug, PartialEq)]
enum TlsMode {
    Required,
    Optional,
}

/// Wraps a listener, and encrypts its connections.
#[derive(Debug)]
pub struct TlsListener<L> {
    listener: L,
    acceptor: Acceptor,
    tls: TlsMode,
    limits: HandshakeLimits,
    handshakes: JoinSet<Option<Accepted>>,
    /// The handshakes that were neither joined nor aborted, oldest first.
    running_handshakes: VecDeque<(Instant, AbortHandle)>,
}

impl<L: Listener> TlsListener<L> {
    /// Encrypts the connections of `listener`.
    pub fn new(listener: L, acceptor: Acceptor) -> TlsListener<L> {
        Self::with_limits(listener, acceptor, LIMITS)
    }

    /// Also accepts clients that don't use TLS, and therefore have no certificate.
    #[must_use]
    pub fn or_plain(self) -> TlsListener<L> {
        TlsListener {
            tls: TlsMode::Optional,
            ..self
        }
    }

    pub(super) fn with_limits(
        listener: L,
        acceptor: Acceptor,
        limits: HandshakeLimits,
    ) -> TlsListener<L> {
        TlsListener {
            listener,
            acceptor,
            tls: TlsMode::Required,
            limits,
            handshakes: JoinSet::new(),
            running_handshakes: VecDeque::new(),
        }
    }

    fn spawn_handshake(&mut self, plain: Accepted) {
        let from = plain.peer;
        let time = self.limits.time;
        let port = self.listener.local_addr().port();
        let negotiation = negotiate(plain, self.acceptor.clone(), self.tls);

        let handshake = self.handshakes.spawn(async move {
            match timeout(time, negotiation).await {
                Ok(Ok(accepted)) => return Some(accepted),
                Ok(Err(HandshakeRefusal::Silent)) => {
                    tracing::debug!(%from, port, "a connection ended before the TLS handshake")
                }
                Ok(Err(error)) => tracing::warn!(%from, port, %error, "TLS handshake failed"),
                Err(_) => {
                    tracing::warn!(%from, port, error = "it took too long", "TLS handshake failed")
                }
            }
            None
        });
        self.running_handshakes
            .push_back((Instant::now(), handshake));
    }

    /// If the maximum number of handshakes is running, returns the time at which the oldest one may be aborted.
    fn full_until(&self) -> Option<Instant> {
        if self.running_handshakes.len() < self.limits.at_once {
            return None;
        }
        let (oldest_started_at, _) = self.running_handshakes.front()?;
        Some(*oldest_started_at + self.limits.grace)
    }

    fn abort_oldest(&mut self) {
        if let Some((_, handshake)) = self.running_handshakes.pop_front() {
            tracing::debug!("TLS handshake aborted to make room for others");
            handshake.abort();
        }
    }
}

impl<L: Listener> Listener for TlsListener<L> {
    /// Returns the next connection with a successful handshake.
    async fn accept(&mut self) -> io::Result<Accepted> {
        loop {
            let full_until = self.full_until();
            let has_room = full_until.is_none_or(|until| until <= Instant::now());

            tokio::select! {
                Some(ended) = self.handshakes.join_next_with_id() => {
                    let id = ended.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
                    self.running_handshakes.retain(|(_, handshake)| handshake.id() != id);
                    if let Ok((_, Some(accepted))) = ended {
                        return Ok(accepted);
                    }
                }
                accepted = self.listener.accept(), if has_room => {
                    let accepted = accepted?;
                    if full_until.is_some() {
                        self.abort_oldest();
                    }
                    self.spawn_handshake(accepted);
                }
                () = sleep_until(full_until.unwrap_or_else(Instant::now)), if !has_room => {}
            }
        }
    }

    fn local_addr(&self) -> SocketAddr {
        self.listener.local_addr()
    }
}

/// Performs the TLS handshake. If TLS is optional and the client doesn't start one, returns the plain connection.
async fn negotiate(
    plain: Accepted,
    acceptor: Acceptor,
    tls: TlsMode,
) -> Result<Accepted, HandshakeRefusal> {
    // Peek at the first byte. Larger reads bypass a buffer of one byte.
    let mut stream = BufReader::with_capacity(1, plain.stream);
    let Ok(&[first]) = stream.fill_buf().await else {
        return Err(HandshakeRefusal::Silent);
    };

    if first != HANDSHAKE_FIRST_BYTE && tls == TlsMode::Optional {
        return Ok(Accepted {
            stream: Box::new(stream),
            ..plain
        });
    }

    let stream = acceptor.accept(stream, plain.peer).await?;
    let certificate_name = stream.certificate().and_then(common_name);
    Ok(Accepted {
        stream: Box::new(stream),
        certificate_name,
        is_encrypted: true,
        ..plain
    })
}
