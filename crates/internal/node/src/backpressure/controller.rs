//! Decides how fast a member may write. It has no I/O, clock or randomness.
//!
//! As in FoundationDB's Ratekeeper, the limit is the rate at which the slowest backlog drains, times a factor that falls
//! as this backlog grows. Measuring the rate, instead of searching for it, keeps the limit from oscillating.

use std::time::Duration;

/// Interval at which backlogs are measured, and the limit is adjusted.
pub const TICK: Duration = Duration::from_millis(100);

/// Time to drain a backlog at which writes are admitted exactly as fast as it drains, in seconds.
const TARGET_SECONDS: f64 = 0.1;

/// A backlog that needs longer than this to drain is beyond the help of slower writes.
const HORIZON_SECONDS: f64 = 30.0;

/// Writes never make way for a client that has caused more lag than this, in seconds.
const LONG_AGO_SECONDS: f64 = 10.0;

/// Factor by which the limit grows at each tick while no backlog is reported.
const GROWTH: f64 = 1.05;

/// Progress of a stream's watchers during an interval in which they never caught up.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// Length of the interval.
    pub elapsed: Duration,
    /// The part of it in which the client took no data.
    pub blocked: Duration,
    /// Number of revisions by which they have advanced. Negative if a watcher has joined them after its replay.
    pub delivered: i64,
    /// Number of revisions by which they are still behind.
    pub behind: i64,
}

/// Divides the lag of a stream between its client and the server, until the stream has caught up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blame {
    /// Lag that the client has caused, by not reading or by asking for a replay.
    client_seconds: f64,
    /// Revisions per second in the last interval.
    drained: Option<f64>,
}

impl Blame {
    /// Returns the revisions per second at which the server would catch up, or `None` if it has no backlog of its own.
    pub fn sustainable_rate(&mut self, Delivery { elapsed, blocked, delivered, behind }: Delivery) -> Option<f64> {
        if self.client_seconds < LONG_AGO_SECONDS {
            // The server must make up for a pause in twice its time. A client that pauses more often keeps the blame.
            let forgiven = elapsed.saturating_sub(blocked).as_secs_f64() / 2.0;
            self.client_seconds = (self.client_seconds + blocked.as_secs_f64() - forgiven).max(0.0);
        }
        if delivered <= 0 {
            self.client_seconds -= delivered as f64 / self.drained?;
            return None;
        }
        let drained = *self.drained.insert(delivered as f64 / elapsed.as_secs_f64());
        let seconds = behind as f64 / drained - self.client_seconds;
        let is_own_backlog = self.client_seconds < LONG_AGO_SECONDS
            && blocked < elapsed / 3
            && (TARGET_SECONDS / 2.0..HORIZON_SECONDS).contains(&seconds);
        // Removes the excess within about a second, which is slow enough for the delay of a few ticks.
        is_own_backlog.then(|| drained * (1.0 + TARGET_SECONDS - seconds).max(0.5))
    }
}

/// The rates of one tick, per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rates {
    /// Revisions of the whole cluster.
    pub(super) revisions: f64,
    /// The fewest revisions that any backlog has asked for.
    pub(super) sustainable: Option<f64>,
    /// Weight of the writes that this member has admitted.
    pub(super) weight: f64,
}

pub(super) struct Controller {
    /// The lowest limit.
    floor: f64,
    limit: Option<f64>,
}

impl Controller {
    pub(super) fn new(floor: f64) -> Controller {
        Controller { floor, limit: None }
    }

