//! State shared by the task and the handles of a reflector.

use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::reflector::status::SyncState;
use crate::reflector::store::Store;
use crate::{Error, KeyValue, Result};

pub(super) struct SharedCopy<V> {
    store: RwLock<Store<V>>,
    /// Updated after the store, so that a caller waiting for a state finds it in the store.
    state: watch::Sender<SyncState>,
    /// Each caller that waits for a revision holds a clone.
    waiters: Arc<()>,
    pub(super) waiter_added: Notify,
}

impl<V> SharedCopy<V> {
    pub(super) fn new(pair: fn(&V) -> &KeyValue) -> SharedCopy<V> {
        SharedCopy {
            store: RwLock::new(Store::new(pair)),
            state: watch::Sender::new(SyncState::new(Instant::now())),
            waiters: Arc::default(),
            waiter_added: Notify::new(),
        }
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Store<V>> {
        self.store.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Store<V>> {
        self.store.write()
    }

    pub(super) fn with_state<T>(&self, look: impl FnOnce(&SyncState) -> T) -> T {
        look(&self.state.borrow())
    }

    /// Publishes the state of the store, and other changes of the state.
    pub(super) fn publish(&self, change: impl FnOnce(&mut SyncState)) {
        let (revision, len, invalid) = {
            let store = self.read();
            (store.revision(), store.len(), store.invalid.len())
        };
        self.state.send_modify(|state| {
            state.revision = revision;
            state.len = len;
            state.invalid = invalid;
            change(state);
        });
    }

    /// Ends the reflector. Only the first reason is kept.
    pub(super) fn end(&self, error: Error) {
        if self.with_state(|state| state.ended.is_some()) {
            return;
        }
        self.write().end(error.clone());
        let now = Instant::now();
        self.publish(|state| {
            state.failed(error.clone(), now);
            state.ended = Some(error);
        });
    }

    /// Waits until a condition holds. Fails if there is an error that needs an operator.
    pub(super) async fn until(&self, done: impl Fn(&SyncState, &Store<V>) -> bool) -> Result<()> {
        self.find(|state| {
            if done(state, &self.read()) {
                return Some(Ok(()));
            }
            state.refusal().cloned().map(Err)
        })
        .await
    }

    /// Waits until a function finds something in the state.
    pub(super) async fn find<T>(&self, look: impl Fn(&SyncState) -> Option<T>) -> T {
        let mut state = self.state.subscribe();
        loop {
            if let Some(found) = look(&state.borrow_and_update()) {
                return found;
            }
            // The sender is in `self`, so this can't fail.
            state.changed().await.ok();
        }
    }

    /// Has progress notifications requested until the result is dropped.
    pub(super) fn add_waiter(&self) -> Arc<()> {
        let waiter = self.waiters.clone();
        self.waiter_added.notify_one();
        waiter
    }

    pub(super) fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.waiters) > 1
    }
}
