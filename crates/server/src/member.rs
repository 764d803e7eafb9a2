//! A running member: a node, with the watch hub, the services and the connections around it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use futures::future::{BoxFuture, FutureExt};
use stentor_kv_watch::{interceptor, wake_streams};
use stentor_node::journal::Attached;
use stentor_node::{
    Environment, Joined, LowDiskSpace, Node, Received, StartError, Storage, Tasks, Workers,
};
use stentor_relay::requests::RelayLayer;
use stentor_state::StateStore;
use stentor_transport::timeline::Tracer;
use stentor_transport::{App, BrowserRules, Interceptor, Listener, LocalGrpc, TransportServer};
use stentor_watch::engine::Hub;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::grpc::coordination::{Background, Coordination};
use crate::api::http::{self, MemberProbe, gateway};
use crate::api::{console, grpc, peer};
use crate::config::Config;
use crate::ops::audit::AuditLog;
use crate::ops::backups::{DbBackup, Scheduler};
use crate::ops::metrics::MemberMetrics;
use crate::ops::watchers::Sampler;
use crate::ops::{history_growth, prefix_usage};
use crate::os::files;

/// Maximum time for client calls to finish during a shutdown. It is fixed, so that a stuck client can't delay a stop.
const CLIENTS_STOP_TIME: Duration = Duration::from_millis(800);

/// Maximum time for the calls of other members to finish during a shutdown.
const MEMBERS_STOP_TIME: Duration = Duration::from_millis(200);

/// A cache frees the entries that were unused for a whole period of this length.
const CACHE_PERIOD: Duration = Duration::from_secs(120);

/// Serves an app on the listeners for other members, while the member is still starting.
pub type ServePeers = Box<dyn Fn(&TransportServer, &App) + Send + Sync>;

/// The data from which a member starts.
pub(crate) enum MemberOrigin<'a> {
    /// A store and a Raft log. `joined` is for a member that has joined a cluster and has no data yet.
    Raft {
        storage: Storage,
        joined: Option<&'a Joined>,
    },
    /// A journal, and the local store that matches it.
    Journal {
        attached: Box<Attached>,
        received: Arc<dyn Received>,
    },
}

impl MemberOrigin<'_> {
    /// Returns the storage for received stores, which may replace the current one.
    fn received(&self) -> Arc<dyn Received> {
        match self {
            MemberOrigin::Raft { storage, .. } => storage.received.clone(),
            MemberOrigin::Journal { received, .. } => received.clone(),
        }
    }

    fn start_node(
        self,
        config: &Config,
        environment: Environment,
        metrics: &MemberMetrics,
        stop: &CancellationToken,
    ) -> Result<(Arc<Node>, Tasks), StartError> {
        let metrics = metrics.node.clone();
        match self {
            MemberOrigin::Raft { storage, joined } => {
                Node::start(storage, &config.node, environment, metrics, joined, stop)
            }
            MemberOrigin::Journal { attached, .. } => {
                Node::start_on_journal(*attached, &config.node, environment, metrics, stop)
            }
        }
    }
}

/// A running member of a cluster. Dropping it stops the member and aborts its connections.
///
/// It is the middle one of three layers:
///
/// - A [`Node`] is the replicated state and its background tasks. It knows no clients.
/// - A `Member` adds the watch hub, the services and the connections. It serves the listeners that it is given, on the
///   caller's runtime. Tests and the simulation start this.
/// - A [`Server`](crate::Server) adds threads and sockets, and decides when its member stops or is replaced.
pub struct Member {
    /// The replicated state.
    pub node: Arc<Node>,
    /// The metrics of all layers.
    pub metrics: MemberMetrics,
    routes: Routes,
    /// Serves the calls of clients, if this member is a relay.
    pub(crate) requests: Option<RelayLayer>,
    /// The services for other members.
    pub(crate) peer_app: App,
    interceptor: Interceptor,
    tracer: Option<Arc<dyn Tracer>>,
    probe: Arc<MemberProbe>,
    health: HealthReporter,
    pub(crate) tasks: Tasks,
    client_rules: BrowserRules,
    metrics_rules: BrowserRules,
    /// Endpoints of the JSON gateway and the console; none if the gateway is disabled.
    gateway: Router,
    /// The connections of clients.
    pub(crate) clients: TransportServer,
    /// The connections of other members.
    pub(crate) peers: TransportServer,
    /// Cancelled once clients are served.
    serving: CancellationToken,
    stop: CancellationToken,
    /// Closed last, after all calls have ended.
    audit_log: Option<AuditLog>,
}

