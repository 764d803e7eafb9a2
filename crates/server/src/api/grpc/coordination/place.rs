//! One caller's key in a queue: joining, waiting for its turn, and leaving.

use std::time::Duration;

use bytes::Bytes;
use stentor_mvcc::LeaseId;
use stentor_node::AdmittedWrite;
use stentor_proto::etcdserverpb::TxnRequest;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::{EtcdError, KeyInterval, Revision};
use stentor_state::Caller;
use stentor_transport::Meter;
use tokio::time::{Instant, sleep, timeout_at};

use super::background::Background;
use super::queue::{KeyQueue, predecessor};
use super::store::{self, CallerStore, RETRY_DELAY};
use super::{Error, QueueHead};

/// TTL of the lease for a caller that has none, as in etcd.
const TTL: Duration = Duration::from_secs(60);

/// How long the background task waits for the write of a key. The write can still be applied after the caller gave up,
/// if the next leader has it in its log. The task then has to delete the key again.
const LATE_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A caller's place in a queue. Dropping the place deletes the caller's key, unless [`QueuePlace::keep`] was called.
pub(super) struct QueuePlace {
    key: CallerKey,
    /// Revision that created the key, which determines its position in the queue.
    created: Revision,
    /// Revision at which this call wrote the key.
    written: Revision,
    background: Background,
    /// True if `drop` must not delete the key.
    skips_cleanup: bool,
}

/// The key of a caller, with everything that is needed to delete it.
#[derive(Clone)]
struct CallerKey {
    store: CallerStore,
    name: Bytes,
    lease: LeaseId,
    /// True if the lease was granted for this call, and is revoked with the key.
    owns_lease: bool,
    /// The key is deleted only if this is still its mod revision. `None` if the key belongs to another call.
    ///
    /// If a client loses its connection and calls again with the same lease, the new call rewrites the key. The old
    /// call then can't delete the key, even if the server notices only much later that the old connection is dead.
    owned_at: Option<Revision>,
}

impl QueuePlace {
    /// Joins a queue with the key of `lease`, or takes over that key from an earlier call. If `lease` is 0, grants one.
    ///
    /// # Errors
    /// Returns `Timeout` if the key is not written in time, for example because there is no leader.
    ///
    /// # Cancel safety
    /// If the future is dropped, the caller leaves the queue. A key that is created later is deleted again. A
    /// lease that is granted later has no key, and expires.
    pub(super) async fn enter(
        store: &CallerStore,
        background: &Background,
        queue: &KeyQueue,
        lease: i64,
        value: Bytes,
    ) -> Result<QueuePlace, Error> {
        let deadline = Instant::now() + store.time_limit();

        // Wait at the gates as a part of the call. In a task of its own, a cancelled write would stay in their queues,
        // and nothing would limit its memory.
        let preparing = QueuePlace::prepare(store, background, queue, lease, value);
        let Ok(prepared) = timeout_at(deadline, preparing).await else {
            return Err(EtcdError::Timeout.into());
        };
        let (place, txn) = prepared?;

        // The write runs in its own task, so that it survives a timeout or cancellation. In that case the runtime drops
        // the task's result, and dropping the `QueuePlace` deletes the key.
        let writing = background.spawn(Meter::current().scope(place.write(txn)));
        let Ok(joined) = timeout_at(deadline, writing).await else {
            return Err(EtcdError::Timeout.into());
        };
        let Ok(Some(written)) = joined else {
            // The member is stopping, or the task panicked.
            return Err(EtcdError::Stopped.into());
        };
        let mut place = written?;

        // A key from an earlier call becomes ours to delete only now that the caller gets the place.
        place.key.owned_at = Some(place.written);
        Ok(place)
    }

    /// Grants a lease if `lease` is 0, and waits until the caller's key may be written.
    async fn prepare(
        store: &CallerStore,
        background: &Background,
        queue: &KeyQueue,
        lease: i64,
        value: Bytes,
    ) -> Result<(QueuePlace, AdmittedWrite), Error> {
        let (lease, owns_lease) = match LeaseId::new(lease) {
            Some(lease) => (lease, false),
            None => (store.grant(TTL).await?, true),
        };

        // Create the place before writing the key, so that its `Drop` revokes the new lease if the write fails.
        let name = queue.key_of(lease);
        let key = CallerKey {
            store: store.clone(),
            name: name.clone(),
            lease,
            owns_lease,
            owned_at: None,
        };
        let place = QueuePlace {
            key,
            created: Revision::ZERO,
            written: Revision::ZERO,
            background: background.clone(),
            skips_cleanup: false,
        };

        // Put the key in either case. If it already exists, also read its create revision.
        let put = store::put(&name, value, Some(lease));
        let is_new = store::created_at(&name, Revision::ZERO);
        let txn = TxnRequest {
            compare: vec![is_new],
            success: vec![put.clone()],
            failure: vec![store::get(&name), put],
        };
        Ok((place, store.admit(txn, LATE_WRITE_TIMEOUT).await?))
    }

