//! One caller's key in a queue: joining, waiting for its turn, and leaving.

use std::time::Duration;

use bytes::Bytes;
use stentor_mvcc::LeaseId;
use stentor_proto::etcdserverpb::TxnRequest;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::{EtcdError, KeyInterval, Revision};
use stentor_state::Caller;
use tokio::time::{Instant, sleep, timeout};

use super::background::Background;
use super::queue::{Queue, predecessor};
use super::store::{self, RETRY, Store};
use super::{Error, Holder};

/// TTL of the lease for a caller that has none, as in etcd.
const TTL: Duration = Duration::from_secs(60);

/// Maximum time for which a write is awaited after its caller has given up, to delete the key if it is created after
/// all. That happens if the next leader has the write in its log.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// A caller's place in a queue. The caller leaves the queue when this is dropped, unless it [keeps](Place::keep) its
/// key.
pub(super) struct Place {
    key: OwnKey,
    created: Revision,
    /// Revision at which this call has written the key.
    written: Revision,
    background: Background,
    is_kept: bool,
}

/// The key of a caller, with everything that is needed to delete it.
#[derive(Clone)]
struct OwnKey {
    store: Store,
    name: Bytes,
    lease: LeaseId,
    /// True if the lease was granted for this call, and is revoked with the key.
    owns_lease: bool,
    /// The key is deleted only if it was not modified after this revision. `None` if it belongs to another call.
    ///
    /// If a client loses its connection and calls again with the same lease, the new call writes the key again. So the
    /// old one can't delete it, even if the server notices only much later that the old connection is dead.
    owned_at: Option<Revision>,
}

impl Place {
    /// Joins a queue with the key of `lease`, or takes over that key from an earlier call. If `lease` is 0, grants one.
    ///
    /// # Errors
    /// Returns `Timeout` if the key is not written in time, for example because there is no leader.
    ///
    /// # Cancel safety
    /// If the future is dropped, the caller leaves the queue. A key that is created later is deleted again.
    pub(super) async fn enter(
        store: &Store,
        background: &Background,
        queue: &Queue,
        lease: i64,
        value: Bytes,
    ) -> Result<Place, Error> {
        let writing = Place::write(
            store.clone(),
            background.clone(),
            queue.clone(),
            lease,
            value,
        );
        // If the handle is dropped, the runtime drops the result of the task, and with it the place.
        match timeout(store.time_limit(), background.spawn(writing)).await {
            Ok(Ok(Some(written))) => {
                let mut place = written?;
                place.key.owned_at = Some(place.written);
                Ok(place)
            }
            // The member stops. A panic would be reported in the same way.
            Ok(Ok(None) | Err(_)) => Err(EtcdError::Stopped.into()),
            Err(_) => Err(EtcdError::Timeout.into()),
        }
    }

    async fn write(
        store: Store,
        background: Background,
        queue: Queue,
        lease: i64,
        value: Bytes,
    ) -> Result<Place, Error> {
        let (lease, owns_lease) = match LeaseId::new(lease) {
            Some(lease) => (lease, false),
            None => (store.grant(TTL).await?, true),
        };
        let name = queue.key_of(lease);
        let key = OwnKey {
            store: store.clone(),
            name: name.clone(),
            lease,
            owns_lease,
            owned_at: None,
        };
        let mut place = Place {
            key,
            created: Revision::ZERO,
            written: Revision::ZERO,
            background,
            is_kept: false,
        };
        let put = store::put(&name, value, Some(lease));
        let is_new = store::created_at(&name, Revision::ZERO);
        let txn = TxnRequest {
            compare: vec![is_new],
            success: vec![put.clone()],
            failure: vec![store::get(&name), put],
        };
        let outcome = store.txn(txn, MAX_DELAY).await?;
        place.written = outcome.revision;
        match outcome.pair {
            None => {
                place.created = outcome.revision;
                place.key.owned_at = Some(outcome.revision);
            }
            // If the caller has given up in the meantime, a newer call of the same client may use the key. So it
            // belongs to this call only once the caller has received it.
            Some(existing) => {
                place.created = store::stored_revision(Some(existing.create_revision))?
            }
        }
        Ok(place)
    }

    /// Waits until there is no older key in the queue, and returns a revision at which that was so. Returns `None` if
    /// the caller's own key is gone.
    pub(super) async fn wait_for_turn(&self, queue: &Queue) -> Result<Option<Revision>, Error> {
        if !self.key.owns_lease {
            return self.wait_until_first(queue).await;
        }
        let granted = Instant::now();
        tokio::select! {
            biased;
            turn = self.wait_until_first(queue) => match turn? {
                // The holder gets the full TTL.
                Some(seen) if granted.elapsed() > Duration::from_secs(1) => {
                    Ok(self.key.store.renew(self.key.lease).await?.then_some(seen))
                }
                turn => Ok(turn),
            },
            () = self.keep_alive() => Ok(None),
        }
    }

    async fn wait_until_first(&self, queue: &Queue) -> Result<Option<Revision>, Error> {
        let OwnKey { store, name, .. } = &self.key;
        // This member has applied the caller's own write, so a free lock needs no other call.
        let mut keys = store.applied(queue.keys())?;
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
            let either = [
                &KeyInterval::key(predecessor),
                &KeyInterval::key(name.clone()),
            ];
            // If some changes are missing, the keys have to be read again as well.
            let _ = store
                .changes(&either, seen, Some(FilterType::Noput))
                .next()
                .await;
            keys = store.read_with_retries(queue.keys()).await?;
        }
    }

    /// Renews the lease until it has expired.
    async fn keep_alive(&self) {
        loop {
            sleep(TTL / 3).await;
            if let Ok(false) = self.key.store.renew(self.key.lease).await {
                return;
            }
        }
    }

    /// Leaves the key in the store: the caller holds the lock or leads.
    pub(super) fn keep(mut self, seen: Revision) -> Holder {
        self.is_kept = true;
        Holder {
            key: self.key.name.clone(),
            created: self.created,
            lease: self.key.lease,
            seen,
        }
    }

    /// Leaves the queue, and returns when the key is deleted. Dropping the future doesn't interrupt that.
    pub(super) async fn leave(mut self) {
        self.is_kept = true;
        // Fails only if the member stops, apart from bugs.
        let _ = self.background.spawn(self.key.clone().delete()).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if !self.is_kept {
            drop(self.background.spawn(self.key.clone().delete()));
        }
    }
}

impl OwnKey {
    /// Deletes the key, and retries until it is gone, since it would block others until its lease expires.
    async fn delete(self) {
        loop {
            match self.try_delete().await {
                Ok(()) => return,
                Err(error) if error.is_transient() => sleep(RETRY).await,
                Err(error) => {
                    let key = self.name.escape_ascii();
                    tracing::warn!(%key, %error, "can't delete a key that blocks others until its lease expires");
                    return;
                }
            }
        }
    }

    async fn try_delete(&self) -> Result<(), Error> {
        // The key has to go even if the caller has lost its permissions.
        let store = self.store.on_behalf_of(Caller::Member);
        if self.owns_lease {
            // Also prevents a delayed write of the key.
            return store.revoke(self.lease).await;
        }
        if let Some(owned_at) = self.owned_at {
            let is_owned = store::modified_at(&self.name, owned_at);
            store
                .write(Some(is_owned), store::delete(self.name.clone()))
                .await?;
        }
        Ok(())
    }
}
