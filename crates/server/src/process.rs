//! The process: everything that `stentor` does after parsing its command line.

mod repair;
mod salvage;
mod sockets;
mod standby;

use std::borrow::Cow;
use std::convert::Infallible;
use std::io::Write as _;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use futures::future::Either;
use sd_notify::NotifyState;
use stentor_node::{Disks, Environment, Halt, InitialCheckError, JoinError, Joined, Node, StartError, Storage};
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_relay::requests::Requests;
use stentor_relay::{CopyError, Relay};
use stentor_transport::tls::{self, TlsError};
use stentor_transport::{ConnectionLimit, Port, Server};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::repair::Unrepaired;
pub use self::salvage::salvage;
use self::sockets::{BIND_TIME, ClientSockets, attach, bind, bind_peers, client_tls, dialer, peer_tls};
use self::standby::Standby;
use crate::audit::AuditLog;
use crate::config::{Config, InitialClusterState};
use crate::data_dir::{self, Contents, DataDir, DataDirError, Ownership};
use crate::logging::{self, Logger};
use crate::member::{Member, MemberError};
use crate::metrics::Metrics;
use crate::relay::{self, RelayError};
use crate::{descriptors, private, systemd, version};

/// Maximum time for a leader to hand over before it stops. Otherwise the followers wait for an election timeout.
const HAND_OVER_TIME: Duration = Duration::from_millis(500);

/// Maximum time for tasks and blocking calls to end after the shutdown. Only a large read can take that long.
const RUNTIME_STOP_TIME: Duration = Duration::from_millis(200);

/// Interval at which changes of the membership are copied to the file `member`.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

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
    Failed(Halt),
    /// The running member has found damage.
    #[error(transparent)]
    Damaged(Halt),
    /// The data is damaged, and the operator must decide how to go on.
    #[error("{damage}")]
    Unrepaired { damage: String, help: Unrepaired },
}

impl From<Halt> for RunError {
    fn from(halt: Halt) -> RunError {
        if halt.is_damage() { RunError::Damaged(halt) } else { RunError::Failed(halt) }
    }
}

