//! A member in this process, and clients that reach it over a link with faults. Tests pause tokio's clock.

mod in_process;
mod route;

use std::collections::HashMap;
use std::io;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) use in_process::fixture;
pub(crate) use route::{Route, over};
use stentor_client::{Client, ClientBuilder, ErrorKind, Result, Revision};
pub(crate) use stentor_harness::in_process::until;
use stentor_harness::in_process::{Setup, TestCluster, TestMember};
use stentor_server::config::Config;
use stentor_server::ops::metrics::MemberMetrics;
use stentor_transport::{Admitted, App, Interceptor, MemoryPort, TransportServer};
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;

/// Timeout for steps that depend only on timers in paused time.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(600);

/// Turns a connection to the member into the one that a client gets.
pub(crate) type Wrap = Arc<dyn Fn(DuplexStream) -> DuplexStream + Send + Sync>;

/// A member with its listeners.
pub(crate) struct TestServer {
    server: TestMember,
    /// Route that clients take, unless they use another one.
    pub(crate) network: Route,
    /// Further listeners by address.
    listeners: Arc<Mutex<HashMap<String, (TestListener, Wrap)>>>,
    /// Client with a separate, reliable connection.
    admin: Client,
}

impl Deref for TestServer {
    type Target = TestMember;

    fn deref(&self) -> &TestMember {
        &self.server
    }
}

impl TestServer {
    pub(crate) async fn start() -> TestServer {
        TestServer::with_flags(&[]).await
    }

    /// Starts a member with additional command line flags.
    pub(crate) async fn with_flags(flags: &[&str]) -> TestServer {
        TestServer::new(TestMember::start(flags).await)
    }

    /// Starts a member of a cluster that is identified by `number`.
    pub(crate) async fn of_cluster(number: u64) -> TestServer {
        TestServer::new(Setup::new(&[]).with_seed(number).start().await)
    }

    /// Starts a cluster with this id from a backup of the member.
    pub(crate) async fn restored_as(&self, cluster_id: u64) -> TestServer {
        let setup = Setup::restored(&self.back_up(), &[&format!("--cluster-id={cluster_id}")]);
        TestServer::new(setup.with_seed(cluster_id).start().await)
    }

    pub(crate) fn new(server: TestMember) -> TestServer {
        let network = Route::to(server.port());
        let admin = Route::to(server.port()).client();
        TestServer {
            server,
            network,
            listeners: Arc::default(),
            admin,
        }
    }

    pub(crate) fn client(&self) -> Client {
        self.builder().build().unwrap()
    }

    /// Returns a builder for a client with one endpoint.
    pub(crate) fn builder(&self) -> ClientBuilder {
        self.network.builder()
    }

    /// Returns a client whose call timeout leaves time to retry a call.
    pub(crate) fn retrying_client(&self) -> Client {
        self.builder()
            .call_timeout(Duration::from_secs(30))
            .build()
            .unwrap()
    }

    /// Waits for a write after revision `before` while responses are dropped, and then lets the client reconnect.
    pub(crate) async fn lose_response(&self, before: i64) {
        until(|| self.revision() > before).await;
        self.network.cut();
        self.network.drop_responses(false);
    }

    /// Returns another route to the member.
    pub(crate) fn other_network(&self) -> Route {
        Route::to(self.port())
    }

    /// Returns a route to the member's peer port.
    pub(crate) fn peer_network(&self) -> Route {
        let port = MemoryPort::default();
        self.serve_peers(port.listen());
        Route::to(port)
    }

