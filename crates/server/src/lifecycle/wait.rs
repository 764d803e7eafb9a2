//! How a damaged member waits for its cluster. It reads its own disk again from time to time. If it has no data at all,
//! it tells the other members, so that they don't wait for it.

use std::convert::Infallible;
use std::time::Duration;

use stentor_node::{Dialer, Joined, Rejoin, RejoinError, Remembered};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::sockets::{ClientSockets, bind, bind_peers};
use super::standby::{REPAIRING, Standby};
use super::{Failure, Host, Lifecycle};
use crate::config::Config;
use crate::ops::metrics::Metrics;

/// A member that needs a repair.
#[derive(Clone, Copy)]
pub(super) struct Wait<'a> {
    pub(super) config: &'a Config,
    pub(super) dialer: &'a Dialer,
    pub(super) host: &'a Host,
    pub(super) damage: &'a Failure,
    /// Time after which it reads its files again.
    pub(super) recheck_after: Duration,
}

impl Wait<'_> {
    /// Waits until the cluster lets this member rejoin. Returns `None` if it should read its files again instead.
    /// `is_empty` tells whether it certainly has neither a store nor a log. Cancel safe.
    pub(super) async fn until_admitted(
        self,
        remembered: &Remembered,
        is_empty: &(dyn Fn() -> bool + Sync),
    ) -> Result<Result<Option<Joined>, RejoinError>, Failure> {
        let Wait {
            config,
            dialer,
            host,
            damage,
            recheck_after,
        } = self;
        // The wait may take any time, and a supervisor would end it if its probes got no response.
        let metrics = Metrics::new(config.metrics);
        metrics.node.corruption.damaged.set(1);
        let clients = ClientSockets::bind(config).await?;
        let metrics_only = bind(&config.listen_metrics_urls).await?;
        let standby = Standby::start(
            config,
            &metrics,
            REPAIRING,
            &damage.to_string(),
            clients,
            metrics_only,
        )?;

        // An empty directory may get its volume late.
        let may_be_transient = damage.may_be_transient() || is_empty();
        let check_at = Instant::now() + recheck_after;
        let mut rejoin = Rejoin::new(&config.node, dialer, remembered);
        let mut for_members = None;
        let outcome = loop {
            match rejoin.ask().await {
                Ok(None) => {}
                outcome => break outcome,
            }
            // While there are no files, another start could take this member for a new one.
            if !is_empty() {
                for_members = None;
                if may_be_transient && Instant::now() >= check_at {
                    break Ok(None);
                }
            } else if let Some(status) = rejoin.status_if_empty().filter(|_| for_members.is_none())
            {
                for_members = Some(Standby::for_members(
                    config,
                    host,
                    &metrics,
                    status,
                    bind_peers(config).await?,
                )?);
            }
        };
        // The next attempt binds the same addresses.
        for standby in for_members.into_iter().chain([standby]) {
            standby.stop().await;
        }
        Ok(outcome)
    }
}

/// Tells the operator and systemd if a repair hasn't begun `after` this time.
pub(super) async fn explain_delay(after: Duration, host: &Host) -> Infallible {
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
