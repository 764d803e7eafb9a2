//! Mutual exclusion of the tasks that use the same key.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use crate::transport::Activity;

/// Keys that are in use within the program, each with a fair queue. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Claims(Arc<Mutex<BTreeMap<Bytes, Weak<Queue>>>>);

struct Queue {
    all: Claims,
    key: Bytes,
    head: Arc<tokio::sync::Mutex<()>>,
    activity: Activity,
}

/// Exclusive use of a key, until it is dropped.
pub(crate) struct Claim {
    _head: OwnedMutexGuard<()>,
    queue: Arc<Queue>,
}

impl Claims {
    /// Claims a key, or returns `None` if it is taken.
    pub(crate) fn try_claim(&self, key: &Bytes) -> Option<Claim> {
        let queue = self.queue(key);
        Some(Claim {
            _head: queue.head.clone().try_lock_owned().ok()?,
            queue,
        })
    }

    /// Waits until the key is free, and claims it. Cancel safe.
    pub(crate) async fn claim(&self, key: &Bytes) -> Claim {
        let queue = self.queue(key);
        Claim {
            _head: queue.head.clone().lock_owned().await,
            queue,
        }
    }

    /// Like [`claim`](Self::claim), but gives up if no holder has [advanced](Claim::advance) for `timeout`.
    pub(crate) async fn claim_unless_stalled(
        &self,
        key: &Bytes,
        timeout: Duration,
    ) -> Option<Claim> {
        let mut waiting = pin!(self.claim(key));
        let mut since = Instant::now();
        loop {
            match timeout_at(since + timeout, &mut waiting).await {
                Ok(claim) => return Some(claim),
                Err(_) => {
                    since = self
                        .queue(key)
                        .activity
                        .last()
                        .filter(|last| *last > since)?
                }
            }
        }
    }

    fn queue(&self, key: &Bytes) -> Arc<Queue> {
        let mut queues = self.0.lock();
        let slot = queues.entry(key.clone()).or_default();
        let new = || {
            Arc::new(Queue {
                all: self.clone(),
                key: key.clone(),
                head: Arc::default(),
                activity: Activity::default(),
            })
        };
        let queue = slot.upgrade().unwrap_or_else(new);
        *slot = Arc::downgrade(&queue);
        queue
    }
}

impl Claim {
    /// Tells the waiting tasks that the holder is making progress.
    pub(crate) fn advance(&self) {
        self.queue.activity.record();
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        let mut queues = self.all.0.lock();
        // Another thread may have begun a new queue already.
        if queues
            .get(&self.key)
            .is_some_and(|queue| queue.strong_count() == 0)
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
