//! Closing of a client: which of its leases must be revoked first.

use tokio::sync::watch;

use crate::error::{Error, Result};

/// Lifetime of a client and its clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lifetime {
    phase: watch::Sender<Phase>,
    leases: watch::Sender<Leases>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Open,
    /// Revokes all leases, and grants no new ones.
    Closing,
    /// Refuses all calls.
    Closed,
}

#[derive(Debug, Default)]
struct Leases {
    /// Number of leases that are being granted, renewed or revoked.
    active: usize,
    /// Number of leases that could not be revoked while the client was closing.
    not_revoked: usize,
}

/// A lease that must be revoked before the client is closed.
#[derive(Debug)]
pub(crate) struct LeaseGuard(Lifetime);

impl Lifetime {
    /// Registers a lease that is about to be granted.
    pub(crate) fn add_lease(&self) -> Result<LeaseGuard> {
        // Counted before the check, so that a client that is closed at the same time waits for it.
        self.leases.send_modify(|leases| leases.active += 1);
        let guard = LeaseGuard(self.clone());
        if self.is_closing() { Err(Error::closed()) } else { Ok(guard) }
    }

    /// Refuses new leases, and has all others revoked.
    pub(crate) fn start_closing(&self) {
        self.phase.send_modify(|phase| *phase = Phase::Closing.max(*phase));
    }

    /// Refuses all further calls.
    pub(crate) fn close(&self) {
        self.phase.send_replace(Phase::Closed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        *self.phase.borrow() >= Phase::Closing
    }

    /// Returns an error if the client is closed.
    pub(crate) fn check(&self) -> Result<()> {
        if *self.phase.borrow() == Phase::Closed { Err(Error::closed()) } else { Ok(()) }
    }

    // The senders live as long as `self`, so waiting can't fail.

    /// Waits until the client is being closed.
    pub(crate) async fn closing(&self) {
        self.phase.subscribe().wait_for(|phase| *phase >= Phase::Closing).await.ok();
    }

    /// Waits until no lease is left that can still be revoked.
    pub(crate) async fn leases_ended(&self) {
        self.leases.subscribe().wait_for(|leases| leases.active == 0).await.ok();
    }

    /// Returns the number of leases that may still exist.
    pub(crate) fn leases_left(&self) -> usize {
        let leases = self.leases.borrow();
        leases.active + leases.not_revoked
    }
}

impl LeaseGuard {
    pub(crate) fn lifetime(&self) -> &Lifetime {
        &self.0
    }

    /// Records that the lease could not be revoked, and may exist until its TTL ends.
    pub(crate) fn not_revoked(&self) {
        if self.0.is_closing() {
            self.0.leases.send_modify(|leases| leases.not_revoked += 1);
        }
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        self.0.leases.send_modify(|leases| leases.active -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[tokio::test]
    async fn closing_waits_for_leases_and_refuses_new_ones() {
        let lifetime = Lifetime::default();
        let first = lifetime.add_lease().unwrap();
        let second = lifetime.add_lease().unwrap();
        assert!(!lifetime.is_closing());
        lifetime.start_closing();
        lifetime.closing().await;
        assert_eq!(lifetime.add_lease().unwrap_err().kind(), ErrorKind::Closed);
        assert!(lifetime.check().is_ok(), "leases are revoked by calls");
        drop(first);
        assert_eq!(lifetime.leases_left(), 1);
        second.not_revoked();
        drop(second);
        lifetime.leases_ended().await;
        assert_eq!(lifetime.leases_left(), 1);
        lifetime.close();
        lifetime.start_closing();
        assert!(lifetime.check().is_err());
    }
}
