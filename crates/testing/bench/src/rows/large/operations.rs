//! Operations on the whole store. At most two copies of it exist at any time.
//!
//! Whatever reads the whole store starts with none of it in the page cache, so that figures don't depend on whether the
//! store fits into memory.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use stentor_proto::etcdserverpb::RangeRequest;
use tokio::time::sleep;

use super::{Costs, LargeOptions, LargeStep};
use crate::account;
use crate::figures::Unit;
use crate::load::clients::{Clients, Done, Pace, Until, Writers};
use crate::load::connection::{Body, Call, framed};
use crate::load::keys::shuffled;
use crate::load::work::Work;
use crate::rows::large_store::copies::{
    HistoryHash, Learner, SavedBackup, copy_into, while_paused,
};
use crate::rows::large_store::{LargeStore, limited, timed};
use crate::rows::memory::with_peak;
use crate::rows::settled;

/// A backup has begun when this much has arrived. A header alone proves nothing.
const FIRST_BYTES: usize = 64 << 10;
const PAGE: i64 = 10_000;
/// Number of kills while a quarter of the keys is written again. The slowest restart counts.
const KILLS: usize = 10;

/// The baseline for the operations at one size.
struct Baseline {
    copy: Duration,
    /// Latency of puts on an otherwise idle server, in microseconds.
    put_p99: f64,
}

impl Baseline {
    /// Measures the store at rest, and a plain copy of its files.
    async fn measure(store: &LargeStore, costs: &mut Costs) -> Result<Baseline> {
        let put_p99 = put_p99_alone(store).await?;
        costs.growing("data directory", Unit::Bytes, store.target.on_disk()?);
        costs.growing("quota used", Unit::Bytes, store.quota_used().await?);
        costs.growing("memory", Unit::Bytes, store.target.resident()?);

        let cpu_before = account::ended_children_cpu(std::process::id())?;
        let copy = copy(store).await?;
        costs.push("put p99, alone", Unit::Micros, put_p99);
        costs.time("copy of the data directory", copy);

        let copy_cpu = account::ended_children_cpu(std::process::id())? - cpu_before;
        let cpu_per_gb = copy_cpu.as_secs_f64() * 1e9 / store.target.on_disk()?;
        costs.push("copy: CPU per GB", Unit::Seconds, cpu_per_gb);

        Ok(Baseline { copy, put_p99 })
    }

    fn time(&self, costs: &mut Costs, operation: &str, time: Duration) {
        costs.time(operation, time);
        costs.push(
            &format!("{operation} / copy"),
            Unit::Ratio,
            time.div_duration_f64(self.copy),
        );
    }

    fn puts(&self, costs: &mut Costs, operation: &str, puts: &Done) {
        let p99 = puts.latency.micros(99.0);
        costs.push(&format!("{operation}: put p99"), Unit::Micros, p99);
        costs.push(
            &format!("{operation}: put p99 / alone"),
            Unit::Ratio,
            p99 / self.put_p99,
        );
        costs.push(
            &format!("{operation}: slowest put"),
            Unit::Micros,
            puts.latency.micros(100.0),
        );
    }
}

/// Returns the lowest p99 of three phases, in microseconds. A baseline with a stall in it would let any operation pass.
async fn put_p99_alone(store: &LargeStore) -> Result<f64> {
    let mut lowest = f64::INFINITY;
    for _ in 0..3 {
        let phase = store
            .bystander()
            .await?
            .run(Until::Elapsed(store.size.long_phase(10)))
            .await?;
        lowest = lowest.min(phase.latency.micros(99.0));
        store.rest().await?;
    }
    Ok(lowest)
}

/// Grows the store to the size of `costs`, and runs the chosen steps.
pub(super) async fn measure(
    store: &mut LargeStore,
    options: &LargeOptions,
    costs: &mut Costs,
) -> Result<()> {
    let ctl = options.ctl();
    store.grow(costs.keys).await?;
    let baseline = Baseline::measure(store, costs).await?;

    if options.includes(LargeStep::Member) || options.includes(LargeStep::Backup) {
        let revision = store.check_keys().await?;
        forget(store)?;
        let (original, took) = timed(HistoryHash::of(&store.target, revision)).await?;
        costs.time("hash of all keys", took);

        if options.includes(LargeStep::Member) {
            Box::pin(add_member(store, &baseline, original, costs))
                .await
                .context("adding a member")?;
        }
        if options.includes(LargeStep::Backup) {
            Box::pin(back_up(store, &ctl, &baseline, original, costs))
                .await
                .context("backup and restore")?;
        }
    }

    if options.includes(LargeStep::Restart) {
        Box::pin(restart(store, costs))
            .await
            .context("restarting")?;
    }
    if options.includes(LargeStep::Delete) {
        Box::pin(delete(store, &ctl, &baseline, costs))
            .await
            .context("deleting")?;
    }
    Ok(())
}

