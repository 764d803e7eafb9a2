//! Asks the other members whether a member without data may start.

use std::convert::Infallible;
use std::time::Duration;

use stentor_node::{Dialer, Joined};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::{error, warn};

use super::sockets::{self, Bound, bind_peers};
use super::standby::Standby;
use super::{Failure, Host, Lifecycle};
use crate::config::{Config, InitialClusterState};
use crate::ops::backups;
use crate::ops::metrics::Metrics;

/// Maximum time to list the scheduled snapshots. A disk for backups that hangs must not prevent a repair.
const LIST_TIME: Duration = Duration::from_secs(10);

/// Returns the cluster to join, or `None` if the member creates one.
pub(super) async fn discover(
    config: &Config,
    dialer: &Dialer,
    host: &Host,
    metrics: &Metrics,
    peers: &mut Vec<Bound>,
) -> Result<Option<Joined>, Failure> {
    if config.initial_cluster_state == InitialClusterState::Auto {
        let joined = wait_for_others(config, dialer, host, metrics, std::mem::take(peers)).await?;
        *peers = bind_peers(config).await?;
        return Ok(joined);
    }
    let asking = async {
        // Creating a new cluster next to an existing one would divert writes from it.
        if config.initial_cluster_state == InitialClusterState::Existing {
            return stentor_node::join(&config.node, dialer).await.map(Some);
        }
        if config.node.initial_cluster.len() > 1 {
            stentor_node::ensure_new(&config.node, dialer).await?;
        }
        Ok(None)
    };
    tokio::select! {
        biased;
        joined = asking => Ok(joined?),
        // Members that start together would otherwise wait for each other's responses.
        never = sockets::reject_connections(peers) => match never {},
    }
}

/// Waits until it is certain whether the cluster exists, and tells the other members meanwhile that this one has no
/// data.
async fn wait_for_others(
    config: &Config,
    dialer: &Dialer,
    host: &Host,
    metrics: &Metrics,
    peers: Vec<Bound>,
) -> Result<Option<Joined>, Failure> {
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

/// Lets `systemctl start` return, since the other members or the database may be started only after this one.
pub(super) async fn report_waiting(config: &Config, host: &Host) -> Infallible {
    sleep(config.wait_cluster_ready_timeout).await;
    host.state.send_replace(Lifecycle::Waiting);
    std::future::pending().await
}

/// Returns false if scheduled snapshots show that this member has had data, or might show that.
async fn has_no_snapshots(config: &Config) -> bool {
    let Some(directory) = config
        .snapshots
        .as_ref()
        .map(|snapshots| &snapshots.directory)
    else {
        return true;
    };
    let path = directory.clone();
    let name = config.node.name.clone();
    let listed = timeout(
        LIST_TIME,
        spawn_blocking(move || backups::exist(&path, &name)),
    )
    .await;
    match listed
        .ok()
        .and_then(Result::ok)
        .unwrap_or_else(|| Err(std::io::ErrorKind::TimedOut.into()))
    {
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
