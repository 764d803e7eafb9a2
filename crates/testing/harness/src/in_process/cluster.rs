//! A cluster of members.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use stentor_mvcc::Hashed;
use stentor_mvcc::engine::Engine;
use stentor_node::{
    Damage, Dialer, Environment, Evidence, Founders, InitialCheckError, PeerIo, Received, Storage,
    create_or_join,
};
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::{MemberAddRequest, RangeRequest, RangeResponse};
use stentor_server::member::Member;
use stentor_server::ops::metrics::MemberMetrics;
use stentor_transport::MemoryPort;
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use super::stall::{Stall, StallingDisk};
use super::{Disks, Setup, TIMEOUT, TestMember, until};
use crate::cluster::{BoxFuture, Cluster};
use crate::database::Service;
use crate::network::{Mode, Network};
use crate::requests::prefixed;

/// Heartbeat interval and election timeout, which test harnesses often use.
const TIMES: [&str; 2] = ["--heartbeat-interval=29", "--election-timeout=271"];

/// Maximum time for a leader to hand over, as in the server process.
const HAND_OVER_TIME: Duration = Duration::from_millis(500);

/// A [`Cluster`] in this process. Its members are numbered from 1, and each one listens on the port with its number.
pub struct TestCluster {
    /// Links between the members.
    pub network: Network,
    /// Storage for received stores of the next member that starts, instead of its disks. The member then receives them
    /// on a separate thread, as in the server process.
    pub received: Option<Arc<dyn Received>>,
    /// Highest cluster version that members support from their next start on, if it isn't that of this program.
    pub supported_versions: BTreeMap<usize, u32>,
    /// Gives members the settings of an in-memory server, such as small log segments, when they next start.
    pub is_in_memory: bool,
    /// The database with the journal; `None` for Raft.
    database: Option<Service>,
    /// Number of starts of members so far.
    runs: u64,
    flags: Vec<String>,
    started: Instant,
    peer_ports: Arc<Mutex<BTreeMap<usize, MemoryPort>>>,
    hosts: BTreeMap<usize, MemberHost>,
    running: BTreeMap<usize, RunningTestMember>,
}

/// What outlives a member.
#[derive(Clone, Default)]
struct MemberHost {
    disks: Disks,
    stall: Stall,
    sync_time: Arc<Mutex<Duration>>,
    clock_offset_ms: Arc<AtomicI64>,
    /// Damage that the member has reported, until it is repaired.
    damage: Option<Damage>,
}

struct RunningTestMember {
    server: TestMember,
    /// Engine of the store.
    engine: Arc<dyn Engine>,
}

/// The value of `--initial-cluster-state`.
#[derive(Clone, Copy)]
enum InitialState {
    New,
    Existing,
}

fn url(number: usize) -> String {
    format!("http://m{number}:{number}")
}

/// Lets `stall` block the syncs of the log, and replaces the storage for received stores if one is given.
fn adapt_storage(storage: Storage, stall: &Stall, received: Option<Arc<dyn Received>>) -> Storage {
    Storage {
        log: Arc::new(StallingDisk {
            disk: storage.log,
            stall: stall.clone(),
        }),
        received: received.unwrap_or(storage.received),
        ..storage
    }
}

