//! Decides when to request a progress notification.

use std::time::Duration;

use tokio::time::Instant;

use crate::transport::Random;

/// Intervals and timeouts of progress requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressOptions {
    /// Mean time between two requests, randomized by up to a sixth.
    pub(crate) interval: Duration,
    /// Time until a pending request is repeated. It also limits the silence before a ping, and the wait for its
    /// response.
    pub(crate) timeout: Duration,
}

impl Default for ProgressOptions {
    fn default() -> ProgressOptions {
        ProgressOptions {
            interval: Duration::from_secs(30),
            timeout: Duration::from_secs(10),
        }
    }
}

/// Progress requests of one stream.
#[derive(Debug)]
pub(crate) struct ProgressSchedule {
    options: ProgressOptions,
    /// Time of the next request.
    due: Instant,
    /// True while a request is pending.
    is_waiting: bool,
    /// Number of progress requests on this stream.
    requests: u64,
    /// Lower bound for the number of the request that the newest notification answers, counting from 1. Notifications
    /// don't name their request, and servers ignore some requests, so the exact number is unknown.
    min_answered_request: u64,
}

impl ProgressSchedule {
    pub(crate) fn new(
        options: ProgressOptions,
        now: Instant,
        random: &mut Random,
    ) -> ProgressSchedule {
        ProgressSchedule {
            options,
            due: now + options.jittered_interval(random),
            is_waiting: false,
            requests: 0,
            min_answered_request: 0,
        }
    }

    /// Records the response to a progress request.
    pub(crate) fn record_notification(&mut self, now: Instant, random: &mut Random) {
        self.min_answered_request += 1;
        self.due = now + self.options.jittered_interval(random);
        self.is_waiting = false;
    }

    /// Returns the number of progress requests so far.
    pub(crate) fn requests(&self) -> u64 {
        self.requests
    }

    /// Records that the newest notification answers a request with a number above `requests`.
    pub(crate) fn notified_after(&mut self, requests: u64) {
        self.min_answered_request = self.min_answered_request.max(requests + 1);
    }

    /// Returns whether the newest notification certainly answers a request with a number above `requests`.
    pub(crate) fn is_notified_after(&self, requests: u64) -> bool {
        self.min_answered_request > requests
    }

    /// Records a request. While an earlier request is pending, further requests don't postpone its retry.
    pub(crate) fn record_request(&mut self, now: Instant) {
        self.requests += 1;
        if !self.is_waiting || self.due <= now {
            self.due = now + self.options.timeout;
            self.is_waiting = true;
        }
    }

    pub(crate) fn wake_at(&self) -> Instant {
        self.due
    }
}

impl ProgressOptions {
    fn jittered_interval(self, random: &mut Random) -> Duration {
        self.interval.mul_f64(5.0 / 6.0) + random.below(self.interval / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_requested_about_every_30_seconds() {
        let start = Instant::now();
        let mut random = Random::seeded(5);
        let mut progress = ProgressSchedule::new(ProgressOptions::default(), start, &mut random);
        for _ in 1..20 {
            let now = progress.wake_at();
            progress.record_request(now);
            assert_eq!(progress.wake_at(), now + Duration::from_secs(10));
            progress.record_notification(now, &mut random);
        }
        let mean_s = (progress.wake_at() - start).as_secs_f64() / 20.0;
        assert!((25.0..35.0).contains(&mean_s), "{mean_s}");
    }
}
