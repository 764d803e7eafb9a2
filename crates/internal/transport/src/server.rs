//! Accepts connections, serves each in its own task, and shuts them down.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::call::service::{App, CertificateName, ConnectedClient};
use crate::connection::{self, busy::BusyQueue};
use crate::listener::{Accepted, Listener};
use crate::metrics::TransportMetrics;
use crate::settings::TransportSettings;
use crate::state::{ConnectionState, ServerState};
use crate::usage::ConnectionUsage;

/// Pause after a failed accept. If no file descriptors are left, the next attempt would fail immediately as well.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time to wait for aborted connections to end.
const ABORT_TIME: Duration = Duration::from_millis(200);

/// Serves any number of listeners. Dropping it aborts all of its connections.
#[derive(Debug)]
pub struct TransportServer(Arc<ServerState>);

impl TransportServer {
    /// Creates a server without listeners. When `stop` is cancelled, it stops accepting connections and calls, tells
    /// clients so (GOAWAY), ends the streams that it sends with the status Unavailable, and finishes all other calls.
    pub fn new(
        settings: TransportSettings,
        metrics: Arc<TransportMetrics>,
        stop: CancellationToken,
    ) -> TransportServer {
        TransportServer(Arc::new(ServerState::new(settings, metrics, stop)))
    }

    /// Returns a function that reports the bytes that count against this server's memory budget, which counts whole
    /// blocks of 64 KiB.
    pub fn budget_probe(&self) -> impl Fn() -> usize + Send + use<> {
        let budget = self.0.budget.clone();
        move || budget.used_bytes()
    }

    /// Accepts connections in the background and serves `app` on them, until the server stops.
    pub fn serve(&self, listener: impl Listener, app: App) {
        let accepting = accept_connections(self.0.clone(), listener, Arc::new(app));
        self.0.tasks.spawn(accepting);
    }

    /// Shuts down gracefully, and aborts calls that take longer than `grace_period`. Returns whether all calls were
    /// finished.
    pub async fn shutdown(self, grace_period: Duration) -> bool {
        let ServerState {
            stop, kill, tasks, ..
        } = &*self.0;

        stop.cancel();
        tasks.close();
        if tokio::time::timeout(grace_period, tasks.wait())
            .await
            .is_ok()
        {
            return true;
        }

        kill.cancel();
        if tokio::time::timeout(ABORT_TIME, tasks.wait())
            .await
            .is_err()
        {
            tracing::debug!(tasks = tasks.len(), "requests outlive their connections");
        }
        false
    }
}

impl Drop for TransportServer {
    fn drop(&mut self) {
        // Connections must not outlive the server.
        self.0.stop.cancel();
        self.0.kill.cancel();
    }
}

/// Accepts connections until the server stops.
async fn accept_connections(server: Arc<ServerState>, mut listener: impl Listener, app: Arc<App>) {
    let busy = BusyQueue::new(app.usage.clone());
    loop {
        let accepted = tokio::select! {
            biased;
            () = server.stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };

        match accepted {
            Ok(accepted) => spawn_connection(&server, accepted, app.clone(), &busy),
            Err(error) => {
                tracing::warn!(%error, "can't accept a connection");
                let pause = tokio::time::sleep(ACCEPT_PAUSE);
                server.stop.run_until_cancelled(pause).await;
            }
        }
    }
}

/// Serves a connection in a task of its own.
///
/// This must not be generic: the whole connection would be compiled in the caller's crate, which may be unoptimised.
fn spawn_connection(
    server: &Arc<ServerState>,
    accepted: Accepted,
    app: Arc<App>,
    busy: &BusyQueue,
) {
    let id = server.next_client_id(accepted.peer);
    let connection = Arc::new(ConnectionState::new(
        server.open_account(id),
        server.streams.share(),
    ));
    if let Some(slot) = accepted.slot {
        slot.observe(&connection);
    }

    let table = app.usage.clone();
    let client = Arc::new(ConnectedClient {
        usage: table.map(|table| ConnectionUsage::new(table, accepted.peer.ip())),
        server: server.clone(),
        app,
        connection,
        id,
        certificate: accepted
            .certificate_name
            .map(|name| CertificateName(name.into())),
        is_encrypted: accepted.is_encrypted,
    });
    server.spawn(id, connection::run(accepted.stream, client, busy.handle()));
}
