//! Runs the members of a cluster in this process and on one thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::engine::Engine;
use stentor_node::{Disks, Environment, InitialCheckError, Received, Storage, Workers};
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::{MemberAddRequest, RangeResponse};
use stentor_server::config::{self, Command, Config};
use stentor_server::member::Member;
use stentor_server::metrics::Metrics;
use stentor_transport::Server;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use super::net::Net;
use super::stall::{Stall, StallingDisk};
use crate::harness::{self, Pipes, get, prefixed, put, until};

/// Heartbeat interval and election timeout, which test harnesses often use.
const TIMES: [&str; 2] = ["--heartbeat-interval=29", "--election-timeout=271"];

/// Maximum time for a leader to hand over, as in the server process.
const HAND_OVER_TIME: Duration = Duration::from_millis(500);

/// Function that adapts each member before it serves.
type Prepare = Box<dyn Fn(Member, &Metrics) -> Member + Send + Sync>;

/// A cluster. Its members are numbered from 1, and each one listens on the port with its number.
pub(crate) struct Cluster {
    pub(crate) net: Net,
    flags: Vec<String>,
    prepare: Prepare,
    disks: BTreeMap<u16, Disks>,
    stalls: BTreeMap<u16, Stall>,
    running: BTreeMap<u16, Running>,
    /// Storage for received stores of the next member, instead of its disks. The member then receives them on a
    /// separate thread, as in the server process.
    pub(crate) received: Option<Arc<dyn Received>>,
}

pub(crate) struct Running {
    pub(crate) member: Member,
    server: Server,
    peers: Server,
    connect: mpsc::UnboundedSender<DuplexStream>,
    /// Engine of the store.
    engine: Arc<dyn Engine>,
    metrics: Metrics,
}

fn url(number: u16) -> String {
    format!("http://m{number}:{number}")
}

impl Cluster {
    /// Starts a new cluster with additional flags. Returns when there is a leader.
    pub(crate) async fn start(members: u16, flags: &[&str]) -> Cluster {
        Cluster::start_as(members, flags, Box::new(|member, _| member)).await
    }

    /// Like [`Cluster::start`], with the members that `prepare` returns.
    pub(crate) async fn start_as(members: u16, flags: &[&str], prepare: Prepare) -> Cluster {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let (net, disks, stalls, running) = Default::default();
        let mut cluster = Cluster { net, flags, prepare, disks, stalls, running, received: None };
        let all: Vec<_> = (1..=members).collect();
        for number in 1..=members {
            cluster.run(number, &all, false).await.unwrap();
        }
        cluster.until_led(&all).await;
        cluster
    }

    fn config(&self, number: u16, members: &[u16], joins: bool) -> Config {
        let all: Vec<_> = members.iter().map(|member| format!("m{member}={}", url(*member))).collect();
        let own = [
            format!("--name=m{number}"),
            format!("--initial-cluster={}", all.join(",")),
            format!("--advertise-client-urls=http://client{number}:1"),
            format!("--initial-cluster-state={}", if joins { "existing" } else { "new" }),
        ];
        let flags = own.into_iter().chain(TIMES.map(str::to_owned)).chain(self.flags.iter().cloned());
        match config::load(flags.map(Into::into), []) {
            Ok(Command::Run { config, .. }) => *config,
            other => panic!("no flags to run with: {other:?}"),
        }
    }

    /// Returns whether the other members allow this one to start as a new member.
    pub(crate) async fn may_begin(&self, number: u16) -> bool {
        let members: Vec<_> = self.disks.keys().copied().collect();
        let begun =
            stentor_node::ensure_new(&self.config(number, &members, false).node(), &self.net.dialer(number)).await;
        begun.is_ok()
    }