    /// Returns the weight per second that this member may admit until the next tick, or `None` for any amount.
    pub(super) fn tick(&mut self, Rates { revisions, sustainable, weight }: Rates) -> Option<f64> {
        // Each member keeps its share of the cluster's writes.
        let wanted = sustainable.filter(|_| revisions > 0.0).map(|sustainable| weight * sustainable / revisions);
        let limit = match (self.limit, wanted) {
            (None, wanted) => wanted.filter(|wanted| *wanted < weight).map(|wanted| wanted.midpoint(weight)),
            // One interval may be unusual, so the limit moves only halfway.
            (Some(limit), Some(wanted)) => Some(limit.midpoint(wanted)),
            (Some(limit), None) => Some(limit * GROWTH).filter(|limit| *limit < 2.0 * weight),
        };
        self.limit = limit.map(|limit| limit.max(self.floor));
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const FLOOR: f64 = 1_000.0;

    /// Writers, a stream and its client. A write is one revision and one unit of weight, and all rates are per second.
    struct Model {
        controller: Controller,
        blame: Blame,
        offered: f64,
        server: f64,
        client: f64,
        behind: f64,
        /// The reports that are on their way, one for each tick of delay.
        reports: VecDeque<Option<f64>>,
    }

    impl Model {
        fn new(offered: f64, server: f64) -> Model {
            let controller = Controller::new(FLOOR);
            Model {
                controller,
                blame: Blame::default(),
                offered,
                server,
                client: f64::INFINITY,
                behind: 0.0,
                reports: VecDeque::new(),
            }
        }

        /// Returns the rate of writes in each tick.
        fn run(&mut self, seconds: usize) -> Vec<f64> {
            (0..10 * seconds).map(|_| self.tick()).collect()
        }

        fn tick(&mut self) -> f64 {
            let written = self.controller.limit.map_or(self.offered, |limit| limit.min(self.offered));
            self.behind += written * TICK.as_secs_f64();
            let delivered = self.behind.min(self.server.min(self.client) * TICK.as_secs_f64());
            self.behind -= delivered;
            let blocked = TICK.mul_f64((1.0 - self.client / self.server).max(0.0));
            let delivery = Delivery { elapsed: TICK, blocked, delivered: delivered as i64, behind: self.behind as i64 };
            self.reports.push_back(self.blame.sustainable_rate(delivery));
            let sustainable = self.reports.pop_front().flatten();
            self.controller.tick(Rates { revisions: written, sustainable, weight: written });
            written
        }

        fn seconds_behind(&self) -> f64 {
            self.behind / self.server
        }
    }

    #[test]
    fn it_is_idle_while_watchers_keep_up() {
        let mut model = Model::new(9_000.0, 10_000.0);
        for burst in [0.0, 1_000.0, 2_000.0] {
            model.behind = burst;
            assert!(model.run(10).iter().all(|rate| *rate == 9_000.0) && model.controller.limit.is_none());
        }
    }

    #[test]
    fn it_settles_without_oscillating() {
        for (offered, delay) in [11_000.0, 20_000.0, 100_000.0].into_iter().flat_map(|rate| [(rate, 0), (rate, 2)]) {
            let mut model = Model::new(offered, 10_000.0);
            model.reports.resize(delay, None);
            let rates = model.run(60);
            let mut sides: Vec<_> =
                rates.iter().filter(|rate| (*rate - 10_000.0).abs() > 200.0).map(|rate| *rate > 10_000.0).collect();
            sides.dedup();
            assert!(sides.len() <= 2, "too fast, then slower until the backlog is gone: {rates:?}");
            assert!(rates[150..].iter().all(|rate| (rate - 10_000.0).abs() < 100.0), "{rates:?}");
            assert!((model.seconds_behind() - TARGET_SECONDS).abs() < 0.01);
            model.server = 200_000.0;
            model.run(10);
            assert_eq!(model.controller.limit, None, "it ends with the overload");
        }
    }

    #[test]
    fn a_stalled_or_slow_reader_does_not_drive_it() {
        for client in [0.0, 100.0, 4_000.0] {
            let mut model = Model { client, ..Model::new(9_000.0, 10_000.0) };
            assert!(model.run(60).iter().all(|rate| *rate == 9_000.0));
            model.client = f64::INFINITY;
            assert!(model.run(60).iter().all(|rate| *rate == 9_000.0), "nor does its replay");
        }
    }

    #[test]
    fn a_reader_that_works_in_batches_does_not_drive_it() {
        for (paused, reading) in [(7, 3), (3, 3), (20, 20)] {
            let mut model = Model::new(6_000.0, 10_000.0);
            for tick in 0..1_000 {
                model.client = if tick % (paused + reading) < paused { 0.0 } else { f64::INFINITY };
                assert_eq!(model.tick(), 6_000.0, "{paused} and {reading} ticks");
            }
        }
    }

    #[test]
    fn what_was_written_during_a_replay_does_not_drive_it() {
        // After a short replay, the server only has to be half again as fast as the writes.
        for (offered, seconds) in [(9_900.0, 11.0), (6_000.0, 4.0)] {
            let mut model = Model::new(offered, 10_000.0);
            model.run(1);
            model.behind = offered * seconds;
            let behind = model.behind as i64;
            let joined = Delivery { elapsed: TICK, blocked: Duration::ZERO, delivered: -behind, behind };
            assert_eq!(model.blame.sustainable_rate(joined), None);
            assert!(model.run(60).iter().all(|rate| *rate == offered));
        }
    }

    #[test]
    fn a_watcher_catches_up_after_a_short_pause() {
        let mut model = Model { client: 0.0, ..Model::new(10_000.0, 10_000.0) };
        model.run(5);
        model.client = f64::INFINITY;
        model.run(15);
        assert!(model.seconds_behind() < 2.0 * TARGET_SECONDS);
    }

    #[test]
    fn no_backlog_takes_more_than_the_floor_leaves() {
        let slowest = Model::new(3_000.0, 500.0).run(60).into_iter().fold(f64::INFINITY, f64::min);
        assert_eq!(slowest, FLOOR);
    }
}
