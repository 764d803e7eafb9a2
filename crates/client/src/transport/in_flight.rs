//! Limits the number of calls in progress, so that thousands of calls at once queue instead of timing out.

use std::pin::pin;
use std::time::Duration;

use futures_core::future::BoxFuture;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::transport::{Core, Purpose, runtime};
use crate::{Error, Result};

/// Calls in progress of a client and its clones.
#[derive(Debug)]
pub(crate) struct CallLimits {
    calls: Semaphore,
    lists: Semaphore,
    leases: Semaphore,
    watches: Semaphore,
}

/// Maximum number of small calls in progress. It must be small enough that a busy server completes all of them within
/// the timeout of a call, and large enough to hide the latency of a distant one.
const MAX_CALLS: usize = 1024;

/// Maximum number of list requests in progress. Each one can return a megabyte.
const MAX_LISTS: usize = 128;

/// Maximum number of watches that are being started. Each one takes two calls.
const MAX_STARTING_WATCHES: usize = 128;

impl Default for CallLimits {
    fn default() -> CallLimits {
        CallLimits {
            calls: Semaphore::new(MAX_CALLS),
            lists: Semaphore::new(MAX_LISTS),
            leases: Semaphore::new(MAX_CALLS),
            watches: Semaphore::new(MAX_STARTING_WATCHES),
        }
    }
}

impl Core {
    /// Waits until the limit on concurrent calls for this purpose admits another one. The caller holds the permit
    /// during its call, and starts its own timeout only once it has the permit.
    ///
    /// # Errors
    /// Fails after `timeout` if the queue doesn't move because no server is available.
    pub(crate) fn wait_for_turn(
        &self,
        purpose: Purpose,
        timeout: Option<Duration>,
    ) -> BoxFuture<'_, Result<SemaphorePermit<'_>>> {
        Box::pin(self.acquire_permit(purpose, timeout))
    }

    async fn acquire_permit(
        &self,
        purpose: Purpose,
        timeout: Option<Duration>,
    ) -> Result<SemaphorePermit<'_>> {
        runtime::current()?;

        let semaphore = match purpose {
            Purpose::Call | Purpose::Waiting | Purpose::Upload => &self.in_flight.calls,
            Purpose::Bulk | Purpose::Relayed => &self.in_flight.lists,
            Purpose::Lease => &self.in_flight.leases,
            Purpose::Watch | Purpose::PacedWatch => &self.in_flight.watches,
        };

        let Some(timeout) = timeout else {
            // This doesn't fail, since the semaphores are never closed.
            return semaphore.acquire().await.map_err(|_| Error::closed());
        };

        let mut turn = pin!(semaphore.acquire());
        let started_at = Instant::now();
        loop {
            let waited = tokio::time::timeout(timeout, &mut turn).await;
            // Check even if a permit was acquired: the calls ahead may have released theirs by timing out.
            if started_at.elapsed() >= timeout && self.is_unavailable() {
                return Err(self.timeout_error());
            }
            if let Ok(turn) = waited {
                return turn.map_err(|_| Error::closed());
            }
        }
    }

    /// Returns whether no call can succeed at the moment.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.pool.health().usable().next().is_none() || self.auth.why_unavailable().is_some()
    }
}
