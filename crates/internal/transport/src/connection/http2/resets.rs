//! Tells a flood of resets from a client whose calls have timed out while the server was paused.
//!
//! Both cancel calls before the server has seen them. But a pause ends, and the socket's buffers hold only so many calls.

use std::time::Duration;

use tokio::time::Instant;

/// Number of early resets that may arrive at once. That is more small calls than Linux buffers for a connection.
const BURST: u32 = 100_000;

/// Average time between early resets that is tolerated for ever. At this rate, they take a few percent of a core.
const INTERVAL: Duration = Duration::from_micros(100);

/// Counts the calls of a connection that were reset before they began.
#[derive(Default)]
pub(super) struct EarlyResets {
    /// The time at which those so far will have been forgiven.
    forgiven_at: Option<Instant>,
}

impl EarlyResets {
    /// Counts one, and returns whether the connection must be closed.
    pub(super) fn is_too_many(&mut self, now: Instant) -> bool {
        let forgiven_at = self.forgiven_at.map_or(now, |at| at.max(now)) + INTERVAL;
        self.forgiven_at = Some(forgiven_at);
        forgiven_at > now + INTERVAL * BURST
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_forgiven_with_time() {
        let mut resets = EarlyResets::default();
        let start = Instant::now();
        for now in [start, start + INTERVAL * BURST] {
            assert!((0..BURST).all(|_| !resets.is_too_many(now)));
        }
        assert!(resets.is_too_many(start + INTERVAL * BURST));
    }
}
