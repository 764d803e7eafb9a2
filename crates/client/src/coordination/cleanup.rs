//! Deletes a client's own key from a queue, and keeps it deleted.

use bytes::Bytes;
use tokio::time::{Duration, Instant, timeout_at};

use crate::client::Claims;
use crate::txn::{CompletedTxn, delete, get, key};
use crate::{Client, Error, ErrorKind, KeyRange, LeaseId, Result, Revision};

/// Maximum time for which a request without a response may still take effect. Servers give up after some seconds (etcd
/// after 7 by default), but operating systems keep sending the data of a closed connection for about 100 s.
pub(super) const MAX_REQUEST_DELAY: Duration = Duration::from_secs(120);

/// Deletes a key that this client has created under a lease.
pub(super) struct Cleanup {
    pub(super) client: Client,
    pub(super) key: Bytes,
    pub(super) lease: LeaseId,
}

/// Result of a deletion. The key doesn't exist any more.
pub(super) struct Deletion {
    /// True if this client deleted the key, possibly by an earlier attempt without a response.
    pub(super) by_us: bool,
    /// A revision at which the key did not exist.
    pub(super) at: Revision,
}

impl Cleanup {
    /// Deletes the key with this creation revision, or any key of this lease if the revision is unknown.
    pub(super) async fn try_delete(&self, created: Option<Revision>) -> Result<Deletion> {
        let created = match created {
            Some(revision) => revision,
            // The existence of the key is not a safe condition: if this request arrives late, it could match a new key
            // with the same name.
            None => {
                let now = self.client.txn().then(get(&self.key)).await?;
                match now.pair(0).filter(|own| own.lease() == Some(self.lease)) {
                    Some(own) => own.create_revision(),
                    None => {
                        return Ok(Deletion {
                            by_us: false,
                            at: now.revision,
                        });
                    }
                }
            }
        };
        let unchanged = key(&self.key).create_revision().eq(created);
        let txn = self.client.txn().when(unchanged).then(delete(&self.key));
        // Retried if no response arrives. The key is gone afterwards, whichever attempt deleted it.
        let CompletedTxn {
            outcome,
            maybe_applied_before,
            ..
        } = txn.send_guarded().await?;
        Ok(Deletion {
            by_us: outcome.succeeded || maybe_applied_before,
            at: outcome.revision,
        })
    }

    /// Deletes the key, and retries until it is gone, since it would block all other clients until its lease expires.
    /// Returns `None` if that is impossible.
    pub(super) async fn delete(&self, created: Option<Revision>) -> Option<Deletion> {
        let mut pauses = self.client.core.backoff.start();
        loop {
            let error = match self.try_delete(created).await {
                Ok(deletion) => return Some(deletion),
                Err(error) => error,
            };
            tracing::debug!(key = ?self.key, error = format_args!("{error:#}"), "not deleted yet");
            if matches!(
                error.kind(),
                ErrorKind::Closed | ErrorKind::InvalidArgument | ErrorKind::Unsupported
            ) {
                return None;
            }
            self.client.core.back_off(&mut pauses).await;
        }
    }

    /// Deletes the key whenever a delayed request creates it again, until none can take effect any more. Other tasks of
    /// this program may use the key meanwhile.
    pub(super) async fn keep_deleted(
        &self,
        claims: &Claims,
        mut deleted_at: Revision,
        until: Instant,
    ) {
        let Ok(name) = self.client.namespace.key(self.key.clone()) else {
            return;
        };
        loop {
            let is_over = timeout_at(until, self.reappears(deleted_at)).await.is_err();
            if is_over && matches!(self.client.get(&self.key).await, Ok(None)) {
                return;
            }
            // The task that holds the claim may have created or taken over this key, and will delete it.
            let claim = claims.claim(&name).await;
            match self.delete(None).await {
                Some(deletion) if !is_over => deleted_at = deletion.at,
                _ => return,
            }
            drop(claim);
        }
    }

    /// Waits until the key exists again. It may miss a key that exists only briefly, so the caller must check again at
    /// the end.
    async fn reappears(&self, deleted_at: Revision) {
        let puts = self
            .client
            .watch(KeyRange::key(&self.key))
            .after(deleted_at)
            .skip_deletes()
            .ready_timeout(None);
        let put = async {
            puts.await?
                .next()
                .await
                .unwrap_or_else(|| Err(Error::closed()))
        };
        if let Err(error) = put.await {
            tracing::debug!(key = ?self.key, error = format_args!("{error:#}"), "stopped watching");
            std::future::pending().await
        }
    }
}
