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
//!
//! # Stating an invariant
//!
//! [`invariant!`](crate::invariant) states what must be true, next to the code that keeps it true, so that a fault is
//! found at its cause. In a release it only logs and counts, and the code goes on. All members apply the same entries,
//! so a check that was itself wrong would otherwise halt all of them at once.
//!
//! A check that walks a whole data structure is an *audit*. It is too costly for a release, and runs only if
//! [`should_audit`] says so. A relation between constants is checked by the compiler, with `const _: () = assert!(…)`.

use std::fmt;
use std::panic::Location;
use std::sync::atomic::{AtomicU64, Ordering};

/// A guess: more items than the models and the simulation usually have, and few enough not to slow a debug server down.
const MAX_AUDITED_ITEMS: usize = 256;

static VIOLATIONS: AtomicU64 = AtomicU64::new(0);

/// Reports a violated invariant. Takes the same arguments as [`format!`].
///
/// # Panics
/// Panics in debug builds.
#[macro_export]
macro_rules! bug {
    ($($message:tt)+) => {
        $crate::invariants::report(::core::format_args!($($message)+))
    };
}

/// Reports a violated invariant through [`bug!`](crate::bug) unless the condition holds.
///
/// The condition is evaluated in all builds, so it must be cheap. No input from a client, a peer or a disk may be able
/// to make it false.
///
/// ```
/// # let (applied, committed) = (3, 4);
/// stentor_conventions::invariant!(applied <= committed, "applied {applied}, but committed only {committed}");
/// ```
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {{
        let holds: bool = $condition;
        if !holds {
            $crate::bug!($($message)+);
        }
    }};
}

/// Returns whether to audit a data structure with this many items.
///
/// Only debug builds audit, which includes all tests and the simulation. They skip large structures, since an audit
/// after each change would take quadratic time.
#[inline]
pub const fn should_audit(items: usize) -> bool {
    cfg!(debug_assertions) && items <= MAX_AUDITED_ITEMS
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
    // A second panic, from a destructor, would abort the process and hide the first one.
    if cfg!(debug_assertions) && !std::thread::panicking() {
        panic!("internal error at {location}: {message}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violations_are_counted_and_panic_in_debug_builds() {
        let before = violations();
        invariant!(2_u8.is_multiple_of(2), "{} is odd", 2);
        assert_eq!(violations(), before);

        let outcome =
            std::panic::catch_unwind(|| invariant!(3_u8.is_multiple_of(2), "{} is odd", 3));
        assert_eq!(violations(), before + 1);
        assert_eq!(outcome.is_err(), cfg!(debug_assertions));
    }
}
