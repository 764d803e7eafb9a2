//! The process: everything that `stentor` does after parsing its command line.

use std::borrow::Cow;
use std::io::{ErrorKind, Write as _};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use sd_notify::NotifyState;
use stentor_mvcc::engine::EngineError;
use stentor_node::{Dialer, Environment, Halt, InitialCheckError, JoinError, StartError};
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_relay::requests::Requests;
use stentor_relay::{CopyError, Relay};
use stentor_transport::tls::{self, Acceptor, MaybeTls, PeerConnector, TlsError, TlsListener};
use stentor_transport::{App, ConnectionLimit, Limited, Server, SocketAcceptor, Url};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::audit::AuditLog;
use crate::config::{Config, InitialClusterState};
use crate::data_dir::{self, DataDirError};
use crate::logging::{self, Logger};
use crate::member::{Member, MemberError};
use crate::metrics::Metrics;
use crate::relay::{self, RelayError};
use crate::{descriptors, systemd, version};

/// Maximum time for a leader to hand over before it stops. Otherwise the followers wait for an election timeout.
const HAND_OVER_TIME: Duration = Duration::from_millis(500);

/// Maximum time for tasks and blocking calls to end after the shutdown. Only a large read can take that long.
const RUNTIME_STOP_TIME: Duration = Duration::from_millis(200);

/// Maximum time for retries if an address is in use. After a process was killed, the kernel needs a moment to release
/// its ports.
const BIND_TIME: Duration = Duration::from_secs(2);

/// Delay between two attempts to bind.
const BIND_PAUSE: Duration = Duration::from_millis(20);

/// Reason for a non-zero exit status.
#[derive(Debug, thiserror::Error)]
enum RunError {
    /// An address can't be bound, or a signal handler or a thread can't be set up.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Check(#[from] InitialCheckError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Descriptors(#[from] descriptors::TooFew),
    #[error(transparent)]
    Relaying(#[from] RelayError),
    #[error(transparent)]
    Relay(#[from] CopyError),
    #[error(
        "{0}. Stop all members of this relay, move their data directories away, and start them again. Keep the old \
         ones until you know that the source has lost no data"
    )]
    OutdatedCluster(CopyError),
    #[error(
        "the source has compacted changes that this relay has not copied, or was restored from a backup. If \
         it has lost data, this copy may be all that is left: stop that cluster, start this relay, and run `stentorctl \
         relay promote --force`. Otherwise, stop all members of this relay, move their data directories away, and start \
         them again"
    )]
    UnverifiableCluster,
    /// The copy must stay in place, although the relay had given it up.
    #[error("a promotion has begun while the relay was stopping to create a new copy: start it again")]
    PromotedMeanwhile,
    /// The store is the copy of another cluster.
    #[error("the data directory contains a copy of another cluster, which only `stentor relay` can use")]
    IsCopy,
    /// A supervisor should restart the process.
    #[error("writes have failed permanently, so the server must be restarted: {0}")]
    Failed(#[from] Halt),
}

impl RunError {
    /// Returns true if stored data is damaged, so that a restart does not help.
    fn is_damage(&self) -> bool {
        match self {
            RunError::DataDir(DataDirError::Engine(error)) => matches!(error, EngineError::Corrupt(_)),
            RunError::DataDir(DataDirError::Store(error)) | RunError::Check(InitialCheckError::Store(error)) => {
                error.is_damage()
            }
            RunError::Member(MemberError::Node(StartError::Damaged(_))) | RunError::Join(JoinError::Damaged(_)) => true,
            RunError::Failed(halt) => halt.is_damage(),
            RunError::Check(InitialCheckError::Differs { .. }) => true,
            _ => false,
        }
    }
}

