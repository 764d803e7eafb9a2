//! Decides which key is run next. A *run* is one call of the handler, or of the cleanup, for one key.
//!
//! Free of I/O, clocks and randomness: time and random numbers are arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::invariants::Violation;
use stentor_conventions::{bug, harmless_bug};
use tokio::time::Instant;

use crate::transport::{Backoff, Random, RetryDelays};

/// Minimum time between a failed run and a run caused by a change. Otherwise a handler that changes its own key and then
/// fails would run in a tight loop.
const CHANGE_DELAY: Duration = Duration::from_millis(100);

/// Time after a run in which a change may be its *echo*: the event of a write that the run has made.
const ECHO_TIME: Duration = Duration::from_millis(100);

/// Number of runs in a row, each caused by an echo, that suggests a loop. State machines rarely have that many steps.
const LOOP_RUNS: u32 = 50;

/// Keys with their newest values, and when each is run. `V` is the value of a key.
pub(super) struct Schedule<V> {
    keys: BTreeMap<Bytes, ScheduledKey<V>>,
    /// Keys in the phase `Ready`, by ticket. Tickets increase, so the key that became ready first runs first.
    ready: BTreeMap<u64, Bytes>,
    /// Keys in the phase `Waiting`.
    waiting: BTreeSet<(Instant, Bytes)>,
    next_ticket: u64,
    running: usize,
    concurrency: usize,
    backoff: Backoff,
}

struct ScheduledKey<V> {
    /// Newest value, or the last one before the key was deleted.
    value: V,
    exists: bool,
    /// True if a handler may have seen the key, so that its deletion needs a cleanup.
    handled: bool,
    phase: KeyPhase,
    /// Failures since the last success.
    failures: u32,
    /// Delays between retries; `None` without failures.
    retry_delays: Option<Box<RetryDelays>>,
    echo: Echo,
    /// Number of runs in a row that an echo has caused.
    echoed_runs: u32,
}

/// Whether a key has changed during its last run or just after it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Echo {
    None,
    PossibleUntil(Instant),
    Seen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyPhase {
    /// Waits for a change.
    Idle,
    /// Waits until the concurrency limit allows another run.
    Ready { ticket: u64 },
    /// Waits until a time. A change shortens the wait to `not_before`.
    Waiting { until: Instant, not_before: Instant },
    /// Is running.
    Running {
        /// True for a cleanup.
        cleanup: bool,
        /// True if the key has changed since the run began.
        changed: bool,
    },
}

/// The source of a key in the schedule.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyOrigin {
    /// The key existed at the beginning of a term, so an earlier process or another leader may have handled it.
    Listed,
    /// The key was created during this term, and no handler has seen it.
    Created,
    /// The key was handled in an earlier term, and is missing now.
    Deleted,
}

/// A run that must be started now.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScheduledRun<V> {
    pub(super) key: Bytes,
    pub(super) value: V,
    /// False if the key was deleted and must be cleaned up.
    pub(super) exists: bool,
    /// Number of failures since the last success.
    pub(super) failures: u32,
}

/// Result of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunOutcome {
    /// Run again after a change.
    Done,
    /// Run again after this time, or after a change.
    Again(Duration),
    /// Retry with backoff.
    Failed,
}

impl<V: Clone> Schedule<V> {
    pub(super) fn new(concurrency: usize, backoff: Backoff) -> Schedule<V> {
        Schedule {
            keys: BTreeMap::new(),
            ready: BTreeMap::new(),
            waiting: BTreeSet::new(),
            next_ticket: 0,
            running: 0,
            concurrency,
            backoff,
        }
    }

    /// Starts from the complete current content: every key is run. Runs that have not finished count as cancelled. Keys
    /// that were handled before and are missing now are cleaned up first.
    pub(super) fn begin(&mut self, content: impl IntoIterator<Item = (Bytes, V)>) {
        let mut previous_keys = std::mem::take(&mut self.keys);
        self.ready.clear();
        self.waiting.clear();
        self.running = 0;

        let content: Vec<_> = content.into_iter().collect();
        for (key, _) in &content {
            previous_keys.remove(key);
        }

        for (key, scheduled) in previous_keys {
            if scheduled.handled {
                self.insert(key, scheduled.value, KeyOrigin::Deleted);
            }
        }
        for (key, value) in content {
            self.insert(key, value, KeyOrigin::Listed);
        }
    }

