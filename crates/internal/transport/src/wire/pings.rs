//! Limits the rate of client pings.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum time between two pings of a client without open streams.
const IDLE_MIN_TIME: Duration = Duration::from_secs(2 * 60 * 60);
/// Number of early pings that are tolerated, since clocks and networks are not exact.
const MAX_STRIKES: u32 = 2;

/// Applies gRPC's limit for pings to one connection.
#[derive(Debug)]
pub(crate) struct PingRule {
    min_time: Duration,
    last_ping: Option<Instant>,
    strikes: u32,
}

impl PingRule {
    /// Creates a rule that requires `min_time` between two pings while streams are open. Zero disables the limit.
    pub(crate) fn new(min_time: Duration) -> Self {
        PingRule {
            min_time,
            last_ping: None,
            strikes: 0,
        }
    }

    /// Resets the count after the server has sent headers or data, since the client may now use a ping to measure the
    /// connection's bandwidth.
    pub(crate) fn sent_data(&mut self) {
        self.strikes = 0;
        self.last_ping = None;
    }

    /// Counts a ping, and returns whether there were too many.
    pub(crate) fn is_too_many(&mut self, now: Instant, open_streams: usize) -> bool {
        if self.min_time.is_zero() {
            return false;
        }

        let min_interval = if open_streams == 0 {
            IDLE_MIN_TIME
        } else {
            self.min_time
        };
        if let Some(last_ping) = self.last_ping
            && now.duration_since(last_ping) < min_interval
        {
            self.strikes += 1;
        }

        self.last_ping = Some(now);
        self.strikes > MAX_STRIKES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_third_early_ping_is_one_too_many() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut rule = PingRule::new(Duration::from_secs(5));
        assert_eq!(
            [0, 1, 2, 3].map(|second| rule.is_too_many(at(second), 1)),
            [false, false, false, true]
        );

        let mut rule = PingRule::new(Duration::from_secs(5));
        assert!(
            [0, 5, 10, 15, 20, 25]
                .iter()
                .all(|second| !rule.is_too_many(at(*second), 1)),
            "slow enough"
        );

        let mut rule = PingRule::new(Duration::from_secs(5));
        assert_eq!(
            [0, 5, 10, 15].map(|second| rule.is_too_many(at(second), 0)),
            [false, false, false, true],
            "idle"
        );

        let mut rule = PingRule::new(Duration::ZERO);
        assert!(
            (0..100).all(|second| !rule.is_too_many(at(second), 0)),
            "a minimum of zero allows all pings"
        );
    }

    #[test]
    fn sending_data_starts_the_count_again() {
        let start = Instant::now();
        let mut rule = PingRule::new(Duration::from_secs(5));
        for round in 0..100 {
            let now = start + Duration::from_millis(round);
            assert!(!rule.is_too_many(now, 1));
            assert!(!rule.is_too_many(now, 1));
            rule.sent_data();
        }
    }
}