impl Member {
    /// The last step of [`Member::start`], for tests: starts a member on this storage without asking other members.
    /// The flags for data, sockets, relays and the audit log have no effect.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the member can't be started.
    pub fn new(
        storage: Storage,
        config: &Config,
        environment: Environment,
    ) -> Result<Member, StartError> {
        let origin = MemberOrigin::Raft {
            storage,
            joined: None,
        };
        Member::open(
            origin,
            config,
            environment,
            MemberMetrics::new(config.metrics),
        )
    }

    /// Opens the store and the log, and starts the background tasks. Call this in the runtime that serves the member.
    pub(crate) fn open(
        origin: MemberOrigin<'_>,
        config: &Config,
        environment: Environment,
        metrics: MemberMetrics,
    ) -> Result<Member, StartError> {
        let stop = &CancellationToken::new();
        // If a step fails, the tasks of the earlier steps must end.
        let stop_on_error = stop.clone().drop_guard();

        let received = origin.received();
        let (node, mut tasks) = origin.start_node(config, environment, &metrics, stop)?;
        let hub = Hub::with_archive(node.store().mvcc(), node.history.archive(), config.hub());

        // Client services get their own token, so that they can stop first, and their running calls can still use the
        // node.
        let stop_clients = stop.child_token();
        let background = Background::new(stop.clone());
        let coordination =
            Coordination::new(&node, hub.clone(), background.clone(), stop_clients.clone());
        let (routes, health) = grpc::routes(
            &node,
            config,
            &metrics,
            hub.clone(),
            coordination,
            &stop_clients,
        );

        let mut spawner = TaskSpawner {
            tasks: &mut tasks,
            config,
            metrics: &metrics,
            stop,
        };
        spawner.spawn_upkeep(&node, &hub)?;
        let serving = CancellationToken::new();
        spawner.spawn_reports_and_backups(&node, &hub, &serving)?;
        spawner.spawn(Workers::Tasks, "coordination", background.ended().boxed())?;
        let tracer = spawner.spawn_tracer()?;

        let probe = Arc::new(MemberProbe {
            node: node.clone(),
            hub,
            metrics: metrics.clone(),
            is_starting: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            compacted_start: config.compacted_start,
            stays_read_only: config.read_only_after_disk_failure,
        });
        let interceptor = interceptor(&node, max_txn_ops(config), metrics.clients.clone());
        let gateway = gateway_router(config);

        Ok(Member {
            peer_app: peer::app(&node, received, stop.clone()),
            node,
            routes,
            requests: None,
            interceptor,
            tracer,
            probe,
            health,
            tasks,
            client_rules: config.browser_rules.clone(),
            metrics_rules: config.metrics_browser_rules(),
            gateway,
            clients: TransportServer::new(
                config.client_transport(),
                metrics.transport.clone(),
                stop_clients,
            ),
            peers: TransportServer::new(
                config.peer_transport(),
                metrics.transport.clone(),
                stop.clone(),
            ),
            metrics,
            serving,
            stop: stop_on_error.disarm(),
            audit_log: None,
        })
    }

