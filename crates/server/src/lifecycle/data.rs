//! Where a member keeps its data: a directory (`directory.rs`), or memory.

use std::sync::Arc;

use stentor_mvcc::engine::Engine;
use stentor_node::{Damage, Dialer, Disks, Joined, Node, Remembered, StartError, Storage};
use tonic::async_trait;

use super::Failure;
use super::wait::Wait;
use crate::config::Config;

/// The data of a member during one run.
#[async_trait]
pub(super) trait Data: Send + Sync {
    /// Returns whether nothing of a member exists. Changes nothing.
    fn is_new(&self, config: &Config) -> Result<bool, Failure>;

    /// Returns the peer URLs of the other members, or `None` if none are recorded or they can't be
    /// read. Changes nothing.
    fn other_peer_urls(&self, config: &Config) -> Option<Vec<String>>;

    /// Opens the data. `is_joining` is true if a cluster has admitted this member without data.
    async fn open(
        &mut self,
        config: &Config,
        dialer: &Dialer,
        is_joining: bool,
    ) -> Result<Opened, Failure>;

    /// Opens the data with `engine` in place of the damaged store, which is kept until a received one is adopted.
    fn open_log(&mut self, config: &Config, engine: Arc<dyn Engine>) -> Result<Storage, Failure>;

    /// Waits until the cluster lets this member rejoin, and only then gives up the damaged data, unless it keeps its
    /// log. Returns `None` if the data should be checked again instead. Cancel safe.
    async fn rejoin(&mut self, wait: Wait<'_>) -> Result<Option<Joined>, Failure>;

    /// Opens the cache of a member on a journal, after giving up the present one if it `is_damaged`. Cancel safe.
    async fn open_cache(&mut self, config: &Config, is_damaged: bool) -> Result<Storage, Failure>;

    /// Records which member the data belongs to, after it has started.
    fn claim(&self, _node: &Node) -> Result<(), Failure> {
        Ok(())
    }

    /// Records the other members, for a repair. Returns false if that must be repeated.
    fn record(&self, _node: &Node) -> bool {
        true
    }

    /// Calls [`Data::record`] whenever the members change, and reports copies of lost writes. Never returns.
    async fn keep_recording(&self, _config: &Config, _node: &Node) -> std::convert::Infallible {
        std::future::pending().await
    }

    /// Records that the data is damaged, if it is.
    fn note_damage(&self, _node: &Node) {}
}

/// The storage of a member, and what it contains.
pub(super) struct Opened {
    pub(super) storage: Storage,
    /// The store is empty, and belongs to no cluster.
    pub(super) is_unclaimed: bool,
    /// The member has rejoined its cluster in an earlier run, but has not received the data yet.
    pub(super) awaits_repair: bool,
}

/// Returns the data for a run. `disks` are used if it is in memory.
pub(super) fn of(config: &Config, disks: &Disks) -> Result<Box<dyn Data>, Failure> {
    match config.node.is_in_memory {
        true => Ok(Box::new(Memory::new(
            disks.clone(),
            &std::convert::identity,
        ))),
        #[cfg(feature = "rocksdb")]
        false => Ok(Box::<super::directory::Directory>::default()),
        #[cfg(not(feature = "rocksdb"))]
        false => {
            let why = "--data-dir needs the feature `rocksdb` of stentor-server: enable it, or call `in_memory`";
            Err(crate::config::ConfigError::Refused(why.to_owned()).into())
        }
    }
}

/// Data on disks in memory.
pub(super) struct Memory<'a> {
    disks: Disks,
    /// The ids and the peers that the store had before the run.
    remembered: Option<Remembered>,
    /// True if damage was found in the store, so that all of it is read before it is used again.
    must_verify_store: bool,
    /// May replace parts of the storage.
    adapt: &'a (dyn Fn(Storage) -> Storage + Sync),
}

impl<'a> Memory<'a> {
    pub(super) fn new(disks: Disks, adapt: &'a (dyn Fn(Storage) -> Storage + Sync)) -> Memory<'a> {
        Memory {
            remembered: disks.remembered(),
            must_verify_store: false,
            disks,
            adapt,
        }
    }
}

#[async_trait]
impl Data for Memory<'_> {
    fn other_peer_urls(&self, _: &Config) -> Option<Vec<String>> {
        Some(self.remembered.as_ref()?.peer_urls.clone())
    }

    fn is_new(&self, _: &Config) -> Result<bool, Failure> {
        // A restored store has data, even if it belongs to no member yet.
        Ok(self.remembered.is_none()
            && matches!(
                stentor_mvcc::applied_position(&*self.disks.storage()?.engine),
                Ok(None)
            ))
    }

    async fn open(&mut self, config: &Config, _: &Dialer, _: bool) -> Result<Opened, Failure> {
        let is_unclaimed = self.is_new(config)?;
        let storage = (self.adapt)(self.disks.storage()?);
        if self.must_verify_store {
            stentor_mvcc::verify(&*storage.engine).map_err(StartError::from)?;
        }
        Ok(Opened {
            storage,
            is_unclaimed,
            awaits_repair: false,
        })
    }

    fn open_log(&mut self, _: &Config, engine: Arc<dyn Engine>) -> Result<Storage, Failure> {
        Ok((self.adapt)(Storage {
            engine,
            ..self.disks.storage()?
        }))
    }

    async fn open_cache(&mut self, _: &Config, is_damaged: bool) -> Result<Storage, Failure> {
        if is_damaged {
            self.disks.clear();
        }
        Ok((self.adapt)(self.disks.storage()?))
    }

    async fn rejoin(&mut self, wait: Wait<'_>) -> Result<Option<Joined>, Failure> {
        let Wait { config, damage, .. } = wait;
        self.must_verify_store |= damage.leaves_log_intact();
        if matches!(damage.finding(), Some(Damage::StoreNotReplaced)) {
            return Ok(None);
        }
        if !config.auto_repair {
            return Err(
                damage.unrepaired("to get the data from the other members, start this one without --auto-repair=false")
            );
        }
        // The store may be the part that belongs to another cluster.
        let is_foreign = matches!(
            damage,
            Failure::Member(StartError::Damaged(Damage::ForeignLog))
        );
        let mut remembered = self
            .remembered
            .clone()
            .filter(|_| !is_foreign)
            .unwrap_or_default();
        remembered.log = remembered.log.filter(|_| damage.leaves_log_intact());
        let is_empty = self.is_new(config)? && self.disks.storage()?.log.list()?.is_empty();
        let joined = wait.until_admitted(&remembered, &|| is_empty).await?;
        let joined = joined.map_err(|cause| {
            damage.unrepaired(format!("this member can't be repaired: {cause}"))
        })?;
        if joined
            .as_ref()
            .is_some_and(|joined| joined.kept_log.is_none())
        {
            self.disks.clear();
        }
        Ok(joined)
    }
}
