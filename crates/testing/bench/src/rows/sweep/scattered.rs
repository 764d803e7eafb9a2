//! Cells on a store that was written in random order, so that neighbouring keys are far apart on disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, RangeRequest, WatchCreateRequest,
};

use super::cells::{Access, Shape};
use super::scene::Scene;
use super::steps::Watcher;
use super::tally::Tally;
use crate::load::clients::{Clients, Pace, Until};
use crate::load::connection::{Call, Connection, framed};
use crate::load::keys::{pseudo_random, shuffled};
use crate::load::watchers::{Streams, watch_all};
use crate::load::work::{Turn, Work};
use crate::rows::kubernetes::objects::Objects;

const LIST_KEYS: u64 = 150;
const PAGE_KEYS: u64 = 5_000;
const SWAP_RATE: u32 = 1_500;
const WATCHERS: usize = 3;

/// Writes the store unless an earlier cell has left it there, and measures an access.
pub(super) async fn measure(scene: &Scene<'_>, access: Access) -> Result<Tally> {
    let Scene {
        target,
        shape:
            Shape {
                keys: count,
                value_bytes,
                time,
                ..
            },
        ..
    } = scene;
    let count = *count;
    let objects = Arc::new(Objects::new(
        "/registry/pods/",
        count,
        *value_bytes..=*value_bytes,
    ));
    let keys = objects.keys.clone();
    let writers = Clients::connect(target.endpoints(), (count as usize / 30).min(512)).await?;
    let order = shuffled(0..count);
    let first = framed(&RangeRequest {
        key: keys.get(0),
        ..Default::default()
    });
    let is_new = Call::connect(target.endpoint(), "KV/Range")
        .await?
        .scan(first)
        .await?
        .pairs
        == 0;
    let missing = if is_new { count } else { 0 };
    let loaded = writers
        .run(&swaps(&objects, order.clone()), Until::Count(missing))
        .await?
        .revision;
    let changes = swaps(&objects, shuffled(order));
    let changed = count / 3;
    if access == Access::Replay {
        writers.run(&changes, Until::Count(changed)).await?;
    }
    let compaction = Call::connect(target.endpoint(), "KV/Compact").await?;
    let compact = async |revision| {
        compaction
            .send::<()>(&CompactionRequest {
                revision,
                physical: true,
            })
            .await
    };
    if is_new {
        compact(loaded).await?;
    }
    target.idle_for(*time / 16).await?;

    let create = WatchCreateRequest {
        prev_kv: true,
        ..watch_all(&keys, loaded + 1)
    };
    Ok(match access {
        Access::Gets => scene.call(Work::gets(&keys)).await,
        Access::Lists => {
            let length = LIST_KEYS.min(count / 4);
            let list = move |turn: Turn| {
                let first = pseudo_random(turn.number) % (count / length - 1) * length;
                RangeRequest {
                    key: keys.get(first),
                    range_end: keys.get(first + length),
                    ..Default::default()
                }
            };
            scene.call(Work::ranges(list, move |_| Some(length))).await
        }
        Access::Pages => {
            let limit = PAGE_KEYS.cast_signed();
            let page = move |turn: Turn| RangeRequest {
                key: keys.get(turn.number * PAGE_KEYS),
                limit,
                ..keys.all()
            };
            scene
                .call(Work::ranges(page, move |turn| {
                    Some(count - turn.number * PAGE_KEYS % count)
                }))
                .await
        }
        Access::Replay => {
            let client = |connection| {
                let create = create.clone();
                async move |_| {
                    Watcher::open(&connection, create.clone())
                        .await?
                        .expect(changed)
                        .await
                }
            };
            scene.repeat(scene.clients().map(client)).await
        }
        Access::Hash => {
            let client = |connection: Connection| {
                async move |_| {
                    connection
                        .method("Maintenance/HashKV")?
                        .send(&HashKvRequest::default())
                        .await
                }
            };
            scene.repeat(scene.clients().map(client)).await
        }
        Access::Swaps => {
            let mut watchers = Streams::open(target.endpoints(), WATCHERS, WATCHERS).await?;
            watchers.create(WATCHERS, |_| create.clone()).await?;
            let total = (SWAP_RATE * time.as_secs() as u32).max(1);
            let load = async {
                let done = writers
                    .start(
                        &changes,
                        Pace::Open(SWAP_RATE.into()),
                        Until::Count(total.into()),
                    )
                    .await?
                    .all_right()?;
                watchers.expect(done.calls * WATCHERS as u64).await?;
                compact(done.revision).await?;
                target.idle_for(*time / 16).await.map(|()| done)
            };
            let (done, used) = target.measure(load).await?;
            ensure!(
                watchers.seen().with_prev == watchers.seen().events.received,
                "previous values are missing"
            );
            let time = Some(Duration::from_secs_f64(done.latency.micros(50.0) / 1e6));
            Tally {
                succeeded: total,
                time,
                cpu: Some(used.server() / total),
                ..Tally::default()
            }
        }
    })
}

/// Creates or replaces the objects in this order.
fn swaps(objects: &Arc<Objects>, order: Vec<u64>) -> Work {
    let order = Arc::<[u64]>::from(order);
    let index = move |turn: Turn| order[turn.number as usize];
    let request = {
        let objects = objects.clone();
        let index = index.clone();
        move |turn| objects.write(index(turn), turn.start)
    };
    let objects = objects.clone();
    Work::new("KV/Txn", request)
        .checked(move |turn, response| objects.written(index(turn), response))
}
