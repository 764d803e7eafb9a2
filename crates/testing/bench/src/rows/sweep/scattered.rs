//! Cells on a store that was written in random order, so that neighbouring keys are far apart on disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, RangeRequest, WatchCreateRequest,
};

use super::cells::{LoadShape, ScatteredAccess};
use super::scene::CellScene;
use super::tally::CellTally;
use crate::load::clients::{Clients, Pace, Until};
use crate::load::connection::{Call, framed};
use crate::load::keys::{Keys, pseudo_random, shuffled};
use crate::load::watchers::{WatchStreams, watch_all};
use crate::load::work::Work;
use crate::rows::kubernetes::objects::Objects;
use crate::target::Target;

const LIST_KEYS: u64 = 150;
const PAGE_KEYS: u64 = 5_000;
const SWAP_RATE: u32 = 1_500;
const WATCHERS: usize = 3;

/// Writes the store unless an earlier cell has left it there, and measures an access.
pub(super) async fn measure(scene: &CellScene<'_>, access: ScatteredAccess) -> Result<CellTally> {
    let store = ScatteredStore::prepare(scene.target, scene.shape, access).await?;
    let keys = store.keys.clone();

    Ok(match access {
        ScatteredAccess::Gets => scene.call(Work::gets(&keys)).await,
        ScatteredAccess::Lists => scene.call(lists(keys)).await,
        ScatteredAccess::Pages => scene.call(pages(keys)).await,
        ScatteredAccess::Replay => scene.replay(&store.watch(), replayed_changes(&keys)).await,
        ScatteredAccess::Hash => hash(scene).await,
        ScatteredAccess::Swaps => store.swap(scene.target, scene.shape.time).await?,
    })
}

/// A store that has all of its keys, and the clients that change it.
struct ScatteredStore {
    keys: Keys,
    /// The revision at which the last key was created; 0 if an earlier cell has written the store.
    loaded: i64,
    writers: Clients,
    /// Replaces each key once, in another order than that of their creation.
    changes: Work,
    compaction: Call,
}

impl ScatteredStore {
    async fn prepare(
        target: &Target,
        shape: LoadShape,
        access: ScatteredAccess,
    ) -> Result<ScatteredStore> {
        let count = shape.keys;
        let sizes = shape.value_bytes..=shape.value_bytes;
        let objects = Arc::new(Objects::new("/registry/pods/", count, sizes));
        let keys = objects.keys.clone();
        let writers = Clients::connect(target.endpoints(), (count as usize / 30).min(512)).await?;

        let order = shuffled(0..count);
        let is_new = !has_first_key(target, &keys).await?;
        let missing = if is_new { count } else { 0 };
        let creation = swaps(&objects, order.clone());
        let loaded = writers
            .run(&creation, Until::Count(missing))
            .await?
            .revision;

        let changes = swaps(&objects, shuffled(order));
        if access == ScatteredAccess::Replay {
            let until = Until::Count(replayed_changes(&keys));
            writers.run(&changes, until).await?;
        }

        let store = ScatteredStore {
            keys,
            loaded,
            writers,
            changes,
            compaction: Call::connect(target.endpoint(), "KV/Compact").await?,
        };
        if is_new {
            store.compact(loaded).await?;
        }
        target.idle_for(shape.time / 16).await?;
        Ok(store)
    }

    async fn compact(&self, revision: i64) -> Result<()> {
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        self.compaction.send(&request).await
    }

    /// Returns a watch of all changes since the keys were created, with previous values.
    fn watch(&self) -> WatchCreateRequest {
        WatchCreateRequest {
            prev_kv: true,
            ..watch_all(&self.keys, self.loaded + 1)
        }
    }

    /// Measures [`ScatteredAccess::Swaps`], including the compaction and the server's background work.
    async fn swap(&self, target: &Target, time: Duration) -> Result<CellTally> {
        let mut watchers = WatchStreams::open(target.endpoints(), WATCHERS, WATCHERS).await?;
        watchers.create(WATCHERS, |_| self.watch()).await?;

        let total = (SWAP_RATE * time.as_secs() as u32).max(1);
        let pace = Pace::Open(SWAP_RATE.into());
        let until = Until::Count(total.into());
        let load = async {
            let swaps = self.writers.start(&self.changes, pace, until);
            let done = swaps.await?.all_right()?;
            watchers.expect(done.calls * WATCHERS as u64).await?;
            self.compact(done.revision).await?;
            target.idle_for(time / 16).await?;
            Ok(done)
        };
        let (done, used) = target.measure(load).await?;

        ensure!(
            watchers.seen().with_prev == watchers.seen().events.received,
            "previous values are missing"
        );
        Ok(CellTally {
            succeeded: total,
            time: Some(Duration::from_secs_f64(done.latency.micros(50.0) / 1e6)),
            cpu: Some(used.server() / total),
            ..CellTally::default()
        })
    }
}

async fn has_first_key(target: &Target, keys: &Keys) -> Result<bool> {
    let get = framed(&RangeRequest {
        key: keys.get(0),
        ..Default::default()
    });
    let call = Call::connect(target.endpoint(), "KV/Range").await?;
    Ok(call.scan(get).await?.pairs > 0)
}

/// Returns the number of changes in [`ScatteredAccess::Replay`].
fn replayed_changes(keys: &Keys) -> u64 {
    keys.count() / 3
}

/// Returns the number of keys in each list.
pub(crate) fn list_length(keys: &Keys) -> u64 {
    LIST_KEYS.min(keys.count() / 4)
}

/// Returns the list with this number, which starts at a random place.
pub(crate) fn list_range(keys: &Keys, number: u64) -> RangeRequest {
    let length = list_length(keys);
    let first = pseudo_random(number) % (keys.count() / length - 1) * length;
    RangeRequest {
        key: keys.get(first),
        range_end: keys.get(first + length),
        ..Default::default()
    }
}

fn lists(keys: Keys) -> Work {
    let length = list_length(&keys);
    Work::ranges(
        move |turn| list_range(&keys, turn.number),
        move |_| Some(length),
    )
}

fn pages(keys: Keys) -> Work {
    let count = keys.count();
    Work::ranges(
        move |turn| RangeRequest {
            key: keys.get(turn.number * PAGE_KEYS),
            limit: PAGE_KEYS.cast_signed(),
            ..keys.all()
        },
        move |turn| Some(count - turn.number * PAGE_KEYS % count),
    )
}

async fn hash(scene: &CellScene<'_>) -> CellTally {
    let clients = scene.clients().map(|connection| {
        async move |_| {
            let call = connection.method("Maintenance/HashKV")?;
            call.send(&HashKvRequest::default()).await
        }
    });
    scene.repeat(clients).await
}

/// Creates or replaces the objects in this order.
fn swaps(objects: &Arc<Objects>, order: Vec<u64>) -> Work {
    let order = Arc::<[u64]>::from(order);
    let work = Work::new("KV/Txn", {
        let objects = Arc::clone(objects);
        let order = Arc::clone(&order);
        move |turn| objects.write(order[turn.number as usize], turn.start)
    });

    let objects = Arc::clone(objects);
    work.checked(move |turn, response| objects.written(order[turn.number as usize], response))
}
