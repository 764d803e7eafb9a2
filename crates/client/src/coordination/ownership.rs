//! Ownership of a lock or a leadership.

use bytes::Bytes;
use stentor_conventions::debug_fields;

use crate::coordination::loss::key_lost;
use crate::coordination::queue_key::QueueKey;
use crate::txn::{Fence, Txn};
use crate::{KeyRange, Lease, LeaseState, OwnershipLoss, Revision};

/// Exclusive ownership of a name: what [`LockGuard`](crate::LockGuard) and [`Leadership`](crate::Leadership) have in
/// common. Both dereference to it.
///
/// **It can be lost while it is held**: if its lease is not renewed in time, because the program or the network
/// stalled, or if its key is deleted. Another program may own the name then. [`lost`](Self::lost) reports this; stop
/// the protected work when it returns. For writes that must never happen twice, use [`txn`](Self::txn) or `Collection::fenced`, or pass
/// [`fence`](Self::fence) to a store that rejects lower numbers.
///
/// ```no_run
/// use stentor_client::{Ownership, Result};
/// use stentor_client::txn::put;
///
/// /// Works with a lock and with a leadership.
/// async fn publish(report: &str, ownership: &Ownership) -> Result<()> {
///     ownership.txn().then(put("/reports/latest", report)).await?;
///     Ok(())
/// }
///
/// # async fn example(client: stentor_client::Client) -> Result<()> {
/// let guard = client.lock("/locks/nightly").await?;
/// publish("all is well", &guard).await?;
/// # Ok(())
/// # }
/// ```
pub struct Ownership {
    /// Deletes the key when it is dropped.
    pub(super) key: QueueKey,
    pub(super) queue: KeyRange,
    pub(super) created: Revision,
}

impl Ownership {
    /// Returns the owner's key in the store.
    pub fn key(&self) -> &Bytes {
        &self.key.key
    }

    /// Returns the key's lease. If the lease was created for the lock or candidacy, it is revoked with it.
    pub fn lease(&self) -> &Lease {
        &self.key.lease
    }

    /// Returns a fencing token: a number greater than that of every earlier owner (the revision that created the key).
    /// A resource that stores the highest token it has seen and rejects lower ones is safe from an owner that has not
    /// yet noticed its loss.
    pub fn fence(&self) -> Revision {
        self.created
    }

    /// Returns whether the lease is known to be alive. It doesn't call the server; a deleted key is reported by
    /// [`lost`](Self::lost).
    pub fn is_held(&self) -> bool {
        matches!(self.lease().state(), LeaseState::Alive { .. })
    }

    /// Waits until the lock or leadership is no longer known to be held, and returns the reason. The future watches the
    /// key while it is polled, and doesn't keep the lock or leadership alive.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub fn lost(&self) -> impl Future<Output = OwnershipLoss> + Send + use<> {
        let doubted = self.lease().doubted();
        let key_lost = key_lost(self.key.client.clone(), self.key().clone(), self.created);

        async move {
            tokio::select! {
                biased;
                state = doubted => match state {
                    LeaseState::Lost(loss) => OwnershipLoss::Lease(loss),
                    LeaseState::Alive { .. } | LeaseState::Doubtful => OwnershipLoss::LeaseDoubtful,
                },
                loss = key_lost => loss,
            }
        }
    }

    /// Returns a transaction that runs only if the lock or leadership is still held. Otherwise neither of its branches
    /// runs, and it fails with [`LeaseLost`](crate::ErrorKind::LeaseLost). So [`Lost`](crate::Conditional::Lost) always
    /// means that a condition of your own has failed.
    ///
    /// The transaction uses the [namespace](crate::Client::namespaced) of the lock or election. The check counts as
    /// one operation towards the server's limits, and makes even a transaction that only reads as costly as a write.
    pub fn txn(&self) -> Txn {
        self.key.client.txn().while_held(self.to_fence())
    }

    fn to_fence(&self) -> Fence {
        Fence {
            key: self.key.client.namespace.absolute(self.key()),
            created: self.created,
        }
    }
}

#[cfg(feature = "typed")]
impl<T: Send + Sync + 'static> crate::typed::Collection<T> {
    /// Returns a collection of the same keys that writes only while a lock or leadership is held. The server checks that
    /// in the same transaction, so even a request that was delayed can't overwrite what the next owner has written.
    ///
    /// Once the lock or leadership is lost, the collection's writes and deletions fail with
    /// [`LeaseLost`](crate::ErrorKind::LeaseLost). Reads are not checked, nor is an update that changes nothing. The
    /// collection doesn't keep the lock or leadership alive. In a controller, use
    /// [`Context::fenced`](crate::controller::Context::fenced).
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let leadership = client.election("/leader/reports").campaign("10.0.0.1:80").await?;
    /// let reports = client.json::<String>("/reports/").fenced(&leadership);
    /// reports.put("latest", &"all is well".to_owned()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn fenced(&self, ownership: &Ownership) -> Self {
        let mut fenced = self.clone();
        fenced.client.fences.push(ownership.to_fence());
        fenced
    }
}

debug_fields!(Ownership {
    key: key.key,
    fence: created,
    lease: key.lease
});
