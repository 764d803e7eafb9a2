//! Limits the damage of violated invariants.
//!
//! A damaged index would report "no watcher matches", and events would be lost silently. Code that finds such damage
//! therefore reports it here. A damaged stream ends, so that its client resumes from history. The hub stops using a
//! damaged filter.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_conventions::bug;
use stentor_conventions::invariants::Violation;

/// The error of an operation that found an invariant violated. It was reported already.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "the stream must end"]
pub(crate) struct InternalError;

impl InternalError {
    /// Reports the violation through [`bug!`], which panics in debug builds.
    #[cold]
    #[track_caller]
    pub(crate) fn report(what: fmt::Arguments<'_>) -> InternalError {
        bug!("{what}").into()
    }
}

impl From<Violation> for InternalError {
    fn from(_: Violation) -> InternalError {
        InternalError
    }
}

/// Remembers whether an index or a stream was found damaged.
#[derive(Default)]
pub(crate) struct Integrity {
    is_violated: AtomicBool,
}

impl Integrity {
    /// Marks the index as damaged, and reports the violation like [`InternalError::report`].
    #[cold]
    #[track_caller]
    pub(crate) fn violated(&self, what: fmt::Arguments<'_>) -> InternalError {
        self.mark_violated();
        InternalError::report(what)
    }

    /// Like [`Integrity::violated`], for code that can't fail. Whoever uses the index next sees the damage.
    #[cold]
    #[track_caller]
    pub(crate) fn report(&self, what: fmt::Arguments<'_>) {
        let InternalError = self.violated(what);
    }

    /// Records the damage after a violation that was reported already.
    pub(crate) fn mark_violated(&self) {
        self.is_violated.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_violated(&self) -> bool {
        self.is_violated.load(Ordering::Relaxed)
    }
}
