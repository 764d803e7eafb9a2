//! Agents that watch a prefix each, and resume at a revision that was compacted long ago.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio::time::timeout;

use super::{SHORT_REST, Size};
use crate::figures::{Figures, Unit};
use crate::load::TIMEOUT;
use crate::load::clients::{Clients, Until};
use crate::load::connection::{Body, Call, framed};
use crate::load::scan::Frames;
use crate::load::watchers::{WatchStreams, watch_key, watch_prefix};
use crate::load::work::{CallTurn, VALUE_SIZE, Work, put, transaction};
use crate::target::Target;

pub(super) const RESUMED: &str = "share of the quiet agents that resume";
pub(super) const READS: &str = "records read to resume";
const RESUMING: &str = "server CPU per quiet agent";
const COMPACTING: &str = "server CPU per compacted delete";
pub(super) const NET_BYTES: &str = "bytes, net changes / list";
pub(super) const NET_CPU: &str = "server CPU, net changes / list";

const COMPACTIONS: u64 = 10;

/// One in this many agents gets tasks.
const BUSY_SHARE: u64 = 10;

#[derive(Clone, Copy)]
enum KeyWrite {
    Put,
    Delete,
}

impl KeyWrite {
    fn request(self, key: &str, turn: CallTurn) -> Request {
        let key = key.to_owned().into();
        match self {
            KeyWrite::Put => Request::RequestPut(put(key, VALUE_SIZE, turn)),
            KeyWrite::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..Default::default()
            }),
        }
    }
}

/// Changes keys in transactions of up to 100. Returns the last revision.
async fn write(target: &Target, change: KeyWrite, keys: &[String]) -> Result<i64> {
    let transactions: Vec<_> = keys.chunks(100).map(<[_]>::to_vec).collect();
    let count = transactions.len() as u64;
    let work = Work::new("KV/Txn", move |turn| {
        let keys = &transactions[turn.number as usize];
        transaction(keys.iter().map(|key| change.request(key, turn)))
    });

    let clients = Clients::connect(target.endpoints(), 8).await?;
    let done = clients.run(&work, Until::Count(count)).await?;
    Ok(done.revision)
}

/// Compacts an idle server. Returns its CPU time in microseconds.
async fn compact(target: &Target, revision: i64, size: Size) -> Result<f64> {
    let call = Call::connect(target.endpoint(), "KV/Compact").await?;
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    target.idle_for(size.rest()).await?;

    let compaction = async {
        call.send::<()>(&request).await?;
        target.idle_for(size.rest().min(SHORT_REST)).await
    };
    Ok(target.measure(compaction).await?.1.per(1))
}

/// Creates and deletes keys, and compacts that history. Returns the CPU time of the compaction in microseconds.
async fn churn(target: &Target, keys: &[String], size: Size) -> Result<f64> {
    write(target, KeyWrite::Put, keys).await?;
    write(target, KeyWrite::Delete, keys).await?;
    let revision = write(target, KeyWrite::Put, &["/other".to_owned()]).await?;
    compact(target, revision, size).await
}

fn hash(number: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(number)
}

/// Returns a name that is as long and as random as a UUID.
fn uuid(number: u64) -> String {
    format!("{:016x}----{:016x}", hash(number), hash(!number))
}

/// Returns a key of the churn: sequential, random below a prefix, or random from its first byte on.
fn elsewhere(number: u64) -> String {
    let hash = hash(number);
    match number % 3 {
        0 => format!("/queue/{number:012}"),
        1 => format!("/registry/events/namespace-{}/pod.{hash:016x}", number % 50),
        _ => format!("{hash:016x}"),
    }
}

