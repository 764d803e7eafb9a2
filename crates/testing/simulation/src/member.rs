//! A member: the complete server on in-memory disks, connected through the simulated network.

use std::io;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use stentor_checks::random::Random;
use stentor_harness::database::Connection;
use stentor_harness::in_process::Disks;
use stentor_journal::Database;
use stentor_mvcc::View;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::history::Retention;
use stentor_node::journal::JournalError;
use stentor_node::{Damage, Dialer, Environment, Halt, Node, PeerIo, Storage, Target, Workers};
use stentor_proto::storagepb::Identity;
use stentor_proto::{KeyInterval, Revision};
use stentor_server::ErrorKind;
use stentor_server::config::Config;
use stentor_server::member::{Member, ServePeers};
use tokio::sync::Notify;
use turmoil::net::TcpStream;

use crate::listener::SimulatedListener;
use crate::received::ReceivedStorage;
use crate::replica::ReplicaChecker;
use crate::world::{HostRole, RunSettings, SimulatedWorld, WorldState, now};
use crate::{database, liveness};

pub(crate) const PORT: u16 = 2379;
/// Members listen on both ports, and advertise one or both.
const PEER_PORTS: [u16; 2] = [2380, 2381];

/// Correct time at the start of a run, in milliseconds since the Unix epoch.
const START_TIME_MS: u64 = 1_700_000_000_000;

/// Pause before a supervisor starts a member again that could not join.
const RESTART_DELAY: Duration = Duration::from_millis(300);

/// Host name of a member.
pub(crate) fn name(member: usize) -> String {
    format!("m{member}")
}

/// Client URL of a member.
pub(crate) fn endpoint(member: usize) -> String {
    format!("{}:{PORT}", name(member))
}

/// Initial peer URL of a member.
pub(crate) fn peer_url(member: usize) -> String {
    let [first, _] = peer_urls(member);
    first
}

/// URLs on which a member listens for peers.
pub(crate) fn peer_urls(member: usize) -> [String; 2] {
    PEER_PORTS.map(|port| format!("http://{}:{port}", name(member)))
}

/// Entry for `--initial-cluster`.
pub(crate) fn in_cluster(member: usize, urls: &[String]) -> String {
    urls.iter()
        .map(|url| format!("{}={url}", name(member)))
        .collect::<Vec<_>>()
        .join(",")
}

/// `--initial-cluster` of the first members.
pub(crate) fn initial_cluster(members: usize) -> String {
    (0..members)
        .map(|member| in_cluster(member, &[peer_url(member)]))
        .collect::<Vec<_>>()
        .join(",")
}

/// Adds the host of a member to the network.
pub(crate) fn add(
    sim: &mut turmoil::Sim<'_>,
    world: &SimulatedWorld,
    number: usize,
    random: Random,
) {
    let world = world.clone();
    let lives = std::cell::RefCell::new(random);
    sim.host(name(number), move || {
        run(world.clone(), number, lives.borrow_mut().fork())
    });
}

/// Runs the member of a host, starting from its disks, until the host is killed.
async fn run(world: SimulatedWorld, number: usize, mut random: Random) -> turmoil::Result {
    let role = {
        let mut state = world.lock();
        let error = state.set_clock(number, &mut random);
        state.trace_event(
            now(),
            format_args!("m{number} boots with a clock error of {error} ms"),
        );
        state.hosts[number].starts += 1;
        // The process doesn't note this in its file.
        state.hosts[number]
            .damage
            .take_if(|damage| matches!(damage, Damage::Conflict { .. }));
        state.hosts[number].role.clone()
    };
    let ended = match &role {
        HostRole::Empty => Ok(()),
        HostRole::Relay(relay) => crate::relay::run(&world, number, relay, random).await,
        HostRole::Initial | HostRole::Joins(_) => supervise(&world, number, &role, random).await,
    };
    if let Err(error) = ended
        && !world.lock().hosts[number].has_failing_disk
    {
        return Err(format!("m{number}: {error}").into());
    }
    std::future::pending().await
}

/// Reason why a member has ended.
#[derive(PartialEq, Eq)]
enum Exit {
    Stopped,
    Removed,
    Damaged,
    NotJoined,
    /// The journal has lost rows, or continues in another lineage.
    Diverged,
}

/// Starts a member again and again, until it is stopped or removed from its cluster.
async fn supervise(
    world: &SimulatedWorld,
    number: usize,
    role: &HostRole,
    mut random: Random,
) -> turmoil::Result {
    loop {
        match run_member(world, number, role, random.fork()).await? {
            Exit::Stopped => return Ok(()),
            Exit::Removed => {
                let mut state = world.lock();
                state.trace_event(now(), format_args!("m{number} was removed"));
                state.reached.removed_members += 1;
                state.hosts[number].replace(HostRole::Empty, Disks::new());
                return Ok(());
            }
            Exit::Damaged | Exit::NotJoined => tokio::time::sleep(RESTART_DELAY).await,
            Exit::Diverged => tokio::time::sleep(random.millis(100, 2_000)).await,
        }
    }
}

