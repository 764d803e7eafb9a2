//! Measures a stream that doesn't catch up, and finds out whether it waits for the server or for its client.

use std::time::Duration;

use stentor_node::{Backlog, Blame, Delivery, TICK};
use stentor_proto::Revision;
use stentor_transport::WorkAccount;
use stentor_watch::WatchStream;
use tokio::time::Instant;

use super::WatchService;

/// An interval in which a stream has always had more to send.
pub(super) struct Lag {
    begun: Instant,
    /// The [live cursor](WatchStream::live_cursor) at that time.
    cursor: Revision,
    next_check: Instant,
    /// Time for which the client took no data.
    blocked: Duration,
    /// When the last frame was returned, and in which [round](WorkAccount::round) of the connection.
    sent: Option<(Instant, u64)>,
    /// True if the previous interval has found a backlog of the server.
    is_late: bool,
    blame: Blame,
}

impl Lag {
    pub(super) fn begin(cursor: Revision) -> Lag {
        let begun = Instant::now();
        Lag {
            begun,
            cursor,
            next_check: begun + TICK,
            blocked: Duration::ZERO,
            sent: None,
            is_late: false,
            blame: Blame::default(),
        }
    }

    /// Records that the connection asks for the next frame.
    pub(super) fn polled(&mut self) {
        if let Some((at, round)) = self.sent.take()
            && WorkAccount::was_blocked_since(round)
        {
            self.blocked += at.elapsed();
        }
    }

    /// Records that the connection gets a frame, and reports the backlog after each interval.
    pub(super) fn sending(&mut self, stream: &WatchStream, service: &WatchService) {
        let now = Instant::now();
        if now >= self.next_check {
            self.next_check = now + TICK;
            let cursor = stream.live_cursor();
            // A large revision may take many ticks, and tells nothing until it is complete.
            if cursor != self.cursor {
                let delivered = cursor.get() - self.cursor.get();
                let behind = service.hub.tip().revision.next().get() - cursor.get();
                let delivery = Delivery { elapsed: now - self.begun, blocked: self.blocked, delivered, behind };
                let rate = self.blame.sustainable_rate(delivery);
                if let Some(rate) = rate {
                    service.local.backpressure.report(Backlog::Watchers, rate);
                }
                *self = Lag { is_late: rate.is_some(), blame: self.blame, ..Lag::begin(cursor) };
            }
        }
        if self.is_late {
            WorkAccount::hurry();
        }
        self.sent = Some((now, WorkAccount::round()));
    }
}
