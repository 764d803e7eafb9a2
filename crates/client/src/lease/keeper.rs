//! The task that renews one lease.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error_policy::ErrorPolicy;
use crate::lease::calls::Renewed;
use crate::lease::renewal::{RenewalSchedule, Validity};
use crate::transport::{Core, LeaseGuard, Limit, RetryDelays, Timeouts, sleep_until};
use crate::{ErrorKind, Granted, LeaseId, LeaseLoss, Result};

/// Renews a lease until it is lost or no longer needed.
pub(super) struct Keeper {
    core: Arc<Core>,
    id: LeaseId,
    timeouts: Timeouts,
    retry_delays: RetryDelays,
    errors: ErrorPolicy,
    schedule: RenewalSchedule,
    validity: watch::Sender<Validity>,
    /// True once the lease should be revoked; closed when the last handle is dropped.
    revoke_requested: watch::Receiver<bool>,
    _guard: LeaseGuard,
}

/// The channels through which the handles of a lease talk to its keeper.
pub(super) struct KeeperHandle {
    pub(super) validity: watch::Receiver<Validity>,
    pub(super) revoke_requested: watch::Sender<bool>,
}

type PendingRenewal = BoxFuture<'static, Result<Renewed>>;

/// Reason why a keeper has stopped renewing its lease.
enum RenewalsEnd {
    Lost,
    /// The program has revoked or dropped the lease, or is closing the client.
    NoLongerNeeded,
}

/// Minimum time before an unanswered renewal is also sent over another connection.
const MIN_SILENCE_TIMEOUT: Duration = Duration::from_millis(250);

impl Keeper {
    pub(super) fn new(
        core: Arc<Core>,
        granted: Granted,
        sent: Instant,
        guard: LeaseGuard,
    ) -> (Keeper, KeeperHandle) {
        let schedule = RenewalSchedule::new(granted.ttl, sent, core.fork_random());
        let validity = watch::Sender::new(schedule.validity());
        let (sender, revoke_requested) = watch::channel(false);
        let handle = KeeperHandle {
            validity: validity.subscribe(),
            revoke_requested: sender,
        };

        // If a member doesn't respond, there must be time to try several others.
        let share_of_ttl = (granted.ttl / 10).max(MIN_SILENCE_TIMEOUT);
        let silence = core.pool.try_timeout().min(share_of_ttl);
        let timeouts = Timeouts {
            call: Some(granted.ttl.max(silence)),
            limit: Limit::Whole,
            silence,
        };

        let keeper = Keeper {
            retry_delays: core.backoff.start(),
            core,
            id: granted.id,
            timeouts,
            errors: ErrorPolicy::new(format!("renewing lease {}", granted.id)),
            schedule,
            validity,
            revoke_requested,
            _guard: guard,
        };
        (keeper, handle)
    }

    pub(super) async fn run(mut self) {
        match self.keep_renewing().await {
            RenewalsEnd::NoLongerNeeded => self.revoke().await,
            RenewalsEnd::Lost => {}
        }
    }

    /// Renews the lease until it is lost or no longer needed.
    async fn keep_renewing(&mut self) -> RenewalsEnd {
        let mut pending_renewal: Option<PendingRenewal> = None;
        loop {
            let tick = self.schedule.tick(Instant::now());
            if tick.send {
                pending_renewal = Some(self.renew());
            }
            if tick.report_doubt {
                tracing::warn!(lease = %self.id, "lease not renewed in time");
                self.publish();
            }

            tokio::select! {
                biased;
                _ = self.revoke_requested.changed() => return RenewalsEnd::NoLongerNeeded,
                () = self.core.lifetime.closing() => return RenewalsEnd::NoLongerNeeded,
                Some(renewed) = OptionFuture::from(pending_renewal.as_mut()) => {
                    pending_renewal = None;
                    self.handle_renewal_result(renewed);
                    if self.schedule.validity().is_lost() {
                        return RenewalsEnd::Lost;
                    }
                }
                () = sleep_until(self.schedule.wake_at()) => {}
            }
        }
    }

    fn renew(&self) -> PendingRenewal {
        let core = self.core.clone();
        let id = self.id;
        let timeouts = self.timeouts;
        Box::pin(async move { core.renew(id, timeouts).await })
    }

    fn handle_renewal_result(&mut self, renewed: Result<Renewed>) {
        match renewed {
            Ok(Renewed { ttl, sent }) => {
                self.retry_delays.reset();
                self.errors.record_success();
                self.schedule.record_response(sent, ttl);
            }
            Err(error) if error.kind() == ErrorKind::LeaseNotFound => {
                self.schedule.record_loss(LeaseLoss::Gone)
            }
            Err(error) => {
                // The error is only logged. Whatever the cause, the program learns of it when the lease becomes doubtful.
                self.errors.record_failure(&error, Instant::now()).ok();
                let pause = self.core.next_retry_delay(&mut self.retry_delays);
                self.schedule.failed(Instant::now(), pause);
            }
        }

        self.publish();
    }

    /// Revokes the lease. Retries while a caller waits for the result or the client is closing, and tries only once
    /// otherwise.
    async fn revoke(&mut self) {
        self.schedule.begin_revoking();
        self.publish();

        loop {
            match self.core.revoke(self.id).await {
                Ok(()) => return self.record_loss(LeaseLoss::Revoked),
                Err(error) if error.kind() == ErrorKind::LeaseNotFound => {
                    return self.record_loss(LeaseLoss::Revoked);
                }
                Err(error) if error.kind() == ErrorKind::Closed => return,
                Err(error) => {
                    tracing::debug!(lease = %self.id, error = format_args!("{error:#}"), "lease not revoked")
                }
            }

            let pause = self.core.next_retry_delay(&mut self.retry_delays);
            tokio::select! {
                // Nobody waits for the result any more, and the lease expires without renewals.
                () = all_handles_dropped(&mut self.revoke_requested), if !self.core.lifetime.is_closing() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn record_loss(&mut self, loss: LeaseLoss) {
        self.schedule.record_loss(loss);
        self.publish();
    }

    fn publish(&self) {
        // Notify even if nothing has changed, since the state also depends on the time.
        self.validity.send_replace(self.schedule.validity());
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        if !self.schedule.validity().is_lost() {
            self.core.lifetime.not_revoked();
        }
    }
}

/// Waits until the last handle is gone.
async fn all_handles_dropped(revoke_requested: &mut watch::Receiver<bool>) {
    while revoke_requested.changed().await.is_ok() {}
}
