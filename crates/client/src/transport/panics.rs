//! Catches panics in callbacks of the program, so that they don't end the client's tasks.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::FutureExt as _;

/// Panic in a callback of the program.
#[derive(Debug, thiserror::Error)]
#[error("panicked: {0}")]
pub(crate) struct Panicked(String);

/// Runs a callback of the program.
pub(crate) async fn caught<T>(code: impl Future<Output = T>) -> Result<T, Panicked> {
    // The future contains no state of the client and is only dropped after a panic.
    AssertUnwindSafe(code)
        .catch_unwind()
        .await
        .map_err(panicked)
}

/// Like [`caught`], for a callback that is not asynchronous.
pub(crate) fn caught_call<T>(code: impl FnOnce() -> T) -> Result<T, Panicked> {
    catch_unwind(AssertUnwindSafe(code)).map_err(panicked)
}

fn panicked(payload: Box<dyn Any + Send>) -> Panicked {
    let text = payload
        .downcast_ref::<&str>()
        .copied()
        .or(payload.downcast_ref().map(String::as_str));
    Panicked(text.unwrap_or("without a text").to_owned())
}
