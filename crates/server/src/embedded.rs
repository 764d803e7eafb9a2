//! A member with its servers inside another program, such as a test or a simulation.

use std::time::Duration;

use stentor_node::{Environment, Joined, Storage};
use stentor_transport::{Listener, Server};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::member::{Member, MemberError};
use crate::metrics::Metrics;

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
