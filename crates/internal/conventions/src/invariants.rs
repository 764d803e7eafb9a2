//! Checks internal invariants, and makes each check say what follows if it fails.
//!
//! Code that knows that it is wrong must not go on, nor use a plausible default: in a store, "no events" or "not found"
//! would mean a silently lost event or key. So [`invariant!`](crate::invariant) and [`bug!`](crate::bug) log and count
//! a [`Violation`], and hand it to the caller, who can't ignore it by accident. Put the check before the act that it
//! guards, and turn the violation into the error that has the right consequence:
//!
//! | if going on could | then | by the error |
//! |---|---|---|
//! | lose or reorder a write | the member stops | `Halt`, `ReplicaError`, or the store's `Error::Bug` |
//! | do so on every member, at the same entry | that request is refused | the store's `Error::BugInRequest` |
//! | lose an event | the stream ends, and its client resumes | the watch engine's `InternalError` |
//! | give one caller a wrong response | that call fails | `ProposeError`, or the client's `Error` |
//! | harm nothing | the code goes on | none: use [`harmless_bug!`](crate::harmless_bug) |
//!
//! ```
//! use stentor_conventions::invariants::Violation;
//! use stentor_conventions::{bug, invariant};
//!
//! /// Returns the last revision of a batch, which is never empty, and follows the revision `newest`.
//! fn last_revision(batch: &[i64], newest: i64) -> Result<i64, Violation> {
//!     let last = *batch.last().ok_or_else(|| bug!("a batch is empty"))?;
//!     invariant!(last > newest, "a batch ends at {last}, but follows {newest}")?;
//!     Ok(last)
//! }
//! assert_eq!(last_revision(&[3, 4], 2).ok(), Some(4));
//! ```
//!
//! Data from disk, the network or users can always be wrong. Return an ordinary error for it instead.
//!
//! A check that walks a whole data structure is an [`audit!`](crate::audit), which releases leave out. A relation
//! between constants is checked by the compiler, with `const _: () = assert!(…)`.
//!
//! # In tests
//!
//! In a debug build, a violation also panics, so that a test fails at the cause. The exception is a violation that the
//! test has [`planned`]: it takes the same path as in a release.

pub mod planned;

use std::fmt;
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A guess: more items than the models and the simulation usually have, and few enough not to slow a debug server down.
const MAX_AUDITED_ITEMS: usize = 256;

static VIOLATIONS: AtomicU64 = AtomicU64::new(0);

/// A violated invariant. It was logged and counted already.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("internal error, please report it: {0}")]
#[must_use = "return an error that stops the member, ends the stream or fails the call"]
pub struct Violation(Arc<str>);

impl Violation {
    /// Returns what was found wrong.
    pub fn detail(&self) -> &str {
        &self.0
    }
}

/// Reports a state that correct code can't reach, and returns the [`Violation`]. Takes the same arguments as
/// [`format!`].
///
/// # Panics
/// Panics in debug builds, unless a test has [`planned`] the violation.
#[macro_export]
macro_rules! bug {
    ($($message:tt)+) => {
        $crate::invariants::report(::core::format_args!($($message)+))
    };
}

/// Returns `Ok(())` if the condition holds, and otherwise the [`Violation`] of [`bug!`](crate::bug).
///
/// The condition is evaluated in all builds, so it must be cheap. No input from a client, a peer or a disk may be able
/// to make it false.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {{
        let holds: bool = $condition;
        let is_provoked = $crate::invariants::planned::is_provoking()
            && $crate::invariants::planned::provokes(::core::format_args!($($message)+));
        if holds && !is_provoked {
            ::core::result::Result::Ok(())
        } else {
            ::core::result::Result::Err($crate::bug!($($message)+))
        }
    }};
}

/// Like [`bug!`](crate::bug), but the code goes on. Say in a comment why that harms nothing.
#[macro_export]
macro_rules! harmless_bug {
    ($($message:tt)+) => {
        ::core::mem::drop($crate::bug!($($message)+))
    };
}

/// Checks a condition in debug builds only. It may be costly, if [`should_audit`] has agreed.
#[macro_export]
macro_rules! audit {
    ($condition:expr, $($message:tt)+) => {
        if ::core::cfg!(debug_assertions) {
            let holds: bool = $condition;
            if !holds {
                $crate::harmless_bug!($($message)+);
            }
        }
    };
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
pub fn report(message: fmt::Arguments<'_>) -> Violation {
    let message = message.to_string();
    let location = Location::caller();
    VIOLATIONS.fetch_add(1, Ordering::Relaxed);
    tracing::error!(%location, "internal error, please report it: {message}");

    // A panic that can't unwind would end the program that embeds a server. So would a second one, from a destructor.
    let can_unwind = cfg!(panic = "unwind") && !std::thread::panicking();
    if cfg!(debug_assertions) && can_unwind && !planned::includes(&message) {
        panic!("internal error at {location}: {message}");
    }
    Violation(message.into())
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    fn check_even(number: u8) -> Result<(), Violation> {
        invariant!(number.is_multiple_of(2), "{number} is odd")
    }

    #[test]
    fn only_planned_violations_take_the_path_of_a_release() {
        let before = violations();
        assert!(check_even(2).is_ok());
        assert_eq!(violations(), before);

        planned::expect("3 is odd", || {
            assert_eq!(check_even(3).unwrap_err().detail(), "3 is odd");
            assert!(catch_unwind(|| check_even(5)).is_err());
        });
        planned::provoke("2 is odd", || {
            assert!(check_even(2).is_err() && check_even(4).is_ok());
        });

        assert!(check_even(2).is_ok());
        assert!(catch_unwind(|| check_even(3)).is_err());
        assert_eq!(violations(), before + 4);
    }
}
