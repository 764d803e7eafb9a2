//! Runs cases, and reduces failing ones.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings;
use stentor_mvcc::engine::Durability;

use super::generate::{self, Step};
use super::harness::{Checked, Harness};
use super::reached::Reached;
use crate::storage::TestStorage;

/// Number of cases from which a test fails unless every situation was reached.
const ENOUGH_CASES: u64 = 200;
/// Maximum number of attempts to reduce a failing case.
const MOST_TRIES: usize = 400;

/// Describes a test.
pub(crate) struct Plan {
    /// Name of the test.
    pub name: &'static str,
    pub cases: u64,
    /// Number of steps per case.
    pub steps: usize,
}

pub(crate) fn all<P: TestStorage>(plan: &Plan, storage: impl Fn(Durability) -> P) {
    let mut reached = Reached::default();
    for seed in (settings::seed(1)..).take(plan.cases as usize) {
        let mut rng = StdRng::seed_from_u64(seed);
        let durability = if rng.random_bool(0.5) {
            Durability::Synced
        } else {
            Durability::Buffered
        };
        let group = rng.random_range(1..5);
        let steps = generate::steps(&mut rng, plan.steps);
        let tombstone_bytes = [0, 40, usize::MAX][rng.random_range(0..3)];

        let run = |steps: &[Step]| {
            run(
                Harness::new(storage(durability), durability, tombstone_bytes)?,
                group,
                steps,
            )
        };
        match run(&steps) {
            Ok(reached_now) => reached.add(reached_now),
            Err(_) => fail(plan, seed, steps, run),
        }
    }

    let missing = reached.missing();
    assert!(
        plan.cases < ENOUGH_CASES || missing.is_empty(),
        "{} cases never reached {missing:?}",
        plan.cases
    );
}

fn run<P: TestStorage>(
    mut harness: Harness<P>,
    group: usize,
    steps: &[Step],
) -> Result<Reached, String> {
    // Treat a panic in the store like any other failure, so that the case can be reduced.
    let checked = catch_unwind(AssertUnwindSafe(|| -> Checked {
        for (at, step) in steps.iter().enumerate() {
            harness
                .run(step)
                .map_err(|e| format!("step {at}, {step:?}: {e}"))?;
        }
        harness.twin(group)
    }));
    checked.unwrap_or_else(|_| Err("the store panicked".to_owned()))?;
    Ok(harness.reached)
}

/// Removes steps as long as the case still fails without them.
fn fail(
    plan: &Plan,
    seed: u64,
    mut steps: Vec<Step>,
    run: impl Fn(&[Step]) -> Result<Reached, String>,
) -> ! {
    let whole = run(&steps)
        .err()
        .unwrap_or_else(|| "it passed when run again: not deterministic".to_owned());

    // Shorten the case by leaving out ever smaller runs of steps, as long as it still fails.
    let mut tries = 0;
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut at = 0;
        while at < steps.len() && tries < MOST_TRIES {
            tries += 1;
            let mut fewer = steps.clone();
            fewer.drain(at..(at + size).min(fewer.len()));
            if run(&fewer).is_err() {
                steps = fewer
            } else {
                at += size
            }
        }
        size /= 2;
    }

    let short = run(&steps).err().unwrap_or(whole);
    let variable = if plan.name.contains("rocksdb") {
        "STENTOR_ROCKSDB_CASES"
    } else {
        "STENTOR_CASES"
    };
    panic!(
        "seed {seed} fails; to run it again:\n\
         STENTOR_SEED={seed} {variable}=1 cargo test -p stentor-mvcc --test main {}\n\n\
         shortened to {steps:#?}\n\n{short}",
        plan.name
    );
}
