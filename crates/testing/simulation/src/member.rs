//! A member: the complete server on in-memory disks, connected through the simulated network.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use stentor_state::Store;

use stentor_checks::log::{Pair, Published};
use stentor_checks::random::Random;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::{Commit, Observer, Options, Record};
use stentor_node::{Dialer, Disks, Environment, JoinError, Joined, PeerIo, Storage, Target, Workers, join};
use stentor_server::config::Config;
use stentor_server::embedded::Embedded;
use stentor_server::member::Member;
use stentor_transport::Listener;
use tokio::sync::Notify;
use turmoil::net::{TcpListener, TcpStream};

use crate::received::ReceivedStorage;
use crate::world::{Role, Settings, World, now};

const PORT: u16 = 2379;
/// Members listen on both ports, and advertise one or both.
const PEER_PORTS: [u16; 2] = [2380, 2381];

/// Same as in the server's process.
const HAND_OVER_TIME: Duration = Duration::from_millis(500);

/// Correct time at the start of a run, in milliseconds since the Unix epoch.
const START_TIME_MS: u64 = 1_700_000_000_000;
/// Maximum error of a wrong clock: one day.
const MAX_CLOCK_ERROR_MS: i64 = 86_400_000;

/// Pause between attempts to join.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(300);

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
    urls.iter().map(|url| format!("{}={url}", name(member))).collect::<Vec<_>>().join(",")
}

/// Runs the member of a host, starting from its disks, until the host is killed.
pub(crate) async fn run(world: World, number: usize, random: Random) -> turmoil::Result {
    let ended = run_member(&world, number, random).await;
    if ended.is_err() && !world.lock().hosts.get(number).is_some_and(|host| host.has_failing_disk) {
        return ended;
    }
    std::future::pending().await
}

