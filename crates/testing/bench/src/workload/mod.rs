//! Workloads. Each one corresponds to a row of the results.

mod auth;
mod behind;
mod catchup;
mod churn;
mod cluster;
mod compaction;
mod distinct;
mod failover;
mod fanout;
mod idle;
mod kubernetes;
mod latency;
mod lease;
mod list;
mod lists;
mod memory;
mod non_matching;
mod options;
mod prev_kv;
mod progress;
mod reconnect;
mod relay;
mod restart;
mod slow;
mod unary;

use std::slice;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::ValueEnum;

use crate::clients::{Clients, Load};
use crate::deployment::Deployment;
use crate::figures::{Figures, Unit, micros_each};
use crate::goals::Goal;
use crate::target::Target;
use crate::wire::Keys;
use crate::work::Fill;
use crate::writers::{Job, Pace, Until, Writers, Written};

pub use options::{Options, Size};

/// The main figure of most rows.
const CPU: &str = "server CPU per event";
/// Required idle time of the server between phases.
const MIN_IDLE_TIME: Duration = Duration::from_millis(100);

/// Every workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Workload {
    /// The requests of a Kubernetes API server, at fixed rates
    Kubernetes,
    /// Puts of random keys by any number of clients
    Put,
    /// Puts by one client
    #[value(name = "put-1")]
    Put1,
    /// Puts by 100 clients
    #[value(name = "put-100")]
    Put100,
    /// Puts of 1 KB
    #[value(name = "put-1k")]
    Put1k,
    /// Puts of 10 KB
    #[value(name = "put-10k")]
    Put10k,
    /// Puts by 1,000 clients with a connection each
    #[value(name = "put-1000")]
    Put1000,
    /// Puts with TLS and client certificates
    PutTls,
    /// Puts with authentication
    PutAuth,
    /// Puts through the JSON gateway
    PutGateway,
    /// Puts at a constant rate; latency is measured from the due time
    PutOpen,
    /// Puts by 1 to 8,000 clients
    PutScale,
    /// Linearizable gets of random keys by 100 clients
    Get,
    /// Serializable gets of random keys by 100 clients
    GetSerializable,
    /// Linearizable gets with TLS and client certificates
    GetTls,
    /// Linearizable gets with authentication
    GetAuth,
    /// Linearizable gets at a constant rate; latency is measured from the due time
    GetOpen,
    /// Linearizable gets by 1 to 8,000 clients
    GetScale,
    /// Pages of 1,000 keys that start at random keys
    Page,
    /// Counts of all keys
    Count,
    /// Lists of all keys in one response, while a few keys change
    List,
    /// Peak memory and put latency while 100 clients list all keys at the same time
    ListConcurrent,
    /// Lists of all keys, page by page at one revision
    Paginate,
    /// Lists of all keys in one RangeStream (etcd 3.7 and Stentor)
    RangeStream,
    /// Transactions that update a key if it is unchanged
    TxnSwap,
    /// Transactions of several puts
    TxnMulti,
    /// Deletes of existing keys
    Delete,
    /// Lease grants, and memory per lease
    LeaseGrant,
    /// Lease renewals
    LeaseKeepAlive,
    /// Cost of permission checks with many users and permissions
    Permissions,
    /// Put latency while many clients log in
    Logins,
    /// Put latency while a long history is compacted
    PutCompaction,
    /// Peak memory under steady writes, with a watcher and periodic compactions
    PutSteady,
    /// Memory of idle connections with one watcher each
    IdleConnections,
    /// Memory of a server without keys, and with many keys
    IdleServer,
    /// Time from kill -9 to the first linearizable read; memory and disk usage
    Restart,
    /// Latency of events since the start of the put and since its response, at a constant rate
    WatchLatency,
    /// Creating and cancelling watchers
    WatchChurn,
    /// Latency of events on a connection that also lists keys
    WatchLists,
    /// Simultaneous reconnects of all clients
    Reconnect,
    /// Event rate by number of watchers
    FanoutScale,
    /// Many watchers of one key on few streams
    FanoutKey,
    /// Very many watchers of one range on many streams
    FanoutRange,
    /// Many streams with one watcher each on a single connection
    FanoutStreams,
    /// Many connections with one watcher each
    FanoutConnections,
    /// Write rate with and without watchers of distinct keys
    Distinct,
    /// Memory of idle watchers of keys
    IdleKeys,
    /// Memory of idle watchers of ranges
    IdleRanges,
    /// Memory of idle streams
    IdleStreams,
    /// Replays of history from memory and from disk, on many streams
    Catchup,
    /// Replays of histories of growing length, on one stream
    CatchupLength,
    /// Cost of a put by number of watchers that don't match it
    NonMatching,
    /// Watchers with prev_kv and large values
    PrevKv,
    /// Progress requests under full write load
    Progress,
    /// Put latency next to a watcher that replays history
    Behind,
    /// Streams that stop reading, next to healthy ones
    Slow,
    /// CPU time of the server for 10,000 watchers, directly and through a Stentor relay
    RelayCost,
    /// Latency that a Stentor relay adds to the events of the server
    RelayLatency,
    /// Memory of a relay with many keys and watchers
    RelayMemory,
    /// CPU time per event by number of relays
    RelayScale,
    /// Three members: puts by one client, through the leader
    #[value(name = "cluster-put-1")]
    ClusterPut1,
    /// Three members: puts by 100 clients, through all members
    #[value(name = "cluster-put-100")]
    ClusterPut100,
    /// Three members: linearizable gets by 100 clients, through all members
    ClusterGet,
    /// Three members: watchers of one key on a single member, and spread over all
    ClusterFanout,
    /// Three members: time from kill -9 of the leader to the first successful write
    Failover,
}

