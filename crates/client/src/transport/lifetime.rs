//! Tracks whether a client is closed, and which leases it must revoke before it is.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};

use crate::error::{Error, Result};

/// Lifetime of a client and its clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lifetime {
    /// Cancelled when all leases are to be revoked, and no new ones granted.
    closing: CancellationToken,
    /// Cancelled when all calls are refused.
    closed: CancellationToken,
    /// The leases that are being granted, renewed or revoked.
    leases: TaskTracker,
    /// Number of leases that could not be revoked while the client was closing.
    not_revoked: Arc<AtomicUsize>,
}

/// A lease that must be revoked before the client is closed.
pub(crate) type LeaseGuard = TaskTrackerToken;

impl Lifetime {
    /// Registers a lease that is about to be granted.
    pub(crate) fn add_lease(&self) -> Result<LeaseGuard> {
        // Count the lease before the check, so that a client that is closed at the same time waits for it.
        let guard = self.leases.token();
        if self.is_closing() {
            Err(Error::closed())
        } else {
            Ok(guard)
        }
    }

    /// Records that a lease could not be revoked, and may exist until its TTL ends.
    pub(crate) fn not_revoked(&self) {
        if self.is_closing() {
            self.not_revoked.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Refuses new leases, asks for all others to be revoked, and waits until each revocation has succeeded or failed.
    pub(crate) async fn end_leases(&self) {
        self.closing.cancel();
        self.leases.close();
        self.leases.wait().await;
    }

    /// Refuses all further calls. Returns the number of leases that may still exist.
    pub(crate) fn close(&self) -> usize {
        let remaining_leases = self.leases.len() + self.not_revoked.load(Ordering::Relaxed);
        self.closed.cancel();
        remaining_leases
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.is_cancelled()
    }

    /// Returns an error if the client is closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.closed.is_cancelled() {
            Err(Error::closed())
        } else {
            Ok(())
        }
    }

    /// Waits until the client is being closed.
    pub(crate) async fn closing(&self) {
        self.closing.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::ErrorKind;

    #[tokio::test]
    async fn closing_waits_for_leases_and_refuses_new_ones() {
        let lifetime = Lifetime::default();
        let first = lifetime.add_lease().unwrap();
        let second = lifetime.add_lease().unwrap();
        assert!(!lifetime.is_closing());

        assert!(lifetime.end_leases().now_or_never().is_none());
        lifetime.closing().await;
        assert_eq!(lifetime.add_lease().unwrap_err().kind(), ErrorKind::Closed);
        assert!(lifetime.check_open().is_ok(), "leases are revoked by calls");

        drop(first);
        lifetime.not_revoked();
        drop(second);
        lifetime.end_leases().await;
        assert_eq!(lifetime.close(), 1);
        assert!(lifetime.check_open().is_err());
    }
}