/// Runs until the member is removed from its cluster or fails to start.
async fn run_member(world: &World, number: usize, mut random: Random) -> turmoil::Result {
    let (disks, role, settings) = {
        let state = world.lock();
        let host = state.hosts.get(number).ok_or("no such host")?;
        (host.disks.clone(), host.role.clone(), state.settings)
    };
    match &role {
        Role::Empty => return Ok(()),
        Role::Relay(relay) => return crate::relay::run(world, number, relay, random).await,
        Role::Initial | Role::Joins(_) => {}
    }
    let config = config(number, &role, settings)?;
    let clock_error_ms =
        if random.one_in(4) { 0 } else { random.below(2 * MAX_CLOCK_ERROR_MS as u64) as i64 - MAX_CLOCK_ERROR_MS };
    let environment = environment(random.next(), clock_error_ms);
    // Listen from the start, so that connections queue up as with a real server.
    let clients = Network::for_clients().await?;
    let mut peers = Vec::new();
    for port in PEER_PORTS {
        peers.push(Network(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?));
    }
    let joined = if role != Role::Initial && !holds_data(&disks)? {
        let Some(joined) = joined(world, number, &config, &environment).await? else { return Ok(()) };
        Some(joined)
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
    let storage = Storage { received: received.clone(), ..disks.storage()? };
    let server = Embedded::start(storage, &config, environment, joined.as_ref())?;
    let member = &server.member;
    if let Err(error) = member.node.check_against_others().await {
        world.lock().wrong.push(format!("m{number} refuses to serve: {error}"));
        return Ok(());
    }
    received.has_started.store(true, Ordering::Relaxed);
    let applied = member.node.view().applied();
    world.trace_event(format_args!("m{number} starts at {applied:?} with a clock error of {clock_error_ms} ms"));
    let checker = Arc::new(ReplicaChecker { world: world.clone(), number, last: AtomicI64::default() });
    checker.begin(member.node.store())?;
    let end = Arc::new(Notify::new());
    {
        let mut state = world.lock();
        state.count_metrics(number, Some(server.metrics.clone()));
        state.reached.wrong_clocks += u64::from(clock_error_ms != 0);
        if let Some(host) = state.hosts.get_mut(number) {
            (host.node, host.end) = (Arc::downgrade(&member.node), end.clone());
        }
    }
    peers.into_iter().for_each(|listener| server.serve_peers(listener));
    let serving = async {
        if member.node.leadership.caught_up().await.is_err() {
            // The disk has failed. The member waits until it is stopped.
            std::future::pending::<()>().await;
        }
        server.serve_clients(clients);
        member.set_serving(true).await;
        std::future::pending::<()>().await;
    };
    let is_removed = tokio::select! {
        () = serving => false,
        () = write_back(&disks, random) => false,
        () = member.node.membership.removed() => true,
        () = end.notified() => false,
    };
    if is_removed {
        world.trace_event(format_args!("m{number} was removed"));
    } else {
        hand_over(world, number, member).await;
    }
    server.stop().await;
    let mut state = world.lock();
    state.reached.removed_members += u64::from(is_removed);
    if let Some(host) = state.hosts.get_mut(number) {
        host.node = Weak::new();
        if is_removed {
            (host.role, host.disks) = (Role::Empty, Disks::new());
        }
    }
    Ok(())
}

/// Hands over leadership and stops.
async fn hand_over(world: &World, number: usize, member: &Member) {
    let node = &member.node;
    let leads = || node.leadership.leader() == Some(node.identity().member_id);
    let led = leads();
    node.leadership.hand_over(HAND_OVER_TIME).await;
    let mut state = world.lock();
    state.reached.hand_overs += u64::from(led && !leads());
    state.trace_event(now(), format_args!("m{number} has stopped gracefully; was the leader: {led}"));
}

/// Writes unsynced data to disk at random times.
pub(crate) async fn write_back(disks: &Disks, mut random: Random) {
    loop {
        tokio::time::sleep(random.millis(1, 2_000)).await;
        disks.engine().write_back();
    }
}

/// Returns whether the disks contain a member's data.
pub(crate) fn holds_data(disks: &Disks) -> turmoil::Result<bool> {
    let store = Store::open(MemoryEngine::open(&disks.engine())?, Options::default())?;
    Ok(store.identity()?.is_some())
}

/// Joins the cluster. Returns `None` if the cluster has removed this member.
async fn joined(
    world: &World,
    number: usize,
    config: &Config,
    environment: &Environment,
) -> turmoil::Result<Option<Joined>> {
    loop {
        match join(&config.node(), &environment.dialer).await {
            Ok(joined) => return Ok(Some(joined)),
            // The contacted member may not know of the addition yet.
            Err(JoinError::NoAnswer | JoinError::LocalUrl(_) | JoinError::NotAdded(_) | JoinError::Others(_)) => {
                tokio::time::sleep(JOIN_RETRY_INTERVAL).await
            }
            // A member must not restart without its data.
            Err(error @ (JoinError::Damaged(_) | JoinError::TooOld { .. })) => return Err(error.into()),
        }
        if world.lock().hosts.get(number).is_none_or(|host| host.role == Role::Empty) {
            return Ok(None);
        }
    }
}

fn config(number: usize, role: &Role, settings: Settings) -> Result<Config, String> {
    let (cluster, state) = match role {
        Role::Joins(cluster) => (cluster.clone(), "existing"),
        _ => {
            let initial = (0..settings.members).map(|member| in_cluster(member, &[peer_url(member)]));
            (initial.collect::<Vec<_>>().join(","), "new")
        }
    };
    let own = format!("{}=", name(number));
    let own: Vec<_> = cluster.split(',').filter_map(|entry| entry.strip_prefix(&own)).collect();
    let mut flags = vec![
        format!("--name={}", name(number)),
        format!("--initial-cluster={cluster}"),
        format!("--initial-cluster-state={state}"),
        format!("--initial-cluster-token=t{}", settings.token),
        format!("--initial-advertise-peer-urls={}", own.join(",")),
        format!("--listen-client-urls=http://0.0.0.0:{PORT}"),
        format!("--advertise-client-urls=http://{}", endpoint(number)),
        format!("--snapshot-count={}", settings.snapshot_count),
        format!("--snapshot-catchup-entries={}", settings.catch_up_entries),
        format!("--strict-reconfig-check={}", settings.strict),
    ];
    if settings.checks_corruption {
        let checks = ["corrupt-check-time=1100ms", "compact-hash-check-time=700ms", "compact-hash-check-enabled"];
        flags.extend(checks.map(|flag| format!("--{flag}")));
        flags.push("--initial-corrupt-check".to_owned());
    }
    load_config(flags)
}

/// Parses the command line of a server, with a low limit for requests, so that responses need fragments.
pub(crate) fn load_config(mut flags: Vec<String>) -> Result<Config, String> {
    flags.push(format!("--max-request-bytes={}", 1 << 20));
    Config::from_flags(&flags.iter().map(String::as_str).collect::<Vec<_>>()).map_err(|error| error.to_string())
}

/// Creates the environment of a member. Every start uses a different wall clock, which must only affect displayed
/// times.
pub(crate) fn environment(seed: u64, clock_error_ms: i64) -> Environment {
    let drawn = AtomicU64::new(seed);
    let dialer = Dialer::new(|target: Target| {
        Box::pin(async move {
            let stream = TcpStream::connect((target.host.as_str(), target.port)).await?;
            Ok(Box::new(stream) as Box<dyn PeerIo>)
        })
    });
    Environment {
        wall_unix_ms: Arc::new(move || START_TIME_MS.saturating_add_signed(clock_error_ms) + now().as_millis() as u64),
        random: Arc::new(move || Random::new(drawn.fetch_add(1, Ordering::Relaxed)).next()),
        workers: Workers::Tasks,
        dialer,
    }
}

/// Compares what a member applies with the other members.
struct ReplicaChecker {
    world: World,
    number: usize,
    /// The last applied revision.
    last: AtomicI64,
}

impl ReplicaChecker {
    /// Follows a store from its current revision. Entries that were committed before a crash were applied during
    /// startup.
    fn begin(self: &Arc<Self>, store: &Store) -> Result<(), String> {
        let view = store.observe(self);
        self.last.store(view.revision().get(), Ordering::Relaxed);
        let mut state = self.world.lock();
        state.log.compactions.extend(view.compacted().map(stentor_client::Revision::get));
        let from = stentor_client::Revision::new(state.log.revision + 1);
        let Some(from) = from.filter(|from| *from <= view.revision()) else { return Ok(()) };
        let records = view.history(from, view.revision()).map_err(|error| error.to_string())?;
        let changes = records.map(|record| published(&record.map_err(|error| error.to_string())?));
        let changes = changes.collect::<Result<Vec<_>, _>>()?;
        state.trace_event(now(), format_args!("m{} has applied {} changes at its start", self.number, changes.len()));
        state.publish(changes, now())
    }

    fn follow(&self, commit: &Commit) -> Result<(), String> {
        let mut state = self.world.lock();
        state.log.compactions.extend(commit.compacted.map(stentor_client::Revision::get));
        let revision = commit.revision.get();
        let last = self.last.swap(revision, Ordering::Relaxed);
        let changes = commit.records.iter().map(published).collect::<Result<Vec<_>, _>>()?;
        if let Some(first) = changes.first() {
            if first.revision != last + 1 {
                return Err(format!("revision {} was applied after {last}", first.revision));
            }
            return state.publish(changes, now());
        }
        if revision < last {
            return Err(format!("its revision has decreased from {last} to {revision}"));
        }
        if revision > last {
            state.reached.stores_received += 1;
            state.trace_event(now(), format_args!("m{} has received a store at {revision}", self.number));
        }
        Ok(())
    }
}

fn published(record: &Record) -> Result<Published, String> {
    let pair = record.pair().map_err(|error| error.to_string())?;
    let key = String::from_utf8(pair.key.to_vec()).map_err(|error| error.to_string())?;
    let after = (!record.is_delete()).then(|| Pair::from(&pair));
    Ok(Published { revision: record.id.revision.get(), key, after })
}

impl Observer for ReplicaChecker {
    fn committed(&self, commit: &Commit) {
        if let Err(error) = self.follow(commit) {
            let mut state = self.world.lock();
            state.wrong.push(format!("m{}: {error}", self.number));
        }
    }
}

/// Accepts connections from the simulated network.
pub(crate) struct Network(TcpListener);

impl Network {
    /// Listens on the port for clients.
    pub(crate) async fn for_clients() -> io::Result<Network> {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await.map(Network)
    }
}

impl Listener for Network {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        self.0.accept().await
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr().unwrap_or((IpAddr::V4(Ipv4Addr::UNSPECIFIED), PORT).into())
    }
}
