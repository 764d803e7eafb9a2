//! Measures how much of a watch stream's lag the server has caused, and how long the stream takes per event. This
//! module has no I/O and no clock.

use std::collections::VecDeque;
use std::time::Duration;

use stentor_proto::Revision;

use super::Backlog;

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
    now: Duration,
    /// Undelivered revisions, each with a time at which it was the newest one.
    marks: VecDeque<(Revision, Duration)>,
    /// Lag that the client has caused, by not reading or by asking for a replay.
    client_lag: Duration,
    /// Time per event in the last two intervals. The lower one counts, so that a single stall of the machine doesn't.
    costs: [Option<Duration>; 2],
    late: Duration,
}

impl Lateness {
    /// Starts to measure a stream that has yet to deliver the revision `tip`, after its client has `paused`.
    pub fn new(tip: Revision, paused: Duration) -> Lateness {
        Lateness {
            marks: [(tip, Duration::ZERO)].into(),
            client_lag: paused,
            ..Lateness::default()
        }
    }

    /// Returns whether the server had caused lag as of the last interval.
    pub fn is_late(&self) -> bool {
        !self.late.is_zero()
    }

    /// Counts at least this much of the lag as the client's.
    pub fn excuse(&mut self, paused: Duration) {
        self.client_lag = self.client_lag.max(paused);
    }

    /// Adds an interval. Returns the backlog to report, if the stream is late or has just stopped being late.
    pub fn observe(
        &mut self,
        Delivery {
            elapsed,
            blocked,
            queued,
            events,
            cursor,
            tip,
        }: Delivery,
    ) -> Option<Backlog> {
        self.now += elapsed;
        self.marks.retain(|(revision, _)| Some(*revision) >= cursor);
        let lag = self
            .marks
            .front()
            .map_or(Duration::ZERO, |(_, at)| self.now - *at);
        // With many streams, one may send everything each time it is polled, and still lag because that is rare.
        let lag = if queued > TICK { lag.max(queued) } else { lag };
        // A long lag needs less precision, which keeps the marks few.
        if self
            .marks
            .back()
            .is_none_or(|(_, at)| self.now - *at >= lag / 8)
        {
            self.marks.push_back((tip, self.now));
        }

        let blocked = if cursor.is_some() { blocked } else { elapsed };
        let working = elapsed.saturating_sub(blocked);
        self.costs = [self.costs[1], Some(working.div_f64(events as f64))];
        if self.client_lag < MAX_CLIENT_LAG {
            // The server has twice the length of a pause to catch up. If the client pauses more often than that, the
            // lag keeps counting as the client's.
            self.client_lag = (self.client_lag + blocked).saturating_sub(working / 2);
        }
        let is_at_fault = self.client_lag < MAX_CLIENT_LAG && blocked < elapsed / 3;
        self.set_late(if is_at_fault {
            lag.saturating_sub(self.client_lag)
        } else {
            Duration::ZERO
        })
    }

    /// Records that the stream has caught up. Returns a final backlog to report, if it was late.
    pub fn caught_up(&mut self) -> Option<Backlog> {
        self.set_late(Duration::ZERO)
    }

    fn set_late(&mut self, late: Duration) -> Option<Backlog> {
        let was_late = self.is_late();
        self.late = late;
        // A factor above 1 slows writes enough to shrink the backlog. A factor below 1 lets them
        // speed up again after a brief stall. A steeper curve than the square root would oscillate.
        let factor = (late + TICK).div_duration_f64(2 * TICK).sqrt();
        // The cost needs two intervals. Until then, an earlier report stays in force.
        let cost = self.costs[0].min(self.costs[1])?;
        (was_late || self.is_late()).then(|| Backlog {
            nanos_per_event: cost.mul_f64(factor).as_nanos() as u64,
            late_millis: late.as_millis() as u64,
            ..Backlog::default()
        })
    }
}