impl TestCluster {
    /// Starts a new cluster with additional flags. Returns when there is a leader.
    pub fn start(members: usize, flags: &[&str]) -> BoxFuture<'static, TestCluster> {
        TestCluster::launch(None, members, flags)
    }

    /// Like [`TestCluster::start`], with a journal instead of Raft. Faults of the [`Network`] have no effect then.
    pub fn start_on_journal(
        database: &Service,
        members: usize,
        flags: &[&str],
    ) -> BoxFuture<'static, TestCluster> {
        TestCluster::launch(Some(database.clone()), members, flags)
    }

    fn launch(
        database: Option<Service>,
        members: usize,
        flags: &[&str],
    ) -> BoxFuture<'static, TestCluster> {
        let mut cluster = TestCluster {
            network: Network::default(),
            received: None,
            supported_versions: BTreeMap::new(),
            is_in_memory: false,
            database,
            runs: 0,
            flags: flags.iter().map(ToString::to_string).collect(),
            started: Instant::now(),
            peer_ports: Arc::default(),
            hosts: BTreeMap::new(),
            running: BTreeMap::new(),
        };

        Box::pin(async move {
            let all: Vec<_> = (1..=members).collect();
            for number in 1..=members {
                cluster.run(number, &all, InitialState::New).await.unwrap();
            }
            cluster.until_leader(&all).await;
            cluster
        })
    }

    fn flags_of(&self, number: usize, members: &[usize], state: InitialState) -> Vec<String> {
        let all: Vec<_> = members
            .iter()
            .map(|member| format!("m{member}={}", url(*member)))
            .collect();
        let state = match state {
            InitialState::New => "new",
            InitialState::Existing => "existing",
        };

        let mut flags = vec![
            format!("--name=m{number}"),
            format!("--initial-cluster={}", all.join(",")),
            format!("--advertise-client-urls=http://client{number}:1"),
            format!("--initial-cluster-state={state}"),
        ];
        flags.extend(TIMES.map(String::from));
        flags.extend_from_slice(&self.flags);
        flags
    }

    fn setup(&self, number: usize, members: &[usize], state: InitialState) -> Setup {
        let flags = self.flags_of(number, members, state);
        let flags: Vec<_> = flags.iter().map(String::as_str).collect();
        let mut setup =
            Setup::on_disks(self.disks(number).clone(), &flags).with_seed(number as u64);

        setup.config.node.is_in_memory |= self.is_in_memory;
        if let Some(version) = self.supported_versions.get(&number) {
            setup.config.node.supported_version = *version;
        }
        if let Some(database) = &self.database {
            setup.config.use_database(database.connect());
            // Each run needs an id of its own.
            setup = setup.with_seed(self.runs);
        }

        setup.clock_started = self.started;
        setup.with_clock_offset(self.hosts[&number].clock_offset_ms.clone())
    }

    /// Starts a member on its disks. If they are damaged, waits until it may rejoin.
    async fn run(
        &mut self,
        number: usize,
        members: &[usize],
        state: InitialState,
    ) -> Result<(), InitialCheckError> {
        let MemberHost {
            disks,
            stall,
            sync_time,
            damage,
            ..
        } = self.hosts.entry(number).or_default().clone();
        self.runs += 1;

        let mut setup = self.setup(number, members, state);
        let received = self.received.take();
        if received.is_some() {
            setup = setup.on_threads();
        }
        let environment = Environment {
            dialer: self.dialer(number),
            log_write_delay: Arc::new(move || *sync_time.lock()),
            ..setup.environment()
        };

        let member = Member::start(&disks, &setup.config, environment, damage, &|storage| {
            adapt_storage(storage, &stall, received.clone())
        })
        .await
        .unwrap();
        self.hosts.entry(number).or_default().damage = None;
        let engine = member.node.store().engine();

        if let Err(error) = member.node.check_against_others().await {
            member.abort().await;
            disks.close();
            return Err(error);
        }
        if self.database.is_some() {
            timeout(TIMEOUT, member.node.leadership.caught_up())
                .await
                .unwrap()
                .unwrap();
        }

        member.serve_peers(self.peer_ports.lock().entry(number).or_default().listen());
        let server = setup.serve(member).await;
        self.running
            .insert(number, RunningTestMember { server, engine });
        Ok(())
    }

    /// Returns a function that opens a connection from this member to the one with the given number.
    fn connector(&self, from: usize) -> impl Fn(usize) -> io::Result<DuplexStream> + use<> {
        let network = self.network.clone();
        let ports = self.peer_ports.clone();
        move |to| {
            network
                .link(from, to)
                .connect(|| ports.lock().entry(to).or_default().connect())
        }
    }

    fn dialer(&self, from: usize) -> Dialer {
        let connect = self.connector(from);
        Dialer::new(move |target| {
            let pipe = connect(target.port.into());
            Box::pin(async { pipe.map(|pipe| Box::new(pipe) as Box<dyn PeerIo>) })
        })
    }

    /// Returns a channel to a member's port for other members. `from` needn't be a member.
    pub fn peer_channel(&self, from: usize, to: usize) -> Channel {
        let connect = self.connector(from);
        super::channel(Box::new(move || connect(to)))
    }

    /// Sets the time that later writes to a member's log take. This works with paused time.
    pub fn set_sync_time(&self, number: usize, time: Duration) {
        *self.hosts[&number].sync_time.lock() = time;
    }

    /// Opens the links to a member, with a limit of bytes per second for each connection.
    pub fn throttle(&self, to: usize, rate: u32) {
        for from in self.others(to) {
            self.network.link(from, to).set(Mode::Throttled(rate));
        }
    }

    /// Returns whether the other members allow this one to start as a new member.
    pub async fn may_start_as_new(&self, number: usize) -> bool {
        let settings = self
            .setup(number, &self.members(), InitialState::New)
            .config
            .node;
        let evidence = Evidence::new(&settings, Founders::Responding, None, None);
        let dialer = self.dialer(number);
        let searching = create_or_join(&evidence, &dialer, Duration::ZERO, &|_| {});
        matches!(searching.await, Ok(None))
    }

    /// Adds the next member and starts it. All members must be running.
    pub async fn add_and_join(&mut self, is_learner: bool) -> Result<usize, Status> {
        self.add(is_learner).await?;
        Ok(self.join(&[]).await)
    }

    /// Adds the next member through the first one without starting it, and returns its id.
    pub async fn add(&self, is_learner: bool) -> Result<u64, Status> {
        let add = MemberAddRequest {
            peer_ur_ls: vec![url(self.next())],
            is_learner,
        };
        let first = *self.running.keys().next().unwrap();
        Ok(self
            .membership(first)
            .member_add(add)
            .await?
            .into_inner()
            .member
            .unwrap()
            .id)
    }

    /// Starts the member that was added last, while some members are down.
    pub async fn join(&mut self, down: &[usize]) -> usize {
        let number = self.next();
        let members: Vec<_> = self
            .running
            .keys()
            .chain(down)
            .copied()
            .chain([number])
            .collect();
        self.run(number, &members, InitialState::Existing)
            .await
            .unwrap();
        number
    }

    fn next(&self) -> usize {
        self.hosts.len() + 1
    }

    /// Like [`Cluster::stop`], which can't fail here.
    pub async fn stop(&mut self, number: usize) {
        let RunningTestMember { server, .. } = self.running.remove(&number).unwrap();
        server.node.leadership.hand_over(HAND_OVER_TIME).await;
        server.member.stop().await;
        self.disks(number).close();
    }

    /// Like [`Cluster::kill`], which can't fail here. Simulates a power failure, in which unsynced data is lost.
    pub async fn kill(&mut self, number: usize) {
        self.running.remove(&number).unwrap().server.kill().await;
    }

    /// Like [`Cluster::restart`], for a member that must start.
    pub async fn restart(&mut self, number: usize) {
        self.try_restart(number).await.unwrap();
    }

    /// Like [`TestCluster::restart`], with an additional flag.
    pub async fn restart_with(&mut self, number: usize, flag: &str) {
        self.flags.push(flag.to_owned());
        self.restart(number).await;
        self.flags.pop();
    }

    /// Like [`TestCluster::restart`], for a member that may refuse to serve its data.
    pub async fn try_restart(&mut self, number: usize) -> Result<(), InitialCheckError> {
        self.run(number, &self.members(), InitialState::New).await
    }

    /// Waits until a running member has reported damage, and stops it. Its next start repairs it, as in the server
    /// process.
    pub async fn stop_when_damaged(&mut self, number: usize) -> Damage {
        let damage = timeout(TIMEOUT, self.member(number).node.integrity.damaged())
            .await
            .unwrap();
        self.stop(number).await;
        self.hosts.get_mut(&number).unwrap().damage = Some(damage.clone());
        damage
    }

    /// Gives other disks to a member that is down.
    pub fn set_disks(&mut self, number: usize, disks: Disks) {
        assert!(!self.running.contains_key(&number));
        self.hosts.get_mut(&number).unwrap().disks = disks;
    }

    /// Silently changes a value on a member's disk.
    pub fn corrupt(&self, number: usize, revision: i64) {
        assert!(super::corrupt(&*self.running[&number].engine, revision));
    }

    /// Returns the disks of a member.
    pub fn disks(&self, number: usize) -> &Disks {
        &self.hosts[&number].disks
    }

    /// Returns the switch that stalls the syncs of a member's log.
    pub fn stall(&self, number: usize) -> &Stall {
        &self.hosts[&number].stall
    }

    /// Sets the system clock of a member ahead by this number of milliseconds.
    pub fn set_clock_offset(&self, number: usize, offset_ms: i64) {
        self.hosts[&number]
            .clock_offset_ms
            .store(offset_ms, Ordering::Relaxed);
    }

    /// Returns a running member.
    pub fn member(&self, number: usize) -> &Member {
        &self.running[&number].server
    }

    /// Returns the port for clients of a running member.
    pub fn port(&self, number: usize) -> MemoryPort {
        self.running[&number].server.port()
    }

    /// Returns the metrics of a running member.
    pub fn metrics(&self, number: usize) -> &MemberMetrics {
        &self.running[&number].server.metrics
    }

    /// Sends a GET request to a running member, and returns the whole response.
    pub async fn http(&self, number: usize, path: &str) -> String {
        self.running[&number].server.http(path).await
    }

    /// Returns the value of one of a member's metrics, or `None` if it doesn't exist.
    pub fn metric(&self, number: usize, name: &str) -> Option<f64> {
        let text = self.metrics(number).text();
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Like [`TestCluster::metric`], for metrics computed on request.
    pub async fn scrape(&self, number: usize, name: &str) -> Option<f64> {
        self.running[&number].server.http("/metrics").await;
        self.metric(number, name)
    }

    /// Waits until a metric meets a condition. Checks it rarely, because each check renders all metrics.
    pub async fn until_metric(
        &self,
        number: usize,
        name: &str,
        condition: impl Fn(Option<f64>) -> bool,
    ) {
        let is_met = async {
            while !condition(self.metric(number, name)) {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(TIMEOUT, is_met).await.unwrap();
    }

    /// Returns the id of a running member.
    pub fn id(&self, number: usize) -> u64 {
        self.member(number).node.identity().member_id
    }

    /// Like [`Cluster::leader`], but makes no calls, and notices a leader within a millisecond.
    pub async fn until_leader(&self, members: &[usize]) -> usize {
        until(|| self.agreed_leader(members).is_some()).await;
        self.agreed_leader(members).unwrap()
    }

    /// Returns the member that all of these members take for the leader, if it is among them.
    fn agreed_leader(&self, members: &[usize]) -> Option<usize> {
        let leaders: Vec<_> = members
            .iter()
            .map(|number| self.member(*number).node.leadership.leader())
            .collect();
        if leaders.iter().any(|leader| *leader != leaders[0]) {
            return None;
        }

        members
            .iter()
            .copied()
            .find(|number| leaders[0] == Some(self.id(*number)))
    }

    /// Waits until a member has applied everything that another one has.
    pub async fn until_caught_up(&self, number: usize, with: usize) {
        let behind = &self.member(number).node;
        let ahead = &self.member(with).node;
        until(|| behind.view().applied() >= ahead.view().applied()).await;
    }

    /// Returns a client of a member's Cluster service.
    pub fn membership(&self, number: usize) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel(number))
    }

    /// Returns a member's keys that begin with `k`, by a linearizable or serializable read.
    pub async fn list(&self, number: usize, serializable: bool) -> RangeResponse {
        self.kv(number)
            .range(RangeRequest {
                serializable,
                ..prefixed("k")
            })
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns the hash of all data that a member stores.
    pub fn hash(&self, number: usize) -> u32 {
        self.member(number)
            .node
            .view()
            .hash(Hashed::History(None))
            .unwrap()
            .hash
    }
}

impl Cluster for TestCluster {
    fn members(&self) -> Vec<usize> {
        self.hosts.keys().copied().collect()
    }

    fn channel(&self, member: usize) -> Channel {
        self.running[&member].server.channel()
    }

    fn network(&self) -> &Network {
        &self.network
    }

    fn stop(&mut self, member: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            TestCluster::stop(self, member).await;
            Ok(())
        })
    }

    fn kill(&mut self, member: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            TestCluster::kill(self, member).await;
            Ok(())
        })
    }

    fn restart(&mut self, member: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(self.try_restart(member).await?) })
    }
}