/// Subject of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Keys, leases, memory, restarts.
    Store,
    /// Costs of watches.
    Watch,
    /// Clusters of three members.
    Cluster,
}

impl Workload {
    /// Returns the name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns a description in one line.
    pub fn about(self) -> String {
        let value = self.to_possible_value();
        value.and_then(|value| value.get_help().map(ToString::to_string)).unwrap_or_default()
    }

    /// Subject of the workload.
    pub fn group(self) -> Group {
        match self {
            _ if self < Workload::WatchLatency => Group::Store,
            _ if self < Workload::ClusterPut1 => Group::Watch,
            _ => Group::Cluster,
        }
    }

    /// Number of cluster members it needs.
    pub fn members(self) -> usize {
        if self.group() == Group::Cluster { 3 } else { 1 }
    }

    /// Security settings of the servers.
    pub fn deployment(self) -> Deployment {
        Deployment {
            tls: matches!(self, Workload::PutTls | Workload::GetTls),
            auth: matches!(self, Workload::PutAuth | Workload::GetAuth),
        }
    }

    /// Returns whether the workload is also measured on etcd.
    pub fn has_peer(self) -> bool {
        use Workload::{CatchupLength, ListConcurrent, NonMatching, RelayMemory, RelayScale};
        !matches!(self, CatchupLength | ListConcurrent | NonMatching | RelayMemory | RelayScale)
    }

