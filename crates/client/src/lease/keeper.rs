//! The task that renews one lease.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error_policy::ErrorPolicy;
use crate::lease::calls::Renewed;
use crate::lease::renewal::{Renewal, Validity};
use crate::transport::{Core, LeaseGuard, Limit, Pauses, Timeouts, sleep_until};
use crate::{ErrorKind, Granted, LeaseId, LeaseLoss, Result};

/// Renews a lease until it is lost or no longer needed.
pub(super) struct Keeper {
    core: Arc<Core>,
    id: LeaseId,
    timeouts: Timeouts,
    pauses: Pauses,
    errors: ErrorPolicy,
    renewal: Renewal,
    validity: watch::Sender<Validity>,
    /// True once the lease should be revoked; closed when the last handle is dropped.
    revoke_requested: watch::Receiver<bool>,
    _guard: LeaseGuard,
}

/// Keeper side of a lease's handles.
pub(super) struct KeeperHandle {
    pub(super) validity: watch::Receiver<Validity>,
    pub(super) revoke_requested: watch::Sender<bool>,
}

type Call = BoxFuture<'static, Result<Renewed>>;

/// Minimum time before a silent renewal is sent again.
const SHORTEST_TRY: Duration = Duration::from_millis(250);

impl Keeper {
    pub(super) fn new(
        core: Arc<Core>,
        granted: Granted,
        sent: Instant,
        guard: LeaseGuard,
    ) -> (Keeper, KeeperHandle) {
        let renewal = Renewal::new(granted.ttl, sent, core.fork_random());
        let validity = watch::Sender::new(renewal.validity());
        let (sender, revoke_requested) = watch::channel(false);
        let keeper = KeeperHandle {
            validity: validity.subscribe(),
            revoke_requested: sender,
        };
        // If a member doesn't respond, there must be time to try several others.
        let silence = core
            .pool
            .try_timeout()
            .min((granted.ttl / 10).max(SHORTEST_TRY));
        let timeouts = Timeouts {
            call: Some(granted.ttl.max(silence)),
            limit: Limit::Whole,
            silence,
        };
        let pauses = core.backoff.start();
        (
            Keeper {
                core,
                id: granted.id,
                timeouts,
                pauses,
                errors: ErrorPolicy::new(format!("renewing lease {}", granted.id)),
                renewal,
                validity,
                revoke_requested,
                _guard: guard,
            },
            keeper,
        )
    }

    pub(super) async fn run(mut self) {
        if self.keep().await {
            self.end().await;
        }
    }

    /// Renews the lease. Returns true if it should be revoked, and false if it is lost.
    async fn keep(&mut self) -> bool {
        let mut call: Option<Call> = None;
        loop {
            let tick = self.renewal.tick(Instant::now());
            if tick.send {
                call = Some(self.renew());
            }
            if tick.report_doubt {
                tracing::warn!(lease = %self.id, "lease not renewed in time");
                self.publish();
            }
            tokio::select! {
                biased;
                _ = self.revoke_requested.changed() => return true,
                () = self.core.lifetime.closing() => return true,
                Some(renewed) = OptionFuture::from(call.as_mut()) => {
                    call = None;
                    self.renewed(renewed);
                    if self.renewal.validity().is_lost() {
                        return false;
                    }
                }
                () = sleep_until(self.renewal.wake()) => {}
            }
        }
    }

    fn renew(&self) -> Call {
        let core = self.core.clone();
        let id = self.id;
        let timeouts = self.timeouts;
        Box::pin(async move { core.renew(id, timeouts).await })
    }

    fn renewed(&mut self, renewed: Result<Renewed>) {
        match renewed {
            Ok(Renewed { ttl, sent }) => {
                self.pauses.reset();
                self.errors.succeeded();
                self.renewal.confirmed(sent, ttl);
            }
            Err(error) if error.kind() == ErrorKind::LeaseNotFound => {
                self.renewal.lost(LeaseLoss::Gone)
            }
            Err(error) => {
                // Whatever the cause, the program learns that the lease is doubtful.
                self.errors.failed(&error, Instant::now()).ok();
                let pause = self.core.pause(&mut self.pauses);
                self.renewal.failed(Instant::now(), pause);
            }
        }
        self.publish();
    }

    /// Revokes the lease. Retries while a caller waits for the result or the client is closing, and tries only once
    /// otherwise.
    async fn end(&mut self) {
        self.renewal.ending();
        self.publish();
        loop {
            match self.core.revoke(self.id).await {
                Ok(()) => return self.lost(LeaseLoss::Revoked),
                Err(error) if error.kind() == ErrorKind::LeaseNotFound => {
                    return self.lost(LeaseLoss::Revoked);
                }
                Err(error) if error.kind() == ErrorKind::Closed => return,
                Err(error) => {
                    tracing::debug!(lease = %self.id, error = format_args!("{error:#}"), "lease not revoked")
                }
            }
            let pause = self.core.pause(&mut self.pauses);
            tokio::select! {
                // The lease expires without renewals.
                () = gone(&mut self.revoke_requested), if !self.core.lifetime.is_closing() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn lost(&mut self, loss: LeaseLoss) {
        self.renewal.lost(loss);
        self.publish();
    }

    fn publish(&self) {
        // Notify even if nothing has changed, since the state also depends on the time.
        self.validity.send_replace(self.renewal.validity());
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        if !self.renewal.validity().is_lost() {
            self.core.lifetime.not_revoked();
        }
    }
}

/// Waits until the last handle is gone.
async fn gone(revoke_requested: &mut watch::Receiver<bool>) {
    while revoke_requested.changed().await.is_ok() {}
}