/// Counts the agents that resume after each member was restarted, and one was replaced.
pub(super) async fn fleet(target: &mut Target, size: Size) -> Result<Figures> {
    let agents: u64 = size.pick(20, 1_000, 10_000);
    let churn = 100 * agents / COMPACTIONS;
    let (busy, quiet): (Vec<_>, Vec<_>) =
        (0..agents).partition(|agent| agent.is_multiple_of(BUSY_SHARE));
    let configurations: Vec<_> = (0..agents)
        .map(|agent| format!("/task/{agent}/config"))
        .collect();
    let start_revision = write(target, KeyWrite::Put, &configurations).await? + 1;

    let mut compacting = 0.0;
    for round in 0..COMPACTIONS {
        let tasks = busy.iter().map(|agent| format!("/task/{agent}/{round}"));
        let keys: Vec<_> = tasks
            .chain((round * churn..(round + 1) * churn).map(elsewhere))
            .collect();
        write(target, KeyWrite::Put, &keys).await?;
        let revision = write(target, KeyWrite::Delete, &keys).await?;
        compacting += compact(target, revision, size).await? / COMPACTIONS as f64;
    }

    target.roll().await?;
    write(target, KeyWrite::Put, &configurations).await?;

    let quiet_resumed = resume(target, &quiet, start_revision).await?;
    let busy_resumed = resume(target, &busy, start_revision).await?;

    let mut figures = Figures::default();
    figures.ratio(RESUMED, quiet_resumed as f64, quiet.len() as f64);
    figures.exactly(
        "agents that resume although they missed a change",
        busy_resumed,
        0,
    );
    figures.push("server CPU per compaction", Unit::Micros, compacting);

    // Other servers lack these metrics.
    if let Ok(bytes) = target.metric("stentor_watch_tombstone_bytes").await {
        figures.push("tombstones", Unit::Bytes, bytes);
        let reads = target.metric("stentor_watch_history_changes_total").await?;
        figures.push(READS, Unit::Count, reads);
    }
    Ok(figures)
}

/// Lets agents watch their tasks from a compacted revision. Returns how many of them aren't cancelled.
async fn resume(target: &Target, agents: &[u64], start_revision: i64) -> Result<u64> {
    let streams = WatchStreams::open(target.endpoints(), 30, 30).await?;
    streams
        .count_resumed(agents.len() as u64, |index| WatchCreateRequest {
            start_revision,
            ..watch_prefix(format!("/task/{}/", agents[index as usize]).into())
        })
        .await
}

/// What a quiet agent watches.
#[derive(Clone, Copy)]
enum WatchScope {
    /// Its tasks, while a hundred other agents finish theirs.
    Tasks,
    /// The prefix of its job, while other jobs are deleted.
    JobPrefix,
    /// The key of its job, while other jobs are deleted.
    JobKey,
}

impl WatchScope {
    const ALL: [WatchScope; 3] = [WatchScope::Tasks, WatchScope::JobPrefix, WatchScope::JobKey];

    fn watched(self, id: &str) -> String {
        match self {
            WatchScope::Tasks => format!("/task/{id}/"),
            WatchScope::JobPrefix => format!("/jobs/{id}/"),
            WatchScope::JobKey => format!("/jobs/{id}"),
        }
    }

    fn watch(self, agent: u64) -> WatchCreateRequest {
        let watched = self.watched(&uuid(agent)).into();
        match self {
            WatchScope::JobKey => watch_key(watched),
            WatchScope::Tasks | WatchScope::JobPrefix => watch_prefix(watched),
        }
    }

    /// Puts one key in the range of each agent, for every scope. Returns the last revision.
    async fn notify_all(target: &Target, agents: u64) -> Result<i64> {
        let mut revision = 0;
        for scope in WatchScope::ALL {
            let keys: Vec<_> = (0..agents)
                .map(|agent| scope.watched(&uuid(agent)))
                .collect();
            revision = write(target, KeyWrite::Put, &keys).await?;
        }
        Ok(revision)
    }
}

/// Returns a key of 60 bytes that no agent watches: two in five are tasks, and the others jobs.
fn finished(number: u64) -> String {
    let others = 1 << 32;
    match number % 5 {
        0 | 1 => format!("/task/{}/{number:017}", uuid(others + hash(number) % 100)),
        _ => format!("/jobs/{}/{number:017}", uuid(others + number)),
    }
}

