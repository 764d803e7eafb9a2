//! Measures a stream that doesn't catch up, and reports its backlog.

use std::mem;
use std::time::Duration;

use stentor_node::{Backlog, Delivery, FADE, FanOut, Lateness, MAX_BACKLOG_BYTES, TICK};
use stentor_transport::WorkAccount;
use stentor_watch::engine::WatchStream;
use tokio::time::Instant;

use super::WatchService;

/// Separates the time that a stream waits for the server from the time that it waits for its client.
pub(super) struct Lag {
    /// When the last frame was returned, and in which [round](WorkAccount::round) of the connection.
    sent: Instant,
    round: u64,
    /// True until the connection asks for the next frame.
    is_sending: bool,
    /// Whether the last frame left more to send.
    rest: Rest,
    /// Time for which the client took no data, and which isn't part of an interval yet.
    blocked: Duration,
    busy: Option<Box<Busy>>,
}

/// Whether a stream has more to send after a frame.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Rest {
    Nothing,
    More,
}

/// A period in which a stream had events to send at each of its turns.
struct Busy {
    lateness: Lateness,
    /// Start of the current interval.
    begun: Instant,
    /// Number of events that were sent before it.
    events: u64,
    /// The watchers of the stream, and when they were counted.
    fan_out: Option<(Instant, Vec<FanOut>)>,
}

impl Lag {
    pub(super) fn new() -> Lag {
        Lag {
            sent: Instant::now(),
            round: 0,
            is_sending: false,
            rest: Rest::Nothing,
            blocked: Duration::ZERO,
            busy: None,
        }
    }

    /// Records that the connection asks for the next frame.
    pub(super) fn polled(&mut self, stream: &WatchStream, service: &WatchService) {
        let was_sending = mem::take(&mut self.is_sending);
        if WorkAccount::was_blocked_since(self.round) {
            if was_sending {
                self.blocked += self.sent.elapsed();
            } else if self.rest == Rest::Nothing {
                // The stream has caught up only if it skipped turns. An overloaded one also ends each turn with nothing
                // left.
                self.end(stream, service);
            }
        }
    }

    /// Records that the stream waits for events.
    pub(super) fn idle(&mut self) {
        self.rest = Rest::Nothing;
    }

    /// Records that the connection gets a frame, and reports the backlog after each interval.
    pub(super) fn sending(&mut self, rest: Rest, stream: &WatchStream, service: &WatchService) {
        let now = Instant::now();
        let queued = now - mem::replace(&mut self.sent, now);
        let has_missed_turns =
            WorkAccount::was_blocked_since(mem::replace(&mut self.round, WorkAccount::round()));
        self.is_sending = true;
        let is_only_frame =
            mem::replace(&mut self.rest, rest) == Rest::Nothing && rest == Rest::Nothing;
        // A stream with a single frame isn't late. Keep measuring it if its turns are far apart, since it soon may be.
        if is_only_frame && (has_missed_turns || queued < TICK) {
            self.blocked = Duration::ZERO;
            return self.end(stream, service);
        }
        let tip = service.hub.revisions().revision;
        let events = stream.sent().events;
        let busy = self.busy.get_or_insert_with(|| {
            Box::new(Busy {
                lateness: Lateness::new(tip, mem::take(&mut self.blocked)),
                begun: now,
                events,
                fan_out: None,
            })
        });
        // A large response may take many ticks, and gives no measurement until it is complete.
        if now >= busy.begun + TICK && events > busy.events {
            let delivery = Delivery {
                elapsed: now - mem::replace(&mut busy.begun, now),
                blocked: mem::take(&mut self.blocked),
                queued: if is_only_frame {
                    Duration::ZERO
                } else {
                    queued
                },
                events: events - mem::replace(&mut busy.events, events),
                cursor: stream.live_cursor(),
                tip,
            };
            // The interval adds its own part of the pauses.
            busy.lateness
                .excuse(WorkAccount::paused().saturating_sub(delivery.blocked));
            let price = busy.lateness.observe(delivery);
            busy.report(price, stream, service);
        }
        if busy.lateness.is_late() {
            WorkAccount::hurry();
        }
    }

    fn end(&mut self, stream: &WatchStream, service: &WatchService) {
        if let Some(mut busy) = self.busy.take().filter(|busy| busy.begun.elapsed() < FADE) {
            let price = busy.lateness.caught_up();
            busy.report(price, stream, service);
        }
    }
}

impl Busy {
    fn report(&mut self, price: Option<Backlog>, stream: &WatchStream, service: &WatchService) {
        let Some(price) = price else { return };
        // Counting visits every watcher, which is too slow for each tick.
        self.fan_out
            .take_if(|(counted, _)| counted.elapsed() > FADE);
        let (_, fan_out) = self.fan_out.get_or_insert_with(|| {
            let parts = stream.fan_out(MAX_BACKLOG_BYTES).into_iter();
            (
                Instant::now(),
                parts
                    .map(|(from, of)| FanOut {
                        from,
                        puts: of.puts,
                        deletes: of.deletes,
                    })
                    .collect(),
            )
        });
        service.local.backpressure.report(Backlog {
            stream: Some(stream.id()),
            fan_out: fan_out.clone(),
            ..price
        });
    }
}
