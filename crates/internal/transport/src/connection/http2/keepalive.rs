//! Finds clients that have vanished, by pinging silent connections.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use super::H2Connection;
use crate::connection::ConnectionError;
use crate::settings::TransportSettings;
use crate::state::ConnectionState;

/// The keepalive of one connection. As in etcd, any data shows that the client is alive, since the
/// response to a ping may queue behind an upload.
pub(super) struct Keepalive {
    pings: PingPong,
    interval: Duration,
    timeout: Duration,
    last_heard: Instant,
    /// True if the client has been silent since a ping.
    has_pinged: bool,
    timer: Pin<Box<Sleep>>,
}

impl Keepalive {
    /// Returns `None` if pings are disabled.
    pub(super) fn new(h2: &mut H2Connection, settings: &TransportSettings) -> Option<Keepalive> {
        let interval = settings.keepalive.interval?;
        Some(Keepalive {
            pings: h2.ping_pong()?,
            interval,
            timeout: settings.keepalive.timeout,
            last_heard: Instant::now(),
            has_pinged: false,
            timer: Box::pin(sleep(interval)),
        })
    }

    /// Sends the pings that are due. Ready if the client hasn't responded in time.
    pub(super) fn poll(
        &mut self,
        state: &ConnectionState,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionError> {
        if state.take_has_read() {
            self.last_heard = Instant::now();
            if std::mem::take(&mut self.has_pinged) {
                self.timer.set(sleep(self.interval));
            }
        }

        loop {
            ready!(self.timer.as_mut().poll(cx));
            if self.has_pinged {
                return Poll::Ready(ConnectionError::Silent);
            }

            // Data may have arrived since the timer was set. It is rescheduled only here, since doing so at each read
            // is too expensive.
            let remaining = self.interval.saturating_sub(self.last_heard.elapsed());
            if remaining.is_zero() {
                self.ping(cx);
                self.timer.set(sleep(self.timeout));
            } else {
                self.timer.set(sleep(remaining));
            }
        }
    }

    fn ping(&mut self, cx: &mut Context<'_>) {
        // h2 refuses a ping until the previous pong was consumed. If that pong is still outstanding, sending fails, but
        // the pong will equally prove that the client is alive.
        let _ = self.pings.poll_pong(cx);
        let _ = self.pings.send_ping(Ping::opaque());
        self.has_pinged = true;
    }
}
