//! Seeds and counts of randomized tests. `cargo xtask test --full` raises the counts and chooses a fresh seed.

use std::fmt::Display;
use std::str::FromStr;

/// Returns the first seed: `STENTOR_SEED`, or else the test's own.
pub fn seed(default: u64) -> u64 {
    count("STENTOR_SEED", default)
}

/// Returns the size of a slow test: `ci` under `cargo xtask test --ci` and `--full`, and otherwise `quick`.
pub fn quick_or_ci<T>(quick: T, ci: T) -> T {
    if count("STENTOR_TEST_CI", 0) > 0 {
        ci
    } else {
        quick
    }
}

/// Returns `full` under `cargo xtask test --full`, and otherwise `quick`.
pub fn quick_or_full<T>(quick: T, full: T) -> T {
    if count("STENTOR_TEST_FULL", 0) > 0 {
        full
    } else {
        quick
    }
}

/// Returns the number in an environment variable, or `default` if it isn't set.
///
/// # Panics
/// The variable isn't a number. A run with a mistyped count must not pass with the small one.
pub fn count<T: FromStr<Err: Display>>(variable: &str, default: T) -> T {
    let Some(text) = std::env::var_os(variable) else {
        return default;
    };
    let text = text.to_string_lossy();
    text.parse()
        .unwrap_or_else(|error| panic!("{variable}={text} is not a number: {error}"))
}
