//! A store received from another member, until it is in use.

use std::sync::Arc;

use stentor_mvcc::engine::Engine;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::Received;

/// A store received from another member.
pub(crate) struct ReceivedStore {
    pub(crate) engine: Arc<dyn Engine>,
    /// Permit that prevents another store from being received until this one is in use or rejected, even if
    /// the receiving call was cancelled.
    permit: Option<OwnedSemaphorePermit>,
    /// Storage that contains the store.
    received: Arc<dyn Received>,
    /// Notified when the store is in use or rejected.
    done: Option<oneshot::Sender<()>>,
    /// True if the log may have been reset to this store, even if that has failed. If such a store is dropped without
    /// being settled, it is kept for the next start, and no other store is received until then.
    is_offered: bool,
}

impl ReceivedStore {
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        received: Arc<dyn Received>,
        permit: OwnedSemaphorePermit,
        done: oneshot::Sender<()>,
    ) -> ReceivedStore {
        ReceivedStore {
            engine,
            permit: Some(permit),
            received,
            done: Some(done),
            is_offered: false,
        }
    }

    /// Marks the store as offered. Must be called before its message is passed to the replica.
    pub(crate) fn offered(mut self) -> ReceivedStore {
        self.is_offered = true;
        self
    }

    /// Rejects the store, because the replica has no use for it.
    pub(crate) fn refuse(self) {
        // This happens while the permit is held, since `reject` concerns the store that was received last.
        self.received.reject();
        self.settle();
    }

    /// Marks the store as used or rejected.
    pub(crate) fn settle(mut self) {
        self.permit = None;
        if let Some(done) = self.done.take() {
            // The receiver may be gone.
            let _ = done.send(());
        }
    }
}

impl Drop for ReceivedStore {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take()
            && self.is_offered
        {
            // Leak the permit. The next start may need this store, so no other one may replace it.
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use tokio::sync::Semaphore;

    use super::*;
    use crate::storage::Disks;

    fn arrived(permits: &Arc<Semaphore>) -> (ReceivedStore, oneshot::Receiver<()>) {
        let engine = Arc::new(MemoryEngine::open(&Disk::new()).unwrap());
        let (done, is_done) = oneshot::channel();
        let permit = permits.clone().try_acquire_owned().unwrap();
        (
            ReceivedStore::new(engine, Arc::new(Disks::new()), permit, done),
            is_done,
        )
    }

    #[test]
    fn a_received_store_is_kept_until_it_is_adopted_or_rejected() {
        let permits = Arc::new(Semaphore::new(1));
        drop(arrived(&permits));

        let (settled, mut is_done) = arrived(&permits);
        settled.offered().settle();
        assert_eq!(is_done.try_recv(), Ok(()));

        let (lost, mut is_done) = arrived(&permits);
        drop(lost.offered());
        assert_eq!(
            is_done.try_recv(),
            Err(oneshot::error::TryRecvError::Closed)
        );
        assert_eq!(
            permits.available_permits(),
            0,
            "another store would take the permit of this one"
        );
    }
}