/// Runs the server until SIGTERM or SIGINT. Returns status 0 after an orderly stop, and 1 if the server could not start
/// or its disk has failed.
pub fn run(config: &Config, warnings: &[String]) -> ExitCode {
    let log = match logging::init(&config.log) {
        Ok(log) => log,
        Err(error) => {
            // The error can't be logged, and standard error may be missing too.
            let _ = writeln!(std::io::stderr(), "stentor: can't open the log output: {error}");
            return ExitCode::FAILURE;
        }
    };
    for warning in warnings {
        warn!("{warning}");
    }
    info!(
        version = version::STENTOR_VERSION,
        etcd_version = version::ETCD_VERSION,
        name = config.name,
        data_dir = %config.data_dir.display(),
        "starting"
    );
    #[cfg(feature = "failpoints")]
    if let Err(error) = crate::failpoints::start() {
        error!(%error, "server failed");
        return ExitCode::FAILURE;
    }
    let config = &*relay::locate_data(config);
    let ended = loop {
        let ended = run_once(config, log.clone());
        match (&ended, &config.relay) {
            (Err(RunError::Relay(error)), Some(relay)) if error.needs_new_copy() => {
                warn!(%error, "starting again with an empty store");
                let cleared = match error {
                    CopyError::Unverifiable => relay::set_copy_aside(config, relay),
                    _ => relay::remove_copy(config, relay),
                };
                if let Err(error) = cleared {
                    break Err(error.into());
                }
            }
            _ => break ended,
        }
    };
    match ended {
        Ok(()) => {
            info!("stopped");
            ExitCode::SUCCESS
        }
        Err(error) if error.is_damage() => {
            error!(%error, help = how_to_replace(config), "server failed");
            ExitCode::FAILURE
        }
        Err(error) => {
            error!(%error, "server failed");
            ExitCode::FAILURE
        }
    }
}

/// Runs the server in a new runtime, until it stops or fails.
fn run_once(config: &Config, log: Logger) -> Result<(), RunError> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        // Tasks may block on the disk, so there is one more thread than processors.
        .worker_threads(processors + 1)
        .enable_all()
        .thread_name("serve")
        .build()?;
    let ended = runtime.block_on(serve(config, log));
    // Aborted tasks may still hold the store. RocksDB crashes if the process ends while a thread closes it.
    runtime.shutdown_timeout(RUNTIME_STOP_TIME);
    ended
}

/// Explains how to replace a member with damaged data.
fn how_to_replace(config: &Config) -> String {
    let urls: Vec<_> = config.initial_advertise_peer_urls.iter().map(Url::as_str).collect();
    format!(
        "in a cluster, replace this member: find its ID with `stentorctl member list`, run `stentorctl member remove \
         ID`, move {} away, run `stentorctl member add {} --learner --peer-urls {}`, start the member with \
         --initial-cluster-state existing, and run `stentorctl member promote ID`. For a single node, restore a \
         backup: `stentorctl snapshot restore FILE --data-dir DIR`",
        config.data_dir.display(),
        config.name,
        urls.join(",")
    )
}

/// Reopens log files on SIGHUP, and reports repeated lines that were suppressed. Never returns.
async fn keep_log(log: Logger, reopen_audit_log: Option<impl Fn()>, mut hangup: Signal) {
    let mut timer = interval(logging::REPORT_SUPPRESSED_EVERY);
    loop {
        tokio::select! {
            _ = hangup.recv() => {
                reopen_audit_log.iter().for_each(|reopen| reopen());
                log.reopen();
            }
            _ = timer.tick() => log.report_suppressed(),
        }
    }
}