/// Lets quiet agents resume amid the deleted keys of others: first in a new store, and then after a short absence from
/// the store that has aged so.
pub(super) async fn amid_deletes(target: &mut Target, size: Size) -> Result<Figures> {
    let agents: u64 = size.pick(10, 1_000, 10_000);
    let mut keys = (0..).map(finished);
    let mut figures = Figures::default();
    let mut fewest = agents;
    let mut resuming = Vec::new();
    let mut deletes = 0;
    let mut compacting = 0.0;

    let mut start_revision = WatchScope::notify_all(target, agents).await? + 1;
    for (store, rounds, per_round) in [
        ("new", size.or_tiny(5, 1), 10 * agents),
        ("aged", 1, 2 * agents),
    ] {
        for _ in 0..rounds {
            let keys: Vec<_> = keys.by_ref().take(per_round as usize).collect();
            compacting += churn(target, &keys, size).await?;
            deletes += per_round;
        }

        let newest = WatchScope::notify_all(target, agents).await?;
        target.idle_for(size.rest()).await?;

        for scope in WatchScope::ALL {
            let streams = WatchStreams::open(target.endpoints(), 30, 30).await?;
            let watchers = streams.count_resumed(agents, |agent| WatchCreateRequest {
                start_revision,
                ..scope.watch(agent)
            });
            let (resumed, used) = target.measure(watchers).await?;
            target.idle_for(size.rest().min(SHORT_REST)).await?;

            let name = format!("{} in the {store} store", scope.watched("UUID"));
            figures.ratio(&format!("resumed, {name}"), resumed as f64, agents as f64);
            figures.push(
                format!("server CPU, {name}"),
                Unit::Micros,
                used.per(agents),
            );
            fewest = fewest.min(resumed);
            resuming.push(used.per(agents));
        }
        start_revision = newest + 1;
    }

    // A cancellation is cheap, so only the most expensive case compares servers that cancel some of the agents.
    figures.push(
        RESUMING,
        Unit::Micros,
        resuming.into_iter().fold(0.0, f64::max),
    );
    figures.ratio(RESUMED, fewest as f64, agents as f64);
    figures.push(COMPACTING, Unit::Micros, compacting / deletes as f64);
    Ok(figures)
}

/// Compares the net changes of a large range that has as many old tombstones with a list of it.
pub(super) async fn net_changes(target: &mut Target, size: Size) -> Result<Figures> {
    const CHANGED: usize = 100;
    const WATCHERS: u64 = 10;

    let count = size.pick(300, 100_000, 1_000_000);
    let keys: Vec<_> = (0..2 * count)
        .map(|n| format!("/jobs/{}", uuid(n)))
        .collect();
    let (old, live) = keys.split_at(count as usize);
    write(target, KeyWrite::Put, &keys).await?;
    let start_revision = write(target, KeyWrite::Delete, old).await? + 1;

    // A single compaction is the worst case, since old and new tombstones then share a file.
    write(target, KeyWrite::Put, &live[..CHANGED]).await?;
    churn(target, &live[CHANGED..2 * CHANGED], size).await?;
    target.idle_for(size.rest()).await?;

    let watch = WatchCreateRequest {
        start_revision,
        net_changes: true,
        ..watch_prefix("/jobs/".into())
    };
    let call = Call::connect(target.endpoint(), "Watch/Watch").await?;
    let watchers = async {
        let mut bytes = 0;
        for _ in 0..WATCHERS {
            bytes += read_gap(&call, watch.clone(), 2 * CHANGED).await?;
        }
        Ok(bytes as f64 / WATCHERS as f64)
    };
    let (gap_bytes, gaps) = target.measure(watchers).await?;

    let call = Call::connect(target.endpoint(), "KV/Range").await?;
    let range = RangeRequest {
        key: watch.key,
        range_end: watch.range_end,
        ..Default::default()
    };
    let (list_bytes, list) = target.measure(call.count_bytes(framed(&range))).await?;

    let mut figures = Figures::default();
    figures.push("server CPU per gap", Unit::Micros, gaps.per(WATCHERS));
    figures.push("server CPU per list", Unit::Micros, list.per(1));
    figures.push("size of a gap", Unit::Bytes, gap_bytes);
    figures.push("size of a list", Unit::Bytes, list_bytes as f64);
    figures.ratio(NET_CPU, gaps.per(WATCHERS), list.per(1));
    figures.ratio(NET_BYTES, gap_bytes, list_bytes as f64);
    Ok(figures)
}

/// Watches until the end of a gap with this many changes. Returns the number of bytes received.
async fn read_gap(call: &Call, watch: WatchCreateRequest, changes: usize) -> Result<usize> {
    let (response, mut sender) = call.open().await?;
    let request_union = Some(RequestUnion::CreateRequest(watch));
    sender.send_data(framed(&WatchRequest { request_union }), false)?;

    let mut body = Body::accept(response).await?;
    let mut frames = Frames::default();
    let mut bytes = 0;
    let mut events = 0;
    let mut has_ended = false;
    while !has_ended {
        let piece = timeout(TIMEOUT, body.next())
            .await??
            .context("the watch stream ended")?;
        bytes += piece.len();
        frames.push(&piece, |message| {
            let response = WatchResponse::decode(message)?;
            ensure!(
                !response.canceled,
                "the watcher was cancelled: {response:?}"
            );
            events += response.events.len();
            has_ended |= response.gap() == GapPart::End;
            Ok(())
        })?;
    }

    ensure!(
        events == changes,
        "the gap has {events} changes, not {changes}"
    );
    Ok(bytes)
}
