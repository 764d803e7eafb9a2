//! Asks the other members whether a member without data may start.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use stentor_node::{Dialer, JoinError, Joined};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::{error, warn};

use super::sockets::{self, Bound, bind_peers};
use super::standby::Standby;
use super::{Host, Lifecycle, ServerFailure};
use crate::config::{Config, InitialClusterState};
use crate::ops::backups;
use crate::ops::metrics::MemberMetrics;

/// Timeout for listing the scheduled snapshots, so that a hung backup disk doesn't prevent a repair.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the cluster to join, or `None` if the member creates one.
pub(super) async fn discover(
    config: &Config,
    dialer: &Dialer,
    host: &Host,
    metrics: &MemberMetrics,
    peers: &mut Vec<Bound>,
) -> Result<Option<Joined>, ServerFailure> {
    if config.initial_cluster_state == InitialClusterState::Auto {
        // The standby server consumes the peer sockets, so they have to be bound again afterwards.
        let joined = wait_for_others(config, dialer, host, metrics, std::mem::take(peers)).await?;
        *peers = bind_peers(config).await?;
        return Ok(joined);
    }

    tokio::select! {
        biased;
        joined = join_or_ensure_new(config, dialer) => Ok(joined?),
        // Close incoming connections meanwhile, or members that start together would wait for each other's responses.
        never = sockets::reject_connections(peers) => match never {},
    }
}

/// Joins the cluster, or checks that it may be created, as `--initial-cluster-state` says.
async fn join_or_ensure_new(config: &Config, dialer: &Dialer) -> Result<Option<Joined>, JoinError> {
    if config.initial_cluster_state == InitialClusterState::Existing {
        return stentor_node::join(&config.node, dialer).await.map(Some);
    }

    // Creating a new cluster next to an existing one would divert writes from it.
    if config.node.initial_cluster.len() > 1 {
        stentor_node::ensure_new(&config.node, dialer).await?;
    }
    Ok(None)
}

/// Waits until it is certain whether the cluster exists. Meanwhile, a standby server tells the other members that this
/// member has no data.
async fn wait_for_others(
    config: &Config,
    dialer: &Dialer,
    host: &Host,
    metrics: &MemberMetrics,
    peers: Vec<Bound>,
) -> Result<Option<Joined>, ServerFailure> {
    let may_create = has_no_snapshots(config).await;
    let refusal = match may_create {
        true => stentor_node::without_data(&config.node),
        false => Status::unavailable(
            "this member has no data, but may have scheduled snapshots: see its log",
        ),
    };
    let standby = Standby::for_members(config, host, metrics, refusal, peers)?;

    let joined = tokio::select! {
        biased;
        joined = stentor_node::create_or_join(&config.node, dialer, may_create) => joined,
        never = report_waiting(config, host) => match never {},
    };

    standby.stop().await;
    Ok(joined?)
}

/// Reports [`Lifecycle::Waiting`] after a timeout, and never returns. This unblocks `systemctl start`, since the
/// operator may start the other members or the database only afterwards.
pub(super) async fn report_waiting(config: &Config, host: &Host) -> Infallible {
    sleep(config.wait_cluster_ready_timeout).await;
    host.state.send_replace(Lifecycle::Waiting);
    std::future::pending().await
}

/// Returns true if this member certainly has no scheduled snapshots. A snapshot would prove that it once had data, and
/// so must not create an empty cluster.
async fn has_no_snapshots(config: &Config) -> bool {
    let Some(snapshots) = &config.snapshots else {
        return true;
    };

    let directory = &snapshots.directory;
    match snapshots_exist(directory.clone(), config.node.name.clone()).await {
        Ok(false) => return true,
        Ok(true) => warn!(
            directory = %directory.display(),
            help = "if other members have the data, it repairs itself. If none has, restore a snapshot on all members \
                    (docs/guides/recovery.md). To begin an empty cluster instead, move the snapshots of all members away, \
                    and restart them",
            "this member has scheduled snapshots but no data, so it won't create a cluster"
        ),
        Err(error) => error!(
            %error,
            directory = %directory.display(),
            help = "make --snapshot-dir readable, and restart this member",
            "can't find out whether this member has scheduled snapshots, so it won't create a cluster"
        ),
    }
    false
}

/// Looks for scheduled snapshots of the member `name`, for at most [`LIST_TIMEOUT`].
async fn snapshots_exist(directory: PathBuf, name: String) -> io::Result<bool> {
    let listing = spawn_blocking(move || backups::exist(&directory, &name));
    match timeout(LIST_TIMEOUT, listing).await {
        Ok(Ok(exist)) => exist,
        _ => Err(io::ErrorKind::TimedOut.into()),
    }
}
