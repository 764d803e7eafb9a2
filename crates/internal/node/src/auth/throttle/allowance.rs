//! The attempts that an address has left, and the logins that wait for one.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::LoginOutcome;

/// Maximum number of extra concurrent attempts that an address earns with successful logins. A relay needs
/// them if its source is far away. They don't speed up guessing, since each failure still uses up an attempt
/// for a whole interval.
const MAX_EARNED: u32 = 32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Maximum number of running attempts and recent failures together.
    pub(super) burst: u32,
    /// Time in which one attempt is regained.
    pub(super) interval: Duration,
}

/// The priority of a waiting login; the lowest goes first. It consists of the number of unsuccessful logins
/// with each of its [labels](super::Labels), and then its order of arrival. A legitimate client therefore
/// goes ahead of a guesser at the same address.
pub(super) type Rank = ([u32; 3], u64);

/// A token bucket of login attempts for one address. A failed attempt is regained after an interval, any
/// other as soon as it ends.
pub(super) struct Allowance {
    limits: Limits,
    /// Time at which all failed attempts are regained.
    regained_at: Instant,
    /// Outcome of the last check.
    pub(super) last_outcome: LoginOutcome,
    /// Number of successful logins since the last failure, up to [`MAX_EARNED`].
    earned: u32,
    running: u32,
    arrivals: u64,
    waiting: BTreeMap<Rank, oneshot::Sender<()>>,
}

impl Allowance {
    pub(super) fn new(limits: Limits, now: Instant) -> Allowance {
        Allowance {
            limits,
            regained_at: now,
            last_outcome: LoginOutcome::Unchecked,
            earned: 0,
            running: 0,
            arrivals: 0,
            waiting: BTreeMap::new(),
        }
    }

    /// Queues a login. `start` receives a message when the login may proceed.
    pub(super) fn arrive(&mut self, unsuccessful: [u32; 3], start: oneshot::Sender<()>) -> Rank {
        self.arrivals += 1;
        let rank = (unsuccessful, self.arrivals);
        self.waiting.insert(rank, start);
        rank
    }

    /// Starts as many logins as possible. Returns the time at which to call this again.
    pub(super) fn advance(&mut self, now: Instant) -> Instant {
        let Limits { burst, interval } = self.limits;
        // Each failure moves `regained_at` one interval ahead, so this counts those not yet regained.
        let failures = (self.regained_at - now).div_duration_f64(interval).ceil() as u32;

        while failures + self.running.saturating_sub(self.earned) < burst
            && let Some((_, start)) = self.waiting.pop_first()
        {
            self.running += 1;
            // If the caller was cancelled, dropping its attempt calls `leave`.
            let _ = start.send(());
        }

        // This is when the oldest failure is regained, or one interval from now if there is none.
        self.regained_at.max(now) + interval - interval * failures
    }

    /// Removes a login, whether it is waiting or running.
    pub(super) fn leave(&mut self, rank: Rank, outcome: LoginOutcome, now: Instant) {
        if self.waiting.remove(&rank).is_none() {
            self.running -= 1;
        }

        match outcome {
            LoginOutcome::Unchecked => {}
            LoginOutcome::Failed => {
                self.last_outcome = outcome;
                self.earned = 0;
                self.regained_at = self.regained_at.max(now) + self.limits.interval;
            }
            LoginOutcome::Succeeded => {
                self.last_outcome = outcome;
                self.earned = MAX_EARNED.min(self.earned + 1);
            }
        }

        self.advance(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);
    const LIMITS: Limits = Limits {
        burst: 3,
        interval: INTERVAL,
    };

    struct Login(Rank, oneshot::Receiver<()>);

    impl Login {
        fn new(allowance: &mut Allowance, now: Instant) -> Login {
            let (start, started) = oneshot::channel();
            let rank = allowance.arrive([0; 3], start);
            allowance.advance(now);
            Login(rank, started)
        }

        fn has_started(&self) -> bool {
            !self.1.is_empty()
        }
    }

    #[test]
    fn attempts_count_from_their_start() {
        let now = Instant::now();
        let mut allowance = Allowance::new(LIMITS, now);
        let logins = [0; 5].map(|_| Login::new(&mut allowance, now));
        assert_eq!(
            logins.each_ref().map(Login::has_started),
            [true, true, true, false, false]
        );

        allowance.leave(logins[1].0, LoginOutcome::Failed, now);
        assert!(!logins[3].has_started());
        allowance.leave(logins[0].0, LoginOutcome::Unchecked, now);
        assert!(logins[3].has_started());

        let next = allowance.advance(now + INTERVAL / 4);
        assert!(next == now + INTERVAL && !logins[4].has_started());
        allowance.advance(next);
        assert!(logins[4].has_started());
    }

    #[test]
    fn successes_allow_more_attempts_at_once_but_no_more_failures() {
        let now = Instant::now();
        let mut allowance = Allowance::new(LIMITS, now);
        for _ in 0..100 {
            let login = Login::new(&mut allowance, now);
            allowance.leave(login.0, LoginOutcome::Succeeded, now);
        }

        let logins = [0; 3 + MAX_EARNED as usize + 1].map(|_| Login::new(&mut allowance, now));
        let (last_outcome, running) = logins.split_last().unwrap();
        assert!(running.iter().all(Login::has_started));

        for login in running {
            allowance.leave(login.0, LoginOutcome::Failed, now);
        }
        allowance.advance(now + INTERVAL * MAX_EARNED);
        assert!(!last_outcome.has_started());
        allowance.advance(now + INTERVAL * (MAX_EARNED + 1));
        assert!(last_outcome.has_started());
    }
}