async fn serve(config: &Config, log: Logger) -> Result<(), RunError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let metrics = Metrics::new(config.metrics);
    // Closed when this function returns, after all calls have ended.
    let audit_log = config.audit.as_ref().map(|settings| AuditLog::open(settings, &metrics.audit)).transpose()?;
    descriptors::raise_limit();
    let connections = descriptors::connections(descriptors::limit())?;
    let for_clients = ConnectionLimit::new("clients", connections.clients, &metrics.transport);
    let for_members = ConnectionLimit::new("members", connections.members, &metrics.transport);
    let for_metrics = ConnectionLimit::new("metrics", connections.metrics, &metrics.transport);
    // Background tasks, which end with this function.
    let mut chores = JoinSet::new();
    chores.spawn(keep_log(log, audit_log.as_ref().map(AuditLog::reopener), signal(SignalKind::hangup())?));
    chores.spawn(systemd::ping_watchdog());
    let certificates = config.client_tls.iter().chain(&config.peer_tls).cloned().collect();
    chores.spawn(tls::watch_expiry(certificates, metrics.transport.clone()));
    // Addresses are bound before the data is opened, which may take longer, so that conflicts are reported early.
    let patience = Instant::now() + BIND_TIME;
    let client = bind(&config.listen_client_urls, patience).await?;
    let client_http = bind(&config.listen_client_http_urls, patience).await?;
    let metrics_only = bind(&config.listen_metrics_urls, patience).await?;
    let peers = bind_peers(config, patience).await?;

    let (tls, peer_tls) = (client_tls(config)?, peer_tls(config)?);
    let environment = Environment { dialer: dialer(config)?, ..Environment::system() };
    let is_existing = config.initial_cluster_state == InitialClusterState::Existing;
    // Creating a new cluster next to an existing one would divert writes from it.
    let mut joined = match is_existing && !data_dir::holds_data(&config.data_dir) {
        true => Some(stentor_node::join(&config.node(), &environment.dialer).await?),
        false => None,
    };
    if !is_existing && config.initial_cluster.len() > 1 && !data_dir::holds_data(&config.data_dir) {
        stentor_node::ensure_new(&config.node(), &environment.dialer).await?;
    }
    let storage = match &config.relay {
        Some(relay) => relay::open(config, relay)?,
        None => data_dir::open(&config.data_dir, &config.wal_dir)?,
    };
    let source = match &config.relay {
        Some(_) if stentor_state::is_detached(&*storage.engine).map_err(DataDirError::from)? => {
            info!("this member was promoted: `relay` and the --source flags have no effect, and can be removed");
            None
        }
        relay => relay.as_ref().map(|relay| relay::source(config, relay)).transpose()?,
    };
    let mut config = Cow::Borrowed(config);
    if let Some(source) = &source
        && data_dir::is_unclaimed(&storage)?
    {
        // The responses of a relay carry the ID of the source.
        let cluster_id = tokio::select! {
            id = relay::cluster_id(source) => id,
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        };
        config.to_mut().cluster_id = Some(cluster_id);
        if config.initial_cluster.len() > 1 {
            stentor_node::ensure_new(&config.node(), &environment.dialer).await?;
        }
    }
    let config = &*config;
    if is_existing && joined.is_none() && data_dir::is_unclaimed(&storage)? {
        // The process was stopped before it had joined completely.
        joined = Some(stentor_node::join(&config.node(), &environment.dialer).await?);
    }
    let stop = CancellationToken::new();
    let mut member = Member::start_joined(storage, config, environment, metrics.clone(), joined.as_ref(), &stop)?;
    // Copies the changes of the source, if there is one.
    let mut copying = JoinSet::new();
    let mut relay = None;
    if let Some((settings, source)) = config.relay.as_ref().zip(source) {
        relay::warn_if_exposed(config, settings);
        let requests = Requests::new(Relay::new(member.node.clone(), source, metrics.relay.clone()));
        copying.spawn(requests.relay().clone().run());
        member = relay::attach(member, &requests, settings);
        relay = Some(requests);
    }
    if let Some(log) = &audit_log {
        member = member.with_audit_log(log);
    }
    let server = Server::new(config.client_transport(), metrics.transport.clone(), member.serving());
    let peer_server = Server::new(config.peer_transport(), metrics.transport.clone(), stop.clone());
    attach(&server, metrics_only, &for_metrics, &member.metrics_app(), tls.as_ref())?;
    let taking_part = async {
        member.node.check_against_others().await?;
        attach(&peer_server, peers, &for_members, &member.peer_app(), peer_tls.as_ref())?;
        let mut caught_up = pin!(member.node.leadership.caught_up());
        match timeout(config.wait_cluster_ready_timeout, &mut caught_up).await {
            Ok(caught_up) => caught_up?,
            Err(_) => {
                // The first member of a new cluster waits for the others. `systemctl start` must not block on it, since
                // it would end the member after a while.
                systemd::notify(NotifyState::Ready);
                caught_up.await?;
            }
        }
        match &relay {
            Some(requests) => relay::ready(requests, config.wait_cluster_ready_timeout).await,
            // Checked only now, since the log may have contained a promotion.
            None if member.node.view().is_relay() => return Err(RunError::IsCopy),
            None if member.node.view().leases().inherited().len() > 0 => warn!(
                "leases inherited by the promotion don't expire until a member with --source sees them expire there: \
                 once the source has stopped for good, run `stentorctl relay detach`"
            ),
            None => {}
        }
        Ok::<_, RunError>(())
    };
    let takes_part = tokio::select! {
        led = taking_part => led.map(|()| true),
        () = member.node.membership.removed() => Ok(false),
        error = failed(&member, config) => Err(error),
        error = copying_ended(&mut copying, &member) => Err(error),
        _ = terminate.recv() => Ok(false),
        _ = interrupt.recv() => Ok(false),
    };
    if !matches!(takes_part, Ok(true)) {
        return end(member, server, peer_server, takes_part.map(drop)).await;
    }
    let client_app = if client_http.is_empty() { member.app() } else { member.grpc_app() };
    attach(&server, client, &for_clients, &client_app, tls.as_ref())?;
    attach(&server, client_http, &for_clients, &member.http_app(), tls.as_ref())?;
    member.set_serving(true).await;
    info!(
        revision = member.node.view().revision().get(),
        cluster_id = format!("{:x}", member.node.identity().cluster_id),
        member_id = format!("{:x}", member.node.identity().member_id),
        urls = config.listen_client_urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        "ready to serve client requests"
    );
    systemd::notify(NotifyState::Ready);

    let mut ended = Ok(());
    tokio::select! {
        _ = terminate.recv() => info!(signal = "SIGTERM", "stopping"),
        _ = interrupt.recv() => info!(signal = "SIGINT", "stopping"),
        () = member.node.membership.removed() => {}
        error = failed(&member, config) => ended = Err(error),
        error = copying_ended(&mut copying, &member) => ended = Err(error),
    }
    systemd::notify(NotifyState::Stopping);
    member.node.leases.checkpoint(HAND_OVER_TIME).await;
    member.node.leadership.hand_over(HAND_OVER_TIME).await;
    member.set_serving(false).await;
    end(member, server, peer_server, ended).await
}

