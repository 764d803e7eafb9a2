//! Accepts connections, serves each in its own task, and shuts them down.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::budget::Budget;
use crate::call::service::Client;
use crate::connection::busy::BusyQueue;
use crate::metrics::GaugeGuard;
use crate::state::ConnectionState;
use crate::{
    Accepted, App, CertificateName, ClientId, Listener, Metrics, Settings, WorkAccount, connection,
};

/// Pause after a failed accept. If no file descriptors are left, the next attempt would fail immediately as well.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time to wait for aborted connections to end.
const CUT_TIME: Duration = Duration::from_millis(200);

/// Serves any number of listeners. Dropping it aborts all of its connections.
#[derive(Debug)]
pub struct Server(Arc<ServerState>);

/// State that the connections of a server share.
#[derive(Debug)]
pub(crate) struct ServerState {
    pub(crate) settings: Settings,
    budget: Arc<Budget>,
    wide_windows: Arc<Semaphore>,
    pub(crate) metrics: Arc<Metrics>,
    /// Number of connections that all listeners have accepted.
    accepted: AtomicU64,
    /// Starts the graceful shutdown: no new connections and calls.
    pub(crate) stop: CancellationToken,
    /// Aborts connections and calls.
    kill: CancellationToken,
    tasks: TaskTracker,
}

impl Server {
    /// Creates a server without listeners. When `stop` is cancelled, it stops accepting connections and calls, tells
    /// clients so (GOAWAY), ends the streams that it sends with the status Unavailable, and finishes all other calls.
    pub fn new(settings: Settings, metrics: Arc<Metrics>, stop: CancellationToken) -> Server {
        Server(Arc::new(ServerState {
            settings,
            budget: Budget::new(settings.budget_bytes(), metrics.budget.clone()),
            wide_windows: Arc::new(Semaphore::new(settings.max_wide_windows())),
            metrics,
            accepted: AtomicU64::new(0),
            stop,
            kill: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }))
    }

    /// Accepts connections in the background and serves `app` on them, until the server stops.
    pub fn serve(&self, listener: impl Listener, app: App) {
        self.0
            .tasks
            .spawn(self.0.clone().accept(listener, Arc::new(app)));
    }

    /// Shuts down gracefully, and aborts calls that take longer than `bound`. Returns whether all calls were finished.
    pub async fn shutdown(self, bound: Duration) -> bool {
        let ServerState {
            stop, kill, tasks, ..
        } = &*self.0;
        stop.cancel();
        tasks.close();
        let finished = tokio::time::timeout(bound, tasks.wait()).await.is_ok();
        if !finished {
            kill.cancel();
            if tokio::time::timeout(CUT_TIME, tasks.wait()).await.is_err() {
                tracing::debug!(tasks = tasks.len(), "requests outlive their connections");
            }
        }
        finished
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Connections must not outlive the server.
        self.0.stop.cancel();
        self.0.kill.cancel();
    }
}

impl ServerState {
    async fn accept(self: Arc<Self>, mut listener: impl Listener, app: Arc<App>) {
        let busy = BusyQueue::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(accepted) => self.serve(accepted, app.clone(), &busy),
                Err(error) => {
                    tracing::warn!(%error, "can't accept a connection");
                    self.stop
                        .run_until_cancelled(tokio::time::sleep(ACCEPT_PAUSE))
                        .await;
                }
            }
        }
    }

    /// Serves a connection in a task of its own.
    ///
    /// This must not be generic: the whole connection would be compiled in the caller's crate, which may be unoptimised.
    fn serve(self: &Arc<Self>, accepted: Accepted, app: Arc<App>, busy: &BusyQueue) {
        let Accepted {
            stream,
            peer,
            certificate_name,
            is_encrypted,
            slot,
        } = accepted;
        let id = ClientId::new(peer, self.accepted.fetch_add(1, Relaxed) + 1);
        let connection = Arc::new(ConnectionState::new(
            self.budget.account(id, self.kill.child_token()),
        ));
        if let Some(slot) = slot {
            slot.observe(&connection);
        }
        let certificate = certificate_name.map(|name| CertificateName(name.into()));
        let client = Client {
            server: self.clone(),
            app,
            connection,
            id,
            certificate,
            is_encrypted,
        };
        self.spawn(id, connection::run(stream, Arc::new(client), busy.handle()));
    }

    /// Returns a permit for a wide window, unless too many connections have one.
    pub(crate) fn wide_window_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.wide_windows.clone().try_acquire_owned().ok()
    }

    /// Runs a task that works for a client, and counts as a connection.
    pub(crate) fn spawn(&self, client: ClientId, task: impl Future + Send + 'static) {
        let open = GaugeGuard::increment(&self.metrics.open_connections);
        self.tasks.spawn(WorkAccount::scope(client, async move {
            let _open = open;
            task.await;
        }));
    }
}
