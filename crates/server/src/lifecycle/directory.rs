//! Data in a directory.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::engine::Engine;
use stentor_node::{Dialer, Joined, Node, Storage};
use tokio::time::{Instant, sleep};
use tonic::async_trait;
use tracing::{error, warn};

use super::data::{Data, Opened};
use super::wait::Wait;
use super::{Failure, repair};
use crate::config::Config;
use crate::data_dir::{self, Cache, Contents, DataDir, DataDirError, Ownership};

/// Interval at which changes of the membership are copied to the file `identity`.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// The data directory. It is locked from when it is opened until it is dropped.
#[derive(Default)]
pub(super) struct Directory {
    of_raft: Option<DataDir>,
    of_journal: Option<Cache>,
}

#[async_trait]
impl Data for Directory {
    fn is_new(&self, config: &Config) -> Result<bool, Failure> {
        Ok(Contents::of(&config.data_dir, &config.wal_dir)?.is_new())
    }

    fn other_peer_urls(&self, config: &Config) -> Option<Vec<String>> {
        // Opening the directory reports the error.
        let contents = Contents::of(&config.data_dir, &config.wal_dir).ok()?;
        Some(contents.ownership()?.others.clone())
    }

    async fn open(
        &mut self,
        config: &Config,
        dialer: &Dialer,
        is_joining: bool,
    ) -> Result<Opened, Failure> {
        let directory = self
            .of_raft
            .insert(DataDir::lock(&config.data_dir, &config.wal_dir)?);
        let storage = directory.open(is_joining, config.node.memory, config.descriptors)?;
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
        Ok(Opened {
            is_unclaimed: data_dir::is_unclaimed(&storage)?,
            awaits_repair: data_dir::awaits_repair(&storage)?,
            storage,
        })
    }

    fn open_log(&mut self, config: &Config, engine: Arc<dyn Engine>) -> Result<Storage, Failure> {
        let directory = self
            .of_raft
            .insert(DataDir::lock(&config.data_dir, &config.wal_dir)?);
        Ok(directory.open_log(engine, config.node.memory, config.descriptors)?)
    }

    async fn rejoin(&mut self, wait: Wait<'_>) -> Result<Option<Joined>, Failure> {
        // The repair locks the directory itself, which fails while this lock exists.
        self.of_raft = None;
        repair::rejoin(wait).await
    }

    async fn open_cache(&mut self, config: &Config, is_damaged: bool) -> Result<Storage, Failure> {
        self.of_journal = None;
        let cache = self.of_journal.insert(Cache::lock(&config.data_dir)?);
        // Threads of the previous run may still use it.
        let deadline = Instant::now() + repair::CLOSE_TIME;
        while cache.is_open()? {
            if Instant::now() >= deadline {
                return Err(DataDirError::InUse {
                    path: config.data_dir.clone(),
                }
                .into());
            }
            sleep(repair::CLOSE_PAUSE).await;
        }
        if is_damaged {
            cache.set_aside()?;
        }
        Ok(cache.open(config.node.memory, config.descriptors)?)
    }

    fn claim(&self, node: &Node) -> Result<(), Failure> {
        Ok(self
            .of_raft
            .iter()
            .try_for_each(|directory| directory.claim(node))?)
    }

    fn record(&self, node: &Node) -> bool {
        // Recording would erase the note of a damaged store, and copy the members from it.
        let Some(directory) = self
            .of_raft
            .as_ref()
            .filter(|_| node.integrity.damage().is_none())
        else {
            return true;
        };
        let recorded = directory.record(Ownership::of(node));
        recorded
            .inspect_err(|error| warn!(%error, "can't update the file `identity`"))
            .is_ok()
    }

    async fn keep_recording(&self, config: &Config, node: &Node) -> Infallible {
        let mut recorded = None;
        // No such folder appears while the member runs, so an ordinary one looks only once.
        let mut has_lost_writes = true;
        loop {
            has_lost_writes = has_lost_writes && report_lost_writes(config, node).await;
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
        if let Some(directory) = &self.of_raft
            && let Err(error) = directory.note_finding(&damage)
        {
            error!(%error, "can't note the damage in the file `identity`: a later start may not notice it at once");
        }
        if let Some(cache) = &self.of_journal
            && let Err(error) = cache.note_damage(&damage)
        {
            error!(%error, "can't note the damage in the cache: a later start may not notice it at once");
        }
    }
}

/// Reports the folders with writes that the cluster has lost. Returns false if there are certainly none.
async fn report_lost_writes(config: &Config, node: &Node) -> bool {
    let path = config.data_dir.clone();
    let Ok(Ok(folders)) = tokio::task::spawn_blocking(move || data_dir::lost_writes(&path)).await
    else {
        return true;
    };
    let was_reported = node
        .local
        .metrics
        .corruption
        .lost_writes
        .set(folders.len() as i64)
        > 0;
    for folder in folders.iter().filter(|_| !was_reported) {
        error!(
            folder = %folder.display(),
            help = "keep it, and see `Get lost writes back` in docs/guides/recovery.md",
            "this folder may have the only copy of acknowledged writes, which the cluster has continued without"
        );
    }
    !folders.is_empty()
}