    /// Returns a route to the member through a proxy, which refuses some calls by their path, such as
    /// `/etcdserverpb.KV/Put`.
    pub(crate) fn proxy(
        &self,
        refuses: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> (Route, TestListener) {
        let interceptor = Interceptor::new(move |call| match refuses(call.path) {
            true => Err(tonic::Status::unknown("refused by a proxy").into()),
            false => Ok(Admitted::default()),
        });
        let listener = self.listen(self.app().with_interceptor(interceptor));
        (Route::to(listener.port()), listener)
    }

    fn listen(&self, app: App) -> TestListener {
        TestListener::open(self.config(), &self.metrics, app)
    }

    // Writes, through a separate and reliable connection.

    pub(crate) async fn put(&self, key: &str, value: &str) -> Revision {
        self.admin.put(key, value).await.unwrap()
    }

    pub(crate) async fn delete(&self, key: &str) -> Revision {
        self.admin.delete(key).await.unwrap().revision
    }

    pub(crate) async fn compact(&self, revision: Revision) {
        self.admin.compact(revision).physical().await.unwrap();
    }

    // Further addresses, each of which can be closed and opened again.

    /// Serves under an address, `host:port`.
    pub(crate) fn open(&self, address: &str) {
        self.open_with(address, Arc::new(|pipe| pipe));
    }

    /// Serves under an address, and passes its connections through `wrap`.
    pub(crate) fn open_with(&self, address: &str, wrap: Wrap) {
        let listener = self.listen(self.app());
        self.listeners
            .lock()
            .unwrap()
            .insert(address.to_owned(), (listener, wrap));
    }

    /// Closes an address and its connections.
    pub(crate) async fn shut(&self, address: &str) {
        let (listener, _) = self
            .listeners
            .lock()
            .unwrap()
            .remove(address)
            .expect("it is open");
        listener.server.shutdown(Duration::ZERO).await;
    }

    /// Returns a builder for a client that uses these addresses of the member.
    pub(crate) fn by_address(&self, endpoints: &[&str]) -> ClientBuilder {
        let listeners = self.listeners.clone();
        Client::builder(endpoints)
            .seed(1)
            .connector(move |endpoint| {
                let pipe = match listeners.lock().unwrap().get(endpoint.authority()) {
                    Some((listener, wrap)) => listener.port.connect().map(&**wrap),
                    None => Err(io::ErrorKind::ConnectionRefused.into()),
                };
                async { pipe }
            })
    }
}

/// A port with its own server, which serves until it is dropped.
pub(crate) struct TestListener {
    server: TransportServer,
    port: MemoryPort,
}

impl TestListener {
    fn open(config: &Config, metrics: &MemberMetrics, app: App) -> TestListener {
        let server = TransportServer::new(
            config.client_transport(),
            metrics.transport.clone(),
            CancellationToken::new(),
        );
        let port = MemoryPort::default();
        server.serve(port.listen(), app);
        TestListener { server, port }
    }

    /// Serves the clients of a member of a cluster.
    pub(crate) fn of_member(cluster: &TestCluster, number: usize) -> TestListener {
        TestListener::open(
            &Config::from_flags(&[]).unwrap(),
            cluster.metrics(number),
            cluster.member(number).app(),
        )
    }

    /// Passes every call to a handler.
    pub(crate) fn of_handler(handler: axum::routing::MethodRouter) -> TestListener {
        let config = Config::from_flags(&[]).unwrap();
        let app = App::new(
            axum::Router::new().route("/{*call}", handler).into(),
            axum::Router::new(),
        );
        TestListener::open(&config, &MemberMetrics::new(config.metrics), app)
    }

    pub(crate) fn port(&self) -> MemoryPort {
        self.port.clone()
    }
}

/// Starts a server that refuses every call with this status, and counts the calls.
pub(crate) fn refusing_server(
    code: &'static str,
    message: &'static str,
) -> (TestListener, Arc<AtomicU64>) {
    let headers = [
        ("content-type", "application/grpc"),
        ("grpc-status", code),
        ("grpc-message", message),
    ];
    let calls = Arc::new(AtomicU64::new(0));
    let counted = calls.clone();
    let response = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        std::future::ready(headers)
    };
    (
        TestListener::of_handler(axum::routing::any(response)),
        calls,
    )
}

/// Checks that a call failed with this kind of error.
#[track_caller]
pub(crate) fn failed<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind) {
    let error = result.expect_err("it should have failed");
    assert_eq!(error.kind(), kind, "{error}");
}

/// Waits for a future for at most [`TIMEOUT`].
#[track_caller]
pub(crate) fn soon<T>(future: impl IntoFuture<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        match tokio::time::timeout(TIMEOUT, future).await {
            Ok(done) => done,
            Err(_) => panic!("timed out at {caller}"),
        }
    }
}

/// Returns a runtime with a paused clock, for tests that decide when a runtime begins and ends.
pub(crate) fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
}