async fn run_member(
    world: &SimulatedWorld,
    number: usize,
    role: &HostRole,
    mut random: Random,
) -> turmoil::Result<Exit> {
    let database = database::connect(world, number, &mut random);
    let has_journal = database.is_some();
    let config = member_config(&world.lock(), number, role, database)?;
    let disks = world.lock().hosts[number].disks.clone();
    let damage = world.lock().hosts[number].damage.clone();
    let starts = world.lock().hosts[number].starts;
    let environment = environment(random.next(), world.lock().hosts[number].clock_ms.clone());

    // A real server listens from the start, so that connections queue up. But new members would then wait for each
    // other's responses until they time out.
    let early = if starts > 1 {
        Some(listen().await?)
    } else {
        None
    };

    let received = Arc::new(ReceivedStorage {
        world: world.clone(),
        number,
        disks: disks.clone(),
        fails: random.one_in(4).into(),
        has_started: false.into(),
    });
    let adapt = |storage| Storage {
        received: received.clone(),
        ..storage
    };
    let last_repair = identity(&disks).and_then(|identity| identity.repair);
    let was_damaged = damage.is_some();
    let serve_peers = early.as_ref().map(|(_, peers)| -> ServePeers {
        let peers = peers.clone();
        Box::new(move |server, app| {
            for peer in &peers {
                server.serve(peer.clone(), app.clone());
            }
        })
    });

    let member =
        match Member::start_with_peers(&disks, &config, environment, damage, &adapt, serve_peers)
            .await
        {
            Ok(member) => member,
            // The contacted member may not know of the addition yet.
            Err(error) if error.kind() == ErrorKind::Join => return Ok(Exit::NotJoined),
            Err(error) if has_journal && error.kind() == ErrorKind::Damaged => {
                world.lock().check_loss(number, error);
                return Ok(Exit::Diverged);
            }
            Err(error) => return Err(error.into()),
        };

    let node = &member.node;
    let may_create_rival = {
        let state = world.lock();
        state.hosts[number].may_create_rival(state.settings)
    };
    if may_create_rival && !has_journal && node.view().members().iter().count() == 1 {
        return run_rival(world, number, &member, early).await;
    }

    received.has_started.store(true, Ordering::Relaxed);
    let end = Arc::new(Notify::new());
    {
        let mut state = world.lock();
        let repair = node
            .identity()
            .repair
            .filter(|repair| Some(*repair) != last_repair);
        if repair.is_some_and(|repair| repair.time_unix_ms == 0) {
            state.reached.joins_with_auto += 1;
        } else if repair.is_some() {
            state.reached.repairs += 1;
            state.reached.grown_returns_after_calls += u64::from(may_create_rival);
            state.reached.damage_at_start += u64::from(!was_damaged);
            state.check_damage(number, "is repaired");
        }
        record_start(&mut state, number, &member);
        state.hosts[number].end = end.clone();
    }

    let _checker = ReplicaChecker::follow(world, number, node.store());
    let serving = async {
        if let Err(error) = node.check_against_others().await {
            world
                .lock()
                .check_damage(number, format_args!("refuses to serve: {error}"));
            return std::future::pending().await;
        }

        #[expect(clippy::expect_used, reason = "only this member listens on its host")]
        let (clients, peers) = match early {
            Some(listeners) => listeners,
            None => listen().await.expect("the host's ports are free"),
        };
        for listener in peers {
            if !has_journal {
                member.serve_peers(listener);
            }
        }
        // If the member can't catch up, its disk has failed, and it waits until it is stopped.
        if node.leadership.caught_up().await.is_ok() {
            member.serve_clients(clients);
            member.set_serving().await;
            let mut state = world.lock();
            state.trace_event(now(), format_args!("m{number} serves"));
            state.hosts[number].is_serving = true;
            state.hosts[number].has_served = true;
        }
        std::future::pending().await
    };
    let serving = async {
        tokio::select! {
            biased;
            error = diverged(node), if has_journal => {
                world.lock().check_loss(number, error);
                Exit::Diverged
            }
            exit = serving => exit,
        }
    };

    let exit = tokio::select! {
        exit = serving => exit,
        () = write_back(&disks, random) => Exit::Stopped,
        () = node.membership.removed() => Exit::Removed,
        () = end.notified() => Exit::Stopped,
        damage = node.integrity.damaged() => {
            let mut state = world.lock();
            state.reached.damage_while_running += 1;
            state.check_damage(number, format_args!("finds damage: {damage}"));
            state.hosts[number].damage = Some(damage);
            Exit::Damaged
        }
    };

    world.lock().hosts[number].is_serving = false;
    if exit != Exit::Removed {
        hand_over(world, number, &member).await;
    }
    member.stop().await;
    disks.close();
    world.lock().hosts[number].node = Weak::new();
    Ok(exit)
}

