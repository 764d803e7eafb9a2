//! Finds out how late a stream is through the server's fault, and what an event costs it. Has no I/O or clock.

use std::collections::VecDeque;
use std::time::Duration;

use stentor_proto::Revision;
use stentor_proto::peerpb::Backlog;

/// Interval at which backlogs are measured. A shorter lag goes unnoticed.
pub const TICK: Duration = Duration::from_millis(20);

/// Writes never make way for a client that has caused more lag than this.
const LONG_AGO: Duration = Duration::from_secs(10);

/// An interval in which a stream has had events at each of its turns.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// Length of the interval.
    pub elapsed: Duration,
    /// The part of it in which the client took no data.
    pub blocked: Duration,
    /// Time for which more than a frame has waited for the last turn.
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
    excused: Duration,
    /// Time per event in the last two intervals. The lower one counts, so that a single stall of the machine doesn't.
    costs: [Option<Duration>; 2],
    late: Duration,
}

impl Lateness {
    /// Starts to measure a stream that has yet to deliver the revision `tip`, after its client has `paused`.
    pub fn new(tip: Revision, paused: Duration) -> Lateness {
        Lateness { marks: [(tip, Duration::ZERO)].into(), excused: paused, ..Lateness::default() }
    }

    /// Returns whether the last interval has found the server at fault.
    pub fn is_late(&self) -> bool {
        !self.late.is_zero()
    }

    /// Blames at least this much of the lag on the client.
    pub fn excuse(&mut self, paused: Duration) {
        self.excused = self.excused.max(paused);
    }

    /// Adds an interval. Returns the price to report, if the stream is late or has just ceased to be.
    pub fn observe(&mut self, Delivery { elapsed, blocked, queued, events, cursor, tip }: Delivery) -> Option<Backlog> {
        self.now += elapsed;
        self.marks.retain(|(revision, _)| Some(*revision) >= cursor);
        let lag = self.marks.front().map_or(Duration::ZERO, |(_, at)| self.now - *at);
        // Among many streams, each may send all that it has, and still be late because its turns are far apart.
        let lag = if queued > TICK { lag.max(queued) } else { lag };
        // A long lag needs less precision, which keeps the marks few.
        if self.marks.back().is_none_or(|(_, at)| self.now - *at >= lag / 8) {
            self.marks.push_back((tip, self.now));
        }

        let blocked = if cursor.is_some() { blocked } else { elapsed };
        let working = elapsed.saturating_sub(blocked);
        self.costs = [self.costs[1], Some(working.div_f64(events as f64))];
        if self.excused < LONG_AGO {
            // The server must make up for a pause in twice its time. A client that pauses more often keeps the blame.
            self.excused = (self.excused + blocked).saturating_sub(working / 2);
        }
        let is_at_fault = self.excused < LONG_AGO && blocked < elapsed / 3;
        self.set_late(if is_at_fault { lag.saturating_sub(self.excused) } else { Duration::ZERO })
    }

    /// Returns the last price to report, if the stream was late.
    pub fn caught_up(&mut self) -> Option<Backlog> {
        self.set_late(Duration::ZERO)
    }

    fn set_late(&mut self, late: Duration) -> Option<Backlog> {
        let was_late = self.is_late();
        self.late = late;
        // Above 1, this shrinks the backlog, also if several members admit writes. A steeper curve would oscillate. Below 1,
        // it lets writes speed up again after a hiccup.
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
