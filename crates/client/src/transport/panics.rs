//! Catches panics in callbacks of the program, so that they don't end the client's tasks.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::FutureExt as _;

/// Panic in a callback of the program.
#[derive(Debug, thiserror::Error)]
#[error("panicked: {0}")]
pub(crate) struct Panicked(String);

/// Runs a callback of the program.
pub(crate) async fn catch_panic<T>(code: impl Future<Output = T>) -> Result<T, Panicked> {
    // The future contains no state of the client and is only dropped after a panic.
    AssertUnwindSafe(code)
        .catch_unwind()
        .await
        .map_err(describe_panic)
}

/// Like [`catch_panic`], for a callback that is not asynchronous.
pub(crate) fn catch_panic_sync<T>(code: impl FnOnce() -> T) -> Result<T, Panicked> {
    catch_unwind(AssertUnwindSafe(code)).map_err(describe_panic)
}

fn describe_panic(payload: Box<dyn Any + Send>) -> Panicked {
    if let Some(text) = payload.downcast_ref::<&str>() {
        Panicked((*text).to_owned())
    } else if let Some(text) = payload.downcast_ref::<String>() {
        Panicked(text.clone())
    } else {
        Panicked("without a text".to_owned())
    }
}