    /// Starts a member on its disks.
    async fn run(&mut self, number: u16, members: &[u16], joins: bool) -> Result<(), InitialCheckError> {
        let config = self.config(number, members, joins);
        let (metrics, stop) = (Metrics::new(config.metrics), CancellationToken::new());
        let chance = u64::from(number) << 32;
        let received = self.received.take();
        let environment = harness::environment(if received.is_some() { Workers::Threads } else { Workers::Tasks });
        let random = environment.random.clone();
        let environment = Environment {
            random: Arc::new(move || random() ^ chance.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            dialer: self.net.dialer(number),
            ..environment
        };
        let joined = match joins {
            true => Some(stentor_node::join(&config.node(), &environment.dialer).await.unwrap()),
            false => None,
        };
        let storage = self.disks.entry(number).or_default().storage().unwrap();
        let engine = storage.engine.clone();
        let stall = self.stalls.entry(number).or_default().clone();
        let log = Arc::new(StallingDisk { disk: storage.log, stall });
        let storage = Storage { log, received: received.unwrap_or(storage.received), ..storage };
        let member =
            Member::start_joined(storage, &config, environment, metrics.clone(), joined.as_ref(), &stop).unwrap();
        if let Err(error) = member.node.check_against_others().await {
            stop.cancel();
            member.ended().await;
            self.close_disks(number);
            return Err(error);
        }
        let member = (self.prepare)(member, &metrics);
        let peers = Server::new(config.peer_transport(), metrics.transport.clone(), stop.clone());
        peers.serve(self.net.listen(number), member.peer_app());
        let server = Server::new(config.client_transport(), metrics.transport.clone(), member.serving());
        let (connect, accepted) = mpsc::unbounded_channel();
        server.serve(Pipes { accepted }, member.app());
        self.running.insert(number, Running { member, server, peers, connect, engine, metrics });
        Ok(())
    }

    /// Prevents further writes by remaining tasks, as if the process had ended. Earlier writes are kept.
    fn close_disks(&self, number: u16) {
        let engine = self.disks[&number].engine();
        engine.write_back();
        engine.crash();
    }

    /// Adds the next member through the first one, and starts it. All members must be running.
    pub(crate) async fn grow(&mut self, is_learner: bool) -> Result<u16, Status> {
        self.grow_beside(is_learner, &[]).await
    }

    /// Like [`Cluster::grow`], for a cluster in which some members are down.
    pub(crate) async fn grow_beside(&mut self, is_learner: bool, down: &[u16]) -> Result<u16, Status> {
        self.add(is_learner).await?;
        Ok(self.join(down).await)
    }

    /// Adds the next member through the first one without starting it, and returns its id.
    pub(crate) async fn add(&self, is_learner: bool) -> Result<u64, Status> {
        let add = MemberAddRequest { peer_ur_ls: vec![url(self.next())], is_learner };
        let by = *self.running.keys().next().unwrap();
        Ok(self.members(by).member_add(add).await?.into_inner().member.unwrap().id)
    }

    /// Starts the member that was added last, while some members are down.
    pub(crate) async fn join(&mut self, down: &[u16]) -> u16 {
        let number = self.next();
        let there: Vec<_> = self.running.keys().chain(down).copied().chain([number]).collect();
        self.run(number, &there, true).await.unwrap();
        number
    }

    fn next(&self) -> u16 {
        self.disks.keys().max().unwrap() + 1
    }

    /// Shuts a member down.
    pub(crate) async fn stop(&mut self, number: u16) {
        let Running { member, server, peers, .. } = self.running.remove(&number).unwrap();
        member.node.leadership.hand_over(HAND_OVER_TIME).await;
        member.stop(server, peers).await;
        self.close_disks(number);
    }

    /// Simulates a power failure of a member.
    pub(crate) async fn kill(&mut self, number: u16) {
        let Running { member, server, peers, .. } = self.running.remove(&number).unwrap();
        let mut drawn = 0u64;
        self.disks[&number].crash(&mut || {
            drawn += 1;
            drawn.wrapping_mul(0x9e37_79b9_7f4a_7c15)
        });
        self.disks[&number].log.clear_faults();
        drop((server, peers));
        member.ended().await;
    }

    /// Like [`Cluster::again`], with an additional flag.
    pub(crate) async fn again_with(&mut self, number: u16, flag: &str) {
        self.flags.push(flag.to_owned());
        self.again(number).await;
        self.flags.pop();
    }

    /// Starts a member again. The flags for new clusters have no effect any more.
    pub(crate) async fn again(&mut self, number: u16) {
        self.try_again(number).await.unwrap();
    }

    /// Like [`Cluster::again`], for a member that may refuse to serve its data.
    pub(crate) async fn try_again(&mut self, number: u16) -> Result<(), InitialCheckError> {
        let members: Vec<_> = self.disks.keys().copied().collect();
        self.run(number, &members, false).await
    }

    /// Silently changes a value on a member's disk.
    pub(crate) fn corrupt(&self, number: u16, revision: i64) {
        assert!(harness::corrupt(&*self.running[&number].engine, revision));
    }

    pub(crate) fn disks(&self, number: u16) -> &Disks {
        &self.disks[&number]
    }

    /// Returns the switch that stalls the syncs of a member's log.
    pub(crate) fn stall(&self, number: u16) -> &Stall {
        &self.stalls[&number]
    }

    pub(crate) fn member(&self, number: u16) -> &Member {
        &self.running[&number].member
    }

    pub(crate) fn metrics(&self, number: u16) -> &Metrics {
        &self.running[&number].metrics
    }

    /// Returns the value of one of a member's metrics, or `None` if it doesn't exist.
    pub(crate) fn metric(&self, number: u16, name: &str) -> Option<f64> {
        let text = self.metrics(number).text();
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Waits until a metric meets a condition. Checks it rarely, because each check renders all metrics.
    pub(crate) async fn until_metric(&self, number: u16, name: &str, condition: impl Fn(Option<f64>) -> bool) {
        let is_met = async {
            while !condition(self.metric(number, name)) {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(harness::PATIENCE, is_met).await.unwrap();
    }

    /// Like [`Cluster::metric`], for metrics computed on request.
    pub(crate) async fn measured(&self, number: u16, name: &str) -> Option<f64> {
        harness::http(&self.running[&number].connect, "/metrics").await;
        self.metric(number, name)
    }

    pub(crate) fn id(&self, number: u16) -> u64 {
        self.member(number).node.identity().member_id
    }

    /// Waits until these members agree on a leader among them, and returns it.
    pub(crate) async fn until_led(&self, members: &[u16]) -> u16 {
        let leader = || {
            let leaders: Vec<_> = members.iter().map(|number| self.member(*number).node.leadership.leader()).collect();
            let one = members.iter().copied().find(|number| leaders[0] == Some(self.id(*number)));
            one.filter(|_| leaders.iter().all(|leader| *leader == leaders[0]))
        };
        until(|| leader().is_some()).await;
        leader().unwrap()
    }

    /// Waits until a member has applied everything that another one has.
    pub(crate) async fn until_level(&self, number: u16, with: u16) {
        let applied = |number| self.member(number).node.view().applied();
        until(|| applied(number) >= applied(with)).await;
    }

    pub(crate) fn channel(&self, number: u16) -> Channel {
        harness::channel(&self.running[&number].connect)
    }

    pub(crate) fn members(&self, number: u16) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel(number))
    }

    pub(crate) fn kv(&self, number: u16) -> stentor_proto::etcdserverpb::kv_client::KvClient<Channel> {
        stentor_proto::etcdserverpb::kv_client::KvClient::new(self.channel(number))
    }

    /// Puts a pair through a member and returns the revision.
    pub(crate) async fn put(&self, number: u16, key: &str, value: &str) -> Result<i64, Status> {
        let answer = self.kv(number).put(put(key, value)).await?;
        Ok(harness::revision(answer.into_inner().header))
    }

    /// Reads a key through a member, linearizably.
    pub(crate) async fn get(&self, number: u16, key: &str) -> Result<Option<String>, Status> {
        let answer = self.kv(number).range(get(key)).await?.into_inner();
        Ok(answer.kvs.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned()))
    }

    /// Returns all keys of a member by a linearizable or serializable read.
    pub(crate) async fn list(&self, number: u16, serializable: bool) -> RangeResponse {
        let request = stentor_proto::etcdserverpb::RangeRequest { serializable, ..prefixed("k") };
        self.kv(number).range(request).await.unwrap().into_inner()
    }

    /// Returns the hash of all data that a member stores.
    pub(crate) fn hash(&self, number: u16) -> u32 {
        self.member(number).node.view().hash_history(0).unwrap().hash
    }
}
