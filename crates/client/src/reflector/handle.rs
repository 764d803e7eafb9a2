use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use stentor_conventions::debug_fields;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::reflector::ReflectBuilder;
use crate::reflector::shared::SharedCopy;
use crate::reflector::task::ReflectorTask;
use crate::{DecodeError, Error, KeyValue, ReflectorStatus, Result, Revision, Snapshot};

/// In-memory copy of a range of keys, in key order; see [`Client::reflect`](crate::Client::reflect).
///
/// Clones are cheap. A background task keeps the copy up to date and ends when the last handle or
/// [`Subscription`](crate::Subscription) is dropped.
///
/// - The copy always equals the store at one revision, never a mixture of several.
/// - It [follows](crate::Client::follow) the range. Across a gap, it changes from the old revision to the new one
///   atomically, and unchanged pairs are not reported again. Until then the old copy remains available.
/// - It lags behind the store by the time changes take to arrive, and longer during an outage; see
///   [`status`](Self::status). [`wait_for`](Self::wait_for) waits until it has caught up.
/// - It stays readable after an error that [needs an operator](crate#errors-in-the-background), so await
///   [`failed`](Self::failed) beside your work. A wrong password, an empty range and a closed client end it for good.
/// - It uses memory for the pairs and a second copy of their keys, and during a gap for the pairs that differ.
pub struct Reflector<V = KeyValue>(Arc<Owner<V>>);

/// Ends the task when it is dropped.
struct Owner<V> {
    options: ReflectBuilder<V>,
    shared: Arc<SharedCopy<V>>,
    compared: Mutex<Comparison>,
    _task: AbortOnDropHandle<()>,
}

/// The revision of the store with which the copy was last found equal.
#[derive(Default)]
struct Comparison {
    revision: Revision,
    /// How often the range had been listed. After another list, the revision may belong to a lost history.
    lists: u64,
}

/// Time in which a progress notification usually arrives.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(1);

impl<V> Reflector<V> {
    pub(super) fn start(options: ReflectBuilder<V>) -> Reflector<V>
    where
        V: Send + Sync + 'static,
    {
        let shared = Arc::new(SharedCopy::new(options.pair));
        let task = ReflectorTask::new(options.clone(), shared.clone());
        let task = options.client.core.runtime().spawn(task.run());

        Reflector(Arc::new(Owner {
            options,
            shared,
            compared: Mutex::default(),
            _task: AbortOnDropHandle::new(task),
        }))
    }

    pub(super) fn options(&self) -> &ReflectBuilder<V> {
        &self.0.options
    }

    pub(super) fn shared(&self) -> &SharedCopy<V> {
        &self.0.shared
    }

    /// Waits until the copy is complete for the first time.
    ///
    /// # Errors
    /// Returns an error that [needs an operator](crate#errors-in-the-background). The reflector
    /// continues to try unless [`status`](Self::status) reports that it has ended. Without a server, this waits
    /// indefinitely: use `tokio::time::timeout`, and find the cause in the status.
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub async fn ready(&self) -> Result<()> {
        self.shared()
            .wait_until_true(|state, _| state.is_complete())
            .await
    }

    /// Waits until the copy includes everything up to a revision, for example the revision of a write. Meanwhile, the
    /// client requests progress notifications, since there may be no changes in the range.
    ///
    /// Some servers and proxies send none that can be trusted, such as etcd before 3.4.25 and 3.5.8. So after a second,
    /// this also compares the copy with a list of the keys. If they match, it returns although the copy's
    /// [`revision`](Self::revision) is lower.
    ///
    /// # Errors
    /// Returns the errors of [`ready`](Self::ready).
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub async fn wait_for(&self, revision: Revision) -> Result<()> {
        let _waiting = self.shared().add_waiter();
        let notified = self
            .shared()
            .wait_until_true(|state, _| state.is_complete() && state.revision >= revision);

        tokio::select! {
            biased;
            reached = notified => reached,
            () = self.wait_for_by_comparing(revision) => Ok(()),
        }
    }

