//! Measures how much of a watch stream's lag the server has caused, and how long the stream takes per event. This
//! module has no I/O and no clock.

use std::collections::VecDeque;
use std::time::Duration;

use stentor_proto::Revision;

use super::BacklogReport;

/// Interval at which backlogs are measured. A shorter lag goes unnoticed.
pub const TICK: Duration = Duration::from_millis(20);

/// Once a client has caused this much lag itself, writes are no longer slowed for its stream.
const MAX_CLIENT_LAG: Duration = Duration::from_secs(10);

/// Measurements of an interval in which a stream had events to send whenever it was polled.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// Length of the interval.
    pub elapsed: Duration,
    /// The part of it in which the client took no data.
    pub blocked: Duration,
    /// Time for which more than a frame of events waited before the stream was last polled.
    pub queued: Duration,
    /// Number of events sent; at least 1.
    pub events: u64,
    /// The lowest revision that a watcher still needs, or `None` during a replay.
    pub cursor: Option<Revision>,
    /// The newest revision of the store.
    pub tip: Revision,
}

/// The lag of a stream, until it has caught up.
#[derive(Debug, Default)]
pub struct Lateness {
    /// Time since the measurement started.
    now: Duration,
    /// Samples of the store's newest revision and the time, oldest first. A sample is dropped once its
    /// revision is delivered, so the age of the first one is the stream's lag.
    tip_samples: VecDeque<(Revision, Duration)>,
    /// Lag that the client has caused, by not reading or by asking for a replay.
    client_lag: Duration,
    /// Time per event in the last two intervals. Only the lower value is used, which filters out a single
    /// stall of the machine.
    event_costs: [Option<Duration>; 2],
    /// Lag that the server has caused, as of the last interval.
    server_lag: Duration,
}

impl Lateness {
    /// Starts to measure a stream that has yet to deliver the revision `tip`. `paused` is the lag that its
    /// client has caused so far.
    pub fn new(tip: Revision, paused: Duration) -> Lateness {
        Lateness {
            tip_samples: [(tip, Duration::ZERO)].into(),
            client_lag: paused,
            ..Lateness::default()
        }
    }

    /// Returns whether the server had caused lag as of the last interval.
    pub fn is_late(&self) -> bool {
        !self.server_lag.is_zero()
    }

    /// Counts at least this much of the lag as the client's.
    pub fn attribute_to_client(&mut self, paused: Duration) {
        self.client_lag = self.client_lag.max(paused);
    }

    /// Records an interval, and splits the stream's lag between client and server. Returns the backlog to
    /// report if the server causes lag, or has just stopped causing it.
    pub fn observe(&mut self, delivery: Delivery) -> Option<BacklogReport> {
        let elapsed = delivery.elapsed;
        self.now += elapsed;
        let lag = self.measure_lag(&delivery);

        // A replay happens at the client's request, so all of its time counts as the client's.
        let is_replaying = delivery.cursor.is_none();
        let blocked = if is_replaying {
            elapsed
        } else {
            delivery.blocked
        };
        let sending_time = elapsed.saturating_sub(blocked);
        self.event_costs = [
            self.event_costs[1],
            Some(sending_time.div_f64(delivery.events as f64)),
        ];

        if self.client_lag < MAX_CLIENT_LAG {
            // The client's lag grows while it doesn't read, and shrinks at half that rate while it does. So
            // the server gets twice the length of a pause to catch up. At the maximum, it no longer shrinks.
            self.client_lag = (self.client_lag + blocked).saturating_sub(sending_time / 2);
        }

        let is_server_at_fault = self.client_lag < MAX_CLIENT_LAG && blocked < elapsed / 3;
        let server_lag = if is_server_at_fault {
            lag.saturating_sub(self.client_lag)
        } else {
            Duration::ZERO
        };
        self.update_server_lag(server_lag)
    }

    /// Updates the samples, and returns how long the oldest undelivered revision has waited.
    fn measure_lag(&mut self, delivery: &Delivery) -> Duration {
        if let Some(cursor) = delivery.cursor {
            self.tip_samples.retain(|(revision, _)| *revision >= cursor);
        }
        let mut lag = match self.tip_samples.front() {
            Some((_, at)) => self.now - *at,
            None => Duration::ZERO,
        };

        // Among many streams, a stream may send everything each time it is polled, and still lag because polls are
        // rare.
        if delivery.queued > TICK {
            lag = lag.max(delivery.queued);
        }

        // Sample less often as the lag grows, which keeps the number of samples small.
        let last_sample = self.tip_samples.back();
        if last_sample.is_none_or(|(_, at)| self.now - *at >= lag / 8) {
            self.tip_samples.push_back((delivery.tip, self.now));
        }

        lag
    }

    /// Records that the stream has caught up. Returns a final backlog to report, if it was late.
    pub fn caught_up(&mut self) -> Option<BacklogReport> {
        self.update_server_lag(Duration::ZERO)
    }

    /// Records the lag caused by the server, and derives the rate limit for writes from it.
    fn update_server_lag(&mut self, server_lag: Duration) -> Option<BacklogReport> {
        let was_late = self.is_late();
        self.server_lag = server_lag;
        if !was_late && !self.is_late() {
            return None;
        }

        // A factor above 1 slows writes enough to shrink the backlog. A factor below 1 lets them
        // speed up again after a brief stall. A steeper curve than the square root would oscillate.
        let factor = (server_lag + TICK).div_duration_f64(2 * TICK).sqrt();
        // `None` is less than any `Some`, so there is no report before two intervals were measured. Until
        // then, an earlier report stays in force.
        let cost = self.event_costs[0].min(self.event_costs[1])?;

        Some(BacklogReport {
            nanos_per_event: cost.mul_f64(factor).as_nanos() as u64,
            late_millis: server_lag.as_millis() as u64,
            ..BacklogReport::default()
        })
    }
}
