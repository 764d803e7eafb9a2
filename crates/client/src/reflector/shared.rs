//! State shared by the task and the handles of a reflector.

use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::reflector::status::SyncState;
use crate::reflector::store::ReflectorStore;
use crate::{Error, KeyValue, Result};

pub(super) struct SharedCopy<V> {
    store: RwLock<ReflectorStore<V>>,
    /// Updated after the store, so that a caller waiting for a state finds it in the store.
    state: watch::Sender<SyncState>,
    /// Counts the callers that wait for a revision: each holds a clone, so the reference count is their number plus
    /// one.
    waiters: Arc<()>,
    pub(super) waiter_added: Notify,
}

impl<V> SharedCopy<V> {
    pub(super) fn new(pair: fn(&V) -> &KeyValue) -> SharedCopy<V> {
        SharedCopy {
            store: RwLock::new(ReflectorStore::new(pair)),
            state: watch::Sender::new(SyncState::new(Instant::now())),
            waiters: Arc::default(),
            waiter_added: Notify::new(),
        }
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, ReflectorStore<V>> {
        self.store.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, ReflectorStore<V>> {
        self.store.write()
    }

    pub(super) fn with_state<T>(&self, inspect: impl FnOnce(&SyncState) -> T) -> T {
        inspect(&self.state.borrow())
    }

    /// Copies the store's revision and counts into the published state, applies `change` to that state, and wakes the
    /// waiters.
    pub(super) fn publish(&self, change: impl FnOnce(&mut SyncState)) {
        let store = self.read();
        let revision = store.revision();
        let len = store.len();
        let invalid = store.invalid.len();
        // `wait_until_true` takes the two locks in the other order.
        drop(store);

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
    pub(super) async fn wait_until_true(
        &self,
        condition: impl Fn(&SyncState, &ReflectorStore<V>) -> bool,
    ) -> Result<()> {
        self.wait_for_some(|state| {
            if condition(state, &self.read()) {
                return Some(Ok(()));
            }
            state.blocking_error().cloned().map(Err)
        })
        .await
    }

    /// Calls `inspect` on the state now and after each change, until it returns `Some`.
    pub(super) async fn wait_for_some<T>(&self, inspect: impl Fn(&SyncState) -> Option<T>) -> T {
        let mut state = self.state.subscribe();
        loop {
            if let Some(found) = inspect(&state.borrow_and_update()) {
                return found;
            }
            // The sender is in `self`, so this can't fail.
            state.changed().await.ok();
        }
    }

    /// Makes the task request progress notifications until the result is dropped.
    pub(super) fn add_waiter(&self) -> Arc<()> {
        let waiter = self.waiters.clone();
        self.waiter_added.notify_one();
        waiter
    }

    pub(super) fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.waiters) > 1
    }
}
