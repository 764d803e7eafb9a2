//! Runs a target on random inputs.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use stentor_harness::settings;

use crate::{Inputs, Outcome, Target};

/// Default seed.
const SEED: u64 = 1;
/// Default number of inputs per target. Takes less than a second.
const CASES: u64 = 2_000;

/// Limit of a run.
#[derive(Clone, Copy, Debug)]
pub enum Budget {
    /// Number of inputs, for a target of cost 1.
    Cases(u64),
    /// Duration.
    Time(Duration),
}

impl Budget {
    /// Reads `STENTOR_FUZZ_SECONDS` or `STENTOR_FUZZ_CASES`, or uses a small default.
    pub fn from_env() -> Budget {
        match settings::count("STENTOR_FUZZ_SECONDS", 0) {
            0 => Budget::Cases(settings::count("STENTOR_FUZZ_CASES", CASES)),
            seconds => Budget::Time(Duration::from_secs(seconds)),
        }
    }

    fn is_left(self, done: u64, cost: u64, start: Instant) -> bool {
        match self {
            Budget::Cases(cases) => done.saturating_mul(cost) < cases,
            Budget::Time(time) => start.elapsed() < time,
        }
    }
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InputCounts {
    /// Number of decoded inputs.
    pub accepted: u64,
    /// Number of refused inputs.
    pub refused: u64,
}

/// Runs a target until the budget is used up, starting with the seed in `STENTOR_SEED` if set.
///
/// # Panics
/// If the target panics; the input is printed first. Also if the inputs were all accepted or all refused, since that
/// tests little.
pub fn run(target: &Target, budget: Budget) -> InputCounts {
    let seed = settings::seed(SEED);
    let samples = (target.samples)();
    for sample in &samples {
        let outcome = run_input(target, sample, "a sample");
        assert_eq!(
            outcome,
            Outcome::Accepted,
            "{}: a sample is refused: {}",
            target.name,
            sample.escape_ascii()
        );
    }

    let mut inputs = Inputs::new(seed, samples);
    let start = Instant::now();
    let mut tally = InputCounts::default();
    while budget.is_left(tally.accepted + tally.refused, target.cost, start) {
        let input = inputs.next_input();
        let label = format!("seed {seed}, input {}", tally.accepted + tally.refused);
        match run_input(target, &input, &label) {
            Outcome::Accepted => tally.accepted += 1,
            Outcome::Refused => tally.refused += 1,
        }
    }

    println!(
        "{}: {} accepted, {} refused, seed {seed}",
        target.name, tally.accepted, tally.refused
    );
    assert!(tally.accepted > 0, "{}: nothing was accepted", target.name);
    assert_eq!(
        tally.refused > 0,
        target.refuses,
        "{}: {} inputs were refused",
        target.name,
        tally.refused
    );
    tally
}

/// Runs one input. If the target panics, prints the input first.
fn run_input(target: &Target, input: &[u8], which: &str) -> Outcome {
    catch_unwind(AssertUnwindSafe(|| (target.decode)(input))).unwrap_or_else(|panic| {
        eprintln!(
            "{} fails on {which}: b\"{}\"",
            target.name,
            input.escape_ascii()
        );
        resume_unwind(panic)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UTF8: Target = Target {
        name: "utf8",
        decode: |bytes| Outcome::of(&std::str::from_utf8(bytes)),
        samples: || vec![b"hello".to_vec(), "h\u{e9}llo".as_bytes().to_vec()],
        refuses: true,
        cost: 1,
    };

    #[test]
    fn counts_what_was_reached() {
        let tally = run(&UTF8, Budget::Cases(1_000));
        assert_eq!(tally.accepted + tally.refused, 1_000);
        assert!(tally.accepted > 100 && tally.refused > 100, "{tally:?}");
    }

    #[test]
    #[should_panic(expected = "inputs were refused")]
    fn targets_that_never_refuse_must_declare_it() {
        run(
            &Target {
                decode: |_| Outcome::Accepted,
                ..UTF8
            },
            Budget::Cases(100),
        );
    }

    #[test]
    #[should_panic(expected = "0xff")]
    fn a_panicking_target_fails() {
        fn decode(bytes: &[u8]) -> Outcome {
            assert!(!bytes.contains(&0xff), "0xff");
            Outcome::Accepted
        }

        run(&Target { decode, ..UTF8 }, Budget::Cases(10_000));
    }
}