    /// Makes the member a relay of another cluster, for the listeners that are served from now on. Call this before
    /// [`Member::with_audit_log`], so that forwarded calls are recorded too.
    #[must_use]
    pub fn with_requests(self, requests: &RelayLayer) -> Member {
        Member {
            routes: requests.wrap(self.routes, &self.probe.hub),
            requests: Some(requests.clone()),
            ..self
        }
    }

    /// Records client calls in an audit log, for the listeners that are served from now on.
    #[must_use]
    pub fn with_audit_log(self, log: AuditLog) -> Member {
        let interceptor = log.observe(self.interceptor, self.node.accounts.clone());
        let routes = log.wrap(self.routes, self.requests.clone());
        Member {
            routes,
            interceptor,
            audit_log: Some(log),
            ..self
        }
    }

    /// Serves clients on a listener. [`Member::set_serving`] announces this to health checks.
    pub fn serve_clients(&self, listener: impl Listener) {
        self.clients.serve(listener, self.app());
    }

    /// Serves other members on a listener.
    pub fn serve_peers(&self, listener: impl Listener) {
        self.peers.serve(listener, self.peer_app.clone());
    }

    /// Returns a function that reports the bytes that count against the memory budget of clients. For the simulation.
    pub fn client_budget_probe(&self) -> Box<dyn Fn() -> usize + Send> {
        Box::new(self.clients.budget_probe())
    }

    /// Returns the gRPC services and the HTTP endpoints for clients, for a single port.
    pub fn app(&self) -> App {
        self.client_app(self.http(self.gateway.clone()))
    }

    /// Returns only the gRPC services for clients.
    pub(crate) fn grpc_app(&self) -> App {
        self.client_app(Router::new())
    }

    fn client_app(&self, http: Router) -> App {
        let app = App::new(self.routes.clone(), http).with_interceptor(self.interceptor.clone());
        app.with_browser_rules(self.client_rules.clone())
            .with_tracer(self.tracer.clone())
            .with_usage(self.metrics.usage.clone())
    }

    /// Returns the HTTP endpoints for monitoring.
    pub(crate) fn metrics_app(&self) -> App {
        App::http_only(self.http(Router::new())).with_browser_rules(self.metrics_rules.clone())
    }

    fn http(&self, gateway: Router) -> Router {
        http::router(self.probe.clone(), self.metrics.clone(), gateway)
    }

    /// Awaits the steps of a start. Until they have succeeded, readiness checks fail at once, and say what the member
    /// waits for.
    pub(crate) async fn while_starting<E>(
        &self,
        steps: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        self.probe.is_starting.store(true, Ordering::Relaxed);
        steps.await?;
        self.probe.is_starting.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Makes gRPC health checks report that clients are served, and lets the backup at `member/snap/db` begin.
    pub async fn set_serving(&self) {
        self.serving.cancel();
        self.health
            .set_service_status("", ServingStatus::Serving)
            .await;
    }

    /// Makes gRPC health checks and /livez fail permanently.
    pub(crate) async fn set_stopping(&self) {
        self.probe.is_stopping.store(true, Ordering::Relaxed);
        self.health
            .set_service_status("", ServingStatus::NotServing)
            .await;
    }

    /// Stops serving clients, and then stops the node. Returns whether all running calls were completed.
    pub async fn stop(self) -> bool {
        self.set_stopping().await;

        // Clients are stopped first, since their calls may need responses from other members.
        let clients_finished = self.clients.shutdown(CLIENTS_STOP_TIME).await;
        let peers_finished = self.peers.shutdown(MEMBERS_STOP_TIME).await;

        self.tasks.ended().await;
        drop(self.audit_log);
        clients_finished && peers_finished
    }

    /// Stops the node and all connections at once, and gives running calls this much time to finish.
    pub async fn stop_within(self, limit: Duration) {
        self.stop.cancel();
        tokio::join!(self.clients.shutdown(limit), self.peers.shutdown(limit));
        self.tasks.ended().await;
    }

    /// Aborts all connections without telling clients, and waits until the node's tasks have ended.
    pub async fn abort(self) {
        drop((self.clients, self.peers));
        self.tasks.ended().await;
    }
}

/// Starts the background tasks that a member adds to those of its node.
struct TaskSpawner<'a> {
    tasks: &'a mut Tasks,
    config: &'a Config,
    metrics: &'a MemberMetrics,
    stop: &'a CancellationToken,
}