    /// Writes the caller's key with the transaction from [`QueuePlace::prepare`].
    async fn write(mut self, txn: AdmittedWrite) -> Result<QueuePlace, Error> {
        let outcome = self.key.store.propose(txn).await?;

        self.written = outcome.revision;
        match outcome.pair {
            None => {
                self.created = outcome.revision;
                self.key.owned_at = Some(outcome.revision);
            }
            // The key is from an earlier call. If this call was abandoned meanwhile, a newer call of the same client
            // may be using the key. So `owned_at` stays unset until `enter` hands the place to the caller.
            Some(existing) => {
                self.created = store::stored_revision(Some(existing.create_revision))?
            }
        }
        Ok(self)
    }

    /// Waits until the caller's key is the oldest in the queue, and returns a revision at which it was. Returns `None`
    /// if the key is deleted while waiting.
    pub(super) async fn wait_for_turn(&self, queue: &KeyQueue) -> Result<Option<Revision>, Error> {
        if !self.key.owns_lease {
            return self.wait_until_first(queue).await;
        }

        // The client doesn't know the lease that was granted for it, so the server renews it during the wait.
        let wait_started = Instant::now();
        tokio::select! {
            biased;
            turn = self.wait_until_first(queue) => match turn? {
                // Renew once more, so that the holder starts with the full TTL.
                Some(seen) if wait_started.elapsed() > Duration::from_secs(1) => {
                    Ok(self.key.store.renew(self.key.lease).await?.then_some(seen))
                }
                turn => Ok(turn),
            },
            () = self.keep_alive() => Ok(None),
        }
    }

    /// Like [`QueuePlace::wait_for_turn`], but doesn't renew the lease.
    async fn wait_until_first(&self, queue: &KeyQueue) -> Result<Option<Revision>, Error> {
        let CallerKey { store, name, .. } = &self.key;
        // This member has applied the caller's write, so an uncontended lock needs no linearizable read.
        let mut keys = store.applied(queue)?;
        let store = store.admitted();

        loop {
            if keys.created(name) != Some(self.created) {
                return Ok(None);
            }

            let seen = keys.revision();
            let created = self.created;
            let predecessor = store
                .search(keys, move |keys| predecessor(keys, created))
                .await??;
            let Some(predecessor) = predecessor else {
                return Ok(Some(seen));
            };

            // Wait until the predecessor or the caller's own key is deleted. The queue is read again afterwards, so it
            // doesn't matter if the watch misses changes.
            let watched = [
                &KeyInterval::key(predecessor),
                &KeyInterval::key(name.clone()),
            ];
            store
                .changes(&watched, seen, Some(FilterType::Noput))
                .next()
                .await;
            keys = store.read_with_retries(queue).await?;
        }
    }

    /// Renews the lease periodically. Returns only if the lease no longer exists.
    async fn keep_alive(&self) {
        loop {
            sleep(TTL / 3).await;
            if let Ok(false) = self.key.store.renew(self.key.lease).await {
                return;
            }
        }
    }

    /// Leaves the key in the store: the caller holds the lock or leads.
    pub(super) fn keep(mut self, seen: Revision) -> QueueHead {
        self.skips_cleanup = true;
        QueueHead {
            key: self.key.name.clone(),
            created: self.created,
            lease: self.key.lease,
            seen,
        }
    }

    /// Leaves the queue, and waits until the key is deleted. The deletion continues if the future is dropped.
    pub(super) async fn leave(mut self) {
        self.skips_cleanup = true;
        // The task fails only if it panics or the member stops.
        let _ = self.background.spawn(self.key.clone().delete()).await;
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        if !self.skips_cleanup {
            drop(self.background.spawn(self.key.clone().delete()));
        }
    }
}

impl CallerKey {
    /// Deletes the key, and retries until it is gone, since it would block others until its lease expires.
    async fn delete(self) {
        loop {
            match self.try_delete().await {
                Ok(()) => return,
                Err(error) if error.is_transient() => sleep(RETRY_DELAY).await,
                Err(error) => {
                    let key = self.name.escape_ascii();
                    tracing::warn!(%key, %error, "can't delete a key that blocks others until its lease expires");
                    return;
                }
            }
        }
    }

    async fn try_delete(&self) -> Result<(), Error> {
        // Act as the member, since the key must be deleted even if the caller has lost its permissions.
        let store = self.store.on_behalf_of(Caller::Member);
        if self.owns_lease {
            // Revoking the lease deletes the key, and also makes a delayed write of the key fail.
            return store.revoke(self.lease).await;
        }

        if let Some(owned_at) = self.owned_at {
            let is_owned = store::modified_at(&self.name, owned_at);
            let delete = store::delete(self.name.clone());
            store.write(Some(is_owned), delete).await?;
        }
        Ok(())
    }
}
