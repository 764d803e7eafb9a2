//! Agents that watch a prefix each, and resume at a revision that was compacted long ago.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use anyhow::Result;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};

use super::{SHORT_REST, Size};
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Until};
use crate::load::connection::Call;
use crate::load::watchers::{Streams, watch_prefix};
use crate::load::work::{Turn, VALUE_SIZE, Work, put};
use crate::target::Target;

pub(super) const RESUMED: &str = "share of the quiet agents that resume";
pub(super) const SUMMARY: &str = "summary of deletes";
pub(super) const READS: &str = "records read to resume";

const COMPACTIONS: u64 = 10;

/// One in this many agents gets tasks.
const BUSY_SHARE: u64 = 10;

#[derive(Clone, Copy)]
enum Change {
    Put,
    Delete,
}

/// Changes keys in transactions of up to 100. Returns the last revision.
async fn write(target: &Target, change: Change, keys: &[String]) -> Result<i64> {
    let transactions: Vec<_> = keys.chunks(100).map(<[_]>::to_vec).collect();
    let count = transactions.len() as u64;
    let request = move |turn: Turn| {
        let requests = transactions[turn.number as usize]
            .iter()
            .map(|key| key.clone().into())
            .map(|key| match change {
                Change::Put => Request::RequestPut(put(key, VALUE_SIZE, turn)),
                Change::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                    key,
                    ..Default::default()
                }),
            });
        let success = requests
            .map(|request| RequestOp {
                request: Some(request),
            })
            .collect();
        TxnRequest {
            success,
            ..Default::default()
        }
    };
    let clients = Clients::connect(target.endpoints(), 8).await?;
    Ok(clients
        .run(&Work::new("KV/Txn", request), Until::Count(count))
        .await?
        .all_right()?
        .revision)
}

/// Returns a key of the churn: sequential, random below a prefix, or random from its first byte on.
fn elsewhere(number: u64) -> String {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(number);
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
    let start_revision = write(target, Change::Put, &configurations).await? + 1;
    let compact = Call::connect(target.endpoint(), "KV/Compact").await?;
    let mut compacting = 0.0;
    for round in 0..COMPACTIONS {
        let tasks = busy.iter().map(|agent| format!("/task/{agent}/{round}"));
        let keys: Vec<_> = tasks
            .chain((round * churn..(round + 1) * churn).map(elsewhere))
            .collect();
        write(target, Change::Put, &keys).await?;
        let revision = write(target, Change::Delete, &keys).await?;
        target.idle_for(size.rest()).await?;
        let compaction = async {
            compact
                .send::<()>(&CompactionRequest {
                    revision,
                    physical: true,
                })
                .await?;
            target.idle_for(size.rest().min(SHORT_REST)).await
        };
        compacting += target.measure(compaction).await?.1.per(COMPACTIONS);
    }
    target.roll().await?;
    write(target, Change::Put, &configurations).await?;

    let resumed = async |agents: &[u64]| {
        let prefix = |n| format!("/task/{}/", agents[n as usize]).into();
        let watch = |n| WatchCreateRequest {
            start_revision,
            ..watch_prefix(prefix(n))
        };
        Streams::open(target.endpoints(), 30, 30)
            .await?
            .count_resumed(agents.len() as u64, watch)
            .await
    };
    let mut figures = Figures::default();
    figures.ratio(RESUMED, resumed(&quiet).await? as f64, quiet.len() as f64);
    figures.exactly(
        "agents that resume although they missed a change",
        resumed(&busy).await?,
        0,
    );
    figures.push("server CPU per compaction", Unit::Micros, compacting);
    // Other servers lack these metrics.
    if let Ok(bytes) = target.metric("stentor_watch_delete_summary_bytes").await {
        figures.push(SUMMARY, Unit::Bytes, bytes);
        figures.push(
            READS,
            Unit::Count,
            target.metric("stentor_watch_history_changes_total").await?,
        );
    }
    Ok(figures)
}
