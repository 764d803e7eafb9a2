//! Lets long work give way to this process's requests; see docs/design/decisions/0011.
//!
//! **Long work yields its CPU only while requests arrive, and never for longer than it has worked.**
//!
//! A yield lets a thread that has just been woken run at once, instead of at the end of a time slice. But the kernel may
//! give the CPU to another program instead, which then keeps it for a whole slice. The first half of the rule avoids that
//! cost when nobody would benefit. The second half bounds it, so that the work also finishes on a busy machine.
//!
//! The state is global, because all stores and servers of a process share its CPUs. It affects no result.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Amount of work between two calls of [`give_way`]. It is about what a put needs itself, so a put that waits for a few
/// steps is hardly slower.
pub const STEP: Duration = Duration::from_micros(100);

/// Time after a request for which further ones are expected. It must cover a request's own wake-ups, even on a slow
/// disk. A guess.
const REQUESTS_EXPECTED: Duration = Duration::from_millis(100);

/// Maximum credit. Work that has run undisturbed for hours must not be able to wait for as long. A guess, of a few time
/// slices.
const MAX_CREDIT: Duration = Duration::from_millis(20);

/// Maximum cost of one yield. One that takes longer means that the process was paused. A guess.
const MAX_COST: Duration = Duration::from_secs(1);

/// True if a request has arrived since the last step.
static HAS_NEW_REQUEST: AtomicBool = AtomicBool::new(false);

/// No other lock is taken while this one is held.
static ACCOUNT: Mutex<YieldAccount> = Mutex::new(YieldAccount::new());

/// Notes that a request has arrived, or that a write was committed, so that long work gives way for a while.
#[inline]
pub fn note_request() {
    // Read first, so that the cores share the flag's cache line while there is no long work.
    if !HAS_NEW_REQUEST.load(Relaxed) {
        HAS_NEW_REQUEST.store(true, Relaxed);
    }
}

/// Ends a step of long work, and yields the CPU if the rule of this module allows it. Call it after each [`STEP`] of work,
/// and not while holding a lock that requests need.
pub fn give_way() {
    let step_ended = Instant::now();
    if HAS_NEW_REQUEST.swap(false, Relaxed) {
        account().last_request = Some(step_ended);
    }

    if account().finish_step(step_ended) {
        thread::yield_now();
        let resumed = Instant::now();
        account().charge(step_ended, resumed);
    }
}

fn account() -> MutexGuard<'static, YieldAccount> {
    ACCOUNT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Compares the time that long work has worked with the time for which it has yielded.
struct YieldAccount {
    worked: Duration,
    yielded: Duration,
    /// End of the last yield that was charged.
    charged_until: Option<Instant>,
    last_request: Option<Instant>,
}

impl YieldAccount {
    const fn new() -> YieldAccount {
        YieldAccount {
            worked: Duration::ZERO,
            yielded: Duration::ZERO,
            charged_until: None,
            last_request: None,
        }
    }

    /// Credits a step, and returns whether its thread should yield.
    fn finish_step(&mut self, now: Instant) -> bool {
        self.worked = (self.worked + STEP).min(self.yielded + MAX_CREDIT);

        let expects_requests = self
            .last_request
            .is_some_and(|arrived| now < arrived + REQUESTS_EXPECTED);
        expects_requests && self.worked > self.yielded
    }

    /// Charges a yield. Time in which several threads have yielded counts only once. Otherwise many replays that merely
    /// wait for each other would use up the credit, just when requests need them to give way.
    fn charge(&mut self, begun: Instant, ended: Instant) {
        let from = self.charged_until.unwrap_or(begun).max(begun);
        self.yielded += ended.saturating_duration_since(from).min(MAX_COST);
        self.charged_until = Some(ended.max(from));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME_SLICE: Duration = Duration::from_millis(3);
    const STEPS: u32 = 100_000;

    /// Runs steps while requests keep arriving, and returns the number of yields. Each yield takes `cost`.
    fn yields_under_load(account: &mut YieldAccount, now: &mut Instant, cost: Duration) -> u32 {
        let mut yields = 0;
        for _ in 0..STEPS {
            *now += STEP;
            account.last_request = Some(*now);
            if account.finish_step(*now) {
                account.charge(*now, *now + cost);
                *now += cost;
                yields += 1;
            }
        }
        yields
    }

    #[test]
    fn work_yields_only_while_requests_arrive() {
        let mut account = YieldAccount::new();
        let start = Instant::now();
        assert!(!account.finish_step(start));

        account.last_request = Some(start);
        assert!(account.finish_step(start + REQUESTS_EXPECTED / 2));
        assert!(!account.finish_step(start + REQUESTS_EXPECTED));
    }

    #[test]
    fn work_yields_after_every_step_if_requests_are_short() {
        let yields = yields_under_load(&mut YieldAccount::new(), &mut Instant::now(), STEP / 2);
        assert_eq!(yields, STEPS);
    }

    #[test]
    fn busy_programs_delay_work_by_at_most_its_own_time_even_after_a_quiet_period() {
        let mut account = YieldAccount::new();
        let mut now = Instant::now();
        yields_under_load(&mut account, &mut now, Duration::ZERO);

        let cost = 3 * TIME_SLICE;
        let lost = cost * yields_under_load(&mut account, &mut now, cost);
        let worked = STEP * STEPS;
        assert!(
            (worked..=worked + MAX_CREDIT + cost).contains(&lost),
            "{lost:?}"
        );
    }

    #[test]
    fn threads_that_yield_to_each_other_keep_yielding() {
        let mut account = YieldAccount::new();
        let start = Instant::now();

        // Eight threads take turns on one CPU, so each yield lasts for the steps of the seven others.
        for step in 8..STEPS {
            let now = start + STEP * step;
            account.last_request = Some(now);
            if step > 16 {
                account.charge(now - 8 * STEP, now - STEP);
            }
            assert!(account.finish_step(now), "step {step}");
        }
    }

    #[test]
    fn a_paused_process_soon_yields_again() {
        let mut account = YieldAccount::new();
        let start = Instant::now();
        let mut now = start + Duration::from_secs(3_600);
        account.charge(start, now);

        assert!(yields_under_load(&mut account, &mut now, Duration::ZERO) > STEPS / 2);
    }
}