/// Waits until the relay can't continue its copy. Never returns if there is no relay. A panic of the copying task
/// ends the process, since clients would wait for changes in vain.
async fn copying_ended(copying: &mut JoinSet<CopyError>, member: &Member) -> RunError {
    match copying.join_next().await {
        // A member that removed its log would forget its votes.
        Some(Ok(error)) if error.needs_new_copy() && member.node.view().members().iter().count() > 1 => match error {
            CopyError::Unverifiable => RunError::UnverifiableCluster,
            error => RunError::OutdatedCluster(error),
        },
        Some(Ok(error)) => error.into(),
        Some(Err(panic)) => std::panic::resume_unwind(panic.into_panic()),
        None => std::future::pending().await,
    }
}

/// Waits for a permanent write failure. With `--stentor-read-only-after-disk-failure`, waits only for damage.
async fn failed(member: &Member, config: &Config) -> RunError {
    if config.read_only_after_disk_failure {
        return RunError::Failed(Halt::Damaged(member.node.integrity.damaged().await));
    }
    RunError::Failed(member.node.writes.failed().await)
}

/// Stops everything and waits for it. If the process ended while threads use the store, it could crash. Returns the final
/// result of the run.
async fn end(
    member: Member,
    server: Server,
    peer_server: Server,
    result: Result<(), RunError>,
) -> Result<(), RunError> {
    let promotion = member.node.promotion.clone();
    if !member.stop(server, peer_server).await {
        info!("aborted unfinished calls");
    }
    match result {
        // Unlike a discarded copy, this one could be promoted until now.
        Err(RunError::Relay(CopyError::Unverifiable)) if promotion.state().phase() != Phase::Relaying => {
            Err(RunError::PromotedMeanwhile)
        }
        result => result,
    }
}

