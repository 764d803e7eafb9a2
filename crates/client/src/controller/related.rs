//! Runs keys again when other data changes.

use std::future::ready;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use futures_util::TryStreamExt as _;

use crate::controller::builder::Controller;
use crate::controller::watched::{Entries, Watched};
use crate::transport::catch_panic_sync;
use crate::typed::Collection;
use crate::{DecodeError, Entry, Follow, IntoBytes, KeyRange, KeyValue, Reflector, Result, Update};

/// Keys that must be run again.
pub(super) enum Rerun {
    All,
    Keys(Vec<Bytes>),
}

/// A stream that yields whenever keys must be run again. An error ends the controller.
pub(super) type Trigger<'a> = BoxStream<'a, Result<Rerun>>;

/// Starts a trigger, given the local copy of the controller's own collection. Once the future has completed, the
/// trigger misses no change.
pub(super) type StartTrigger<'a, T> =
    Box<dyn FnOnce(Reflector<Entry<T>>) -> BoxFuture<'a, Result<Trigger<'a>>> + Send + Sync + 'a>;

impl<'a, T: Send + Sync + 'static, S> Controller<'a, T, S> {
    /// Runs a key again whenever a key that it owns is created, changed or deleted, so that the handler can repair it.
    /// The key `blog` owns the key `blog` of the other collection, and those that begin with `blog/`. For other
    /// relations, use [`watches`](Self::watches).
    ///
    /// That includes the key's [own writes](crate::controller#own-writes), but no put that changes neither the value nor
    /// the lease.
    ///
    /// Owned keys are not deleted with their owner: do that in the [cleanup](Self::run_with_cleanup) and at the
    /// [start](Self::on_start). The [module](crate::controller#owned-keys-and-fencing) has an example.
    ///
    /// The controller keeps a copy of the other collection in memory. If it may have missed a change, it runs all keys.
    pub fn owns<U: Send + Sync + 'static>(self, owned: &Collection<U>) -> Self {
        // The values are not decoded, since an invalid value needs a repair too.
        let updates = Follow::new(&owned.client, KeyRange::all(), |pair| {
            Ok(Entry {
                pair: pair.detached(),
                value: (),
            })
        });
        let copy = Watched::new(&owned.client);
        self.add_related(updates, copy, |entry, _| possible_owners(entry.key()))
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
    /// The handler reads the other collection with [`Context::watched`](crate::controller::Context::watched), or from
    /// the store. A [`Reflector`] of its own may not have the change yet.
    ///
    /// Unchanged values and missed changes are treated as by [`owns`](Self::owns). The function must not block. If it
    /// panics, all keys are run.
    pub fn watches<U, F, K>(mut self, other: &Collection<U>, keys: F) -> Self
    where
        U: Send + Sync + 'static,
        F: Fn(&Entry<U>, &Reflector<Entry<T>>) -> K + Send + Sync + 'a,
        K: IntoIterator<Item: IntoBytes>,
    {
        let copy = Watched::new(&other.client);
        self.watched.push(copy.clone());

        self.add_related(other.follow(), copy, move |entry, own_copy| {
            keys(entry, own_copy)
                .into_iter()
                .map(IntoBytes::into_bytes)
                .collect()
        })
    }

    /// Adds a trigger that keeps `copy` in step with another collection. `affected_keys` maps an entry of that collection
    /// to the controller's keys that must run again.
    fn add_related<U: Send + Sync + 'static>(
        mut self,
        mut updates: Follow<Decoded<U>>,
        copy: Arc<Watched<U>>,
        affected_keys: impl Fn(&Entry<U>, &Reflector<Entry<T>>) -> Vec<Bytes> + Send + Sync + 'a,
    ) -> Self {
        self.related.push(Box::new(move |own_copy| {
            Box::pin(async move {
                // The existing keys cause no reruns, since the controller runs all keys at its start.
                let mut pending = Vec::new();
                updates
                    .drain_until_synced(|update| pending.push(update))
                    .await?;
                apply_all(&mut copy.entries.write(), mem::take(&mut pending), |_| {
                    Vec::new()
                });

                // Handlers read the copy, so it changes only by whole revisions and lists.
                let reruns = updates.try_filter_map(move |update| {
                    if !matches!(update, Update::Synced(_)) {
                        pending.push(update);
                        return ready(Ok(None));
                    }

                    let affected_keys = |entry: &Entry<U>| affected_keys(entry, &own_copy);
                    let rerun = apply_all(
                        &mut copy.entries.write(),
                        mem::take(&mut pending),
                        affected_keys,
                    );
                    ready(Ok(Some(rerun)))
                });
                let trigger: Trigger<'a> = Box::pin(reruns);
                Ok(trigger)
            })
        }));
        self
    }
}

/// Returns the keys that would own a key: its prefixes that end before a slash, and the key itself.
fn possible_owners(key: &Bytes) -> Vec<Bytes> {
    let mut owners = Vec::new();
    for (index, &byte) in key.iter().enumerate() {
        if byte == b'/' {
            owners.push(key.slice(..index));
        }
    }
    owners.push(key.clone());
    owners
}

/// Returns whether a put has changed neither the value nor the lease. If a version was skipped, such as an invalid one,
/// the put counts as a change, since a handler may have seen that version.
fn is_repeated_put(old: &KeyValue, new: &KeyValue) -> bool {
    old.version() + 1 == new.version() && old.value() == new.value() && old.lease() == new.lease()
}

type Decoded<U> = std::result::Result<Entry<U>, DecodeError>;

/// Applies updates to a copy, and returns the controller's keys that are affected by an old or a new entry.
fn apply_all<U>(
    entries: &mut Entries<U>,
    updates: Vec<Update<Decoded<U>>>,
    affected_keys: impl Fn(&Entry<U>) -> Vec<Bytes>,
) -> Rerun {
    let mut before_reset = Entries::new();
    let mut changed = Vec::new();
    let mut may_have_missed = false;

    for update in updates {
        match update {
            Update::Put(Ok(new)) => {
                let new = Arc::new(new);
                // Remove first: `insert` would keep the old key, whose buffer also holds the old value.
                let old = entries.remove(new.key());
                entries.insert(new.key().clone(), new.clone());

                if !old
                    .as_ref()
                    .is_some_and(|old| is_repeated_put(&old.pair, &new.pair))
                {
                    changed.extend(old);
                    changed.push(new);
                }
            }
            Update::Put(Err(error)) => {
                tracing::warn!(%error, "can't decode a related value");
                let key = error.pair().key();
                entries.extend(before_reset.remove_entry(key));
                changed.extend(entries.get(key).cloned());
            }
            Update::Delete(pair) => changed.extend(entries.remove(pair.key())),
            Update::Reset(_) => {
                before_reset.append(entries);
                may_have_missed = true;
            }
            // Net changes omit a key that a handler created and somebody else deleted within the gap, so any key may
            // need a repair.
            Update::Gap(_) => may_have_missed = true,
            Update::Synced(_) => {}
        }
    }

    if may_have_missed {
        return Rerun::All;
    }
    match catch_panic_sync(|| {
        changed
            .iter()
            .flat_map(|entry| affected_keys(entry))
            .collect()
    }) {
        Ok(keys) => Rerun::Keys(keys),
        Err(error) => {
            tracing::warn!(%error, "the keys for a related change are unknown, so all are run");
            Rerun::All
        }
    }
}
