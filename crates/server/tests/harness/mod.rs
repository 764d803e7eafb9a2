//! The parts of `stentor-harness` that most tests use.

#[cfg(all(feature = "binary", feature = "rocksdb"))]
pub(crate) use stentor_harness::in_process::corrupt;
pub(crate) use stentor_harness::in_process::{Setup, TIMEOUT, TestMember, until};
pub(crate) use stentor_harness::requests::{get, prefixed, put, refused, revision};

/// Returns the first value by default, and the second one under `cargo xtask test --full`.
pub(crate) fn quick_or_full<T>(quick: T, full: T) -> T {
    if stentor_harness::settings::count("STENTOR_TEST_FULL", 0) > 0 { full } else { quick }
}
