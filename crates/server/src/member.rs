//! A member of a cluster with its services and health checks, which any listener can serve.

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Redirect};
use axum::routing::{any, get};
use futures::future::{BoxFuture, FutureExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use stentor_kv_watch::{WatchService, interceptor, wake_streams};
use stentor_node::journal::Attached;
use stentor_node::{
    Consistency, Environment, Integrity, Joined, Node, Received, Running, StartError, Storage, Workers, peer_service,
};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_relay::requests::Requests;
use stentor_state::{AlarmKind, Store, View};
use stentor_transport::{App, BrowserRules, ClientId, Interceptor, LocalGrpc};
use stentor_watch::Hub;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::audit::AuditLog;
use crate::config::Config;
use crate::coordination::{Background, Coordination};
use crate::http::{self, Probe};
use crate::metrics::Metrics;
use crate::snapshots::Scheduler;
use crate::watchers::Sampler;
use crate::{console, gateway, prefixes, services};

/// Time without writes after which /livez fails, so that a supervisor restarts the member.
const UNABLE_TO_WRITE_TIME: Duration = Duration::from_secs(60);

/// What a cache holds is freed once it hasn't been used for a whole period of this length.
const CACHE_PERIOD: Duration = Duration::from_secs(120);

/// Explains to a client that it has connected to the port for other members.
async fn refuse_client() -> ::http::Response<Body> {
    let message = "this port is for members of the cluster: clients are served at --listen-client-urls";
    tonic::Status::unimplemented(message).into_http()
}

/// Answers the requests with which a member of etcd looks for its peers.
async fn refuse_etcd(request: ::http::Request<Body>) -> (::http::StatusCode, &'static str) {
    const MIXED: &str = "a member of etcd tries to connect, but etcd and Stentor can't be mixed in one cluster";
    let from = request.extensions().get::<ClientId>().copied().unwrap_or_default().peer();
    tracing::warn!(%from, "{MIXED}");
    (::http::StatusCode::NOT_IMPLEMENTED, MIXED)
}

/// Lists the members for Patroni, which finds their client URLs this way. Unlike etcd's answer, this one has no header
/// with the id of the cluster, so that etcd can't join.
fn list_members(view: &View) -> impl IntoResponse + use<> {
    let members = view.members().iter().map(|member| {
        serde_json::json!({
            "id": member.id,
            "name": member.name,
            "peerURLs": member.peer_urls,
            "clientURLs": member.client_urls,
            "isLearner": member.is_learner,
        })
    });
    ([(::http::header::CONTENT_TYPE, "application/json")], members.collect::<serde_json::Value>().to_string())
}

/// The data from which a member starts.
pub(crate) enum Origin<'a> {
    /// A store and a Raft log. `joined` is for a member that has joined a cluster and has no data yet.
    Raft { storage: Storage, joined: Option<&'a Joined> },
    /// A journal, and the cache that matches it.
    Journal { attached: Box<Attached>, received: Arc<dyn Received> },
}

/// A running member.
pub struct Member {
    /// Replicated state of the member.
    pub node: Arc<Node>,
    pub(crate) routes: Routes,
    /// Answers the calls of clients, if this member is a relay.
    pub(crate) requests: Option<Requests>,
    peers: Routes,
    interceptor: Interceptor,
    probe: Arc<MemberProbe>,
    health: HealthReporter,
    pub(crate) running: Running,
    metrics: Metrics,
    client_rules: BrowserRules,
    metrics_rules: BrowserRules,
    /// Endpoints of the JSON gateway and the console; none if the gateway is disabled.
    gateway: Router,
    /// Cancelled when the member stops, or earlier.
    serving: CancellationToken,
}

impl Member {
    /// Opens the store and the log, and starts the background tasks, which run until `stop`. Call this in the runtime
    /// that serves the member. [`stentor_transport::Server::serve`] accepts its connections, and
    /// [`Member::set_serving`] announces that clients are served.
    pub(crate) fn start(
        origin: Origin<'_>,
        config: &Config,
        environment: Environment,
        metrics: Metrics,
        stop: &CancellationToken,
    ) -> Result<Member, StartError> {
        let of_node = metrics.node.clone();
        let (received, (node, mut running)) = match origin {
            Origin::Raft { storage, joined } => {
                (storage.received.clone(), Node::start(storage, &config.node, environment, of_node, joined, stop)?)
            }
            Origin::Journal { attached, received } => {
                (received, Node::start_on_journal(*attached, &config.node, environment, of_node, stop)?)
            }
        };
        let hub = Hub::new(node.store().mvcc(), config.hub());
        let serving = stop.child_token();
        let watch = WatchService::new(
            &node.local,
            hub.clone(),
            config.watch(),
            metrics.watch.history_reads.clone(),
            serving.clone(),
        );
        let background = Background::new(stop.clone());
        let coordination = Coordination::new(&node, hub.clone(), background.clone(), serving.clone());
        let (routes, health) = services::routes(&node, config, &metrics, hub.clone(), watch, coordination, &serving);
        let sampler =
            Sampler::new(hub.clone(), config.slow_watcher_time, metrics.clone(), node.local.environment.clone());
        let workers = node.local.environment.workers;
        let mut spawn = |workers: Workers, name, work: BoxFuture<'static, ()>| {
            workers.spawn(name, work).map(|worker| running.also(worker)).map_err(StartError::Thread)
        };
        spawn(Workers::Tasks, "waking", wake_streams(hub.clone(), stop.clone()).boxed())?;
        let checking = track_permissions(node.accounts.permission_changes(), hub.clone());
        spawn(Workers::Tasks, "permissions", until(stop, checking))?;
        let tending = tend_memory(node.store().clone(), hub.clone(), metrics.clone());
        spawn(workers, "watchers", until(stop, futures::future::join(sampler.run(), tending)))?;
        if let Some(prefix) = config.prefix_metrics.clone() {
            let exporting = prefixes::export(node.local.clone(), hub.clone(), prefix, metrics.clone());
            spawn(workers, "prefixes", until(stop, exporting))?;
        }
        if let Some(scheduler) = Scheduler::new(&node, config, &metrics.snapshots) {
            spawn(Workers::Tasks, "snapshots", until(stop, scheduler.run().boxed()))?;
        }
        spawn(Workers::Tasks, "coordination", background.ended().boxed())?;
        let probe = Arc::new(MemberProbe {
            node: node.clone(),
            hub,
            metrics: metrics.clone(),
            is_stopping: AtomicBool::new(false),
            stays_read_only: config.read_only_after_disk_failure,
        });
        // A relay doesn't know the limit of its source.
        let max_txn_ops = if config.relay.is_some() { usize::MAX } else { config.node.max_txn_ops };
        let interceptor = interceptor(&node, config.learner_serves, max_txn_ops, metrics.clients.clone());
        // The redirect is relative, so that it also works behind a proxy that adds a path.
        let with_root = |console: Router| console.route("/", get(|| async { Redirect::temporary("ui/") }));
        let console = config.console.map(console::router).map(with_root).unwrap_or_default();
        let gateway = match config.serves_json {
            true => gateway::router::<LocalGrpc>(config.max_message_bytes()).merge(console),
            false => Router::new(),
        };
        let peers = peer_service(node.clone(), received, stop.clone());
        let peers = peers.into_axum_router().route("/{service}/{method}", any(refuse_client));
        let peers = Routes::from(peers);
        Ok(Member {
            node,
            routes,
            requests: None,
            peers,
            interceptor,
            probe,
            health,
            running,
            metrics,
            client_rules: config.browser_rules.clone(),
            metrics_rules: config.metrics_browser_rules(),
            gateway,
            serving,
        })
    }

    /// Answers the calls of clients as a relay of another cluster. Call this before [`Member::with_audit_log`], which
    /// then also records forwarded calls.
    #[must_use]
    pub fn with_requests(self, requests: &Requests) -> Member {
        Member { routes: requests.wrap(self.routes, &self.probe.hub), requests: Some(requests.clone()), ..self }
    }

    /// Records the calls of clients in an audit log. Keep the log until all servers of the member have stopped.
    #[must_use]
    pub fn with_audit_log(self, log: &AuditLog) -> Member {
        let interceptor = log.observe(self.interceptor, self.node.accounts.clone());
        Member { routes: log.wrap(self.routes, self.requests.clone()), interceptor, ..self }
    }

    /// Returns the services for other members.
    pub fn peer_app(&self) -> App {
        let local = self.node.local.clone();
        let members = get(move || std::future::ready(list_members(&local.view())));
        let etcd = Router::new().route("/raft/probing", any(refuse_etcd)).route("/members", members);
        App::new(self.peers.clone(), etcd)
    }

    /// Cancelled when the member stops accepting clients. That may be before the shutdown, so that running calls can
    /// finish.
    pub fn serving(&self) -> CancellationToken {
        self.serving.clone()
    }

    /// Returns the gRPC services and the HTTP endpoints for clients, for a single port.
    pub fn app(&self) -> App {
        self.client_app(self.http(self.gateway.clone()))
    }

    /// Returns only the gRPC services for clients.
    pub fn grpc_app(&self) -> App {
        self.client_app(Router::new())
    }

    fn client_app(&self, http: Router) -> App {
        let app = App::new(self.routes.clone(), http).with_interceptor(self.interceptor.clone());
        app.with_browser_rules(self.client_rules.clone())
    }

    /// Returns only the HTTP endpoints for clients.
    pub fn http_app(&self) -> App {
        self.app().with_local_grpc_only()
    }

    /// Returns the HTTP endpoints for monitoring.
    pub fn metrics_app(&self) -> App {
        App::http_only(self.http(Router::new())).with_browser_rules(self.metrics_rules.clone())
    }

    fn http(&self, gateway: Router) -> Router {
        http::router(self.probe.clone(), self.metrics.clone(), gateway)
    }

    /// Makes gRPC health checks report that clients are served.
    pub async fn set_serving(&self) {
        self.health.set_service_status("", ServingStatus::Serving).await;
    }

    /// Makes gRPC health checks and /livez fail, for good.
    pub(crate) async fn set_stopping(&self) {
        self.probe.is_stopping.store(true, Ordering::Relaxed);
        self.health.set_service_status("", ServingStatus::NotServing).await;
    }
}