/// Evicts the store from the page cache, and lets the file system finish earlier work, such as deleting files.
fn forget(store: &LargeStore) -> Result<()> {
    let directory = store.target.server()?.data_dir();
    account::sync_file_system(&directory)?;
    account::forget(&directory)
}

/// Returns how long it takes to copy the data directory and sync the copy.
async fn copy(store: &LargeStore) -> Result<Duration> {
    let server = store.target.server()?;
    let directory = tempfile::tempdir()?;
    let copy = async {
        forget(store)?;
        copy_into(&server.data_dir(), directory.path()).await
    };
    while_paused(server, copy).await
}

/// Adds a learner, and removes it after comparing its keys.
async fn add_member(
    store: &LargeStore,
    baseline: &Baseline,
    original: HistoryHash,
    costs: &mut Costs,
) -> Result<()> {
    let mut learner = Learner::register(store).await?;
    forget(store)?;
    let writers = store.bystander().await?;
    let before = store.target.resident()?;

    learner.target.first()?.spawn()?;
    let member = &learner.target;
    let join = learner.time_until_serving(store, original.revision);
    let join = with_peak(member, with_peak(&store.target, join));
    let (puts, ((took, leader_peak), peak)) = writers.during(join).await?;
    let (steady, later_peak) = with_peak(member, settled(member, store.size)).await?;

    baseline.time(costs, "new member", took);
    costs.growing("new member: steady memory", Unit::Bytes, steady);
    costs.growing(
        "new member: peak above that",
        Unit::Bytes,
        (peak.max(later_peak) - steady).max(0.0),
    );
    costs.push(
        "new member: more memory at the leader",
        Unit::Bytes,
        (leader_peak - before).max(0.0),
    );
    baseline.puts(costs, "new member", &puts);

    learner.check_and_remove(store, original).await
}

/// Receives the beginning of a snapshot.
async fn first_bytes(store: &LargeStore) -> Result<()> {
    let (response, mut sender) = Call::connect(store.target.endpoint(), "Maintenance/Snapshot")
        .await?
        .open()
        .await?;
    sender.send_data(framed(&()), true)?;
    let mut body = Body::accept(response).await?;
    let mut received = 0;
    while received < FIRST_BYTES
        && let Some(bytes) = body.next().await?
    {
        received += bytes.len();
    }
    Ok(())
}

/// Saves a snapshot, and replaces the server by one that is restored from it.
async fn back_up(
    store: &mut LargeStore,
    ctl: &Path,
    baseline: &Baseline,
    original: HistoryHash,
    costs: &mut Costs,
) -> Result<()> {
    forget(store)?;
    let ((), took) = timed(limited(first_bytes(store))).await?;
    costs.push("backup: first 64 KiB", Unit::Seconds, took.as_secs_f64());

    store.rest().await?;
    forget(store)?;
    let writers = store.bystander().await?;
    let before = store.target.resident()?;

    let save = timed(SavedBackup::save(store, ctl));
    let (puts, ((backup, took), peak)) = writers.during(with_peak(&store.target, save)).await?;

    baseline.time(costs, "backup", took);
    costs.growing("backup: file", Unit::Bytes, backup.bytes);
    costs.push("backup: more memory", Unit::Bytes, (peak - before).max(0.0));
    baseline.puts(costs, "backup", &puts);

    restore(store, ctl, backup, original.revision, costs).await?;
    original.check(&store.target).await
}

/// Replaces the server by one that is restored from a backup, and waits until that serves `revision`.
async fn restore(
    store: &mut LargeStore,
    ctl: &Path,
    backup: SavedBackup,
    revision: i64,
    costs: &mut Costs,
) -> Result<()> {
    let bytes = backup.bytes;
    // The original ends first, since its CPU time then counts among that of the ended children.
    store.target.kill()?;
    let before = account::ended_children_cpu(std::process::id())?;
    // Without new revisions, the hashes can be compared.
    let preparing = backup.restore(store, ctl, &["--bump-revision=0"]).await?;
    let of_tool = account::ended_children_cpu(std::process::id())? - before;

    store.target.first()?.spawn()?;
    let load = async {
        let took = store.time_until_serving(revision).await?;
        store.rest().await?;
        Ok(took)
    };
    let ((loading, peak), used) = store.target.measure(with_peak(&store.target, load)).await?;

    costs.time("restore", preparing + loading);
    costs.push(
        "restore: CPU per GB",
        Unit::Seconds,
        (of_tool + used.server()).as_secs_f64() * 1e9 / bytes,
    );
    costs.growing("restore: peak memory", Unit::Bytes, peak);
    Ok(())
}

