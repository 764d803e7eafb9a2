//! Data in a directory.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::engine::Engine;
use stentor_node::{Dialer, Joined, Node, Sighting, Storage};
use tokio::time::{Instant, sleep};
use tonic::async_trait;
use tracing::{error, warn};

use super::data::{MemberData, OpenedData};
use super::wait::RepairWait;
use super::{Host, ServerFailure, migration, removal, repair};
use crate::config::{Config, InitialClusterState};
use crate::data_dir::{
    self, Contents, DataDir, DataDirError, LocalStoreDir, Ownership, StartMode, traces,
};

/// Interval at which changes of the membership are copied to the file `identity`.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// The data directory. It is locked from when it is opened until it is dropped.
#[derive(Default)]
pub(super) struct DirectoryData {
    raft_dir: Option<DataDir>,
    local_store_dir: Option<LocalStoreDir>,
}

impl DirectoryData {
    fn lock_for_raft(&mut self, config: &Config) -> Result<&DataDir, DataDirError> {
        let directory = DataDir::lock(&config.data_dir, &config.wal_dir)?;
        Ok(self.raft_dir.insert(directory))
    }
}

#[async_trait]
impl MemberData for DirectoryData {
    fn is_new(&self, config: &Config) -> Result<bool, ServerFailure> {
        Ok(Contents::of(&config.data_dir, &config.wal_dir)?.is_new())
    }

    fn other_peer_urls(&self, config: &Config) -> Option<Vec<String>> {
        // Opening the directory reports the error.
        let contents = Contents::of(&config.data_dir, &config.wal_dir).ok()?;
        Some(contents.ownership()?.others.clone())
    }

    fn starts_afresh(&self, config: &Config) -> Result<bool, ServerFailure> {
        Ok(traces::allows_empty_cluster(&config.data_dir)?)
    }

    fn other_data(&self, config: &Config) -> Result<Vec<String>, ServerFailure> {
        Ok(traces::other_data(&config.data_dir, config.generation)?)
    }

    fn remembered_sighting(&self, config: &Config) -> Result<Option<Sighting>, ServerFailure> {
        Ok(traces::remembered(&config.data_dir)?)
    }

    fn remember_sighting(&self, config: &Config, sighting: &Sighting) -> Result<(), ServerFailure> {
        Ok(traces::remember(&config.data_dir, sighting)?)
    }

    async fn complete_migration(
        &self,
        config: &mut Config,
        dialer: &Dialer,
        host: &Host,
    ) -> Result<Option<Joined>, ServerFailure> {
        migration::complete(config, dialer, host).await
    }

    fn check_generation(&self, config: &Config) -> Result<(), ServerFailure> {
        if let Some(generation) = config.generation {
            data_dir::generation::check(&config.data_dir, generation)?;
        }
        Ok(())
    }

    fn begin_serving(&self, config: &Config) -> Result<(), ServerFailure> {
        if let Some(directory) = &self.raft_dir {
            directory.end_migration()?;
        }
        if let Some(generation) = config.generation {
            data_dir::generation::record(&config.data_dir, generation)?;
        }
        Ok(())
    }

    fn may_be_added_again(&self, config: &Config) -> bool {
        // With these settings, a member without data would wait to be added too.
        config.initial_cluster_state == InitialClusterState::Auto
            && config.node.initial_cluster.len() > 1
    }

    async fn make_room_once_added(
        &self,
        config: &Config,
        dialer: &Dialer,
        host: &Host,
    ) -> Result<(), ServerFailure> {
        removal::make_room_once_added(config, dialer, host).await
    }

    async fn open(
        &mut self,
        config: &Config,
        dialer: &Dialer,
        joined: Option<&Joined>,
    ) -> Result<OpenedData, ServerFailure> {
        let mode = match joined {
            Some(_) => StartMode::Joining,
            None => StartMode::Normal,
        };
        let directory = self.lock_for_raft(config)?;
        let storage = directory.open(mode, config.node.memory, config.descriptors)?;

        if let Some(member) = Ownership::stored(&*storage.engine).map_err(DataDirError::from)? {
            repair::ensure_same_cluster(config, dialer, &member).await?;
        }
        if config.node.force_new_cluster
            && let Some(member) = directory.contents()?.ownership()
        {
            stentor_node::ensure_no_majority(
                &config.node,
                &member.others,
                dialer,
                member.cluster_id.0,
            )
            .await?;
        }

        Ok(OpenedData {
            is_unclaimed: data_dir::is_unclaimed(&storage)?,
            awaits_repair: data_dir::awaits_repair(&storage)?,
            storage,
        })
    }

