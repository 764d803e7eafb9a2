//! Finds out whether a member without data creates a cluster or joins one. See docs/design/integrity.md.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use stentor_node::{Dialer, Evidence, Founders, JoinError, Joined, Sighting};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::error;

use super::data::MemberData;
use super::sockets::{self, ClientSockets, MemberSockets, bind, bind_peers};
use super::standby::{NO_DATA, Standby};
use super::{Host, Lifecycle, ServerFailure};
use crate::config::{Config, InitialClusterState};
use crate::ops::backups;
use crate::ops::metrics::MemberMetrics;

/// Timeout for listing the scheduled snapshots, so that a hung backup disk doesn't prevent a repair.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which clients wait in the queue of their socket, beyond the time that the member listens for its cluster.
/// After an ordinary first start they are then served, where a refusal would have failed their calls.
const QUEUE_TIME: Duration = Duration::from_secs(1);

/// Returns the cluster to join, or `None` if the member creates one. May bind the `sockets` anew. Cancel safe.
pub(super) async fn discover(
    config: &mut Config,
    data: &dyn MemberData,
    dialer: &Dialer,
    host: &Host,
    metrics: &MemberMetrics,
    sockets: &mut MemberSockets,
) -> Result<Option<Joined>, ServerFailure> {
    let discovery = Discovery {
        data,
        dialer,
        host,
        metrics,
    };
    discovery.run(config, sockets).await
}

/// The search of a member without data for its cluster.
struct Discovery<'a> {
    data: &'a dyn MemberData,
    dialer: &'a Dialer,
    host: &'a Host,
    metrics: &'a MemberMetrics,
}

impl Discovery<'_> {
    async fn run(
        &self,
        config: &mut Config,
        sockets: &mut MemberSockets,
    ) -> Result<Option<Joined>, ServerFailure> {
        let must_join = config.initial_cluster_state == InitialClusterState::Existing;
        let is_alone = config.node.initial_cluster.len() == 1;
        if must_join && !is_alone {
            return tokio::select! {
                biased;
                joined = stentor_node::join(&config.node, self.dialer) => Ok(Some(joined?)),
                // Close incoming connections meanwhile, or members that start together would wait for each other.
                never = sockets::reject_connections(&mut sockets.peers) => match never {},
            };
        }

        config.node.starts_afresh = self.data.starts_afresh(config)?;
        let evidence = self.gather_evidence(config).await?;
        let can_be_called = !sockets.peers.is_empty() || self.host.serve_peers.is_some();
        let listen_time =
            if can_be_called && config.listens_for_its_cluster && !config.node.starts_afresh {
                config.node.election_timeout
            } else {
                Duration::ZERO
            };

        let is_settled = is_alone && listen_time.is_zero() && evidence.objection().is_none();
        let joined = if is_settled {
            None
        } else {
            self.search(config, &evidence, listen_time, sockets).await?
        };
        if must_join && joined.is_none() {
            return Err(JoinError::Alone.into());
        }
        Ok(joined)
    }

    /// Returns what the member knows about an earlier cluster before it asks anybody.
    async fn gather_evidence(&self, config: &Config) -> Result<Arc<Evidence>, ServerFailure> {
        // A member that must join creates no cluster anyway, and one in memory is meant to start empty.
        let mut findings = Vec::new();
        if config.initial_cluster_state != InitialClusterState::Existing
            && !config.node.is_in_memory
        {
            findings.extend(self.data.other_data(config)?);
            findings.extend(own_snapshots(config).await);
        }
        let on_disk = (!findings.is_empty()).then(|| findings.join("; "));

        // An operator who forces a cluster expects data here, so an empty directory is most likely the wrong one.
        let founders = match config.initial_cluster_state {
            InitialClusterState::New if !config.node.force_new_cluster => Founders::Responding,
            _ => Founders::All,
        };
        let sighting = self.data.remembered_sighting(config)?;
        Ok(Evidence::new(&config.node, founders, on_disk, sighting))
    }

    /// Waits until it is certain whether the cluster exists. Meanwhile, standby servers respond on all sockets.
    async fn search(
        &self,
        config: &Config,
        evidence: &Arc<Evidence>,
        listen_time: Duration,
        sockets: &mut MemberSockets,
    ) -> Result<Option<Joined>, ServerFailure> {
        let peers = std::mem::take(&mut sockets.peers);
        let for_members =
            Standby::with_routes(config, self.host, self.metrics, evidence.routes(), peers)?;

        let remember = |sighting: &Sighting| self.remember(config, sighting);
        let mut searching = pin!(async {
            tokio::select! {
                biased;
                joined = stentor_node::create_or_join(evidence, self.dialer, listen_time, &remember) => joined,
                never = report_waiting(config, self.host) => match never {},
            }
        });
        let joined = match timeout(listen_time + QUEUE_TIME, &mut searching).await {
            Ok(joined) => joined,
            Err(_) => {
                self.while_answering_probes(config, sockets, searching)
                    .await?
            }
        };

        for_members.stop().await;
        let joined = joined?;
        sockets.peers = bind_peers(config).await?;
        Ok(joined)
    }

    /// Responds to clients and probes until `waiting` ends, or a supervisor would kill the process.
    async fn while_answering_probes<T>(
        &self,
        config: &Config,
        sockets: &mut MemberSockets,
        waiting: impl Future<Output = T>,
    ) -> Result<T, ServerFailure> {
        let standby = Standby::start(
            config,
            self.metrics,
            NO_DATA,
            "its log says what it waits for",
            std::mem::take(&mut sockets.clients),
            std::mem::take(&mut sockets.metrics_only),
        )?;
        let outcome = waiting.await;
        standby.stop().await;

        sockets.clients = ClientSockets::bind(config).await?;
        sockets.metrics_only = bind(&config.listen_metrics_urls).await?;
        Ok(outcome)
    }

    /// Keeps a sighting for the repair that may follow, and for later starts.
    fn remember(&self, config: &Config, sighting: &Sighting) {
        *self.host.sighted_urls.lock() = sighting.urls_for(&config.node).to_vec();
        if let Err(error) = self.data.remember_sighting(config, sighting) {
            error!(%error, "can't note that this member has had a cluster: a later start may create an empty one");
        }
    }
}

/// Reports [`Lifecycle::Waiting`] after a timeout, and never returns. This unblocks `systemctl start`, since the
/// operator may start the other members or the database only afterwards.
pub(super) async fn report_waiting(config: &Config, host: &Host) -> Infallible {
    sleep(config.wait_cluster_ready_timeout).await;
    host.state.send_replace(Lifecycle::Waiting);
    std::future::pending().await
}

/// Describes the scheduled snapshots of this member, which prove that it once had data. Returns `None` if it certainly
/// has none.
async fn own_snapshots(config: &Config) -> Option<String> {
    let directory = &config.snapshots.as_ref()?.directory;
    let path = directory.display();

    match snapshots_exist(directory.clone(), config.node.name.clone()).await {
        Ok(false) => None,
        Ok(true) => Some(format!("this member has scheduled snapshots in {path}")),
        Err(error) => Some(format!(
            "this member may have scheduled snapshots, but {path} can't be read ({error}): correct that, and restart it"
        )),
    }
}

/// Looks for scheduled snapshots of the member `name`, for at most [`LIST_TIMEOUT`].
async fn snapshots_exist(directory: PathBuf, name: String) -> io::Result<bool> {
    let listing = spawn_blocking(move || backups::exist(&directory, &name));
    match timeout(LIST_TIMEOUT, listing).await {
        Ok(Ok(exist)) => exist,
        _ => Err(io::ErrorKind::TimedOut.into()),
    }
}
