//! Counts panics in spawned tasks, which would otherwise go unnoticed.

use std::cell::Cell;
use std::panic;
use std::sync::Once;

thread_local! {
    static SEEN: Cell<u64> = const { Cell::new(0) };
}

/// Runs a future on a new runtime with a paused clock. Fails if any task of `subject` panics.
pub(crate) fn block_on_checked<T>(subject: &str, future: impl Future<Output = T>) -> T {
    let before = panics();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap_or_else(|error| unreachable!("no runtime: {error}"));

    let output = runtime.block_on(future);
    // A task may also panic while it is dropped.
    drop(runtime);

    assert_eq!(panics(), before, "the {subject} has panicked");
    output
}

/// Returns the number of panics on this thread since the first call.
fn panics() -> u64 {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            SEEN.set(SEEN.get() + 1);
            before(panic);
        }));
    });
    SEEN.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_are_counted() {
        let before = panics();
        assert!(panic::catch_unwind(|| panic!("on purpose")).is_err());
        assert_eq!(panics(), before + 1);
    }
}