    /// Targets of the workload.
    pub fn goals(self) -> &'static [Goal] {
        match self {
            Workload::Kubernetes => &kubernetes::GOALS,
            Workload::Put1 => &unary::PUT_1_GOALS,
            Workload::Put100 => &unary::PUT_100_GOALS,
            Workload::Put1k
            | Workload::Put10k
            | Workload::Put1000
            | Workload::PutTls
            | Workload::PutAuth
            | Workload::PutGateway => &unary::PUT_GOALS,
            Workload::Get | Workload::GetSerializable => &unary::GET_GOALS,
            Workload::GetTls | Workload::GetAuth => &unary::GET_DEPLOYED_GOALS,
            Workload::Page => &unary::PAGE_GOALS,
            Workload::Count => &unary::COUNT_GOALS,
            Workload::List => &list::GOALS,
            Workload::ListConcurrent => &memory::LIST_GOALS,
            Workload::PutSteady => &memory::WRITE_GOALS,
            Workload::Permissions => &auth::PERMISSION_GOALS,
            Workload::Logins => &auth::LOGIN_GOALS,
            Workload::PutCompaction => &compaction::GOALS,
            Workload::IdleConnections => &idle::CONNECTION_GOALS,
            Workload::Restart => &restart::GOALS,
            Workload::FanoutKey => &fanout::KEY_GOALS,
            Workload::FanoutRange => &fanout::RANGE_GOALS,
            Workload::FanoutStreams => &fanout::STREAMS_GOALS,
            Workload::Distinct => &distinct::GOALS,
            Workload::IdleKeys => &idle::KEY_GOALS,
            Workload::IdleRanges => &idle::RANGE_GOALS,
            Workload::IdleStreams => &idle::STREAM_GOALS,
            Workload::Catchup => &catchup::GOALS,
            Workload::CatchupLength => &catchup::LENGTH_GOALS,
            Workload::NonMatching => &non_matching::GOALS,
            Workload::PrevKv => &prev_kv::GOALS,
            Workload::Progress => &progress::GOALS,
            Workload::Behind => &behind::GOALS,
            Workload::Slow => &slow::GOALS,
            Workload::RelayCost => &relay::COST_GOALS,
            Workload::RelayLatency => &relay::LATENCY_GOALS,
            Workload::RelayMemory => &relay::MEMORY_GOALS,
            Workload::RelayScale => &relay::SCALE_GOALS,
            Workload::ClusterPut1 => &cluster::PUT_1_GOALS,
            Workload::ClusterPut100 => &cluster::PUT_100_GOALS,
            Workload::ClusterGet => &cluster::GET_GOALS,
            Workload::ClusterFanout => &cluster::FANOUT_GOALS,
            Workload::Failover => &failover::GOALS,
            _ => &[],
        }
    }

    /// Returns whether it repeats another workload with other clients, values or security settings.
    fn is_variation(self) -> bool {
        use Workload::{ListConcurrent, Put1k, Put10k, Put1000, PutGateway, PutSteady};
        self.deployment() != Deployment::default()
            || matches!(self, Put1k | Put10k | Put1000 | PutGateway | PutSteady | ListConcurrent)
    }

    /// Returns the workloads of a quick comparison, the most important ones first. Excludes clusters, relays, variations,
    /// and workloads without goals.
    pub fn quick() -> Vec<Workload> {
        let is_quick = |workload: &Workload| {
            *workload < Workload::RelayCost && !workload.goals().is_empty() && !workload.is_variation()
        };
        Workload::value_variants().iter().copied().filter(is_quick).collect()
    }

    /// Runs the workload. Must be called within a `LocalSet`.
    ///
    /// # Errors
    /// The server failed, didn't deliver within a minute, or took unreasonably long.
    pub async fn run(self, target: &mut Target, options: &Options) -> Result<Figures> {
        let longest = options.longest();
        // Boxed, since the future contains the state of every workload.
        let run = Box::pin(self.measure(target, options));
        let mut figures =
            tokio::time::timeout(longest, run).await.unwrap_or_else(|_| bail!("not finished after {longest:?}"))?;
        if !target.is_accounted() {
            figures.forget_server();
        }
        Ok(figures)
    }

    async fn measure(self, target: &mut Target, options: &Options) -> Result<Figures> {
        match self {
            Workload::Kubernetes => kubernetes::run(target, options).await,
            Workload::Put => unary::put(target, options, options.pick(3, 64, 64)).await,
            Workload::Put1 => unary::put(target, options, 1).await,
            Workload::Put100 => unary::put(target, options, 100).await,
            Workload::Put1k => unary::put(target, &options.with_value_size(1_024), 100).await,
            Workload::Put10k => unary::put(target, &options.with_value_size(10_240), 100).await,
            Workload::Put1000 => unary::put_connections(target, options).await,
            Workload::PutTls | Workload::PutAuth => unary::put(target, options, 100).await,
            Workload::PutGateway => unary::put_gateway(target, options).await,
            Workload::PutOpen => unary::put_open(target, options).await,
            Workload::PutScale => unary::put_scale(target, options).await,
            Workload::Get | Workload::GetTls | Workload::GetAuth => unary::get(target, options, false).await,
            Workload::GetSerializable => unary::get(target, options, true).await,
            Workload::GetOpen => unary::get_open(target, options).await,
            Workload::GetScale => unary::get_scale(target, options).await,
            Workload::Page => unary::page(target, options).await,
            Workload::Count => unary::count(target, options).await,
            Workload::List => list::run(target, options).await,
            Workload::ListConcurrent => memory::concurrent_lists(target, options).await,
            Workload::PutSteady => memory::steady_writes(target, options).await,
            Workload::Paginate => unary::paginate(target, options).await,
            Workload::RangeStream => unary::range_stream(target, options).await,
            Workload::TxnSwap => unary::compare_and_swap(target, options).await,
            Workload::TxnMulti => unary::multi(target, options).await,
            Workload::Delete => unary::delete(target, options).await,
            Workload::LeaseGrant => lease::grant(target, options).await,
            Workload::LeaseKeepAlive => lease::keep_alive(target, options).await,
            Workload::Permissions => auth::permissions(target, options).await,
            Workload::Logins => auth::logins(target, options).await,
            Workload::PutCompaction => compaction::run(target, options).await,
            Workload::IdleConnections => idle::connections(target, options).await,
            Workload::IdleServer => idle::server(target, options).await,
            Workload::Restart => restart::run(target, options).await,
            Workload::WatchLatency => latency::run(target, options).await,
            Workload::WatchChurn => churn::run(target, options).await,
            Workload::WatchLists => lists::run(target, options).await,
            Workload::Reconnect => reconnect::run(target, options).await,
            Workload::FanoutScale => fanout::scale(target, options).await,
            Workload::FanoutKey => fanout::key(target, options).await,
            Workload::FanoutRange => fanout::range(target, options).await,
            Workload::FanoutStreams => fanout::streams(target, options).await,
            Workload::FanoutConnections => fanout::connections(target, options).await,
            Workload::Distinct => distinct::run(target, options).await,
            Workload::IdleKeys => idle::keys(target, options).await,
            Workload::IdleRanges => idle::ranges(target, options).await,
            Workload::IdleStreams => idle::streams(target, options).await,
            Workload::Catchup => catchup::run(target, options).await,
            Workload::CatchupLength => catchup::length(target, options).await,
            Workload::NonMatching => non_matching::run(target, options).await,
            Workload::PrevKv => prev_kv::run(target, options).await,
            Workload::Progress => progress::run(target, options).await,
            Workload::Behind => behind::run(target, options).await,
            Workload::Slow => slow::run(target, options).await,
            Workload::RelayCost => relay::cost(target, options).await,
            Workload::RelayLatency => relay::latency(target, options).await,
            Workload::RelayMemory => relay::memory(target, options).await,
            Workload::RelayScale => relay::scale(target, options).await,
            Workload::ClusterPut1 => cluster::put(target, options, 1).await,
            Workload::ClusterPut100 => cluster::put(target, options, 100).await,
            Workload::ClusterGet => cluster::get(target, options).await,
            Workload::ClusterFanout => cluster::fanout(target, options).await,
            Workload::Failover => failover::run(target, options).await,
        }
    }
}