    /// Records a new key or value.
    pub(super) fn changed(&mut self, key: Bytes, value: V, now: Instant) {
        match self.keys.get_mut(&key) {
            Some(scheduled) => {
                scheduled.value = value;
                scheduled.exists = true;
                self.schedule_after_change(&key, now);
            }
            None => self.insert(key, value, KeyOrigin::Created),
        }
    }

    /// Records that a key was deleted.
    pub(super) fn removed(&mut self, key: &Bytes, now: Instant) {
        let Some(scheduled) = self.keys.get_mut(key) else {
            return;
        };
        scheduled.exists = false;

        match scheduled.phase {
            // No handler has seen the key, so it needs no cleanup.
            KeyPhase::Ready { ticket } if !scheduled.handled => {
                self.ready.remove(&ticket);
                self.keys.remove(key);
            }
            _ => self.schedule_after_change(key, now),
        }
    }

    /// Runs all existing keys again, as if they had changed.
    pub(super) fn rerun_all(&mut self, now: Instant) {
        let keys: Vec<_> = self
            .keys
            .iter()
            .filter(|(_, scheduled)| scheduled.exists)
            .map(|(key, _)| key.clone())
            .collect();

        for key in &keys {
            self.schedule_after_change(key, now);
        }
    }

    /// Runs a key again if it exists, as if it had changed.
    pub(super) fn rerun(&mut self, key: &Bytes, now: Instant) {
        if self.keys.get(key).is_some_and(|scheduled| scheduled.exists) {
            self.schedule_after_change(key, now);
        }
    }

    /// Returns the next run to start, or `None` if none is due or the concurrency limit is reached.
    pub(super) fn next_run(&mut self, now: Instant) -> Option<ScheduledRun<V>> {
        while self.waiting.first().is_some_and(|(until, _)| *until <= now) {
            let (_, key) = self.waiting.pop_first()?;
            self.make_ready(&key);
        }

        if self.running >= self.concurrency {
            return None;
        }
        let (_, key) = self.ready.pop_first()?;
        let Some(scheduled) = self.keys.get_mut(&key) else {
            // An unknown key needs no run.
            harmless_bug!("{key:?} is ready, but unknown");
            return self.next_run(now);
        };

        scheduled.phase = KeyPhase::Running {
            cleanup: !scheduled.exists,
            changed: false,
        };
        scheduled.handled = true;
        scheduled.echoed_runs = match std::mem::replace(&mut scheduled.echo, Echo::None) {
            Echo::Seen => scheduled.echoed_runs.saturating_add(1),
            Echo::None | Echo::PossibleUntil(_) => 0,
        };
        self.running += 1;

        Some(ScheduledRun {
            value: scheduled.value.clone(),
            exists: scheduled.exists,
            failures: scheduled.failures,
            key,
        })
    }

    /// Returns whether a key has just had [`LOOP_RUNS`] runs in a row that seem to be caused by its own writes. This is
    /// true once per streak, so that the warning is logged once.
    pub(super) fn has_just_reached_loop_limit(&self, key: &Bytes) -> bool {
        self.keys
            .get(key)
            .is_some_and(|scheduled| scheduled.echoed_runs == LOOP_RUNS)
    }