impl RunError {
    /// Returns true if stored data is damaged, so that a restart does not help.
    fn is_damage(&self) -> bool {
        match self {
            RunError::DataDir(error) => error.is_damage(),
            RunError::Check(InitialCheckError::Store(error)) => error.is_damage(),
            RunError::Member(MemberError::Node(StartError::Damaged(_))) | RunError::Join(JoinError::Damaged(_)) => true,
            RunError::Damaged(_) => true,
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
    // Only now, since the log holds no data, and other users may collect it.
    private::set_umask();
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
    match run_until_stopped(config, &log) {
        Ok(()) => {
            info!("stopped");
            ExitCode::SUCCESS
        }
        Err(RunError::Unrepaired { damage, help }) => {
            error!(error = damage, %help, "server failed");
            ExitCode::FAILURE
        }
        Err(error) => {
            error!(%error, "server failed");
            ExitCode::FAILURE
        }
    }
}

/// Runs the member, and starts it again after it has given up its data.
fn run_until_stopped(config: &Config, log: &Logger) -> Result<(), RunError> {
    let terminated = CancellationToken::new();
    let _signals = watch_signals(terminated.clone())?;
    let config = &*relay::locate_data(config)?;
    let mut rejoined = None;
    loop {
        let Err(error) = in_new_runtime(serve(config, log, &terminated, rejoined.take())) else { return Ok(()) };
        match (&error, &config.relay) {
            (RunError::Relay(error), Some(relay)) if error.needs_new_copy() => {
                warn!(%error, "starting again with an empty store");
                match error {
                    CopyError::Unverifiable => relay::set_copy_aside(config, relay)?,
                    _ => relay::remove_copy(config, relay)?,
                }
            }
            _ if error.is_damage() => rejoined = in_new_runtime(repair::repair(config, log, &terminated, &error))?,
            _ => return Err(error),
        }
        if terminated.is_cancelled() {
            return Ok(());
        }
    }
}

/// Cancels `terminated` on SIGTERM or SIGINT. The returned runtime does this, so that no signal is lost between two runs
/// of the member.
fn watch_signals(terminated: CancellationToken) -> std::io::Result<Runtime> {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().thread_name("signals").build()?;
    let _entered = runtime.enter();
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    runtime.spawn(async move {
        tokio::select! {
            _ = terminate.recv() => info!(signal = "SIGTERM", "stopping"),
            _ = interrupt.recv() => info!(signal = "SIGINT", "stopping"),
        }
        terminated.cancel();
    });
    Ok(runtime)
}

/// Runs a future in a new runtime, so that none of its tasks outlives it.
fn in_new_runtime<T>(work: impl Future<Output = Result<T, RunError>>) -> Result<T, RunError> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = Builder::new_multi_thread()
        // Tasks may block on the disk, so there is one more thread than processors.
        .worker_threads(processors + 1)
        .enable_all()
        .thread_name("serve")
        .build()?;
    let ended = runtime.block_on(work);
    // Aborted tasks may still hold the store. RocksDB crashes if the process ends while a thread closes it.
    runtime.shutdown_timeout(RUNTIME_STOP_TIME);
    ended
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

/// Runs the member until it stops or fails. `rejoined` is the result of a repair.
async fn serve(
    config: &Config,
    log: &Logger,
    terminated: &CancellationToken,
    rejoined: Option<Joined>,
) -> Result<(), RunError> {
    let metrics = Metrics::new(config.metrics);
    // Closed when this function returns, after all calls have ended.
    let audit_log = config.audit.as_ref().map(|settings| AuditLog::open(settings, &metrics.audit)).transpose()?;
    descriptors::raise_limit();
    let connections = descriptors::connections(descriptors::limit())?;
    let for_clients = ConnectionLimit::new(Port::Clients, connections.clients, &metrics.transport);
    let for_members = ConnectionLimit::new(Port::Members, connections.members, &metrics.transport);
    let for_metrics = ConnectionLimit::new(Port::Metrics, connections.metrics, &metrics.transport);
    // Background tasks, which end with this function.
    let mut chores = JoinSet::new();
    chores.spawn(keep_log(log.clone(), audit_log.as_ref().map(AuditLog::reopener), signal(SignalKind::hangup())?));
    chores.spawn(systemd::ping_watchdog());
    let certificates = config.client_tls.iter().chain(&config.peer_tls).cloned().collect();
    chores.spawn(tls::watch_expiry(certificates, metrics.transport.clone()));
    // Addresses are bound before the data is opened, which may take longer, so that conflicts are reported early.
    let patience = Instant::now() + BIND_TIME;
    let clients = ClientSockets::bind(config, patience).await?;
    let metrics_only = bind(&config.listen_metrics_urls, patience).await?;
    let peers = bind_peers(config, patience).await?;

    let (tls, peer_tls) = (client_tls(config)?, peer_tls(config)?);
    let environment = Environment { dialer: dialer(config)?, ..Environment::system() };
    let has_rejoined = rejoined.is_some();
    let is_new = config.is_in_memory() || Contents::of(&config.data_dir, &config.wal_dir)?.is_new();
    // The other members are asked first, so that a refused start leaves no files behind.
    let mut joined = if is_new { introduce(config, &environment).await? } else { rejoined };
    let (directory, storage) = open(config, joined.is_some())?;
    let directory = directory.as_ref();
    if let Some(member) = Ownership::stored(&*storage.engine).map_err(DataDirError::from)? {
        repair::ensure_same_cluster(config, &environment.dialer, &member).await?;
    }
    if let Some(directory) = directory.filter(|_| config.force_new_cluster)
        && let Some(member) = directory.contents()?.ownership()
    {
        stentor_node::ensure_no_majority(&member.others, &environment.dialer, member.cluster_id.0).await?;
    }
    // Receiving the store takes a while, and a supervisor would end that if its probes got no answer.
    let clients = match has_rejoined || data_dir::awaits_repair(&storage)? {
        true => Either::Right(Standby::start(config, &metrics, "receiving the data", clients, Vec::new())?),
        false => Either::Left(clients),
    };
    let source = match &config.relay {
        Some(_) if stentor_state::is_detached(&*storage.engine).map_err(DataDirError::from)? => {
            info!("this member was promoted: `relay` and the --source flags have no effect, and can be removed");
            None
        }
        relay => relay.as_ref().map(|relay| relay::source(config, relay)).transpose()?,
    };
    let mut config = Cow::Borrowed(config);
    if joined.is_none() && data_dir::is_unclaimed(&storage)? {
        if let Some(source) = &source {
            // The responses of a relay carry the ID of the source.
            let Some(id) = terminated.run_until_cancelled(relay::cluster_id(source)).await else { return Ok(()) };
            config.to_mut().cluster_id = Some(id);
        }
        // Either the cluster has another id now, or an earlier start was interrupted.
        if source.is_some() || !is_new {
            joined = introduce(&config, &environment).await?;
        }
    }
    let config = &*config;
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
        if let Some(directory) = directory {
            directory.claim(&member.node)?;
        }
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
        record(directory, &member.node);
        match clients {
            Either::Left(sockets) => Ok(sockets),
            Either::Right(standby) => {
                standby.stop().await;
                Ok(ClientSockets::bind(config, Instant::now() + BIND_TIME).await?)
            }
        }
    };
    let takes_part = tokio::select! {
        sockets = taking_part => sockets.map(Some),
        () = member.node.membership.removed() => Ok(None),
        error = failed(&member, config, directory) => Err(error),
        error = copying_ended(&mut copying, &member) => Err(error),
        () = terminated.cancelled() => Ok(None),
    };
    let Ok(Some(clients)) = takes_part else {
        return end(member, directory, server, peer_server, takes_part.map(drop)).await;
    };
    let client_app = if clients.http.is_empty() { member.app() } else { member.grpc_app() };
    attach(&server, clients.grpc, &for_clients, &client_app, tls.as_ref())?;
    attach(&server, clients.http, &for_clients, &member.http_app(), tls.as_ref())?;
    member.set_serving(true).await;
    info!(
        revision = member.node.view().revision().get(),
        cluster_id = format!("{:x}", member.node.identity().cluster_id),
        member_id = format!("{:x}", member.node.identity().member_id),
        urls = config.listen_client_urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        "ready to serve client requests"
    );
    systemd::notify(NotifyState::Ready);

    let ended = tokio::select! {
        () = terminated.cancelled() => Ok(()),
        () = member.node.membership.removed() => Ok(()),
        error = failed(&member, config, directory) => Err(error),
        error = copying_ended(&mut copying, &member) => Err(error),
        never = keep_recording(directory, &member.node) => match never {},
    };
    if ended.is_ok() {
        // After an error the process may go on, and systemd would kill it for not stopping.
        systemd::notify(NotifyState::Stopping);
    }
    member.node.leases.checkpoint(HAND_OVER_TIME).await;
    member.node.leadership.hand_over(HAND_OVER_TIME).await;
    member.set_serving(false).await;
    record(directory, &member.node);
    end(member, directory, server, peer_server, ended).await
}

/// Asks the other members whether a member without data may start. Returns the cluster to join, unless it creates one.
async fn introduce(config: &Config, environment: &Environment) -> Result<Option<Joined>, JoinError> {
    // Creating a new cluster next to an existing one would divert writes from it.
    if config.initial_cluster_state == InitialClusterState::Existing {
        return stentor_node::join(&config.node(), &environment.dialer).await.map(Some);
    }
    if config.initial_cluster.len() > 1 {
        stentor_node::ensure_new(&config.node(), &environment.dialer).await?;
    }
    Ok(None)
}

/// Opens the storage. Only a relay can do without a data directory.
fn open(config: &Config, is_joining: bool) -> Result<(Option<DataDir>, Storage), RunError> {
    if config.is_in_memory() {
        return Ok((None, Disks::new().storage().map_err(DataDirError::from)?));
    }
    if let Some(relay) = &config.relay {
        relay::prepare(config, relay)?;
    }
    let directory = DataDir::lock(&config.data_dir, &config.wal_dir)?;
    let storage = directory.open(is_joining)?;
    Ok((Some(directory), storage))
}

/// Keeps the file `member` current, so that a repair finds the other members.
async fn keep_recording(directory: Option<&DataDir>, node: &Node) -> Infallible {
    let mut recorded = None;
    loop {
        sleep(RECORD_INTERVAL).await;
        let current = Some(Ownership::of(node));
        if current != recorded && record(directory, node) {
            recorded = current;
        }
    }
}

/// Updates the file `member`. Returns false if that must be repeated.
fn record(directory: Option<&DataDir>, node: &Node) -> bool {
    let Some(directory) = directory.filter(|_| node.integrity.damage().is_none()) else { return true };
    directory.record(Ownership::of(node)).inspect_err(|error| warn!(%error, "can't update the file `member`")).is_ok()
}

/// Notes in the file `member` that the data is damaged, if it is.
fn note_damage(directory: Option<&DataDir>, node: &Node) {
    if let Some((directory, damage)) = directory.zip(node.integrity.damage())
        && let Err(error) = directory.note_damage(&damage)
    {
        error!(%error, "can't note the damage in the file `member`: a later start may not notice it at once");
    }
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

/// Waits for damage or a permanent write failure. With `--stentor-read-only-after-disk-failure`, waits only for damage.
async fn failed(member: &Member, config: &Config, directory: Option<&DataDir>) -> RunError {
    let halt = match config.read_only_after_disk_failure {
        true => Halt::Damaged(member.node.integrity.damaged().await),
        false => member.node.writes.failed().await,
    };
    note_damage(directory, &member.node);
    halt.into()
}

/// Stops everything and waits for it. If the process ended while threads use the store, it could crash. Returns the final
/// result of the run.
async fn end(
    member: Member,
    directory: Option<&DataDir>,
    server: Server,
    peer_server: Server,
    result: Result<(), RunError>,
) -> Result<(), RunError> {
    let node = member.node.clone();
    if !member.stop(server, peer_server).await {
        info!("aborted unfinished calls");
    }
    note_damage(directory, &node);
    match result {
        // Unlike a discarded copy, this one could be promoted until now.
        Err(RunError::Relay(CopyError::Unverifiable)) if node.promotion.state().phase() != Phase::Relaying => {
            Err(RunError::PromotedMeanwhile)
        }
        result => result,
    }
}
