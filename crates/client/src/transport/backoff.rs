//! Exponential backoff with jitter.

use std::time::Duration;

use ::backoff::backoff::Backoff as _;
use ::backoff::{ExponentialBackoff, ExponentialBackoffBuilder};

use crate::transport::{Random, bounded};

/// Exponential backoff: the delay before a retry.
///
/// The first retry is immediate. Before each further one, the client waits for a random time between zero and a bound
/// (full jitter), so that clients that failed together don't retry together. The bound doubles from `first` up to
/// `longest`.
///
/// ```
/// use std::time::Duration;
/// use stentor_client::Backoff;
/// let slow = Backoff::default().longest(Duration::from_secs(10));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Backoff {
    first: Duration,
    longest: Duration,
}

impl Default for Backoff {
    /// Returns a backoff that doubles from 20 ms to 1 s.
    fn default() -> Backoff {
        Backoff {
            first: Duration::from_millis(20),
            longest: Duration::from_secs(1),
        }
    }
}

impl Backoff {
    /// Sets the bound of the first delay; at least 1 ms.
    pub fn first(mut self, first: Duration) -> Backoff {
        self.first = bounded(first.max(Duration::from_millis(1)));
        self
    }

    /// Sets the maximum bound; at least that of the first delay.
    pub fn longest(mut self, longest: Duration) -> Backoff {
        self.longest = bounded(longest);
        self
    }

    pub(crate) fn start(self) -> RetryDelays {
        // The `backoff` crate would take jitter and time from the system, and simulations wouldn't be reproducible.
        let bounds = ExponentialBackoffBuilder::new()
            .with_initial_interval(self.first)
            .with_max_interval(self.longest.max(self.first))
            .with_multiplier(2.0)
            .with_randomization_factor(0.0)
            .with_max_elapsed_time(None)
            .build();

        RetryDelays {
            bounds,
            longest: self.longest.max(self.first),
            failures: 0,
        }
    }
}

/// Delays between successive attempts.
#[derive(Debug)]
pub(crate) struct RetryDelays {
    bounds: ExponentialBackoff,
    longest: Duration,
    /// Number of failures since the start or the last reset.
    failures: u32,
}

impl RetryDelays {
    /// Returns the delay after a failure.
    pub(crate) fn next_delay(&mut self, random: &mut Random) -> Duration {
        self.failures = self.failures.saturating_add(1);
        if self.failures == 1 {
            return Duration::ZERO;
        }

        let bound = self.bounds.next_backoff().unwrap_or(self.longest);
        random.below(bound)
    }

    /// Resets the delay after a period without failures.
    pub(crate) fn reset(&mut self) {
        self.bounds.reset();
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_start_at_zero_and_double_up_to_a_maximum() {
        let mut random = Random::seeded(1);
        let mut largest = [Duration::ZERO; 10];
        for _ in 0..500 {
            let mut retry_delays = Backoff::default().start();
            for slot in &mut largest {
                *slot = (*slot).max(retry_delays.next_delay(&mut random));
            }
        }

        let bounds_ms = [0, 20, 40, 80, 160, 320, 640, 1000, 1000, 1000];
        for (largest, bound) in largest
            .into_iter()
            .zip(bounds_ms.map(Duration::from_millis))
        {
            // The largest of 500 samples is close to the bound, and none exceeds it.
            assert!(
                largest <= bound && largest >= bound.mul_f64(0.9),
                "{largest:?} of {bound:?}"
            );
        }
    }

    #[test]
    fn reset_restarts_the_delays_and_seeds_are_reproducible() {
        let run = || {
            let mut random = Random::seeded(7);
            let mut retry_delays = Backoff::default().start();
            let before: Vec<_> = (0..8)
                .map(|_| retry_delays.next_delay(&mut random))
                .collect();
            retry_delays.reset();
            (
                before,
                retry_delays.next_delay(&mut random),
                retry_delays.next_delay(&mut random),
            )
        };

        assert_eq!(run(), run());
        assert_eq!(run().1, Duration::ZERO);
        assert!(run().2 <= Duration::from_millis(20));
    }
}
