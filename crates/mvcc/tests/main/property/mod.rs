//! Compares random operations with the model.
//!
//! A case is a list of steps generated from a seed. Each step runs on the store and on the model. If they differ, the
//! case is reduced as long as it still fails, and printed with instructions to repeat it.

mod generate;
mod harness;
mod reached;
mod resolve;
mod run;
pub(crate) mod verify;

use stentor_harness::settings::count;

use crate::storage::Memory;
use run::Plan;

#[test]
fn memory_agrees_with_the_model() {
    let plan = Plan {
        name: "memory_agrees_with_the_model",
        cases: count("STENTOR_CASES", 300),
        steps: 26,
    };
    run::all(&plan, |_| Memory::new());
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_agrees_with_the_model() {
    let cases = count("STENTOR_ROCKSDB_CASES", 20);
    let plan = Plan {
        name: "rocksdb_agrees_with_the_model",
        cases,
        steps: 40,
    };
    run::all(&plan, crate::storage::RocksDb::new);
}