/// Runs a [rival](crate::rivals) until its host is killed. It gets no clients, since nothing can be promised to them.
async fn run_rival(
    world: &SimulatedWorld,
    number: usize,
    member: &Member,
    listeners: Option<(SimulatedListener, Vec<SimulatedListener>)>,
) -> turmoil::Result<Exit> {
    world.trace_event(format_args!("m{number} runs a second cluster"));
    world.lock().hosts[number].rival = Arc::downgrade(&member.node);

    let (_, peers) = listeners.ok_or("a host that has lost its data has started before")?;
    for listener in peers {
        member.serve_peers(listener);
    }
    std::future::pending().await
}

/// Returns the configuration of the member on a host, which uses Raft unless it has a database.
fn member_config(
    state: &WorldState,
    number: usize,
    role: &HostRole,
    database: Option<Arc<Connection>>,
) -> Result<Config, String> {
    let host = &state.hosts[number];
    let mut config = match database {
        Some(database) => {
            journal_config(number, database, state.settings, host.forces_new_cluster)?
        }
        None => {
            // To create a cluster, `auto` needs real sockets.
            let uses_auto =
                state.settings.uses_auto && state.hosts.iter().any(|host| host.has_served);
            let settings = RunSettings {
                uses_auto,
                ..state.settings
            };
            raft_config(number, role, settings, host.forces_new_cluster)?
        }
    };

    if state.settings.has_tight_compaction {
        config.node.kept_tombstone_bytes = 60;
        config.node.compaction_batch_limit = 3;
        config.node.compaction_sleep_interval = Duration::from_millis(200);
    }
    if state.settings.has_floods {
        config.node.applier_gate_divisor = liveness::GATE_DIVISOR;
    }
    config.node.history_retention = state.settings.archive_bytes.map(|quota_bytes| Retention {
        age: Duration::from_secs(3_600),
        quota_bytes,
    });
    Ok(config)
}

/// Records that a member has started on a host, and counts what it has found in its store.
fn record_start(state: &mut WorldState, number: usize, member: &Member) {
    let node = &member.node;
    state.trace_event(
        now(),
        format_args!("m{number} starts at {:?}", node.view().applied()),
    );

    state.reached.merged_deletes += u64::from(has_merged_deletes(&node.view()));
    state.reached.interrupted_compactions +=
        u64::from(node.store().compaction_finished() < node.view().complete_from());
    state.count_metrics(number, Some(member.metrics.clone()));

    let host = &mut state.hosts[number];
    host.node = Arc::downgrade(node);
    host.client_bytes = Some(member.client_budget_probe());
    host.damage = None;
    host.has_started_empty = node.view().applied().index == 0;
    host.has_lost_power = false;
    host.forces_new_cluster = false;
}

/// Returns whether a key that is never written counts as deleted, unlike one that is far from all others.
fn has_merged_deletes(view: &View) -> bool {
    let glance = |key| view.glance(&KeyInterval::key(key), Revision::FIRST.next(), usize::MAX);
    glance("/a/1/unused") != glance("unused")
}

/// Waits until the journal doesn't continue what the member has applied.
async fn diverged(node: &Node) -> JournalError {
    match node.writes.failed().await {
        Halt::Journal(error) => error,
        _ => std::future::pending().await,
    }
}

/// Listens for clients and for other members.
async fn listen() -> io::Result<(SimulatedListener, Vec<SimulatedListener>)> {
    let mut peers = Vec::new();
    for port in PEER_PORTS {
        peers.push(SimulatedListener::bind(port).await?);
    }
    Ok((SimulatedListener::bind(PORT).await?, peers))
}

/// Returns the identity in a store, if it has one that can be read.
pub(crate) fn identity(disks: &Disks) -> Option<Identity> {
    stentor_state::identity(&MemoryEngine::open(&disks.engine().copy()).ok()?).ok()?
}

/// Hands over leadership and stops.
async fn hand_over(world: &SimulatedWorld, number: usize, member: &Member) {
    let node = &member.node;
    let leads = || node.leadership.leader() == Some(node.identity().member_id);
    let led = leads();
    node.leadership
        .hand_over(node.local.settings.hand_over_time())
        .await;
    let mut state = world.lock();
    state.reached.hand_overs += u64::from(led && !leads());
    state.trace_event(
        now(),
        format_args!("m{number} has stopped gracefully; was the leader: {led}"),
    );
}

