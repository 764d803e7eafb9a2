//! Mutual exclusion of tasks that share a lease.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Names that are in use within the program, such as keys in the queue of a lock. Tasks that share a lease would use
/// the same keys, which the store can't distinguish.
#[derive(Default)]
pub(crate) struct Claims {
    taken: Mutex<HashSet<Bytes>>,
    freed: Notify,
}

/// Exclusive use of a name, until it is dropped.
pub(crate) struct Claim {
    claims: Arc<Claims>,
    name: Bytes,
}

impl Claims {
    /// Claims a name, or returns `None` if it is taken.
    pub(crate) fn try_claim(self: &Arc<Self>, name: &Bytes) -> Option<Claim> {
        let mut taken = self.taken.lock();
        taken.insert(name.clone()).then(|| Claim { claims: self.clone(), name: name.clone() })
    }

    /// Waits until the name is free, and claims it.
    pub(crate) async fn claim(self: &Arc<Self>, name: &Bytes) -> Claim {
        loop {
            // Registered before the check, so that no release is missed.
            let freed = self.freed.notified();
            if let Some(claim) = self.try_claim(name) {
                return claim;
            }
            freed.await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.claims.taken.lock().remove(&self.name);
        self.claims.freed.notify_waiters();
    }
}
