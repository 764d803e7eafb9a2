//! Deletes a client's own key from a queue, and keeps it deleted.

use bytes::Bytes;
use tokio::time::{Duration, Instant, timeout_at};

use crate::client::Claims;
use crate::txn::{delete, get, key};
use crate::{Client, Error, ErrorKind, KeyRange, LeaseId, Result, Revision};

/// Maximum time for which a request without a response may still take effect. Servers give up after some seconds (etcd
/// after 7 by default), but operating systems keep sending the data of a closed connection for about 100 s.
pub(super) const MAX_REQUEST_DELAY: Duration = Duration::from_secs(120);

/// Deletes a key that this client has created under a lease.
pub(super) struct KeyDeleter {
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

impl KeyDeleter {
    /// Deletes the key with this creation revision, or any key of this lease if the revision is unknown.
    pub(super) async fn try_delete(&self, created: Option<Revision>) -> Result<Deletion> {
        let created = match created {
            Some(revision) => revision,
            // Look up the creation revision. A delete that only requires the key to exist isn't safe: if it arrives
            // late, it could remove a new key with the same name.
            None => {
                let lookup = self.client.txn().then(get(&self.key)).await?;
                match lookup.pair(0) {
                    Some(pair) if pair.lease() == Some(self.lease) => pair.create_revision(),
                    _ => {
                        return Ok(Deletion {
                            by_us: false,
                            at: lookup.revision,
                        });
                    }
                }
            }
        };

        let unchanged = key(&self.key).create_revision().eq(created);
        let txn = self.client.txn().when(unchanged).then(delete(&self.key));
        // The request may be retried if no response arrives: the key is gone afterwards, whichever attempt deleted it.
        let completed = txn.send_guarded().await?;

        Ok(Deletion {
            by_us: completed.outcome.is_done() || completed.maybe_applied_before,
            at: completed.outcome.into_inner().revision,
        })
    }

    /// Deletes the key, and retries until it is gone, since it would block all other clients until its lease expires.
    /// Returns `None` if that is impossible.
    pub(super) async fn delete(&self, created: Option<Revision>) -> Option<Deletion> {
        let mut retry_delays = self.client.core.backoff.start();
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
            self.client.core.back_off(&mut retry_delays).await;
        }
    }

    /// Deletes the key whenever a delayed request creates it again, up to the time `until`, after which no such request
    /// can take effect. Other tasks of this process may use the key meanwhile.
    pub(super) async fn keep_deleted(
        &self,
        claims: &Claims,
        mut deleted_at: Revision,
        until: Instant,
    ) {
        let Ok(absolute_key) = self.client.namespace.key(self.key.clone()) else {
            return;
        };

        loop {
            let deadline_passed = timeout_at(until, self.wait_for_recreation(deleted_at))
                .await
                .is_err();
            // The watch may have failed or be lagging, so read the key once at the end.
            if deadline_passed && matches!(self.client.get(&self.key).await, Ok(None)) {
                return;
            }

            // Claim the key first. If another task holds the claim, the key may be that task's, and must stay until it
            // is released.
            let claim = claims.claim(&absolute_key).await;
            match self.delete(None).await {
                Some(deletion) if !deadline_passed => deleted_at = deletion.at,
                _ => return,
            }
            drop(claim);
        }
    }

    /// Waits until the key is created after `deleted_at`. If the watch fails, this never completes, so the caller needs
    /// a timeout and a final check.
    async fn wait_for_recreation(&self, deleted_at: Revision) {
        let puts = self
            .client
            .watch(KeyRange::key(&self.key))
            .after(deleted_at)
            .skip_deletes()
            .ready_timeout(None);
        let next_put = async {
            let mut watch = puts.await?;
            watch.next().await.ok_or_else(Error::closed)?
        };

        if let Err(error) = next_put.await {
            tracing::debug!(key = ?self.key, error = format_args!("{error:#}"), "stopped watching");
            std::future::pending().await
        }
    }
}