    fn open_log(
        &mut self,
        config: &Config,
        engine: Arc<dyn Engine>,
    ) -> Result<Storage, ServerFailure> {
        let directory = self.lock_for_raft(config)?;
        Ok(directory.open_log(engine, config.node.memory, config.descriptors)?)
    }

    async fn rejoin(&mut self, wait: RepairWait<'_>) -> Result<Option<Joined>, ServerFailure> {
        // The repair locks the directory itself, which fails while this lock exists.
        self.raft_dir = None;
        repair::rejoin(wait).await
    }

    async fn open_local_store(
        &mut self,
        config: &Config,
        damage: Option<&ServerFailure>,
    ) -> Result<Storage, ServerFailure> {
        // The lock of an earlier attempt would make the new one fail.
        self.local_store_dir = None;
        let local_store = self
            .local_store_dir
            .insert(LocalStoreDir::lock(&config.data_dir)?);
        wait_until_closed(local_store, config).await?;

        if damage.is_some() {
            local_store.set_aside()?;
        }
        Ok(local_store.open(config.node.memory, config.descriptors)?)
    }

    fn claim(&self, node: &Node) -> Result<(), ServerFailure> {
        if let Some(directory) = &self.raft_dir {
            directory.claim(node)?;
        }
        Ok(())
    }

    fn record_cluster(&self, cluster_id: u64) -> Result<(), ServerFailure> {
        if let Some(directory) = &self.raft_dir {
            directory.record_cluster(cluster_id)?;
        }
        Ok(())
    }

    fn record(&self, node: &Node) -> bool {
        let Some(directory) = &self.raft_dir else {
            return true;
        };
        // Recording would erase the note of a damaged store, and copy the members from that store.
        if node.integrity.damage().is_some() {
            return true;
        }

        if let Err(error) = directory.record(Ownership::of(node)) {
            warn!(%error, "can't update the file `identity`");
            return false;
        }
        true
    }

    async fn keep_recording(&self, config: &Config, node: &Node) -> Infallible {
        let mut recorded = None;
        // Folders with lost writes are only created between runs, so stop looking once there are none.
        let mut may_have_lost_writes = true;

        loop {
            if may_have_lost_writes {
                may_have_lost_writes = report_lost_writes(config, node).await;
            }
            sleep(RECORD_INTERVAL).await;

            let current = Some(Ownership::of(node));
            if current != recorded && self.record(node) {
                recorded = current;
            }
        }
    }

    fn note_damage(&self, node: &Node) {
        let Some(damage) = node.integrity.damage() else {
            return;
        };

        if let Some(directory) = &self.raft_dir
            && let Err(error) = directory.note_finding(&damage)
        {
            error!(%error, "can't note the damage in the file `identity`: a later start may not notice it at once");
        }
        if let Some(local_store) = &self.local_store_dir
            && let Err(error) = local_store.note_damage(&damage)
        {
            error!(%error, "can't note the damage in the local store: a later start may not notice it at once");
        }
    }
}

/// Waits until the threads of the previous run have closed the local store.
async fn wait_until_closed(
    local_store: &LocalStoreDir,
    config: &Config,
) -> Result<(), DataDirError> {
    let deadline = Instant::now() + repair::CLOSE_TIME;
    while local_store.is_open()? {
        if Instant::now() >= deadline {
            return Err(DataDirError::InUse {
                path: config.data_dir.clone(),
            });
        }
        sleep(repair::CLOSE_PAUSE).await;
    }
    Ok(())
}

/// Updates the gauge of folders with writes that the cluster lost, and logs the folders once. Returns false if there
/// are certainly none.
async fn report_lost_writes(config: &Config, node: &Node) -> bool {
    let path = config.data_dir.clone();
    let Ok(Ok(folders)) = tokio::task::spawn_blocking(move || data_dir::lost_writes(&path)).await
    else {
        return true;
    };

    let gauge = &node.local.metrics.corruption.lost_writes;
    // `set` returns the gauge's previous value.
    let was_reported = gauge.set(folders.len() as i64) > 0;
    if !was_reported {
        for folder in &folders {
            error!(
                folder = %folder.display(),
                help = "keep it, and see `Get lost writes back` in docs/guides/recovery.md",
                "this folder may have the only copy of acknowledged writes, which the cluster has continued without"
            );
        }
    }

    !folders.is_empty()
}
