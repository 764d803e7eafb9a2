//! State that the connections of a server share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use stentor_conventions::allowance::Allowance;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::budget::{Budget, MemoryAccount};
use crate::client::{ClientId, CurrentConnection};
use crate::metrics::{GaugeGuard, TransportMetrics};
use crate::settings::TransportSettings;

/// The settings, the memory and the tasks of a server.
#[derive(Debug)]
pub(crate) struct ServerState {
    pub(crate) settings: TransportSettings,
    pub(crate) budget: Arc<Budget>,
    pub(crate) streams: Allowance,
    wide_windows: Arc<Semaphore>,
    pub(crate) metrics: Arc<TransportMetrics>,
    /// Number of connections that all listeners have accepted.
    accepted: AtomicU64,
    /// Starts the graceful shutdown: no new connections and calls.
    pub(crate) stop: CancellationToken,
    /// Aborts connections and calls.
    pub(crate) kill: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl ServerState {
    pub(crate) fn new(
        settings: TransportSettings,
        metrics: Arc<TransportMetrics>,
        stop: CancellationToken,
    ) -> ServerState {
        ServerState {
            settings,
            budget: Budget::new(settings.buffers, metrics.budget.clone()),
            streams: Allowance::new(settings.max_streams),
            wide_windows: Arc::new(Semaphore::new(settings.max_wide_windows())),
            metrics,
            accepted: AtomicU64::new(0),
            stop,
            kill: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }
    }

    /// Numbers a new connection from `peer`.
    pub(crate) fn next_client_id(&self, peer: SocketAddr) -> ClientId {
        ClientId::new(peer, self.accepted.fetch_add(1, Relaxed) + 1)
    }

    /// Opens the memory account of a new connection.
    pub(crate) fn open_account(&self, client: ClientId) -> MemoryAccount {
        self.budget.account(client, self.kill.child_token())
    }

    /// Returns a permit for a wide window, unless too many connections have one.
    pub(crate) fn wide_window_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.wide_windows.clone().try_acquire_owned().ok()
    }

    /// Runs a task that works for a client, and counts as a connection.
    pub(crate) fn spawn(&self, client: ClientId, task: impl Future + Send + 'static) {
        let open = GaugeGuard::increment(&self.metrics.open_connections);
        self.tasks
            .spawn(CurrentConnection::scope(client, async move {
                let _open = open;
                task.await;
            }));
    }
}
