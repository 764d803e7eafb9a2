//! How a damaged member waits for its cluster. It reads its own disk again from time to time. If it has no data at all,
//! it tells the other members, so that they don't wait for it.

use std::convert::Infallible;
use std::time::Duration;

use stentor_node::{Dialer, Joined, Rejoin, RejoinError, Remembered};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::sockets::{ClientSockets, bind, bind_peers};
use super::standby::{REPAIRING, Standby};
use super::{Host, Lifecycle, ServerFailure};
use crate::config::Config;
use crate::ops::metrics::MemberMetrics;

/// A member that needs a repair.
#[derive(Clone, Copy)]
pub(super) struct RepairWait<'a> {
    pub(super) config: &'a Config,
    pub(super) dialer: &'a Dialer,
    pub(super) host: &'a Host,
    pub(super) damage: &'a ServerFailure,
    /// Time after which the member stops waiting, to check whether its files have become readable.
    pub(super) recheck_after: Duration,
}

impl RepairWait<'_> {
    /// Waits until the cluster lets this member rejoin. Returns `None` if the caller should try to open the existing
    /// files again instead. `is_empty` tells whether the member certainly has neither a store nor a log. Cancel safe.
    ///
    /// # Errors
    /// The outer error is a local failure, such as a port in use. The inner error is the cluster's refusal, to which
    /// the caller adds advice.
    pub(super) async fn until_admitted(
        self,
        remembered: &Remembered,
        is_empty: &(dyn Fn() -> bool + Sync),
    ) -> Result<Result<Option<Joined>, RejoinError>, ServerFailure> {
        let RepairWait {
            config,
            dialer,
            host,
            damage,
            recheck_after,
        } = self;

        // The wait has no time limit. Answer probes meanwhile, or a supervisor would kill the process.
        let metrics = MemberMetrics::new(config.metrics);
        metrics.node.corruption.damaged.set(1);
        let standby = self.start_standby(&metrics).await?;

        // An empty directory may be a volume that isn't mounted yet.
        let may_be_transient = damage.may_be_transient() || is_empty();
        let recheck_at = Instant::now() + recheck_after;
        let mut remembered = remembered.clone();
        remembered
            .peer_urls
            .extend(host.sighted_urls.lock().clone());
        let mut rejoin = Rejoin::new(&config.node, dialer, &remembered);
        let mut peer_standby = None;

        let outcome = loop {
            match rejoin.ask().await {
                Ok(None) => {}
                outcome => break outcome,
            }

            // Recheck only if there are files, since a start without any could mistake this member for a new one.
            if !is_empty() {
                peer_standby = None;
                if may_be_transient && Instant::now() >= recheck_at {
                    break Ok(None);
                }
            } else if let Some(status) = rejoin.status_if_empty()
                && peer_standby.is_none()
            {
                // Tell the other members that this member has no data, so that they don't wait for it.
                let peers = bind_peers(config).await?;
                peer_standby = Some(Standby::for_members(config, host, &metrics, status, peers)?);
            }
        };

        // Release the addresses, since the next start binds them again.
        if let Some(peer_standby) = peer_standby {
            peer_standby.stop().await;
        }
        standby.stop().await;
        Ok(outcome)
    }

    /// Starts a server that tells clients and health checks about the repair.
    async fn start_standby(self, metrics: &MemberMetrics) -> Result<Standby, ServerFailure> {
        let config = self.config;
        let clients = ClientSockets::bind(config).await?;
        let metrics_only = bind(&config.listen_metrics_urls).await?;

        let detail = self.damage.to_string();
        Standby::start(config, metrics, REPAIRING, &detail, clients, metrics_only)
    }
}

/// Sleeps for `after`, then warns that the repair is still waiting, and unblocks `systemctl start`. Never returns: the
/// caller drops it when the repair is done.
pub(super) async fn warn_if_repair_stalls(after: Duration, host: &Host) -> Infallible {
    sleep(after).await;
    host.state.send_replace(Lifecycle::Waiting);
    warn!(
        help = "check that the disks work and are mounted, and start the other members. This one keeps trying, also to \
                read its own files. If that doesn't help, see `Other failures` in docs/guides/recovery.md. Don't delete \
                any data directory before the cluster works again",
        "the repair needs intact members: until they respond, no file is moved"
    );
    std::future::pending().await
}
