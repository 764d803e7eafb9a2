use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use stentor_conventions::debug_fields;

use crate::reflector::store::SubscriberId;
use crate::{KeyValue, Reflector, Result, Snapshot};

/// Tells which keys of a [`Reflector`]'s copy have changed; see [`Reflector::subscribe`]. It keeps the reflector running.
///
/// Changes are combined until they are taken, so a slow subscriber delays nobody. To get every single change, use
/// [`Client::follow`](crate::Client::follow).
#[must_use = "changes are collected until they are taken"]
pub struct Subscription<V = KeyValue> {
    id: SubscriberId,
    reflector: Reflector<V>,
    /// The reflector's error count when this subscription last returned an error, so that each error is returned once.
    errors_seen: u64,
}

impl<V> Reflector<V> {
    /// Returns the current content, and a subscription to what changes after it. If the copy is not complete yet, the
    /// snapshot is empty and the first change contains everything.
    pub fn subscribe(&self) -> (Snapshot<V>, Subscription<V>) {
        let (id, snapshot) = self.shared().write().subscribe();
        let subscription = Subscription {
            id,
            reflector: self.clone(),
            errors_seen: 0,
        };
        (snapshot, subscription)
    }
}

impl<V> Subscription<V> {
    /// Waits until keys have changed since the last call. Returns their current values, all of one revision, with `None`
    /// for deleted keys. A value that can't be decoded is no change.
    ///
    /// # Errors
    /// Returns an error that [needs an operator](crate#errors-in-the-background), once for each failed attempt, so you may
    /// log it and go on. If the reflector has [ended](crate::ReflectorStatus::ended), every call returns the reason.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn changed(&mut self) -> Result<BTreeMap<Bytes, Option<Arc<V>>>> {
        let shared = self.reflector.shared();
        let new_error = shared.wait_for_some(|state| match state.blocking_error() {
            Some(error) if state.blocking_error_count > self.errors_seen => {
                Some((state.blocking_error_count, error.clone()))
            }
            _ => None,
        });

        tokio::select! {
            biased;
            changed = poll_fn(|cx| shared.write().poll_take(self.id, cx)) => changed,
            (blocking_error_count, error) = new_error => {
                self.errors_seen = blocking_error_count;
                Err(error)
            }
        }
    }
}

impl<V> Drop for Subscription<V> {
    fn drop(&mut self) {
        self.reflector.shared().write().unsubscribe(self.id);
    }
}

debug_fields!(Subscription<V> { reflector });
