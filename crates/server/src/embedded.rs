//! A member with its servers inside another program, such as a test or a simulation.

use std::time::Duration;

use futures::future::BoxFuture;
use stentor_mvcc::engine::EngineError;
use stentor_node::{Damage, Disks, Environment, JoinError, Joined, RejoinError, Remembered, StartError, Storage};
use stentor_transport::{Listener, Server};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, InitialClusterState};
use crate::member::{Member, MemberError};
use crate::metrics::Metrics;

/// Reason why a member can't start on disks in memory.
#[derive(Debug, thiserror::Error)]
pub enum EmbeddedError {
    /// The disk of the store can't be opened.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The member is new, and can't join its cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The member can't start for a reason other than damage.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The data is damaged, and the cluster can't replace it. The disks are unchanged.
    #[error("{0}, and this member can't be repaired: {1}")]
    Unrepairable(Damage, #[source] RejoinError),
}

/// A running member with its servers for clients and for other members. Dropping it stops the member and aborts its
/// connections.
///
/// The caller provides the storage, the environment and the listeners, so the flags for those have no effect.
pub struct Embedded {
    /// The member.
    pub member: Member,
    /// Its metrics.
    pub metrics: Metrics,
    clients: Server,
    peers: Server,
    stop: CancellationToken,
}

impl Embedded {
    /// Starts a member in the current runtime, without listeners. `joined` is for a member that has joined a cluster
    /// and has no data yet.
    ///
    /// # Errors
    /// Returns a [`MemberError`] if the member can't be started.
    pub fn start(
        storage: Storage,
        config: &Config,
        environment: Environment,
        joined: Option<&Joined>,
    ) -> Result<Embedded, MemberError> {
        let (metrics, stop) = (Metrics::new(config.metrics), CancellationToken::new());
        let member = Member::start_joined(storage, config, environment, metrics.clone(), joined, &stop)?;
        let clients = Server::new(config.client_transport(), metrics.transport.clone(), member.serving());
        let peers = Server::new(config.peer_transport(), metrics.transport.clone(), stop.clone());
        Ok(Embedded { member, metrics, clients, peers, stop })
    }

    /// Starts a member on disks in memory, in the same steps as the process. A new member first asks the others. A
    /// damaged one waits until it may rejoin, and then starts empty. Cancel safe.
    ///
    /// `damage` is what was reported while the member last ran, if anything. `adapt` may replace parts of the storage.
    ///
    /// # Errors
    /// Returns an [`EmbeddedError`] if the member can't be started.
    pub fn start_or_repair<'a>(
        disks: &'a Disks,
        config: &'a Config,
        environment: Environment,
        damage: Option<Damage>,
        adapt: &'a (dyn Fn(Storage) -> Storage + Sync),
    ) -> BoxFuture<'a, Result<Embedded, EmbeddedError>> {
        Box::pin(async move {
            let (settings, dialer, remembered) = (config.node(), &environment.dialer, disks.remembered());
            let start = |joined: Option<Joined>| -> Result<Embedded, EmbeddedError> {
                Ok(Embedded::start(adapt(disks.storage()?), config, environment.clone(), joined.as_ref())?)
            };
            // A restored store has data, even if it belongs to no member yet.
            let is_unclaimed =
                remembered.is_none() && matches!(stentor_mvcc::applied_position(&*disks.storage()?.engine), Ok(None));
            let joined = match (damage, is_unclaimed, config.initial_cluster_state) {
                (Some(damage), ..) => Err(JoinError::Damaged(damage)),
                (None, false, _) => Ok(None),
                (None, true, InitialClusterState::Existing) => stentor_node::join(&settings, dialer).await.map(Some),
                (None, true, InitialClusterState::New) => {
                    stentor_node::ensure_new(&settings, dialer).await.map(|()| None)
                }
            };
            let damage = match joined.map_err(EmbeddedError::Join).and_then(start) {
                Err(
                    EmbeddedError::Join(JoinError::Damaged(damage))
                    | EmbeddedError::Member(MemberError::Node(StartError::Damaged(damage))),
                ) => damage,
                started => return started,
            };
            // The store may be the part that belongs to another cluster.
            let remembered: Remembered =
                remembered.filter(|_| !matches!(damage, Damage::LogOfAnother)).unwrap_or_default();
            let joined = stentor_node::rejoin(&settings, dialer, &remembered).await;
            let joined = joined.map_err(|error| EmbeddedError::Unrepairable(damage, error))?;
            disks.set_aside();
            start(Some(joined))
        })
    }

    /// Adapts the member, for example with [`Member::with_audit_log`]. This affects only later listeners.
    #[must_use]
    pub fn map(self, adapt: impl FnOnce(Member, &Metrics) -> Member) -> Embedded {
        Embedded { member: adapt(self.member, &self.metrics), ..self }
    }

    /// Serves clients on a listener. [`Member::set_serving`] announces this to health checks.
    pub fn serve_clients(&self, listener: impl Listener) {
        self.clients.serve(listener, self.member.app());
    }

    /// Serves other members on a listener.
    pub fn serve_peers(&self, listener: impl Listener) {
        self.peers.serve(listener, self.member.peer_app());
    }

    /// Stops in the same order and with the same time limits as the process: first clients, then the member.
    pub async fn stop(self) {
        self.member.set_serving(false).await;
        self.member.stop(self.clients, self.peers).await;
    }

    /// Stops the member and both servers at once, and gives running calls this much time to finish.
    pub async fn stop_within(self, limit: Duration) {
        self.stop.cancel();
        tokio::join!(self.clients.shutdown(limit), self.peers.shutdown(limit));
        self.member.ended().await;
    }

    /// Aborts all connections without telling clients, and waits until the member has ended.
    pub async fn abort(self) {
        drop((self.clients, self.peers));
        self.member.ended().await;
    }
}