impl TaskSpawner<'_> {
    /// Starts the tasks that look after watchers, readers, the usage of clients, the gates, and caches.
    fn spawn_upkeep(&mut self, node: &Node, hub: &Arc<Hub>) -> Result<(), StartError> {
        let environment = &node.local.environment;
        let sampler = Sampler::new(
            hub.clone(),
            self.config.slow_watcher_time,
            self.metrics.clone(),
            environment.clone(),
        );

        let waking = wake_streams(hub.clone(), self.stop.clone());
        self.spawn(Workers::Tasks, "waking", waking.boxed())?;

        let checking = track_permissions(node.accounts.permission_changes(), hub.clone());
        self.spawn_until_stop(Workers::Tasks, "permissions", checking)?;

        let evicting = node
            .reads
            .clone()
            .evict_slow_readers(low_disk_space(self.config));
        self.spawn_until_stop(Workers::Tasks, "slow-readers", evicting)?;

        self.spawn_until_stop(Workers::Tasks, "usage", self.metrics.usage.clone().run())?;

        let time_limit = node.local.settings.time_limit();
        let checking_gates = self.metrics.usage.clone().log_stuck_gates(time_limit);
        self.spawn_until_stop(Workers::Tasks, "gates", checking_gates)?;

        let maintaining = maintain_memory(node.store().clone(), hub.clone(), self.metrics.clone());
        let both = futures::future::join(sampler.run(), maintaining);
        self.spawn_until_stop(environment.workers, "watchers", both)
    }

    /// Starts the tasks that report the use of space, and that take backups.
    fn spawn_reports_and_backups(
        &mut self,
        node: &Arc<Node>,
        hub: &Arc<Hub>,
        serving: &CancellationToken,
    ) -> Result<(), StartError> {
        let quota_bytes = node.writes.quota_bytes();
        let warning = history_growth::run(node.local.clone(), quota_bytes, self.stop.clone());
        self.spawn(Workers::Tasks, "history-growth", warning.boxed())?;

        if let Some(prefix) = self.config.prefix_metrics.clone() {
            let exporting = prefix_usage::export(
                node.local.clone(),
                hub.clone(),
                prefix,
                self.metrics.clone(),
            );
            self.spawn_until_stop(node.local.environment.workers, "prefixes", exporting)?;
        }

        if let Some(scheduler) = Scheduler::new(node, self.config, &self.metrics.snapshots) {
            self.spawn_until_stop(
                Workers::Tasks,
                "snapshots",
                scheduler.run(serving.clone()).boxed(),
            )?;
        }
        if let Some(backup) = DbBackup::new(node, self.config, &self.metrics.snapshots) {
            let running = backup.run(serving.clone(), self.stop.clone());
            self.spawn(Workers::Tasks, "db-backup", running.boxed())?;
        }
        Ok(())
    }

    /// Starts the export of traces, if that is enabled.
    fn spawn_tracer(&mut self) -> Result<Option<Arc<dyn Tracer>>, StartError> {
        #[cfg(feature = "otlp")]
        if let Some(traces) = &self.config.traces
            && let Some((tracer, exporting)) = crate::ops::traces::start(traces, self.stop.clone())
        {
            self.spawn(Workers::Tasks, "traces", exporting)?;
            return Ok(Some(tracer));
        }

        Ok(None)
    }

    /// Starts a task that is cancelled when the member stops.
    fn spawn_until_stop(
        &mut self,
        workers: Workers,
        name: &'static str,
        work: impl Future + Send + 'static,
    ) -> Result<(), StartError> {
        let work = self.stop.clone().run_until_cancelled_owned(work);
        self.spawn(workers, name, work.map(drop).boxed())
    }

    /// Starts a task that ends by itself when the member stops.
    fn spawn(
        &mut self,
        workers: Workers,
        name: &'static str,
        work: BoxFuture<'static, ()>,
    ) -> Result<(), StartError> {
        let worker = workers.spawn(name, work).map_err(StartError::Thread)?;
        self.tasks.push(worker);
        Ok(())
    }
}

