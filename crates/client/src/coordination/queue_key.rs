//! Manages a client's own key in a queue, from its creation until it is certain that the key is deleted.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::client::Claim;
use crate::coordination::cleanup::{Cleanup, MAX_REQUEST_DELAY};
use crate::txn::{CompletedTxn, each, get, key, list, put};
use crate::{Client, Error, ErrorKind, KeyRange, KeyValue, Lease, Ownership, Result, Revision};

/// Behaviour if the queue is not empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Join the queue and wait.
    ForTurn,
    /// Give up.
    Never,
}

/// A key that is deleted when this is dropped, as soon as a server can be reached, and stays deleted.
pub(super) struct QueueKey {
    pub(super) client: Client,
    pub(super) key: Bytes,
    pub(super) lease: Lease,
    /// True if the lease was created for this key, and is revoked with it.
    owns_lease: bool,
    /// `None` while it is unknown whether the key was created.
    created: Option<Revision>,
    /// Shared, since a leadership can end while the program still has references to it.
    cleanup: Mutex<PendingCleanup>,
}

/// Work that is left when the key is no longer needed.
#[derive(Default)]
struct PendingCleanup {
    /// `None` once there is nothing left to delete.
    claim: Option<Claim>,
    /// A revision at which the key did not exist any more.
    deleted_at: Revision,
    /// Time until which a delayed request may still create the key.
    delayed_until: Option<Instant>,
}

impl QueueKey {
    pub(super) fn new(
        client: Client,
        key: Bytes,
        (lease, owns_lease): (Lease, bool),
        claim: Claim,
    ) -> QueueKey {
        let cleanup = Mutex::new(PendingCleanup {
            claim: Some(claim),
            ..PendingCleanup::default()
        });
        QueueKey {
            client,
            key,
            lease,
            owns_lease,
            created: None,
            cleanup,
        }
    }

    /// Creates the key, unless the queue is occupied and the caller doesn't want to wait. Also returns whether it is the
    /// first of the queue.
    pub(super) async fn create(
        mut self,
        queue: KeyRange,
        value: Bytes,
        wait: Wait,
    ) -> Result<Option<(Ownership, bool)>> {
        let free = match wait {
            Wait::ForTurn => key(&self.key).is_missing(),
            Wait::Never => each(queue.clone()).is_missing(),
        };
        let oldest = list(queue.clone()).oldest_first().limit(1).keys_only();
        let txn = self
            .client
            .txn()
            .when(free)
            .then(put(&self.key, &value).lease(&self.lease))
            .then(oldest.clone())
            .or_else(get(&self.key))
            .or_else(oldest);
        let sent = txn.send_guarded().await;
        if sent
            .as_ref()
            .map_or_else(Error::may_have_applied, |response| {
                response.maybe_applied_before
            })
        {
            // The key is missing again after it is deleted, so a delayed request could create it.
            self.cleanup.lock().delayed_until = Some(Instant::now() + MAX_REQUEST_DELAY);
        }
        let CompletedTxn {
            outcome, endpoint, ..
        } = sent.map_err(lease_lost_if_not_found)?;
        let created = match outcome.pair(0) {
            _ if outcome.succeeded => outcome.revision,
            // An earlier attempt without a response has created the key, or an earlier holder could not delete it. No
            // other task has claimed this name.
            Some(own) => {
                self.created = Some(own.create_revision());
                self.take_over(own, value, outcome.revision).await?;
                own.create_revision()
            }
            None if wait == Wait::Never => {
                self.mark_deleted(outcome.revision);
                return Ok(None);
            }
            None => {
                return Err(
                    Error::unexpected("the response contradicts itself about a key")
                        .ambiguous()
                        .at(&endpoint),
                );
            }
        };
        self.created = Some(created);
        let is_first = outcome
            .pair(1)
            .is_some_and(|oldest| oldest.create_revision() == created);
        Ok(Some((
            Ownership {
                key: self,
                queue,
                created,
            },
            is_first,
        )))
    }

    /// Takes over an existing key that was put under the same lease.
    async fn take_over(&mut self, own: &KeyValue, value: Bytes, seen: Revision) -> Result<()> {
        if own.lease() != Some(self.lease.id()) {
            self.mark_deleted(seen);
            let text =
                "somebody has put the key of this lease without the lease: it would never end";
            return Err(Error::with(ErrorKind::Other, text));
        }
        if *own.value() == value {
            return Ok(());
        }
        let unchanged = key(&self.key).create_revision().eq(own.create_revision());
        self.client
            .txn()
            .when(unchanged)
            .then(put(&self.key, value).lease(&self.lease))
            .await
            .map(drop)
    }

    /// Deletes the key. Returns whether it still existed.
    pub(super) async fn delete(&self) -> Result<bool> {
        let deletion = self.deletion().try_delete(self.created).await?;
        self.mark_deleted(deletion.at);
        Ok(deletion.by_us)
    }

    /// Records that there is nothing left to delete.
    fn mark_deleted(&self, deleted_at: Revision) {
        let mut pending = self.cleanup.lock();
        pending.claim = None;
        pending.deleted_at = deleted_at;
    }

    fn deletion(&self) -> Cleanup {
        Cleanup {
            client: self.client.clone(),
            key: self.key.clone(),
            lease: self.lease.id(),
        }
    }

    /// Deletes the key in the background, or revokes the lease that was created for it. Further calls have no effect.
    pub(super) fn clean_up(&self) {
        let PendingCleanup {
            claim,
            mut deleted_at,
            delayed_until,
        } = std::mem::take(&mut *self.cleanup.lock());
        if self.owns_lease {
            let lease = self.lease.clone();
            self.client.core.runtime().spawn(async move {
                // If it fails, the lease expires, and the key with it. A delayed request fails without the lease.
                lease.revoke().await.ok();
                drop(claim);
            });
            return;
        }
        // While the key exists, delayed requests have no effect.
        let delayed_until = delayed_until.filter(|until| *until > Instant::now());
        if claim.is_none() && delayed_until.is_none() {
            return;
        }
        let cleanup = self.deletion();
        let claims = self.lease.claims().clone();
        let created = self.created;
        // This future doesn't keep the lease alive. The key disappears with the lease.
        let lease_lost = self.lease.lost();
        let delete = async move {
            if let Some(claim) = claim {
                let Some(deletion) = cleanup.delete(created).await else {
                    return;
                };
                deleted_at = deletion.at;
                drop(claim);
            }
            if let Some(until) = delayed_until {
                cleanup.keep_deleted(&claims, deleted_at, until).await;
            }
        };
        self.client.core.runtime().spawn(async move {
            tokio::select! {
                _ = lease_lost => {}
                () = delete => {}
            }
        });
    }
}

impl Drop for QueueKey {
    fn drop(&mut self) {
        self.clean_up();
    }
}

fn lease_lost_if_not_found(error: Error) -> Error {
    match error.kind() {
        ErrorKind::LeaseNotFound => Error::with(ErrorKind::LeaseLost, "the lease doesn't exist"),
        _ => error,
    }
}