/// Kills the server repeatedly during writes, so that at least one kill comes long after a checkpoint of the index.
async fn restart(store: &mut LargeStore, costs: &mut Costs) -> Result<()> {
    let order = shuffled(0..store.end);
    let parts = order.chunks(order.len() / (4 * KILLS));

    let mut slowest = Duration::ZERO;
    let mut revision = 0;
    for part in parts.take(store.size.or_tiny(KILLS, 1)) {
        store.put(part).await?;
        revision = kill_during_swaps(store).await?;
        store.target.first()?.spawn()?;
        slowest = slowest.max(store.time_until_serving(revision).await?);
    }
    costs.time("restart after kill -9", slowest);
    costs.push("first page", Unit::Seconds, page(store).await?);

    store.target.kill()?;
    forget(store)?;
    store.target.first()?.spawn()?;
    let took = store.time_until_serving(revision).await?;
    costs.time("restart, cold page cache", took);
    costs.push(
        "first page, cold page cache",
        Unit::Seconds,
        page(store).await?,
    );
    Ok(())
}

/// Returns the highest revision that was acknowledged before the kill.
async fn kill_during_swaps(store: &mut LargeStore) -> Result<i64> {
    // Stay just below the number of log entries after which the server flushes.
    let enough = store.check_keys().await? + store.size.or_tiny(8_000, 50);
    let acknowledged = Arc::new(AtomicI64::new(0));
    let highest = Arc::clone(&acknowledged);
    let work = store.swaps(move |_, revision| {
        highest.fetch_max(revision, Ordering::Relaxed);
    });
    let clients = Clients::connect(store.target.endpoints(), store.size.or_tiny(100, 5)).await?;
    let mut load = Box::pin(clients.start(&work, Pace::Closed, Until::Count(u64::MAX)));

    while acknowledged.load(Ordering::Relaxed) < enough {
        if let Ok(result) = tokio::time::timeout(Duration::from_millis(1), &mut load).await {
            result?;
            bail!("the writes have ended");
        }
    }

    store.target.kill()?;
    // The clients fail when they have read the last responses.
    load.await.ok();
    Ok(acknowledged.load(Ordering::Relaxed))
}

/// Returns the seconds that the first page of a list takes.
async fn page(store: &LargeStore) -> Result<f64> {
    let work = Work::range(
        RangeRequest {
            limit: PAGE,
            ..store.objects.keys.all()
        },
        store.end,
    );
    let clients = Clients::connect(store.target.endpoints(), 1).await?;
    Ok(clients
        .run(&work, Until::Count(1))
        .await?
        .elapsed
        .as_secs_f64())
}

/// Deletes the first half of the keys with one request, and frees their space.
async fn delete(
    store: &mut LargeStore,
    ctl: &Path,
    baseline: &Baseline,
    costs: &mut Costs,
) -> Result<()> {
    store.rest().await?;
    store.first = store.end / 2;
    let writers = store.bystander().await?;
    let before = store.target.resident()?;

    let delete = async {
        let result = timed(store.delete_first_keys()).await?;
        // Writes may also stall after the response.
        sleep(store.size.phase()).await;
        Ok(result)
    };
    let (puts, ((is_acknowledged, took), peak)) = writers
        .during_stall(with_peak(&store.target, delete))
        .await?;

    let mut slowest = puts.latency.micros(100.0) / 1e6;
    if puts.refused > 0 {
        // The clients of refused puts had to wait until the end, which the latencies don't show.
        slowest = slowest.max(took.as_secs_f64());
    }

    costs.time("deleting half", took);
    costs.growing("deleting half: slowest put", Unit::Seconds, slowest);
    costs.push(
        "deleting half: failed requests",
        Unit::Count,
        (puts.refused + u64::from(!is_acknowledged)) as f64,
    );
    costs.growing(
        "deleting half: more memory",
        Unit::Bytes,
        (peak - before).max(0.0),
    );

    free_space(store, ctl, &writers, baseline, costs).await
}

/// Compacts and defragments the store after a deletion, beside puts.
async fn free_space(
    store: &LargeStore,
    ctl: &Path,
    writers: &Writers,
    baseline: &Baseline,
    costs: &mut Costs,
) -> Result<()> {
    store.rest().await?;
    let revision = store.revision_to_compact().await?;

    let (puts, ((), took)) = writers.during(timed(store.compact(revision))).await?;
    costs.time("compaction", took);
    baseline.puts(costs, "compaction", &puts);

    let (puts, ((), took)) = writers.during(timed(store.ctl(ctl, &["defrag"]))).await?;
    costs.time("defragmentation", took);
    baseline.puts(costs, "defragmentation", &puts);

    costs.growing(
        "data directory afterwards",
        Unit::Bytes,
        store.target.on_disk()?,
    );
    store.check_keys().await.map(drop)
}