    /// Like [`wait_for`](Self::wait_for), without progress notifications. It outlasts errors.
    async fn wait_for_by_comparing(&self, revision: Revision) {
        loop {
            sleep(COMPARISON_INTERVAL).await;
            // One comparison serves all callers that wait, so that a slow server doesn't get a list from each.
            let mut compared = self.0.compared.lock().await;
            let lists = self.shared().with_state(|state| state.lists);
            if compared.lists == lists && compared.revision >= revision && lists > 0 {
                return;
            }

            if let Ok(Some(matched)) = self.compare_from(revision).await {
                *compared = Comparison {
                    lists,
                    revision: matched,
                };
                return;
            }
        }
    }

    /// Waits until the copy is no longer updated, because of an error that [needs an operator](crate#errors-in-the-background)
    /// or because the client was closed. The reflector continues to try, as described for [`ready`](Self::ready).
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub async fn failed(&self) -> Error {
        self.shared()
            .wait_for_some(|state| state.blocking_error().cloned())
            .await
    }

    /// Returns one key from the copy.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Arc<V>> {
        self.shared().read().get(key.as_ref()).cloned()
    }

    /// Lists the keys without their values, and waits until the copy is at least as new. Returns the revision of the list,
    /// or `None` if the store hasn't reached `first` yet.
    async fn compare_from(&self, first: Revision) -> Result<Option<Revision>> {
        let ReflectBuilder { client, range, .. } = self.options();
        let list = client.list(range.clone()).keys_only();
        if list.clone().limit(1).await?.revision() < first {
            return Ok(None);
        }

        let listing = list.await?;
        self.shared()
            .wait_until_true(|state, store| {
                state.is_complete()
                    && (store.revision() >= listing.revision()
                        || store.has_same_revisions(listing.pairs()))
            })
            .await?;
        Ok(Some(listing.revision()))
    }

    /// Returns the pairs between two keys, all at one revision.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Vec<Arc<V>> {
        self.shared().read().range(&range).cloned().collect()
    }

    /// Returns the pairs with a common key prefix, all at one revision.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Vec<Arc<V>> {
        let prefix = prefix.as_ref();
        let store = self.shared().read();
        let from = prefix..;
        let matching = store
            .range(&from)
            .take_while(|value| (store.pair)(value).key().starts_with(prefix));
        matching.cloned().collect()
    }

    /// Returns a snapshot of the copy. It shares the values, and copies only a pointer for each.
    pub fn snapshot(&self) -> Snapshot<V> {
        self.shared().read().snapshot()
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.shared().read().len()
    }

    /// Returns whether the copy has no keys. That is also the case before it is complete; see [`ready`](Self::ready).
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the revision of the copy; [`Revision::ZERO`] until it is complete for the first time.
    pub fn revision(&self) -> Revision {
        self.shared().read().revision()
    }

    /// Returns the current status.
    ///
    /// ```no_run
    /// # fn example(services: stentor_client::Reflector) {
    /// if let Some(outage) = services.status().out_of_sync {
    ///     println!("the copy is {} s old", outage.as_secs());
    /// }
    /// # }
    /// ```
    pub fn status(&self) -> ReflectorStatus {
        let now = Instant::now();
        self.shared().with_state(|state| state.status(now))
    }

    /// Returns the errors of all keys with a value that can't be [decoded](crate::request::ReflectBuilder::decode), in
    /// key order.
    ///
    /// ```no_run
    /// # fn example(limits: stentor_client::Reflector<stentor_client::Entry<u32>>) {
    /// for error in limits.invalid() {
    ///     println!("{:?} was changed at revision {}: {}", error.pair().key(), error.pair().mod_revision(), error.reason());
    /// }
    /// # }
    /// ```
    pub fn invalid(&self) -> Vec<DecodeError> {
        self.shared().read().invalid.values().cloned().collect()
    }
}

impl<V> Clone for Reflector<V> {
    fn clone(&self) -> Self {
        Reflector(self.0.clone())
    }
}

debug_fields!(Reflector<V> { options: 0.options });
