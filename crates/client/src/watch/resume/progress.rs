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
pub(crate) struct Progress {
    options: ProgressOptions,
    /// Time of the next request.
    due: Instant,
    /// True while a request is pending.
    is_waiting: bool,
    /// Number of progress requests on this stream.
    requests: u64,
    /// The newest progress notification responds to this request or a later one. Servers ignore some requests.
    notified: u64,
}

impl Progress {
    pub(crate) fn new(options: ProgressOptions, now: Instant, random: &mut Random) -> Progress {
        Progress {
            options,
            due: now + options.pause(random),
            is_waiting: false,
            requests: 0,
            notified: 0,
        }
    }

    /// Records the response to a progress request.
    pub(crate) fn notified(&mut self, now: Instant, random: &mut Random) {
        self.notified += 1;
        self.due = now + self.options.pause(random);
        self.is_waiting = false;
    }

    /// Returns the number of progress requests so far.
    pub(crate) fn requests(&self) -> u64 {
        self.requests
    }

    /// Records that the newest progress notification responds to a later request than the first `requests` ones.
    pub(crate) fn notified_after(&mut self, requests: u64) {
        self.notified = self.notified.max(requests + 1);
    }

    /// Returns whether the newest progress notification certainly responds to a later request than the first `requests`
    /// ones.
    pub(crate) fn is_notified_after(&self, requests: u64) -> bool {
        self.notified > requests
    }

    /// Records a request. The program's requests don't postpone the repetition of an earlier one.
    pub(crate) fn asked(&mut self, now: Instant) {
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
    fn pause(self, random: &mut Random) -> Duration {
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
        let mut progress = Progress::new(ProgressOptions::default(), start, &mut random);
        for _ in 1..20 {
            let now = progress.wake_at();
            progress.asked(now);
            assert_eq!(progress.wake_at(), now + Duration::from_secs(10));
            progress.notified(now, &mut random);
        }
        let mean_s = (progress.wake_at() - start).as_secs_f64() / 20.0;
        assert!((25.0..35.0).contains(&mean_s), "{mean_s}");
    }
}