/// Writes unsynced data to disk at random times.
pub(crate) async fn write_back(disks: &Disks, mut random: Random) {
    loop {
        tokio::time::sleep(random.millis(1, 2_000)).await;
        disks.engine().write_back();
    }
}

fn raft_config(
    number: usize,
    role: &HostRole,
    settings: RunSettings,
    is_forced: bool,
) -> Result<Config, String> {
    let (cluster, state) = match role {
        HostRole::Joins(cluster) => (cluster.clone(), "existing"),
        _ => (initial_cluster(settings.members), "new"),
    };
    let state = if settings.uses_auto { "auto" } else { state };
    let own = format!("{}=", name(number));
    let own: Vec<_> = cluster
        .split(',')
        .filter_map(|entry| entry.strip_prefix(&own))
        .collect();
    let mut flags = common_flags(number, settings, is_forced);
    flags.extend([
        format!("--initial-cluster={cluster}"),
        format!("--initial-cluster-state={state}"),
        format!("--initial-cluster-token={}", settings.token_text()),
        format!("--initial-advertise-peer-urls={}", own.join(",")),
        format!("--snapshot-catchup-entries={}", settings.catch_up_entries),
        format!("--strict-reconfig-check={}", settings.strict),
    ]);
    load_config(flags)
}

fn journal_config(
    number: usize,
    database: Arc<dyn Database>,
    settings: RunSettings,
    is_forced: bool,
) -> Result<Config, String> {
    let mut flags = common_flags(number, settings, is_forced);
    flags.push(format!(
        "--election-timeout={}",
        settings.election_timeout_ms
    ));
    flags.push(format!(
        "--heartbeat-interval={}",
        settings.election_timeout_ms / 10
    ));
    let mut config = load_config(flags)?;
    config.use_database(database);
    Ok(config)
}

/// Returns the flags that apply to Raft and to a journal.
fn common_flags(number: usize, settings: RunSettings, is_forced: bool) -> Vec<String> {
    let mut flags = vec![
        format!("--name={}", name(number)),
        format!("--listen-client-urls=http://0.0.0.0:{PORT}"),
        format!("--advertise-client-urls=http://{}", endpoint(number)),
        format!("--snapshot-count={}", settings.snapshot_count),
        format!("--force-new-cluster={is_forced}"),
    ];
    if settings.checks_corruption {
        let checks = [
            "corrupt-check-time=1100ms",
            "compact-hash-check-time=700ms",
            "compact-hash-check-enabled",
        ];
        flags.extend(checks.map(|flag| format!("--{flag}")));
        flags.push("--initial-corrupt-check".to_owned());
    }
    flags
}

/// Parses the command line of a server, with a low limit for requests, so that responses need fragments.
pub(crate) fn load_config(mut flags: Vec<String>) -> Result<Config, String> {
    flags.push(format!("--max-request-bytes={}", 1 << 20));
    // A connection that has lost a packet keeps its half-received request until a ping ends it.
    flags.push("--grpc-keepalive-interval=15s".to_owned());
    flags.push("--grpc-keepalive-timeout=5s".to_owned());
    Config::from_flags(&flags.iter().map(String::as_str).collect::<Vec<_>>())
        .map_err(|error| error.to_string())
}

/// Creates the environment of a member. `clock_ms` is the offset of its wall clock.
pub(crate) fn environment(seed: u64, clock_ms: Arc<AtomicI64>) -> Environment {
    let drawn = AtomicU64::new(seed);
    let dialer = Dialer::new(|target: Target| {
        Box::pin(async move {
            let stream = TcpStream::connect((target.host.as_str(), target.port)).await?;
            Ok(Box::new(stream) as Box<dyn PeerIo>)
        })
    });
    Environment {
        wall_unix_ms: Arc::new(move || {
            START_TIME_MS.saturating_add_signed(clock_ms.load(Ordering::Relaxed))
                + now().as_millis() as u64
        }),
        random: Arc::new(move || Random::new(drawn.fetch_add(1, Ordering::Relaxed)).next()),
        workers: Workers::Tasks,
        dialer,
        log_write_delay: Arc::new(disk_latency(seed)),
        ..Environment::system()
    }
}

/// Returns the durations of a disk's writes. Most disks take longer than a message, and sometimes
/// longer than an election.
fn disk_latency(seed: u64) -> impl Fn() -> Duration {
    let usual_ms = [0, 2, 10, 30][(seed % 4) as usize];
    let drawn = AtomicU64::new(!seed);
    move || {
        let mut random = Random::new(drawn.fetch_add(1, Ordering::Relaxed));
        let max_ms = if random.next().is_multiple_of(500) {
            50 * usual_ms
        } else {
            usual_ms
        };
        Duration::from_millis(random.next() % (max_ms + 1))
    }
}