/// Waits until the server has been idle for `time`. Gives up after 20 times as long plus ten seconds.
async fn quiet(target: &Target, time: Duration) -> Result<()> {
    let deadline = Instant::now() + time * 20 + Duration::from_secs(10);
    while Instant::now() < deadline {
        let meter = target.meter()?;
        tokio::time::sleep(time).await;
        // Idle servers still have timers, and members send heartbeats.
        let idle = time.mul_f64(0.03) * u32::try_from(target.endpoints().len())?;
        if meter.read()?.server < idle {
            return Ok(());
        }
    }
    eprintln!("{} doesn't become idle, so its background work is included in the next figures", target.name);
    Ok(())
}

/// Puts every key once, and waits for the server's background work.
async fn fill(target: &Target, options: &Options, keys: &Keys) -> Result<()> {
    let clients = Clients::connect(slice::from_ref(target.endpoint()), 8, 1).await?;
    let work = Fill::new(keys, options.value_size())?;
    let until = Until::Count(work.transactions());
    let load = Load { work: Arc::new(work), clients: clients.count(), pace: Pace::Closed, until, record: false };
    clients.run(load).await?.all_right()?;
    quiet(target, options.rest()).await
}

/// Writes a number of revisions as fast as possible, and waits for the server's background work.
async fn history(
    target: &Target,
    options: &Options,
    writers: &Writers,
    keys: &Keys,
    revisions: u64,
) -> Result<Written> {
    let (keys, value_size, until) = (keys.clone(), options.value_size(), Until::Count(revisions));
    let written = writers.run(Job { keys, value_size, writers: writers.count(), pace: Pace::Closed, until }).await?;
    quiet(target, options.rest()).await?;
    Ok(written)
}

/// Returns the server's CPU time per put without watchers, in microseconds.
async fn cost_of_a_put(target: &Target, writers: &Writers, job: &Job) -> Result<f64> {
    let meter = target.meter()?;
    let written = writers.run(job.clone()).await?;
    Ok(micros_each(meter.read()?.server, written.puts))
}

/// Adds the server's CPU time per event, with and without the cost of the puts.
fn push_cost(figures: &mut Figures, server: Duration, puts: u64, events: u64, put_cost: f64) {
    let each = micros_each(server, events);
    let put_share = put_cost * puts as f64 / events.max(1) as f64;
    figures.push(CPU, Unit::Micros, each);
    figures.push("server CPU per event, puts aside", Unit::Micros, (each - put_share).max(0.0));
    figures.push("server CPU per put, none watching", Unit::Micros, put_cost);
}

/// Returns the median, or 0 if there are no values.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}
