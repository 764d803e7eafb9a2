//! A member with its servers for clients and for other members, but without listeners.

use std::time::Duration;

use stentor_node::{Environment, StartError, Storage};
use stentor_transport::{App, Listener, Server};
use tokio_util::sync::CancellationToken;

use crate::audit::AuditLog;
use crate::config::Config;
use crate::member::{Member, Origin};
use crate::metrics::Metrics;

/// Maximum time for client calls to finish during a shutdown. It is fixed, so that a stuck client can't delay a stop.
const CLIENTS_STOP_TIME: Duration = Duration::from_millis(800);

/// Maximum time for the calls of other members to finish during a shutdown.
const MEMBERS_STOP_TIME: Duration = Duration::from_millis(200);

/// Makes a server accept the connections of other members, for a member that is still starting.
pub type ServePeers = Box<dyn Fn(&Server, &App) + Send + Sync>;

/// A running member. Dropping it stops the member and aborts its connections.
///
/// A [`Server`](crate::Server) adds sockets and decides when it stops. Tests and the simulation do that themselves.
pub struct Instance {
    /// The member.
    pub member: Member,
    /// Its metrics.
    pub metrics: Metrics,
    pub(crate) clients: Server,
    pub(crate) peers: Server,
    stop: CancellationToken,
    /// Closed last, after all calls have ended.
    audit_log: Option<AuditLog>,
}

impl Instance {
    /// The last step of [`Instance::start`], for tests: starts a member on this storage without asking other members.
    /// The flags for data, sockets, relays and the audit log have no effect.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the member can't be started.
    pub fn new(storage: Storage, config: &Config, environment: Environment) -> Result<Instance, StartError> {
        Instance::with_metrics(
            Origin::Raft { storage, joined: None },
            config,
            environment,
            Metrics::new(config.metrics),
        )
    }

    pub(crate) fn with_metrics(
        origin: Origin<'_>,
        config: &Config,
        environment: Environment,
        metrics: Metrics,
    ) -> Result<Instance, StartError> {
        let stop = CancellationToken::new();
        let member = Member::start(origin, config, environment, metrics.clone(), &stop);
        // Some of its tasks may have started.
        let member = member.inspect_err(|_| stop.cancel())?;
        let clients = Server::new(config.client_transport(), metrics.transport.clone(), member.serving());
        let peers = Server::new(config.peer_transport(), metrics.transport.clone(), stop.clone());
        Ok(Instance { member, metrics, clients, peers, stop, audit_log: None })
    }

    /// Adapts the member, for example with [`Member::with_requests`]. This affects only later listeners.
    #[must_use]
    pub fn map(self, adapt: impl FnOnce(Member) -> Member) -> Instance {
        Instance { member: adapt(self.member), ..self }
    }

    /// Records the calls of clients on later listeners.
    #[must_use]
    pub fn with_audit_log(self, log: AuditLog) -> Instance {
        Instance { member: self.member.with_audit_log(&log), audit_log: Some(log), ..self }
    }

    /// Serves clients on a listener. [`Member::set_serving`] announces this to health checks.
    pub fn serve_clients(&self, listener: impl Listener) {
        self.clients.serve(listener, self.member.app());
    }

    /// Serves other members on a listener.
    pub fn serve_peers(&self, listener: impl Listener) {
        self.peers.serve(listener, self.member.peer_app());
    }

    /// Stops serving clients, and then stops the member. Returns whether all running calls were completed.
    pub async fn stop(self) -> bool {
        self.member.set_stopping().await;
        // Clients are stopped first, since their calls may need answers from other members.
        let answered = self.clients.shutdown(CLIENTS_STOP_TIME).await;
        let ended = self.peers.shutdown(MEMBERS_STOP_TIME).await;
        self.member.running.ended().await;
        drop(self.audit_log);
        answered && ended
    }

    /// Stops the member and both servers at once, and gives running calls this much time to finish.
    pub async fn stop_within(self, limit: Duration) {
        self.stop.cancel();
        tokio::join!(self.clients.shutdown(limit), self.peers.shutdown(limit));
        self.member.running.ended().await;
    }

    /// Aborts all connections without telling clients, and waits until the member has ended.
    pub async fn abort(self) {
        drop((self.clients, self.peers));
        self.member.running.ended().await;
    }
}
