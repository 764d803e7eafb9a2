//! Hands futures to the task of a connection; see docs/design/decisions/0010.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::task::unconstrained;

/// Collects the requests that begin on a connection, and the futures that those requests start.
#[derive(Clone, Default)]
pub(crate) struct RequestExecutor(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl RequestExecutor {
    /// Runs a future in the task of the connection. Call it only from that task.
    pub(crate) fn execute(&self, request: impl Future + Send + 'static) {
        // All requests share tokio's cooperative budget of the connection's task. Without `unconstrained`, they would
        // be polled without making progress once it is used up. With `catch_unwind`, a panic resets only the stream of
        // its own request.
        let request = AssertUnwindSafe(unconstrained(request)).catch_unwind();
        self.0.lock().push(Box::pin(request.map(drop)));
    }

    /// Removes and returns the futures that were collected so far.
    pub(crate) fn take(&self) -> Vec<BoxFuture<'static, ()>> {
        std::mem::take(&mut *self.0.lock())
    }

    #[cfg(test)]
    pub(crate) fn clone_count(&self) -> usize {
        Arc::strong_count(&self.0)
    }
}