    /// Records the end of a run, and decides when the key runs next. After an error, the controller must end: it
    /// could miss a change of the key, or run the key twice at once.
    pub(super) fn finished(
        &mut self,
        key: &Bytes,
        outcome: RunOutcome,
        now: Instant,
        random: &mut Random,
    ) -> Result<(), Violation> {
        let Some(scheduled) = self.keys.get_mut(key) else {
            return Err(bug!("{key:?} has finished, but is unknown"));
        };
        let KeyPhase::Running { cleanup, changed } = scheduled.phase else {
            return Err(bug!("{key:?} has finished, but was not running"));
        };

        self.running -= 1;
        scheduled.echo = if changed {
            Echo::Seen
        } else {
            Echo::PossibleUntil(now + ECHO_TIME)
        };

        if outcome == RunOutcome::Failed {
            scheduled.failures = scheduled.failures.saturating_add(1);
            let retry_delays = scheduled
                .retry_delays
                .get_or_insert_with(|| Box::new(self.backoff.start()));
            let pause = retry_delays.next_delay(random);

            let not_before = now + pause.min(CHANGE_DELAY);
            let until = if changed { not_before } else { now + pause };
            self.schedule_at(key, until, not_before);
            return Ok(());
        }

        scheduled.failures = 0;
        scheduled.retry_delays = None;
        // No handler has seen a key that was created again during its cleanup.
        scheduled.handled = !cleanup;

        if cleanup && !scheduled.exists {
            self.keys.remove(key);
        } else if changed {
            self.make_ready(key);
        } else if let RunOutcome::Again(pause) = outcome {
            self.schedule_at(key, now + pause, now);
        } else {
            scheduled.phase = KeyPhase::Idle;
        }
        Ok(())
    }

