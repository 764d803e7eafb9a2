//! Limits the damage of violated invariants.
//!
//! A damaged index would report "no watcher matches", and events would be lost silently. Code that finds such damage
//! therefore reports it here. A damaged stream ends, so that its client resumes from history. The hub stops using a
//! damaged filter.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_conventions::bug;

/// The error of an operation that found an invariant violated. It was reported already.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InternalError;

impl InternalError {
    /// Reports the violation through [`bug!`], which panics in debug builds.
    #[cold]
    #[track_caller]
    pub(crate) fn report(what: fmt::Arguments<'_>) -> InternalError {
        bug!("{what}");
        InternalError
    }
}

/// Remembers whether an index was found damaged.
#[derive(Default)]
pub(crate) struct Integrity {
    is_violated: AtomicBool,
}

impl Integrity {
    /// Marks the index as damaged, and reports the violation like [`InternalError::report`].
    #[cold]
    #[track_caller]
    pub(crate) fn violated(&self, what: fmt::Arguments<'_>) -> InternalError {
        self.is_violated.store(true, Ordering::Relaxed);
        InternalError::report(what)
    }

    pub(crate) fn is_violated(&self) -> bool {
        self.is_violated.load(Ordering::Relaxed)
    }
}
