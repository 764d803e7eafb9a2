//! Operations on one store of a million keys, and what they cost a bystander.

use anyhow::{Context, Result};

use super::{BACKUP, COMPACTION_CPU, MEMBER, PREFIX, RESTORE, compaction_cpu, etcdctl, with_store};
use crate::account;
use crate::figures::{Figures, Unit};
use crate::load::clients::Done;
use crate::rows::kubernetes::objects::Objects;
use crate::rows::large_store::copies::{
    HistoryHash, Learner, SavedBackup, copy_into, while_paused,
};
use crate::rows::large_store::{LargeStore, timed};
use crate::rows::rejoin::SNAPSHOTS;
use crate::size::Size;
use crate::target::Target;

pub(super) const VALUE_BYTES: usize = 1_024;

pub(super) fn key_count(size: Size) -> u64 {
    size.pick(500, 50_000, 1_000_000)
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum StoreStep {
    Backup,
    /// Includes the backup.
    Restore,
    Member,
    Compaction,
}

/// Loads the store, and measures these steps.
pub(crate) async fn million(
    target: &mut Target,
    size: Size,
    steps: &[StoreStep],
) -> Result<Figures> {
    let sizes = VALUE_BYTES..=VALUE_BYTES;
    let objects = Objects::new(PREFIX, key_count(size), sizes).incompressible();
    with_store(target, size, objects, async |store| {
        measure(store, steps).await
    })
    .await
}

async fn measure(store: &mut LargeStore, steps: &[StoreStep]) -> Result<Figures> {
    let keys = store.objects.keys.count();
    store.grow(keys).await?;
    let revision = store.check_keys().await?;
    let mut figures = Figures::default();

    let mut backup = None;
    if steps.contains(&StoreStep::Backup) || steps.contains(&StoreStep::Restore) {
        let saved = Box::pin(back_up(store, &mut figures)).await;
        backup = Some(saved.context("saving a backup")?);
    }
    if steps.contains(&StoreStep::Member) {
        Box::pin(add_member(store, revision, &mut figures))
            .await
            .context("adding a member")?;
    }
    if steps.contains(&StoreStep::Compaction) {
        Box::pin(compact(store, &mut figures))
            .await
            .context("compacting")?;
    }

    // The restore comes last, so that the other steps find the files that the writes have left.
    if let Some(backup) = backup
        && steps.contains(&StoreStep::Restore)
    {
        store.first = 0;
        Box::pin(restore(store, backup, revision, &mut figures))
            .await
            .context("restoring")?;
    }
    Ok(figures)
}

/// Waits until neither the server nor the file system has work left from an earlier step.
async fn settle(store: &LargeStore) -> Result<()> {
    store.finish_background_work().await?;
    account::sync_file_system(&store.target.server()?.data_dir())
}

/// Adds the figures of the bystander's puts beside an operation.
fn add_puts(figures: &mut Figures, operation: &str, puts: &Done) {
    let p99 = puts.latency.micros(99.0);
    figures.push(format!("{operation}: put p99"), Unit::Micros, p99);
    let refused = puts.refused as f64;
    figures.push(format!("{operation}: failed puts"), Unit::Count, refused);
}

async fn back_up(store: &LargeStore, figures: &mut Figures) -> Result<SavedBackup> {
    let etcdctl = etcdctl()?;
    let bystander = store.bystander().await?;
    settle(store).await?;

    let save = timed(SavedBackup::save(store, &etcdctl));
    let (puts, (backup, took)) = bystander.during_stall(save).await?;

    figures.push(BACKUP, Unit::Seconds, took.as_secs_f64());
    figures.push("backup: file", Unit::Bytes, backup.bytes);
    add_puts(figures, BACKUP, &puts);
    Ok(backup)
}

async fn add_member(store: &LargeStore, revision: i64, figures: &mut Figures) -> Result<()> {
    let original = HistoryHash::of(&store.target, revision).await?;
    let bystander = store.bystander().await?;
    settle(store).await?;

    let mut learner = Learner::register(store).await?;
    learner.target.first()?.spawn()?;
    let join = learner.time_until_serving(store, revision);
    let (puts, took) = bystander.during_stall(join).await?;

    figures.push(MEMBER, Unit::Seconds, took.as_secs_f64());
    add_puts(figures, MEMBER, &puts);
    let snapshots = learner.target.metric(SNAPSHOTS).await?;
    figures.push("new member: snapshots", Unit::Count, snapshots);
    learner.check_and_remove(store, original).await
}

/// Deletes half of the keys, and compacts twice: alone, and on a copy of the files beside the bystander. The CPU time of
/// the bystander's puts would otherwise count as that of the compaction.
async fn compact(store: &mut LargeStore, figures: &mut Figures) -> Result<()> {
    store.first = store.end / 2;
    store.delete_first_keys().await?;
    let revision = store.check_keys().await?;
    settle(store).await?;

    let server = store.target.server()?;
    let original = server.data_dir();
    let copies = server.path("copies");
    std::fs::create_dir(&copies)?;
    while_paused(server, copy_into(&original, &copies)).await?;
    figures.push(COMPACTION_CPU, Unit::Seconds, compaction_cpu(store).await?);

    store.target.kill()?;
    std::fs::remove_dir_all(&original)?;
    let name = original.file_name().context("no data directory")?;
    std::fs::rename(copies.join(name), &original)?;
    store.target.first()?.spawn()?;
    store.time_until_serving(revision).await?;

    let bystander = store.bystander().await?;
    let revision = store.revision_to_compact().await?;
    settle(store).await?;
    let compaction = timed(store.compact(revision));
    let (puts, ((), took)) = bystander.during_stall(compaction).await?;

    figures.push("compaction", Unit::Seconds, took.as_secs_f64());
    add_puts(figures, "compaction", &puts);
    Ok(())
}

/// Restores the backup with the tool beside the server's binary, and with the defaults of that tool.
async fn restore(
    store: &mut LargeStore,
    backup: SavedBackup,
    revision: i64,
    figures: &mut Figures,
) -> Result<()> {
    let name = if store.target.is_stentor {
        "stentorctl"
    } else {
        "etcdutl"
    };
    let tool = store.target.server()?.binary.with_file_name(name);

    let preparing = backup.restore(store, &tool, &[]).await?;
    store.target.first()?.spawn()?;
    let loading = store.time_until_serving(revision).await?;

    figures.push(RESTORE, Unit::Seconds, (preparing + loading).as_secs_f64());
    figures.push("restore: the tool", Unit::Seconds, preparing.as_secs_f64());
    Ok(())
}
