//! Runs keys again when other data changes.

use bytes::Bytes;
use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use futures_util::StreamExt as _;

use crate::controller::builder::Controller;
use crate::reflector::ReflectBuilder;
use crate::transport::caught_call;
use crate::typed::Collection;
use crate::{Change, Entry, IntoBytes, KeyRange, KeyValue, Pair, Reflector, Result, SubscriptionItem};

/// Keys that must be run again.
pub(super) enum Rerun {
    All,
    Keys(Vec<Bytes>),
}

/// Has an item whenever keys must be run again. An error ends the controller.
pub(super) type Trigger<'a> = BoxStream<'a, Result<Rerun>>;

/// Starts a trigger, with the controller's copy of its own keys. It misses nothing after the future has completed.
pub(super) type Related<'a, T> =
    Box<dyn FnOnce(Reflector<Entry<T>>) -> BoxFuture<'a, Result<Trigger<'a>>> + Send + Sync + 'a>;

impl<'a, T: Send + Sync + 'static, S> Controller<'a, T, S> {
    /// Runs a key again whenever a key that it owns is created, changed or deleted, so that the handler can repair it.
    /// The key `blog` owns the key `blog` of the other collection, and those that begin with `blog/`. For other
    /// relations, use [`watches`](Self::watches).
    ///
    /// The handler's own writes count too, but not a put that changes neither the value nor the lease. So a handler may
    /// write the same value in each run, but not a new one, such as the time.
    ///
    /// Owned keys are not deleted with their owner: do that in the [cleanup](Self::run_with_cleanup) and at the
    /// [start](Self::on_start). The [module](crate::controller#owned-keys-and-fencing) has an example.
    ///
    /// The controller keeps a copy of the other collection in memory. If it may have missed a change, it runs all keys.
    pub fn owns<U: Send + Sync + 'static>(self, owned: &Collection<U>) -> Self {
        // Not decoded, since an invalid value needs a repair too.
        self.related(owned.client.reflect(KeyRange::all()), |pair: &KeyValue, _: &Reflector<Entry<T>>| {
            let key = pair.key();
            let ends = key.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
            ends.chain([key.len()]).map(|end| key.slice(..end)).collect()
        })
    }

    /// Runs keys again whenever a key of another collection is created, changed or deleted. The function says which: it
    /// gets the other key's old and new entry in turn, and the controller's own keys. Keys that don't exist are ignored.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # fn example(client: stentor_client::Client) {
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Job { image: String }
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Report { job: String }
    /// let controller = client
    ///     .json::<Job>("/jobs/")
    ///     .controller()
    ///     // A report names its job.
    ///     .watches(&client.json::<Report>("/reports/"), |report, _| [report.job.clone()])
    ///     // Jobs name their image.
    ///     .watches(&client.json::<String>("/images/"), |image, jobs| {
    ///         let jobs = jobs.snapshot();
    ///         let users = jobs.iter().filter(|job| *image.key() == job.image);
    ///         users.map(|job| job.key().clone()).collect::<Vec<_>>()
    ///     });
    /// # }
    /// ```
    ///
    /// The handler should read the other collection from the store: another [`Reflector`] may not have the change yet.
    /// Unchanged values and missed changes are treated as by [`owns`](Self::owns). The function must not block. If it
    /// panics, all keys are run.
    pub fn watches<U, F, K>(self, other: &Collection<U>, keys: F) -> Self
    where
        U: Send + Sync + 'static,
        F: Fn(&Entry<U>, &Reflector<Entry<T>>) -> K + Send + Sync + 'a,
        K: IntoIterator<Item: IntoBytes>,
    {
        self.related(other.reflect(), move |entry: &Entry<U>, own: &Reflector<Entry<T>>| {
            keys(entry, own).into_iter().map(IntoBytes::into_bytes).collect()
        })
    }

    fn related<V: Pair>(
        mut self,
        other: ReflectBuilder<V>,
        keys: impl Fn(&V, &Reflector<Entry<T>>) -> Vec<Bytes> + Send + Sync + 'a,
    ) -> Self {
        self.related.push(Box::new(move |own| {
            let other = other.start();
            Box::pin(async move {
                other.ready().await?;
                let (_, changes) = other.subscribe();
                let trigger: Trigger<'a> =
                    Box::pin(changes.map(move |item| Ok(rerun(&item?, &|value: &V| keys(value, &own)))));
                Ok(trigger)
            })
        }));
        self
    }
}

fn rerun<V: Pair>(item: &SubscriptionItem<V>, keys: &dyn Fn(&V) -> Vec<Bytes>) -> Rerun {
    let changes = match item {
        SubscriptionItem::Changes(changes) if !changes.is_difference() => changes,
        // Comparing two lists would miss a key that a handler created and somebody else deleted in between.
        _ => return Rerun::All,
    };
    let is_same = |old: &KeyValue, new: &KeyValue| old.value() == new.value() && old.lease() == new.lease();
    let changed = changes.iter().filter(|change| match change {
        Change::Updated { old, new } => !is_same(old.pair(), new.pair()),
        _ => true,
    });
    let values = changed.flat_map(|change| change.before().into_iter().chain(change.after()));
    match caught_call(|| values.flat_map(|value| keys(value)).collect()) {
        Ok(keys) => Rerun::Keys(keys),
        Err(error) => {
            tracing::warn!(%error, "the keys for a related change are unknown, so all are run");
            Rerun::All
        }
    }
}