/// Returns a task that runs `work` until the member stops.
fn until(stop: &CancellationToken, work: impl Future + Send + 'static) -> BoxFuture<'static, ()> {
    stop.clone().run_until_cancelled_owned(work).map(drop).boxed()
}

/// Lets idle watch streams check their permissions after each change.
async fn track_permissions(mut changes: watch::Receiver<()>, hub: Arc<Hub>) {
    while changes.changed().await.is_ok() {
        hub.permissions_changed();
    }
}

/// Measures the key index, which takes too long for a request of the metrics, and frees what the caches don't need.
async fn tend_memory(store: Arc<Store>, hub: Arc<Hub>, metrics: Metrics) {
    const MEASUREMENTS: u32 = 12;
    loop {
        for _ in 0..MEASUREMENTS {
            metrics.measure_index(&store.view());
            tokio::time::sleep(CACHE_PERIOD / MEASUREMENTS).await;
        }
        store.expire_cache();
        hub.expire_caches();
    }
}

/// Gives the health endpoints access to the member.
struct MemberProbe {
    node: Arc<Node>,
    hub: Arc<Hub>,
    metrics: Metrics,
    is_stopping: AtomicBool,
    /// If true, /livez doesn't fail when the member can't write.
    stays_read_only: bool,
}

impl MemberProbe {
    /// Fails if the other members contradict this one.
    fn check_standing(&self) -> Result<(), String> {
        if self.node.integrity.is_disputed() {
            return Err(Integrity::DISPUTE.1.to_owned());
        }
        let is_current = self.node.leadership.watch().has_current_lineage();
        if is_current { Ok(()) } else { Err("the member doesn't share a lineage with its cluster".to_owned()) }
    }
}

#[tonic::async_trait]
impl Probe for MemberProbe {
    fn alive(&self) -> Result<(), String> {
        // This must not depend on other members: restarting a member for lack of a majority would make the outage
        // worse.
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err("stopping".to_owned());
        }
        let is_given_up = self.node.writes.unable_to_write_for().is_some_and(|time| time >= UNABLE_TO_WRITE_TIME);
        match self.node.writes.obstacle().filter(|_| is_given_up && !self.stays_read_only) {
            Some(obstacle) => Err(obstacle.to_string()),
            None => Ok(()),
        }
    }

    fn alarms(&self) -> Vec<AlarmKind> {
        self.node.view().all_alarms().map(|alarm| alarm.kind).collect()
    }

    fn has_leader(&self) -> bool {
        self.node.leadership.leader().is_some() && self.node.local.source_error().is_none()
    }

    fn is_learner(&self) -> bool {
        self.node.local.is_learner()
    }

    async fn read(&self, consistency: Consistency) -> Result<(), String> {
        self.check_standing()?;
        if consistency == Consistency::Linearizable {
            // Clients should use another member if this one can't write, even if it can still read.
            if let Some(obstacle) = self.node.writes.obstacle() {
                return Err(obstacle.to_string());
            }
            if let Some(error) = self.node.leadership.database_error() {
                // Anybody may ask, so the cause is only in the log.
                return Err(error.kind.to_string());
            }
            if self.node.local.source_error().is_some() {
                return Err(EtcdError::NoLeader.to_string());
            }
        }
        let view = self.node.reads.read(consistency).await.map_err(|e| e.to_string())?;
        // The key normally doesn't exist. Only the read itself must succeed.
        let request = RangeRequest { key: "health".into(), limit: 1, ..RangeRequest::default() };
        view.range(&request).map(drop).map_err(|e| e.to_string())
    }

    fn measure(&self) {
        self.node.measure();
        let watch = self.hub.gauges();
        self.metrics.set_watchers(&watch);
        self.metrics.measure_memory(&self.node, &watch);
        self.metrics.count_watching(&self.hub);
        self.metrics.watch.delete_summary_bytes.set(self.node.view().delete_summary_bytes() as i64);
    }
}
