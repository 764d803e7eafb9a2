//! The cluster time, which is stored with each change.
//!
//! The proposer puts it into the log entry, so a change has the same time on all members. It follows the median of the
//! voters' system clocks (`membership/timekeeping.rs`), so a minority of wrong clocks has no effect. If the median
//! differs by more than a second for a minute, the cluster time *jumps* there, and a log entry records that.
//!
//! It runs with the monotonic clock, so a jump of the system clock doesn't affect it. Clocks are compared by their
//! *origin*: what they would have shown when this member started, in milliseconds since 1970.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use stentor_mvcc::history::CLOCK_TOLERANCE_MS;
use stentor_proto::peerpb::Clocks;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Origin of a clock that wasn't set yet.
const UNSET: i64 = i64::MIN;

/// Limit of the times that are accepted from others, so that sums can't overflow.
const MAX_MS: u64 = 1 << 60;
const _: () = assert!(2 * MAX_MS <= i64::MAX as u64);

/// Whether the system clocks of the voters confirm the cluster time.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Trust {
    Confirmed,
    Doubtful,
}

impl Trust {
    pub(crate) fn doubtful_if(condition: bool) -> Trust {
        if condition {
            Trust::Doubtful
        } else {
            Trust::Confirmed
        }
    }
}

/// A member's clock for the cluster time.
pub(crate) struct Clock {
    system_unix_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    started: Instant,
    origin: AtomicI64,
    is_doubtful: AtomicBool,
    was_set: CancellationToken,
}

impl Clock {
    pub(crate) fn new(system_unix_ms: Arc<dyn Fn() -> u64 + Send + Sync>) -> Clock {
        Clock {
            system_unix_ms,
            started: Instant::now(),
            origin: AtomicI64::new(UNSET),
            is_doubtful: AtomicBool::new(true),
            was_set: CancellationToken::new(),
        }
    }

    /// Returns the cluster time, or the system's until this clock is set.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.at(Instant::now())
            .unwrap_or_else(|| (self.system_unix_ms)())
    }

    /// Returns the time of this machine. Credentials depend on it: the cluster time follows a correction only after a
    /// minute, and other issuers don't know it.
    pub(crate) fn system_unix_ms(&self) -> u64 {
        (self.system_unix_ms)()
    }

    /// Returns the cluster time at an instant, if this clock is set.
    pub(crate) fn at(&self, instant: Instant) -> Option<u64> {
        self.origin().map(|origin| self.time_of(origin, instant))
    }

    /// Waits until this clock is set. Cancel safe.
    pub(crate) async fn until_set(&self) {
        self.was_set.cancelled().await;
    }

    /// Returns true unless the system clocks of the voters confirm the cluster time.
    pub(crate) fn is_doubtful(&self) -> bool {
        self.is_doubtful.load(Ordering::Relaxed)
    }

    /// Returns the readings of both clocks that this member reports to the others.
    pub(crate) fn report(&self) -> Clocks {
        let cluster_unix_ms = self.at(Instant::now());
        Clocks {
            system_unix_ms: (self.system_unix_ms)(),
            cluster_unix_ms,
            doubtful: self.is_doubtful(),
        }
    }

    pub(crate) fn origin(&self) -> Option<i64> {
        match self.origin.load(Ordering::Relaxed) {
            UNSET => None,
            origin => Some(origin),
        }
    }

    pub(crate) fn set(&self, origin: i64, trust: Trust) {
        self.origin.store(origin, Ordering::Relaxed);
        self.is_doubtful
            .store(trust == Trust::Doubtful, Ordering::Relaxed);
        self.was_set.cancel();
    }

    /// Returns bounds for the origin of a clock that showed `unix_ms` at some moment between `since` and now.
    pub(crate) fn origin_of(&self, unix_ms: u64, since: Instant) -> Bounds {
        self.origin_within(unix_ms, &(since..Instant::now()))
    }

    /// Returns bounds for the origin of a clock that showed `unix_ms` at some moment of `period`.
    pub(crate) fn origin_within(&self, unix_ms: u64, period: &Range<Instant>) -> Bounds {
        let time = unix_ms.min(MAX_MS) as i64;
        Bounds {
            low: time - self.running_ms(period.end),
            high: time - self.running_ms(period.start),
        }
    }

    /// Returns the origin of this member's system clock.
    pub(crate) fn system_origin(&self) -> Bounds {
        let since = Instant::now();
        self.origin_of((self.system_unix_ms)(), since)
    }

    /// Returns what a clock with this origin shows at an instant.
    pub(crate) fn time_of(&self, origin: i64, instant: Instant) -> u64 {
        u64::try_from(origin + self.running_ms(instant)).unwrap_or(0)
    }

    fn running_ms(&self, instant: Instant) -> i64 {
        instant.saturating_duration_since(self.started).as_millis() as i64
    }
}

/// Inclusive bounds for the *origin* of a clock: the time that it would have shown when this member started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) low: i64,
    pub(crate) high: i64,
}

impl Bounds {
    /// Returns the bounds of the median of a number of clocks, of which only some are known. The others could show
    /// anything, so there are no bounds unless most are known.
    pub(crate) fn median(known: &[Bounds], clocks: usize) -> Option<Bounds> {
        let (mut lows, mut highs): (Vec<_>, Vec<_>) =
            known.iter().map(|bounds| (bounds.low, bounds.high)).unzip();
        lows.sort_unstable_by(|a, b| b.cmp(a));
        highs.sort_unstable();

        // A majority of all clocks is at or above `low`, and a majority is at or below `high`.
        Some(Bounds {
            low: *lows.get(clocks / 2)?,
            high: *highs.get(clocks / 2)?,
        })
    }

    /// Returns the origin within the bounds that is nearest to this one.
    pub(crate) fn nearest(self, origin: i64) -> i64 {
        origin.min(self.high).max(self.low)
    }

    /// Returns the gap to `other` in milliseconds: positive if these bounds are ahead, negative if they are
    /// behind, and 0 if the two overlap.
    pub(crate) fn ahead_of(self, other: Bounds) -> i64 {
        (self.low - other.high).max(0) + (self.high - other.low).min(0)
    }

    /// Returns whether the origin is known well enough to rely on it.
    pub(crate) fn is_narrow(self) -> bool {
        self.high - self.low <= CLOCK_TOLERANCE_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_bounded_by_what_a_majority_shows() {
        let median = |known: &[i64], clocks| {
            let known: Vec<_> = known
                .iter()
                .map(|&origin| Bounds {
                    low: origin,
                    high: origin,
                })
                .collect();
            Bounds::median(&known, clocks).map(|bounds| (bounds.low, bounds.high))
        };
        assert_eq!(median(&[5], 1), Some((5, 5)));
        assert_eq!(median(&[900, 5], 2), Some((5, 900)));
        assert_eq!(median(&[900, 5, 6], 3), Some((6, 6)));
        assert_eq!(median(&[900, 5], 3), Some((5, 900)));
        assert_eq!(median(&[900], 3), None);
        assert_eq!(median(&[900, 5, 6, 7], 5), Some((6, 7)));
        assert_eq!(median(&[], 0), None);
    }
}