    /// Returns the earliest time at which a waiting key is due.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.waiting.first().map(|(until, _)| *until)
    }

    fn insert(&mut self, key: Bytes, value: V, origin: KeyOrigin) {
        let exists = origin != KeyOrigin::Deleted;
        let handled = origin != KeyOrigin::Created;
        let scheduled = ScheduledKey {
            value,
            exists,
            handled,
            phase: KeyPhase::Idle,
            failures: 0,
            retry_delays: None,
            echo: Echo::None,
            echoed_runs: 0,
        };

        self.keys.insert(key.clone(), scheduled);
        self.make_ready(&key);
    }

    /// Runs a key soon, because it has changed.
    fn schedule_after_change(&mut self, key: &Bytes, now: Instant) {
        let Some(scheduled) = self.keys.get_mut(key) else {
            return;
        };
        if matches!(scheduled.echo, Echo::PossibleUntil(until) if now <= until) {
            scheduled.echo = Echo::Seen;
        }

        match scheduled.phase {
            KeyPhase::Idle => self.make_ready(key),
            KeyPhase::Ready { .. } => {}
            KeyPhase::Running { cleanup, .. } => {
                scheduled.phase = KeyPhase::Running {
                    cleanup,
                    changed: true,
                }
            }
            KeyPhase::Waiting { until, not_before } => {
                self.waiting.remove(&(until, key.clone()));
                if not_before <= now {
                    self.make_ready(key)
                } else {
                    self.schedule_at(key, until.min(not_before), not_before)
                }
            }
        }
    }

    fn make_ready(&mut self, key: &Bytes) {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.ready.insert(ticket, key.clone());
        self.set_phase(key, KeyPhase::Ready { ticket });
    }

    fn schedule_at(&mut self, key: &Bytes, until: Instant, not_before: Instant) {
        self.waiting.insert((until, key.clone()));
        self.set_phase(key, KeyPhase::Waiting { until, not_before });
    }

    fn set_phase(&mut self, key: &Bytes, phase: KeyPhase) {
        if let Some(scheduled) = self.keys.get_mut(key) {
            scheduled.phase = phase;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    struct Test {
        schedule: Schedule<u64>,
        now: Instant,
        random: Random,
    }

    impl Test {
        fn new(concurrency: usize, seed: u64) -> Test {
            let backoff = Backoff::default().first(SECOND).longest(SECOND * 60);
            Test {
                schedule: Schedule::new(concurrency, backoff),
                now: Instant::now(),
                random: Random::seeded(seed),
            }
        }

        fn change(&mut self, key: &'static str, value: u64) {
            self.schedule.changed(key.into(), value, self.now);
        }

        fn remove(&mut self, key: &'static str) {
            self.schedule.removed(&key.into(), self.now);
        }

        /// Returns key, value and whether the key exists.
        fn start(&mut self) -> Option<(String, u64, bool)> {
            let run = self.schedule.next_run(self.now)?;
            Some((
                String::from_utf8(run.key.to_vec()).unwrap(),
                run.value,
                run.exists,
            ))
        }

        fn finish(&mut self, key: &'static str, outcome: RunOutcome) {
            self.schedule
                .finished(&key.into(), outcome, self.now, &mut self.random)
                .unwrap();
        }
    }

    fn run(key: &str, value: u64, exists: bool) -> Option<(String, u64, bool)> {
        Some((key.to_owned(), value, exists))
    }

    #[test]
    fn changes_during_a_run_lead_to_one_more_run_with_the_newest_value() {
        let mut test = Test::new(2, 1);
        test.change("a", 1);
        assert_eq!(test.start(), run("a", 1, true));

        test.change("a", 2);
        test.change("a", 3);
        assert_eq!(test.start(), None, "one run per key");

        test.finish("a", RunOutcome::Again(SECOND));
        assert_eq!(test.start(), run("a", 3, true));
        test.finish("a", RunOutcome::Done);
        assert_eq!((test.start(), test.schedule.wake_at()), (None, None));
    }

    #[test]
    fn only_changes_right_after_each_run_look_like_a_loop() {
        for (delay, expected) in [(ECHO_TIME, 1), (SECOND, 0)] {
            let mut test = Test::new(1, 1);
            let mut warnings = 0;
            for value in 0..3 * LOOP_RUNS {
                test.change("a", value.into());
                test.start().unwrap();
                warnings += u32::from(test.schedule.has_just_reached_loop_limit(&"a".into()));
                test.finish("a", RunOutcome::Done);
                test.now += delay;
            }
            assert_eq!(warnings, expected);
        }
    }

    #[test]
    fn runs_are_limited_and_in_order() {
        let mut test = Test::new(2, 1);
        test.schedule.begin([("c".into(), 0), ("a".into(), 0)]);
        test.change("b", 0);
        assert_eq!(
            [test.start(), test.start()],
            [run("c", 0, true), run("a", 0, true)]
        );
        assert_eq!(test.start(), None);
        test.finish("a", RunOutcome::Done);
        assert_eq!(test.start(), run("b", 0, true));
    }

    #[test]
    fn deleted_keys_are_cleaned_up_if_they_were_handled() {
        let mut test = Test::new(1, 1);
        test.schedule.begin([("a".into(), 1)]);
        test.change("b", 1);
        test.remove("a");
        test.remove("b");
        assert_eq!(
            test.start(),
            run("a", 1, false),
            "an earlier process may have handled it"
        );

        test.change("a", 2);
        test.finish("a", RunOutcome::Done);
        assert_eq!(test.start(), run("a", 2, true));

        test.remove("a");
        test.finish("a", RunOutcome::Done);
        assert_eq!(test.start(), run("a", 2, false));
        test.finish("a", RunOutcome::Done);
        assert!(test.start().is_none() && test.schedule.keys.is_empty());
    }

    #[test]
    fn failed_runs_are_retried_with_increasing_pauses() {
        let mut test = Test::new(1, 1);
        test.change("a", 1);
        let mut longest = Duration::ZERO;
        for failures in 0..40 {
            let next = test.schedule.next_run(test.now).unwrap();
            assert_eq!(next.failures, failures);
            test.finish("a", RunOutcome::Failed);
            let pause = test.schedule.wake_at().unwrap() - test.now;
            assert!(
                failures > 0 || pause.is_zero(),
                "the first retry is immediate"
            );
            longest = longest.max(pause);
            test.now += pause;
        }
        assert!(
            longest > SECOND * 30 && longest <= SECOND * 60,
            "{longest:?}"
        );

        // A change ends the pause, but doesn't lead to a tight loop.
        test.start().unwrap();
        test.finish("a", RunOutcome::Failed);
        test.change("a", 2);
        assert_eq!(test.schedule.wake_at(), Some(test.now + CHANGE_DELAY));
        test.now += CHANGE_DELAY;
        assert_eq!(test.start(), run("a", 2, true));

        test.finish("a", RunOutcome::Again(SECOND * 7));
        assert_eq!(test.schedule.wake_at(), Some(test.now + SECOND * 7));
        test.change("a", 3);
        assert_eq!(
            test.schedule.next_run(test.now).map(|run| run.failures),
            Some(0)
        );
    }

    #[test]
    fn all_existing_keys_can_be_run_again() {
        let mut test = Test::new(3, 1);
        test.schedule
            .begin(["idle", "late", "gone", "running"].map(|key| (key.into(), 1)));
        for (key, outcome) in [
            ("idle", RunOutcome::Done),
            ("late", RunOutcome::Again(SECOND * 60)),
            ("gone", RunOutcome::Done),
        ] {
            test.start().unwrap();
            test.finish(key, outcome);
        }
        test.start().unwrap();

        test.remove("gone");
        assert_eq!(test.start(), run("gone", 1, false));
        test.finish("gone", RunOutcome::Failed);
        test.start().unwrap();
        test.finish("gone", RunOutcome::Failed);
        let cleanup = test.schedule.wake_at();

        test.schedule.rerun_all(test.now);
        assert_eq!(
            [test.start(), test.start()],
            [run("idle", 1, true), run("late", 1, true)]
        );
        assert_eq!(
            (test.start(), test.schedule.wake_at()),
            (None, cleanup),
            "a cleanup doesn't depend on the settings"
        );
        test.finish("running", RunOutcome::Done);
        assert_eq!(test.start(), run("running", 1, true));
    }

    #[test]
    fn a_new_beginning_runs_everything_again() {
        let mut test = Test::new(8, 1);
        test.schedule.begin([("a".into(), 1), ("b".into(), 1)]);
        test.start();
        test.change("c", 1);
        test.change("d", 1);
        test.start().unwrap();
        test.start().unwrap();

        // `a`, `b` and `c` were running. Only `a` still exists.
        test.schedule.begin([("a".into(), 2), ("e".into(), 1)]);
        let runs: Vec<_> = std::iter::from_fn(|| test.start()).collect();
        let expected = [
            ("b", 1, false),
            ("c", 1, false),
            ("a", 2, true),
            ("e", 1, true),
        ];
        assert_eq!(
            runs,
            expected.map(|(key, value, exists)| run(key, value, exists).unwrap())
        );
    }

    /// Situations that the random test has reached.
    #[derive(Debug, Default)]
    struct Reached {
        full: u32,
        changed_during_run: u32,
        removed_during_run: u32,
        created_again: u32,
        cleaned_up: u32,
        never_handled: u32,
        failed: u32,
        again: u32,
        begun: u32,
    }

    const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];

    /// Checks random schedules against a model of the store.
    #[test]
    fn random_schedules_run_the_newest_state_of_each_key() {
        let mut reached = Reached::default();
        for seed in 0..200 {
            random_schedule(seed, &mut reached);
        }

        let Reached {
            full,
            changed_during_run,
            removed_during_run,
            created_again,
            cleaned_up,
            never_handled,
            failed,
            again,
            begun,
        } = reached;
        let counts = [
            full,
            changed_during_run,
            removed_during_run,
            created_again,
            cleaned_up,
            never_handled,
            failed,
            again,
            begun,
        ];
        assert!(counts.iter().all(|count| *count >= 100), "{counts:?}");
    }

    /// A key of the store, and what the handlers know of it.
    #[derive(Clone, Copy, Default)]
    struct Known {
        /// Newest value; `None` if the key doesn't exist.
        stored: Option<u64>,
        /// State of the current run.
        running: Option<Option<u64>>,
        /// State of the last run that succeeded.
        done: Option<u64>,
        /// True if a handler may have seen the key since the last cleanup.
        seen: bool,
    }

    fn random_schedule(seed: u64, reached: &mut Reached) {
        let concurrency = 1 + seed as usize % 3;
        let mut test = Test::new(concurrency, seed);
        let mut draw = Random::seeded(seed ^ 0xabcd);
        let mut keys = BTreeMap::from(KEYS.map(|key| (key, Known::default())));

        for value in 1..400 {
            let name = KEYS[draw.next() as usize % KEYS.len()];
            let key = keys.get_mut(name).unwrap();
            match draw.next() % 12 {
                0..=2 => {
                    reached.changed_during_run += u32::from(key.running.is_some());
                    reached.created_again += u32::from(key.stored.is_none() && key.seen);
                    key.stored = Some(value);
                    test.change(name, value);
                }
                3 | 4 if key.stored.is_some() => {
                    reached.removed_during_run += u32::from(key.running.is_some());
                    reached.never_handled += u32::from(!key.seen);
                    key.stored = None;
                    test.remove(name);
                }
                5..=9 => {
                    let running = keys.values().filter(|key| key.running.is_some()).count();
                    reached.full += u32::from(running == concurrency);
                    start(&mut test, &mut keys, concurrency);
                }
                10 => test.now += Duration::from_millis(draw.next() % 3000),
                11 if draw.next().is_multiple_of(8) => {
                    reached.begun += 1;
                    let content = keys
                        .iter()
                        .filter_map(|(key, known)| Some(((*key).into(), known.stored?)));
                    test.schedule.begin(content.collect::<Vec<_>>());
                    for key in keys.values_mut() {
                        key.running = None;
                        key.seen = key.seen || key.stored.is_some();
                    }
                }
                _ => {
                    let outcome = match draw.next() % 3 {
                        0 => RunOutcome::Done,
                        1 => RunOutcome::Again(SECOND),
                        _ => RunOutcome::Failed,
                    };
                    if let Some(name) = finish(&mut test, &mut keys, outcome) {
                        reached.failed += u32::from(outcome == RunOutcome::Failed);
                        reached.again += u32::from(matches!(outcome, RunOutcome::Again(_)));
                        reached.cleaned_up += u32::from(!keys[name].seen);
                    }
                }
            }
        }

        // Without further changes, every key is run until its newest state was handled.
        for _ in 0..1000 {
            start(&mut test, &mut keys, concurrency);
            if finish(&mut test, &mut keys, RunOutcome::Done).is_none() {
                let Some(wake) = test.schedule.wake_at() else {
                    break;
                };
                test.now = wake;
            }
        }

        for (name, key) in &keys {
            assert!(
                key.running.is_none() && key.done == key.stored,
                "seed {seed}: {name}"
            );
            assert!(
                key.stored.is_some() || !key.seen,
                "seed {seed}: {name} is not cleaned up"
            );
        }
        let exist = keys.values().filter(|key| key.stored.is_some()).count();
        assert_eq!(
            (test.schedule.keys.len(), test.schedule.running),
            (exist, 0)
        );
    }

    /// Starts a run, which must have the newest state of its key.
    fn start(test: &mut Test, keys: &mut BTreeMap<&'static str, Known>, concurrency: usize) {
        let Some((name, value, exists)) = test.start() else {
            return;
        };
        let key = keys.get_mut(name.as_str()).unwrap();
        let state = exists.then_some(value);
        assert!(key.running.is_none(), "{name} runs twice");
        assert_eq!(state, key.stored, "{name} has another state");
        assert!(exists || key.seen, "{name} has nothing to clean up");

        key.running = Some(state);
        key.seen = true;
        assert!(keys.values().filter(|key| key.running.is_some()).count() <= concurrency);
    }

    /// Finishes the first run, if there is one, and returns its key.
    fn finish(
        test: &mut Test,
        keys: &mut BTreeMap<&'static str, Known>,
        outcome: RunOutcome,
    ) -> Option<&'static str> {
        let (name, key) = keys.iter_mut().find(|(_, key)| key.running.is_some())?;
        let state = key.running.take()?;
        if outcome != RunOutcome::Failed {
            key.done = state;
            key.seen = state.is_some();
        }
        test.finish(name, outcome);
        Some(name)
    }
}
