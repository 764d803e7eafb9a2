//! Decides which key is run next. Free of I/O, clocks and randomness: time and random numbers are arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use stentor_proto::bug;
use tokio::time::Instant;

use crate::transport::{Backoff, Pauses, Random};

/// Minimum time between a failed run and a run caused by a change. Otherwise a handler that changes its own key and then
/// fails would run in a tight loop.
const CHANGE_DELAY: Duration = Duration::from_millis(100);

/// Time after a run in which a change may be its *echo*: the event of a write that the run has made.
const ECHO_TIME: Duration = Duration::from_millis(100);

/// Number of runs in a row, each caused by an echo, that suggests a loop. State machines rarely have that many steps.
const LOOP_RUNS: u32 = 50;

/// Keys with their newest values, and when each is run. `V` is the value of a key.
pub(super) struct Schedule<V> {
    keys: BTreeMap<Bytes, Slot<V>>,
    /// Keys in the phase `Ready` by ticket: the oldest is run first.
    ready: BTreeMap<u64, Bytes>,
    /// Keys in the phase `Waiting`.
    waiting: BTreeSet<(Instant, Bytes)>,
    next_ticket: u64,
    running: usize,
    concurrency: usize,
    backoff: Backoff,
}

struct Slot<V> {
    /// Newest value, or the last one before the key was deleted.
    value: V,
    exists: bool,
    /// True if a handler may have seen the key, so that its deletion needs a cleanup.
    handled: bool,
    phase: Phase,
    /// Failures since the last success.
    failures: u32,
    /// Delays between retries; `None` without failures.
    pauses: Option<Box<Pauses>>,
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
enum Phase {
    /// Waits for a change.
    Idle,
    /// Waits for a free slot.
    Ready { ticket: u64 },
    /// Waits until a time. A change ends the wait, but not before `earliest`.
    Waiting { until: Instant, earliest: Instant },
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
enum Found {
    /// The key existed at the beginning of a term, so an earlier process or another leader may have handled it.
    Listed,
    /// The key was created during this term, and no handler has seen it.
    Created,
    /// The key was handled in an earlier term, and is missing now.
    Deleted,
}

/// A run that must be started now.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Run<V> {
    pub(super) key: Bytes,
    pub(super) value: V,
    /// False if the key was deleted and must be cleaned up.
    pub(super) exists: bool,
    /// Number of failures since the last success.
    pub(super) failures: u32,
}

/// Result of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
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
        let mut before = std::mem::take(&mut self.keys);
        self.ready.clear();
        self.waiting.clear();
        self.running = 0;
        let content: Vec<_> = content.into_iter().collect();
        content.iter().for_each(|(key, _)| drop(before.remove(key)));
        for (key, slot) in before.into_iter().filter(|(_, slot)| slot.handled) {
            self.insert(key, slot.value, Found::Deleted);
        }
        content
            .into_iter()
            .for_each(|(key, value)| self.insert(key, value, Found::Listed));
    }

    /// Records a new key or value.
    pub(super) fn changed(&mut self, key: Bytes, value: V, now: Instant) {
        match self.keys.get_mut(&key) {
            Some(slot) => {
                slot.value = value;
                slot.exists = true;
                self.wake_up(&key, now);
            }
            None => self.insert(key, value, Found::Created),
        }
    }

    /// Records that a key was deleted.
    pub(super) fn removed(&mut self, key: &Bytes, now: Instant) {
        let Some(slot) = self.keys.get_mut(key) else {
            return;
        };
        slot.exists = false;
        match slot.phase {
            // No handler has seen it.
            Phase::Ready { ticket } if !slot.handled => {
                self.ready.remove(&ticket);
                self.keys.remove(key);
            }
            _ => self.wake_up(key, now),
        }
    }

    /// Runs all existing keys again, as if they had changed.
    pub(super) fn rerun_all(&mut self, now: Instant) {
        let keys: Vec<_> = self
            .keys
            .iter()
            .filter(|(_, slot)| slot.exists)
            .map(|(key, _)| key.clone())
            .collect();
        keys.iter().for_each(|key| self.wake_up(key, now));
    }

    /// Runs a key again if it exists, as if it had changed.
    pub(super) fn rerun(&mut self, key: &Bytes, now: Instant) {
        if self.keys.get(key).is_some_and(|slot| slot.exists) {
            self.wake_up(key, now);
        }
    }

    /// Returns the next run that must be started, or `None` if none is due or all slots are busy.
    pub(super) fn next_run(&mut self, now: Instant) -> Option<Run<V>> {
        while self.waiting.first().is_some_and(|(until, _)| *until <= now) {
            let (_, key) = self.waiting.pop_first()?;
            self.make_ready(&key);
        }
        if self.running >= self.concurrency {
            return None;
        }
        let (_, key) = self.ready.pop_first()?;
        let Some(slot) = self.keys.get_mut(&key) else {
            bug!("{key:?} is ready, but unknown");
            return None;
        };
        slot.phase = Phase::Running {
            cleanup: !slot.exists,
            changed: false,
        };
        slot.handled = true;
        slot.echoed_runs = match std::mem::replace(&mut slot.echo, Echo::None) {
            Echo::Seen => slot.echoed_runs.saturating_add(1),
            Echo::None | Echo::PossibleUntil(_) => 0,
        };
        self.running += 1;
        Some(Run {
            value: slot.value.clone(),
            exists: slot.exists,
            failures: slot.failures,
            key,
        })
    }

    /// Returns whether the current run of a key is the first that looks like part of a loop.
    pub(super) fn begins_to_loop(&self, key: &Bytes) -> bool {
        self.keys
            .get(key)
            .is_some_and(|slot| slot.echoed_runs == LOOP_RUNS)
    }

    /// Records the end of a run.
    pub(super) fn finished(
        &mut self,
        key: &Bytes,
        outcome: Outcome,
        now: Instant,
        random: &mut Random,
    ) {
        let Some(slot) = self.keys.get_mut(key) else {
            bug!("{key:?} has finished, but is unknown");
            return;
        };
        let Phase::Running { cleanup, changed } = slot.phase else {
            bug!("{key:?} has finished, but was not running");
            return;
        };
        self.running -= 1;
        slot.echo = if changed {
            Echo::Seen
        } else {
            Echo::PossibleUntil(now + ECHO_TIME)
        };

        if outcome == Outcome::Failed {
            slot.failures = slot.failures.saturating_add(1);
            let pause = slot
                .pauses
                .get_or_insert_with(|| Box::new(self.backoff.start()))
                .after_failure(random);
            let earliest = now + pause.min(CHANGE_DELAY);
            return self.wait(key, if changed { earliest } else { now + pause }, earliest);
        }
        slot.failures = 0;
        slot.pauses = None;
        // No handler has seen a key that was created again during its cleanup.
        slot.handled = !cleanup;
        match outcome {
            _ if cleanup && !slot.exists => drop(self.keys.remove(key)),
            _ if changed => self.make_ready(key),
            Outcome::Again(pause) => self.wait(key, now + pause, now),
            Outcome::Done | Outcome::Failed => slot.phase = Phase::Idle,
        }
    }

    /// Returns the time of the next run that waits for one.
    pub(super) fn wake(&self) -> Option<Instant> {
        self.waiting.first().map(|(until, _)| *until)
    }

    fn insert(&mut self, key: Bytes, value: V, found: Found) {
        let exists = found != Found::Deleted;
        let handled = found != Found::Created;
        let slot = Slot {
            value,
            exists,
            handled,
            phase: Phase::Idle,
            failures: 0,
            pauses: None,
            echo: Echo::None,
            echoed_runs: 0,
        };
        self.keys.insert(key.clone(), slot);
        self.make_ready(&key);
    }

    /// Runs a key soon, because it has changed.
    fn wake_up(&mut self, key: &Bytes, now: Instant) {
        let Some(slot) = self.keys.get_mut(key) else {
            return;
        };
        if matches!(slot.echo, Echo::PossibleUntil(until) if now <= until) {
            slot.echo = Echo::Seen;
        }

        match slot.phase {
            Phase::Idle => self.make_ready(key),
            Phase::Ready { .. } => {}
            Phase::Running { cleanup, .. } => {
                slot.phase = Phase::Running {
                    cleanup,
                    changed: true,
                }
            }
            Phase::Waiting { until, earliest } => {
                self.waiting.remove(&(until, key.clone()));
                if earliest <= now {
                    self.make_ready(key)
                } else {
                    self.wait(key, until.min(earliest), earliest)
                }
            }
        }
    }

    fn make_ready(&mut self, key: &Bytes) {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.ready.insert(ticket, key.clone());
        self.set_phase(key, Phase::Ready { ticket });
    }

    fn wait(&mut self, key: &Bytes, until: Instant, earliest: Instant) {
        self.waiting.insert((until, key.clone()));
        self.set_phase(key, Phase::Waiting { until, earliest });
    }

    fn set_phase(&mut self, key: &Bytes, phase: Phase) {
        if let Some(slot) = self.keys.get_mut(key) {
            slot.phase = phase;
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

        fn finish(&mut self, key: &'static str, outcome: Outcome) {
            self.schedule
                .finished(&key.into(), outcome, self.now, &mut self.random);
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
        test.finish("a", Outcome::Again(SECOND));
        assert_eq!(test.start(), run("a", 3, true));
        test.finish("a", Outcome::Done);
        assert_eq!((test.start(), test.schedule.wake()), (None, None));
    }

    #[test]
    fn only_changes_right_after_each_run_look_like_a_loop() {
        for (delay, expected) in [(ECHO_TIME, 1), (SECOND, 0)] {
            let mut test = Test::new(1, 1);
            let mut warnings = 0;
            for value in 0..3 * LOOP_RUNS {
                test.change("a", value.into());
                test.start().unwrap();
                warnings += u32::from(test.schedule.begins_to_loop(&"a".into()));
                test.finish("a", Outcome::Done);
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
        test.finish("a", Outcome::Done);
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
        test.finish("a", Outcome::Done);
        assert_eq!(test.start(), run("a", 2, true));
        test.remove("a");
        test.finish("a", Outcome::Done);
        assert_eq!(test.start(), run("a", 2, false));
        test.finish("a", Outcome::Done);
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
            test.finish("a", Outcome::Failed);
            let pause = test.schedule.wake().unwrap() - test.now;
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
        test.finish("a", Outcome::Failed);
        test.change("a", 2);
        assert_eq!(test.schedule.wake(), Some(test.now + CHANGE_DELAY));
        test.now += CHANGE_DELAY;
        assert_eq!(test.start(), run("a", 2, true));
        test.finish("a", Outcome::Again(SECOND * 7));
        assert_eq!(test.schedule.wake(), Some(test.now + SECOND * 7));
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
        for key in ["idle", "late", "gone"] {
            test.start().unwrap();
            test.finish(
                key,
                if key == "late" {
                    Outcome::Again(SECOND * 60)
                } else {
                    Outcome::Done
                },
            );
        }
        test.start().unwrap();
        test.remove("gone");
        assert_eq!(test.start(), run("gone", 1, false));
        test.finish("gone", Outcome::Failed);
        test.start().unwrap();
        test.finish("gone", Outcome::Failed);
        let cleanup = test.schedule.wake();

        test.schedule.rerun_all(test.now);
        assert_eq!(
            [test.start(), test.start()],
            [run("idle", 1, true), run("late", 1, true)]
        );
        assert_eq!(
            (test.start(), test.schedule.wake()),
            (None, cleanup),
            "a cleanup doesn't depend on the settings"
        );
        test.finish("running", Outcome::Done);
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
                        0 => Outcome::Done,
                        1 => Outcome::Again(SECOND),
                        _ => Outcome::Failed,
                    };
                    if let Some(name) = finish(&mut test, &mut keys, outcome) {
                        reached.failed += u32::from(outcome == Outcome::Failed);
                        reached.again += u32::from(matches!(outcome, Outcome::Again(_)));
                        reached.cleaned_up += u32::from(!keys[name].seen);
                    }
                }
            }
        }
        // Without further changes, every key is run until its newest state was handled.
        for _ in 0..1000 {
            start(&mut test, &mut keys, concurrency);
            if finish(&mut test, &mut keys, Outcome::Done).is_none() {
                let Some(wake) = test.schedule.wake() else {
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
        outcome: Outcome,
    ) -> Option<&'static str> {
        let (name, key) = keys.iter_mut().find(|(_, key)| key.running.is_some())?;
        let state = key.running.take()?;
        if outcome != Outcome::Failed {
            key.done = state;
            key.seen = state.is_some();
        }
        test.finish(name, outcome);
        Some(name)
    }
}
