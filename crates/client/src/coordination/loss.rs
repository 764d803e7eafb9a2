//! Notices when the key of a lock or leadership is gone.

use std::fmt;

use bytes::Bytes;

use crate::txn::get;
use crate::{Client, Error, ErrorKind, KeyRange, LeaseLoss, Result, Revision};

/// Reason why a lock or leadership is no longer known to be held.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum OwnershipLoss {
    /// The lease was not renewed in time. It may have expired, and another client may hold the lock. If a renewal
    /// succeeds after all, the lock is still held.
    LeaseDoubtful,
    /// The lease is gone.
    Lease(LeaseLoss),
    /// The key was deleted, for example manually.
    Deleted,
    /// The state can't be determined any more, for this reason.
    Unknown(Error),
}

/// Waits until the key with this creation revision is gone, or its state can't be determined.
pub(super) async fn key_lost(client: Client, key: Bytes, created: Revision) -> OwnershipLoss {
    let mut retry_delays = client.core.backoff.start();
    loop {
        match wait_until_replaced_or_deleted(&client, &key, created).await {
            Ok(()) => return OwnershipLoss::Deleted,
            Err(error) if can_retry(&error) => client.core.back_off(&mut retry_delays).await,
            Err(error) => return OwnershipLoss::Unknown(error),
        }
    }
}

async fn wait_until_replaced_or_deleted(
    client: &Client,
    key: &Bytes,
    created: Revision,
) -> Result<()> {
    let outcome = client.txn().then(get(key)).await?;
    match outcome.pair(0) {
        Some(pair) if pair.create_revision() == created => {
            wait_for_deletion(client, key.clone(), outcome.revision).await
        }
        _ => Ok(()),
    }
}

/// Waits until a key that existed at revision `existed_at` is deleted.
pub(super) async fn wait_for_deletion(
    client: &Client,
    key: Bytes,
    existed_at: Revision,
) -> Result<()> {
    let mut changes = client
        .watch(KeyRange::key(key))
        .after(existed_at)
        .skip_puts()
        .await?
        .into_events();

    while let Some(change) = changes.next().await {
        if change?.is_delete() {
            return Ok(());
        }
    }
    Err(Error::closed())
}

/// Returns whether reading and watching the key again may succeed: the error is temporary, or concerns history that a
/// fresh read doesn't need. `NoSpace` counts too, since etcd before 3.4.20 and 3.5.7 refuses even read-only
/// transactions while it is out of space.
pub(super) fn can_retry(error: &Error) -> bool {
    let needs_new_check = matches!(
        error.kind(),
        ErrorKind::Compacted | ErrorKind::HistoryReset | ErrorKind::NoSpace
    );
    error.is_recoverable() || needs_new_check
}

impl fmt::Display for OwnershipLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OwnershipLoss::LeaseDoubtful => f.write_str("the lease was not renewed in time"),
            OwnershipLoss::Lease(LeaseLoss::Gone) => f.write_str("the lease has ended"),
            OwnershipLoss::Lease(LeaseLoss::Revoked) => f.write_str("the lease was revoked"),
            OwnershipLoss::Lease(LeaseLoss::Closed) => {
                f.write_str("nobody renews the lease any more")
            }
            OwnershipLoss::Deleted => f.write_str("somebody has deleted the key"),
            OwnershipLoss::Unknown(error) => write!(f, "not known any more: {error:#}"),
        }
    }
}
