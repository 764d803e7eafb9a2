//! Accepts connections, serves each in its own task, and shuts them down.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use stentor_metrics::GaugeGuard;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::budget::Budget;
use crate::call::service::{App, ConnectionService, Shared};
use crate::client::{ClientId, WorkAccount};
use crate::connection::busy::BusyQueue;
use crate::connection::{self, ByteStream};
use crate::listener::Listener;
use crate::listener::limit::Slot;
use crate::metrics::Metrics;
use crate::settings::Settings;

/// Pause after a failed accept. If no file descriptors are left, the next attempt would fail immediately as well.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time to wait for aborted connections to end.
const CUT_TIME: Duration = Duration::from_millis(200);

/// Serves any number of listeners. Dropping it aborts all of its connections.
#[derive(Debug)]
pub struct Server {
    settings: Settings,
    budget: Arc<Budget>,
    metrics: Arc<Metrics>,
    /// Number of connections that all listeners have accepted.
    accepted: Arc<AtomicU64>,
    /// Starts the graceful shutdown: no new connections and calls.
    stop: CancellationToken,
    /// Aborts connections and calls.
    kill: CancellationToken,
    tasks: TaskTracker,
}

impl Server {
    /// Creates a server without listeners. When `stop` is cancelled, it stops accepting connections and calls, tells
    /// clients so (GOAWAY), ends the streams that it sends with the status Unavailable, and finishes all other calls.
    pub fn new(settings: Settings, metrics: Arc<Metrics>, stop: CancellationToken) -> Server {
        Server {
            settings,
            budget: Budget::new(settings.budget_bytes(), metrics.budget.clone()),
            metrics,
            accepted: Arc::default(),
            stop,
            kill: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }
    }

    /// Accepts connections in the background and serves `app` on them, until the server stops.
    pub fn serve<L: Listener>(&self, listener: L, app: App) {
        let shared = |is_encrypted| Shared {
            app: app.clone(),
            metrics: self.metrics.clone(),
            stop: self.stop.clone(),
            settings: self.settings,
            is_encrypted,
            tasks: self.tasks.clone(),
        };
        let acceptor = Acceptor {
            plain: Arc::new(shared(false)),
            encrypted: Arc::new(shared(true)),
            accepted: self.accepted.clone(),
            budget: self.budget.clone(),
            tasks: self.tasks.clone(),
            kill: self.kill.clone(),
        };
        self.tasks.spawn(acceptor.run(listener));
    }

    /// Shuts down gracefully, and aborts calls that take longer than `bound`. Returns whether all calls were finished.
    pub async fn shutdown(self, bound: Duration) -> bool {
        self.stop.cancel();
        self.tasks.close();
        let finished = tokio::time::timeout(bound, self.tasks.wait()).await.is_ok();
        if !finished {
            self.kill.cancel();
            if tokio::time::timeout(CUT_TIME, self.tasks.wait()).await.is_err() {
                tracing::debug!(tasks = self.tasks.len(), "requests outlive their connections");
            }
        }
        finished
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Connections must not outlive the server.
        self.stop.cancel();
        self.kill.cancel();
    }
}

struct Acceptor {
    /// State for connections without and with TLS. A listener may have both.
    plain: Arc<Shared>,
    encrypted: Arc<Shared>,
    accepted: Arc<AtomicU64>,
    budget: Arc<Budget>,
    tasks: TaskTracker,
    kill: CancellationToken,
}

impl Acceptor {
    async fn run<L: Listener>(self, mut listener: L) {
        let stop = self.plain.stop.clone();
        let busy = BusyQueue::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let (name, slot) = (L::certificate_name(&stream), L::slot(&stream).cloned());
                    let shared = if L::is_encrypted(&stream) { &self.encrypted } else { &self.plain };
                    self.serve(shared, Box::new(stream), peer, name, slot, &busy);
                }
                Err(error) => {
                    tracing::warn!(%error, "can't accept a connection");
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = tokio::time::sleep(ACCEPT_PAUSE) => {}
                    }
                }
            }
        }
    }

    /// Serves a connection in a task of its own. `name` is the common name of the client's certificate.
    ///
    /// This must not be generic: the whole connection would be compiled in the caller's crate, which may be unoptimised.
    fn serve(
        &self,
        shared: &Arc<Shared>,
        stream: Box<dyn ByteStream>,
        peer: SocketAddr,
        name: Option<String>,
        slot: Option<Arc<Slot>>,
        busy: &BusyQueue,
    ) {
        let id = ClientId::new(peer, self.accepted.fetch_add(1, Relaxed) + 1);
        let kill = self.kill.child_token();
        let account = self.budget.account(id, kill.clone());
        let service = ConnectionService::new(Arc::clone(shared), id, name, account);
        if let Some(slot) = slot {
            slot.observe(service.state());
        }
        let open = GaugeGuard::increment(&shared.metrics.open_connections);
        let run = connection::run(stream, service, shared.settings, busy.handle(), shared.stop.clone(), kill);
        self.tasks.spawn(WorkAccount::scope(id, async move {
            let _open = open;
            run.await;
        }));
    }
}
