//! Mutual exclusion of the tasks that use the same key.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use crate::transport::LastActivity;

/// In-process locks by key. A task *claims* a key to use it exclusively, and waiting tasks are served in order. Clones
/// share the locks.
#[derive(Clone, Default)]
pub(crate) struct Claims(Arc<Mutex<BTreeMap<Bytes, Weak<ClaimQueue>>>>);

struct ClaimQueue {
    claims: Claims,
    key: Bytes,
    lock: Arc<tokio::sync::Mutex<()>>,
    activity: LastActivity,
}

/// Exclusive use of a key, until it is dropped.
pub(crate) struct Claim {
    _guard: OwnedMutexGuard<()>,
    queue: Arc<ClaimQueue>,
}

impl Claims {
    /// Claims a key, or returns `None` if it is taken.
    pub(crate) fn try_claim(&self, key: &Bytes) -> Option<Claim> {
        let queue = self.queue(key);
        Some(Claim {
            _guard: queue.lock.clone().try_lock_owned().ok()?,
            queue,
        })
    }

    /// Waits until the key is free, and claims it. Cancel safe.
    pub(crate) async fn claim(&self, key: &Bytes) -> Claim {
        let queue = self.queue(key);
        Claim {
            _guard: queue.lock.clone().lock_owned().await,
            queue,
        }
    }

    /// Like [`claim`](Self::claim), but gives up if no holder has [reported progress](Claim::report_progress) for
    /// `timeout`.
    pub(crate) async fn claim_unless_stalled(
        &self,
        key: &Bytes,
        timeout: Duration,
    ) -> Option<Claim> {
        let mut waiting = pin!(self.claim(key));
        let mut since = Instant::now();
        loop {
            if let Ok(claim) = timeout_at(since + timeout, &mut waiting).await {
                return Some(claim);
            }

            match self.queue(key).activity.last() {
                Some(progress_at) if progress_at > since => since = progress_at,
                _ => return None,
            }
        }
    }

    fn queue(&self, key: &Bytes) -> Arc<ClaimQueue> {
        let mut queues = self.0.lock();
        let slot = queues.entry(key.clone()).or_default();
        if let Some(queue) = slot.upgrade() {
            return queue;
        }

        let queue = Arc::new(ClaimQueue {
            claims: self.clone(),
            key: key.clone(),
            lock: Arc::default(),
            activity: LastActivity::default(),
        });
        *slot = Arc::downgrade(&queue);
        queue
    }
}

impl Claim {
    /// Tells the waiting tasks that the holder is making progress.
    pub(crate) fn report_progress(&self) {
        self.queue.activity.record();
    }
}

impl Drop for ClaimQueue {
    fn drop(&mut self) {
        let mut queues = self.claims.0.lock();
        // Another thread may already have replaced the entry with a new queue, which must stay.
        if let Some(queue) = queues.get(&self.key)
            && queue.strong_count() == 0
        {
            queues.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_forgotten_with_its_last_user() {
        let claims = Claims::default();
        let first = claims.queue(&"k".into());
        drop(claims.queue(&"k".into()));
        assert!(Arc::ptr_eq(&first, &claims.queue(&"k".into())));
        drop(first);
        assert!(claims.0.lock().is_empty());
    }
}
