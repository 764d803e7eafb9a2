//! Measures how long a single put takes in a single-member cluster, in this process and without a network, and compares
//! it with the same put in a bare store.
//!
//! `cargo run --release -p stentor-server --example lone_put -- [PUTS] [VALUE-BYTES] [DIRECTORY]`
//!
//! The variants take turns, so that a slow moment of the disk affects all of them. Each one has its own directory on
//! the same disk.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use stentor_state::{Caller, Store};

use prost::Message as _;
use stentor_mvcc::Options;
use stentor_mvcc::engine::Durability;
use stentor_mvcc::engine::rocksdb::{Options as EngineOptions, RocksDbEngine};
use stentor_node::{Disks, Environment, Node, Storage};
use stentor_proto::etcdserverpb::PutRequest;
use stentor_proto::storagepb::log_entry::Op;
use stentor_raft::log::{self, Entry, HardState, Log, LogPosition, SystemDisk};
use stentor_server::config::{self, Command, Config};
use stentor_server::member::Member;
use stentor_server::metrics::Metrics;
use tokio_util::sync::CancellationToken;

/// The binary uses the same allocator.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

type Failure = Box<dyn Error + Send + Sync>;

/// Number of puts before it is the next variant's turn.
const TURN: usize = 100;
/// Number of keys, which are overwritten in turn.
const KEYS: usize = 10_000;

/// Variant of writing a pair durably.
enum Way {
    /// A member that is a cluster of its own.
    Member(Arc<Node>),
    /// A store with an engine that keeps a log and syncs it.
    Store(Store),
    /// A store that syncs nothing, and a synced append to a log like the member's. This is the minimum that a member
    /// must do.
    StoreAndAppend(Store, Box<Log>),
}

impl Way {
    async fn put(&mut self, put: PutRequest) -> Result<(), Failure> {
        match self {
            Way::Member(node) => drop(node.writes.write(&Caller::Member, Op::Put(put)).await?),
            Way::Store(store) => drop(store.put(put)?),
            Way::StoreAndAppend(store, log) => {
                let LogPosition { term, index } = log.last();
                let position = LogPosition { term, index: index + 1 };
                let entry = Entry { position, data: put.encode_to_vec().into(), ..Entry::default() };
                let hard_state = HardState { term, vote: 1, commit: index };
                log.append(Some(hard_state), &[entry], log::Durability::Synced)?;
                store.put(put)?;
            }
        }
        Ok(())
    }
}

fn main() -> Result<(), Failure> {
    let mut arguments = std::env::args().skip(1);
    let puts = arguments.next().map(|n| n.parse::<usize>()).transpose()?.unwrap_or(10_000);
    let bytes = arguments.next().map(|n| n.parse::<usize>()).transpose()?.unwrap_or(256);
    let parent = arguments.next().unwrap_or_else(|| ".".to_owned());
    let directory = tempfile::tempdir_in(parent)?;
    // The binary uses the same number of threads.
    let workers = std::thread::available_parallelism()?.get() + 1;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build()?;
    runtime.block_on(compare(directory.path(), puts, bytes))
}

async fn compare(path: &Path, puts: usize, bytes: usize) -> Result<(), Failure> {
    let stop = CancellationToken::new();
    let member = member(&path.join("member"), &stop)?;
    let alone = Store::open(RocksDbEngine::open(path.join("store"), &EngineOptions::default())?, Options::default())?;
    let (unsynced, log) = unsynced(&path.join("unsynced"))?;
    let ways = [
        ("a member", Way::Member(member.node.clone())),
        ("a store that syncs its engine's log", Way::Store(alone)),
        ("a store that syncs nothing, and an append", Way::StoreAndAppend(unsynced, Box::new(log))),
    ];
    // Calls run on the threads that serve, not on this one.
    let medians = tokio::spawn(measure(ways, puts, bytes)).await??;
    if let [member, others @ ..] = &medians[..] {
        for (name, median) in others {
            let more = (member.1.as_secs_f64() - median.as_secs_f64()) * 1e6;
            println!("{} takes {more:+.1} µs more than {name}", member.0);
        }
    }
    stop.cancel();
    member.ended().await;
    Ok(())
}

/// The median of each way, in turns.
async fn measure<const N: usize>(
    mut ways: [(&'static str, Way); N],
    puts: usize,
    bytes: usize,
) -> Result<Vec<(&'static str, Duration)>, Failure> {
    let mut times = [(); N].map(|()| Vec::with_capacity(puts));
    // The first turn warms up.
    for turn in 0..=puts.div_ceil(TURN) {
        for ((_, way), times) in ways.iter_mut().zip(&mut times) {
            for n in 0..TURN {
                let key = format!("/registry/pods/default/{:06}", (turn * TURN + n) * 7_919 % KEYS);
                let put = PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() };
                let started = Instant::now();
                way.put(put).await?;
                if turn > 0 {
                    times.push(started.elapsed());
                }
            }
        }
    }
    let mut medians = Vec::new();
    for ((name, _), times) in ways.iter().zip(&mut times) {
        times.sort();
        let part = |of_100: usize| times.get(times.len() * of_100 / 100).copied().unwrap_or_default();
        println!("{name:<42} p50 {:>8.1?}  p90 {:>8.1?}  p99 {:>8.1?}", part(50), part(90), part(99));
        medians.push((*name, part(50)));
    }
    Ok(medians)
}

/// Creates a member like the binary does, but without listeners.
fn member(path: &Path, stop: &CancellationToken) -> Result<Member, Failure> {
    let config = defaults()?;
    let engine = Arc::new(RocksDbEngine::open(path.join("store"), &EngineOptions::replayed())?);
    let log = Arc::new(SystemDisk::new(path.join("log"))?);
    // The member receives no stores, so this storage remains unused.
    let storage = Storage { engine, log, ..Disks::new().storage()? };
    let metrics = Metrics::new(config.metrics);
    Ok(Member::start(storage, &config, Environment::system(), metrics, stop)?)
}

fn defaults() -> Result<Config, Failure> {
    match config::load([], [])? {
        Command::Run { config, .. } => Ok(*config),
        _ => Err("no flags are enough to run".into()),
    }
}

fn unsynced(path: &Path) -> Result<(Store, Log), Failure> {
    let engine = RocksDbEngine::open(path.join("store"), &EngineOptions::replayed())?;
    let store = Store::open(engine, Options { durability: Durability::Buffered, ..Options::default() })?;
    let disk = Arc::new(SystemDisk::new(path.join("log"))?);
    Ok((store, Log::create(disk, LogPosition { term: 1, index: 1 }, log::Options::default())?))
}
