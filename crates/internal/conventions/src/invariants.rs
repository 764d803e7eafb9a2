//! Reports violated internal invariants.
//!
//! A state that correct code can't reach must not be replaced by a plausible default: in a store, "no events" or "not
//! found" would then mean a silently lost event or key. [`bug!`](crate::bug) makes such a state visible. In debug builds, and so in
//! all tests, it panics. In release builds it logs an error with the place in the code and increments a counter, and
//! the caller limits the damage:
//!
//! - Where data could be lost, stop: halt the member on the apply path, cancel the watcher on the delivery path.
//! - Elsewhere, fail the operation.
//!
//! Data from disk, the network or users can always be wrong. Return an error for it instead.
//!
//! ```
//! use stentor_conventions::bug;
//!
//! /// Returns the last revision of a batch, which is never empty.
//! fn last_revision(batch: &[i64]) -> Result<i64, &'static str> {
//!     let Some(last) = batch.last() else {
//!         bug!("empty batch of {} bytes", batch.len());
//!         return Err("internal error");
//!     };
//!     Ok(*last)
//! }
//! assert_eq!(last_revision(&[3, 4]), Ok(4));
//! ```

use std::fmt;
use std::panic::Location;
use std::sync::atomic::{AtomicU64, Ordering};

static VIOLATIONS: AtomicU64 = AtomicU64::new(0);

/// Reports a violated invariant. Takes the same arguments as [`format!`].
///
/// # Panics
/// Always panics in debug builds.
#[macro_export]
macro_rules! bug {
    ($($message:tt)+) => {
        $crate::invariants::report(::core::format_args!($($message)+))
    };
}

/// Returns the number of violated invariants that this process has reported.
pub fn violations() -> u64 {
    VIOLATIONS.load(Ordering::Relaxed)
}

/// Implements [`bug!`](crate::bug).
#[doc(hidden)]
#[cold]
#[track_caller]
pub fn report(message: fmt::Arguments<'_>) {
    VIOLATIONS.fetch_add(1, Ordering::Relaxed);
    let location = Location::caller();
    tracing::error!(%location, "internal error, please report it: {message}");
    if cfg!(debug_assertions) {
        panic!("internal error at {location}: {message}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violations_are_counted_and_panic_in_debug_builds() {
        let before = violations();
        let outcome = std::panic::catch_unwind(|| bug!("{} is odd", 2));
        assert_eq!(violations(), before + 1);
        assert_eq!(outcome.is_err(), cfg!(debug_assertions));
    }
}
