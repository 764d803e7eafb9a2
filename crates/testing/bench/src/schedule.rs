//! Open-loop schedules: calls start when they are due, independently of earlier responses.
//!
//! Latency is measured from the due time. If the server or the generator stalls for a second, the delay is visible in
//! every call of that second, not only in one ("coordinated omission").

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::clock;

/// A schedule with a fixed rate.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    start: u64,
    interval: f64,
}

/// End of a load.
#[derive(Clone, Debug)]
pub enum Until {
    /// After this number of calls.
    Count(u64),
    /// After this duration.
    Elapsed(Duration),
    /// When this flag is set.
    Stopped(Arc<AtomicBool>),
}

/// A clock with sleep.
pub trait Time {
    /// Current time in nanoseconds.
    fn now(&self) -> u64;
    /// Sleeps for a number of nanoseconds.
    fn sleep(&self, nanos: u64);
}

/// Uses the real clock ([`clock`]). Sleeps in the operating system, because its timers are more precise than tokio's.
pub struct Real;

impl Time for Real {
    fn now(&self) -> u64 {
        clock::now()
    }

    fn sleep(&self, nanos: u64) {
        std::thread::sleep(Duration::from_nanos(nanos));
    }
}

impl Schedule {
    /// Creates a schedule with the first call at `start`.
    pub fn new(start: u64, per_second: f64) -> Schedule {
        Schedule { start, interval: 1e9 / per_second.max(0.001) }
    }

    /// Returns when a call is due. Computed from the start, so that rounding errors don't accumulate.
    pub fn due(&self, number: u64) -> u64 {
        self.start.saturating_add((number as f64 * self.interval) as u64)
    }

    /// Returns whether the load ends before this call.
    fn is_over(&self, until: &Until, number: u64) -> bool {
        match until {
            Until::Count(count) => number >= *count,
            Until::Elapsed(time) => self.due(number) - self.start >= u64::try_from(time.as_nanos()).unwrap_or(u64::MAX),
            Until::Stopped(stop) => stop.load(Ordering::Relaxed),
        }
    }

    /// Calls `send` with the number and due time of each call, at that time or as soon as possible afterwards. Never
    /// skips a call. Ends early if `send` returns false.
    pub fn keep(&self, until: &Until, time: &impl Time, mut send: impl FnMut(u64, u64) -> bool) {
        let mut number = 0;
        while !self.is_over(until, number) {
            let due = self.due(number);
            let now = time.now();
            if due > now {
                time.sleep(due - now);
            }
            if !send(number, due) {
                return;
            }
            number += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A clock that advances only by sleeping, or when a test sets it.
    #[derive(Default)]
    struct Simulated(Cell<u64>);

    impl Time for Simulated {
        fn now(&self) -> u64 {
            self.0.get()
        }

        fn sleep(&self, nanos: u64) {
            self.0.set(self.0.get() + nanos);
        }
    }

    const MS: u64 = 1_000_000;

    /// Runs calls at 1,000/s of which number 10 blocks the sender. Returns number, due time and actual time.
    fn sent(until: &Until, stall: u64) -> Vec<(u64, u64, u64)> {
        let time = Simulated::default();
        let mut sent = Vec::new();
        Schedule::new(0, 1_000.0).keep(until, &time, |number, due| {
            sent.push((number, due, time.now()));
            if number == 10 {
                time.sleep(stall);
            }
            true
        });
        sent
    }

    #[test]
    fn calls_are_sent_when_they_are_due() {
        let sent = sent(&Until::Count(100), 0);
        assert_eq!(sent.len(), 100);
        assert!(sent.iter().enumerate().all(|(n, call)| *call == (n as u64, n as u64 * MS, n as u64 * MS)));
    }

    #[test]
    fn a_stall_neither_skips_nor_shifts_calls() {
        let sent = sent(&Until::Elapsed(Duration::from_millis(100)), 50 * MS);
        assert_eq!(sent.len(), 100, "the stall must not skip calls");
        assert!(sent.iter().all(|(number, due, _)| *due == number * MS), "the stall must not shift calls");
        let late: Vec<u64> = sent.iter().map(|(_, due, at)| at - due).collect();
        assert_eq!((late[10], late[11], late[12], late[59], late[60]), (0, 49 * MS, 48 * MS, MS, 0));
    }

    #[test]
    fn schedules_do_not_drift_and_end_on_request() {
        let schedule = Schedule::new(7, 3.0);
        assert_eq!(schedule.due(3_000_000), 7 + 1_000_000_000_000_000);
        let stop = Arc::new(AtomicBool::new(false));
        let mut count = 0;
        schedule.keep(&Until::Stopped(Arc::clone(&stop)), &Simulated::default(), |number, _| {
            count += 1;
            stop.store(number == 4, Ordering::Relaxed);
            true
        });
        assert_eq!(count, 5);
        let mut refused = 0;
        schedule.keep(&Until::Count(9), &Simulated::default(), |_, _| {
            refused += 1;
            false
        });
        assert_eq!(refused, 1, "the receiver has stopped");
    }
}
