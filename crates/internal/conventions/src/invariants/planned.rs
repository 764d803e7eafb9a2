//! Violations that a test causes on purpose, to see what a release does about them. They don't panic.
//!
//! A test names a violation by a part of its message. Since messages name entries, keys and watchers, that also says
//! when it happens. Nothing here has any effect or cost in a release.

use std::cell::Cell;
use std::sync::LazyLock;
use std::{env, fmt};

/// The environment variable that [provokes](provoke) a violation on all threads of a process.
pub const VARIABLE: &str = "STENTOR_TEST_VIOLATION";

static OF_PROCESS: LazyLock<Option<String>> =
    LazyLock::new(|| env::var(VARIABLE).ok().filter(|text| !text.is_empty()));

thread_local! {
    static OF_THREAD: Cell<Option<Plan>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct Plan {
    /// A part of the violation's message.
    text: &'static str,
    /// True if the check fails even if its condition holds.
    is_provoked: bool,
}

impl Plan {
    fn current() -> Option<Plan> {
        OF_THREAD.get().or_else(|| {
            Some(Plan {
                text: OF_PROCESS.as_deref()?,
                is_provoked: true,
            })
        })
    }

    fn apply_to<T>(self, run: impl FnOnce() -> T) -> T {
        let previous = OF_THREAD.replace(Some(self));
        let result = run();
        OF_THREAD.set(previous);
        result
    }
}

/// Runs code in which a violation with `text` in its message is expected, because the test has damaged some state.
pub fn expect<T>(text: &'static str, run: impl FnOnce() -> T) -> T {
    let is_provoked = false;
    Plan { text, is_provoked }.apply_to(run)
}

/// Runs code in which each [`invariant!`](crate::invariant) with `text` in its message fails, even if it holds.
pub fn provoke<T>(text: &'static str, run: impl FnOnce() -> T) -> T {
    let is_provoked = true;
    Plan { text, is_provoked }.apply_to(run)
}

/// Returns whether any violation is provoked.
#[doc(hidden)]
#[inline(always)]
pub fn is_provoking() -> bool {
    cfg!(debug_assertions) && Plan::current().is_some_and(|plan| plan.is_provoked)
}

/// Returns whether the check with this message must fail. Call it only if [`is_provoking`].
#[doc(hidden)]
#[cold]
pub fn provokes(message: fmt::Arguments<'_>) -> bool {
    includes(&message.to_string())
}

/// Returns whether the violation with this message is planned.
pub(super) fn includes(message: &str) -> bool {
    Plan::current().is_some_and(|plan| message.contains(plan.text))
}