/// Returns the maximum number of operations in a client's transaction. A relay sets no limit, since it doesn't know the
/// limit of its source.
fn max_txn_ops(config: &Config) -> usize {
    match config.relay {
        Some(_) => usize::MAX,
        None => config.node.max_txn_ops,
    }
}

/// Returns the endpoints of the JSON gateway and the console, if they are enabled.
fn gateway_router(config: &Config) -> Router {
    if !config.serves_json {
        return Router::new();
    }

    let console = config.console.map(console::router).unwrap_or_default();
    gateway::router::<LocalGrpc>(config.max_message_bytes()).merge(console)
}

/// Returns a function that reports the free bytes if the store's disk is nearly full.
fn low_disk_space(config: &Config) -> LowDiskSpace {
    let Some(path) = config.member_dir() else {
        return Arc::new(|| None);
    };
    Arc::new(move || files::free_bytes(&path).filter(|bytes| *bytes < files::LOW_BYTES))
}

/// Lets idle watch streams check their permissions after each change.
async fn track_permissions(mut changes: watch::Receiver<()>, hub: Arc<Hub>) {
    while changes.changed().await.is_ok() {
        hub.permissions_changed();
    }
}

/// Periodically measures the key index, which is too slow to do for each scrape, and frees unused cache entries.
async fn maintain_memory(store: Arc<StateStore>, hub: Arc<Hub>, metrics: MemberMetrics) {
    const MEASUREMENTS_PER_PERIOD: u32 = 12;
    loop {
        for _ in 0..MEASUREMENTS_PER_PERIOD {
            metrics.measure_index(&store.view());
            tokio::time::sleep(CACHE_PERIOD / MEASUREMENTS_PER_PERIOD).await;
        }

        store.expire_cache();
        hub.expire_caches();
    }
}

#[cfg(test)]
mod tests {
    use ::http::Request;
    use stentor_node::{Disks, Environment, Workers};
    use stentor_proto::grpc::methods::METHODS;
    use tonic::body::Body;
    use tower::ServiceExt as _;

    use super::Member;
    use crate::config::Config;

    #[tokio::test(start_paused = true)]
    async fn every_method_of_the_table_has_a_route() {
        let config = Config::from_flags(&[]).unwrap();
        let environment = Environment {
            workers: Workers::Tasks,
            ..Environment::system()
        };
        let member = Member::new(Disks::new().storage().unwrap(), &config, environment).unwrap();

        let routes = member.routes.clone();
        let is_routed = async |path: &str| {
            let request = Request::post(path)
                .header("content-type", "application/grpc")
                .body(Body::empty())
                .unwrap();
            let response = routes
                .clone()
                .into_axum_router()
                .oneshot(request)
                .await
                .unwrap();

            // The fallback for unknown methods has no message.
            let headers = response.headers();
            headers
                .get("grpc-status")
                .is_none_or(|status| status != "12")
                || headers.contains_key("grpc-message")
        };

        assert!(!is_routed("/etcdserverpb.KV/Unknown").await);
        // A relay adds its own service.
        for method in METHODS.iter().filter(|method| method.name != "RelayStatus") {
            assert!(is_routed(method.path).await, "{} has no route", method.path);
        }
        member.stop_within(std::time::Duration::ZERO).await;
    }
}
