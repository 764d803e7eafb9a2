//! Common part of `lock` and `elect`: holds a lease while the command runs, and releases it on signals.

use std::time::Duration;

use bytes::Bytes;
use stentor_client::{Client, Lease, LeaseState, OwnershipLoss};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::failure::{CliFailure, Result};
use crate::interrupts::Interrupts;
use crate::session::Session;

/// A lease that protects a lock or a leadership.
pub(super) struct LeaseHolder {
    pub(super) client: Client,
    pub(super) lease: Lease,
    interrupts: Interrupts,
}

impl LeaseHolder {
    /// Creates the lease. If this client dies, other clients wait at most `ttl`.
    pub(super) async fn begin(session: &Session, ttl: Duration) -> Result<LeaseHolder> {
        // Install the signal handlers first. A signal that killed the process would leave the lease behind until it
        // expires.
        let mut interrupts = Interrupts::listen()?;

        let client = session.client()?;
        let lease = tokio::select! {
            lease = client.lease(ttl) => lease?,
            () = interrupts.next() => return Err(interrupted()),
        };
        Ok(LeaseHolder {
            client,
            lease,
            interrupts,
        })
    }

    /// Waits for the lock or leadership. Returns an error after a signal.
    pub(super) async fn wait_for<T>(
        &mut self,
        acquisition: impl IntoFuture<Output = stentor_client::Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            acquired = acquisition.into_future() => Ok(acquired?),
            () = self.interrupts.next() => Err(interrupted()),
        }
    }

    /// Holds the lock or leadership until a signal arrives. If it is lost first, fails with the reason.
    pub(super) async fn hold(
        &mut self,
        lost: impl Future<Output = OwnershipLoss>,
    ) -> Result<(), String> {
        tokio::select! {
            loss = lost => Err(match loss {
                // etcdctl detects only this reason, and prints this message.
                OwnershipLoss::LeaseDoubtful | OwnershipLoss::Lease(_) => "session expired".to_owned(),
                other => format!("session expired: {other}"),
            }),
            () = self.interrupts.next() => Ok(()),
        }
    }

    /// Ends the lease, which releases the lock or leadership.
    pub(super) async fn end(self) -> Result<()> {
        match self.lease.state() {
            LeaseState::Alive { .. } => Ok(self.lease.revoke().await?),
            // The lease has already ended.
            _ => Ok(()),
        }
    }
}

/// Returns the error for an interrupted wait, worded like etcdctl's.
fn interrupted() -> CliFailure {
    CliFailure::error("context canceled")
}

/// Reads the current state of the key that represents the lock or leadership.
pub(super) async fn read_own_key(key: &Bytes, session: &Session) -> Result<RangeResponse> {
    session
        .read(RangeRequest {
            key: key.clone(),
            ..Default::default()
        })
        .await
}
