//! Limits the number of calls in progress, so that thousands of calls at once queue instead of timing out.

use std::pin::pin;
use std::time::Duration;

use futures_core::future::BoxFuture;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::transport::{Core, Purpose, runtime};
use crate::{Error, ErrorKind, Result};

/// Calls in progress of a client and its clones.
#[derive(Debug)]
pub(crate) struct InFlight {
    calls: Semaphore,
    lists: Semaphore,
    leases: Semaphore,
    watches: Semaphore,
}

/// Maximum number of small calls in progress. It must be small enough that a busy server completes all of them within
/// the timeout of a call, and large enough to hide the latency of a distant one.
const CALLS: usize = 1024;

/// Maximum number of list requests in progress. Each one can return a megabyte.
const LISTS: usize = 128;

/// Maximum number of watches that are being started. Each one takes two calls.
const WATCHES: usize = 128;

impl Default for InFlight {
    fn default() -> InFlight {
        let [calls, leases] = [CALLS; 2].map(Semaphore::new);
        InFlight {
            calls,
            lists: Semaphore::new(LISTS),
            leases,
            watches: Semaphore::new(WATCHES),
        }
    }
}

impl Core {
    /// Waits for a turn to make a call, which ends when the result is dropped. The caller's timeout starts afterwards.
    ///
    /// # Errors
    /// Fails after `timeout` if the queue doesn't move because no server is available.
    pub(crate) fn turn(
        &self,
        purpose: Purpose,
        timeout: Option<Duration>,
    ) -> BoxFuture<'_, Result<SemaphorePermit<'_>>> {
        Box::pin(self.queue(purpose, timeout))
    }

    async fn queue(
        &self,
        purpose: Purpose,
        timeout: Option<Duration>,
    ) -> Result<SemaphorePermit<'_>> {
        runtime::current()?;
        let queue = match purpose {
            Purpose::Call | Purpose::Waiting | Purpose::Upload => &self.in_flight.calls,
            Purpose::Bulk | Purpose::Relayed => &self.in_flight.lists,
            Purpose::Lease => &self.in_flight.leases,
            Purpose::Watch | Purpose::PacedWatch => &self.in_flight.watches,
        };
        // The semaphores are never closed.
        let closed = |_| Error::closed();
        let Some(timeout) = timeout else {
            return queue.acquire().await.map_err(closed);
        };
        let mut turn = pin!(queue.acquire());
        let begun = Instant::now();
        loop {
            let waited = tokio::time::timeout(timeout, &mut turn).await;
            // The calls ahead may have made room by timing out.
            if begun.elapsed() >= timeout && self.is_unavailable() {
                return Err(self
                    .why_unavailable()
                    .unwrap_or_else(|| Error::new(ErrorKind::DeadlineExceeded)));
            }
            if let Ok(turn) = waited {
                return turn.map_err(closed);
            }
        }
    }

    /// Returns whether no call can succeed at the moment.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.pool.health().usable().next().is_none() || self.auth.why_unavailable().is_some()
    }
}