/// Binds the peer sockets. A single member without explicit peer URLs runs without them if the default ports are taken.
async fn bind_peers(config: &Config, patience: Instant) -> std::io::Result<Vec<Bound>> {
    let may_do_without = !config.listens_for_peers && config.initial_cluster.len() == 1;
    // The client ports were free, and the kernel releases all ports of a killed process together, so there is no need
    // to wait.
    let patience = if may_do_without { Instant::now() } else { patience };
    match bind(&config.listen_peer_urls, patience).await {
        Err(error) if may_do_without => {
            info!(%error, "not listening for other members: set --listen-peer-urls before you add one");
            Ok(Vec::new())
        }
        bound => bound,
    }
}

/// A bound socket, and whether its connections use TLS.
type Bound = (SocketAcceptor, bool);

/// Binds a socket for each URL. Retries addresses that are in use until `patience`.
async fn bind(urls: &[Url], patience: Instant) -> std::io::Result<Vec<Bound>> {
    let mut bound = Vec::new();
    let mut is_told = false;
    for url in urls {
        let socket = loop {
            match SocketAcceptor::bind(url) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < patience => {
                    if !std::mem::replace(&mut is_told, true) {
                        info!(%error, "an address is still in use: retrying for up to two seconds");
                    }
                    sleep(BIND_PAUSE).await;
                }
                socket => break socket?,
            }
        };
        bound.push((socket, url.is_secure()));
    }
    Ok(bound)
}

/// Reads the certificates for clients, if any URL needs them.
fn client_tls(config: &Config) -> Result<Option<Acceptor>, TlsError> {
    let urls = [&config.listen_client_urls, &config.listen_client_http_urls, &config.listen_metrics_urls];
    let needed = urls.into_iter().flatten().any(Url::is_secure);
    config.client_tls.as_ref().filter(|_| needed).map(Acceptor::load).transpose()
}

/// Reads the certificates for other members, if any peer URL needs them.
fn peer_tls(config: &Config) -> Result<Option<Acceptor>, TlsError> {
    let needed = config.listen_peer_urls.iter().any(Url::is_secure);
    config.peer_tls.as_ref().filter(|_| needed).map(Acceptor::load).transpose()
}

/// Creates the dialer for connections to other members, which use TLS if their URLs require it. Whether certificates
/// are loaded depends only on the settings of this member, since other members may change their URLs.
fn dialer(config: &Config) -> Result<Dialer, TlsError> {
    let urls = config.initial_cluster.values().flatten().chain(&config.listen_peer_urls);
    let is_secure = urls.into_iter().any(Url::is_secure);
    Ok(match config.peer_tls.as_ref().filter(|_| is_secure) {
        Some(tls) => match PeerConnector::load(tls) {
            // A single-member cluster makes no outgoing connections yet.
            Err(error @ TlsError::NoAuthority) if config.initial_cluster.len() == 1 => {
                warn!(%error, "this node can't connect to other members");
                Dialer::without_tls(error.to_string())
            }
            loaded => Dialer::with_tls(loaded?),
        },
        None => Dialer::system(),
    })
}

fn attach(
    server: &Server,
    sockets: Vec<Bound>,
    limit: &ConnectionLimit,
    app: &App,
    tls: Option<&Acceptor>,
) -> Result<(), TlsError> {
    for (socket, is_secure) in sockets {
        let socket = Limited::new(socket, limit.clone());
        let listener = match tls {
            _ if !is_secure => MaybeTls::Plain(socket),
            // Unfinished handshakes must not use up all connections.
            Some(tls) => MaybeTls::Tls(TlsListener::new(socket, tls.clone()).with_handshakes(limit.most() / 2)),
            None => return Err(TlsError::Settings("there is no certificate".into())),
        };
        server.serve(listener, app.clone());
    }
    Ok(())
}
