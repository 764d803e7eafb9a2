//! Where a member keeps its data: a directory (`directory.rs`), or memory.

use std::sync::Arc;

use stentor_mvcc::engine::Engine;
use stentor_node::{
    Damage, Dialer, Disks, Joined, Node, Remembered, Sighting, StartError, Storage,
};
use tonic::async_trait;

use super::wait::RepairWait;
use super::{Host, ServerFailure};
use crate::config::Config;

/// The data of a member during one run.
#[async_trait]
pub(super) trait MemberData: Send + Sync {
    /// Returns whether nothing of a member exists. Changes nothing.
    fn is_new(&self, config: &Config) -> Result<bool, ServerFailure>;

    /// Returns the peer URLs of the other members, or `None` if none are recorded or they can't be
    /// read. Changes nothing.
    fn other_peer_urls(&self, config: &Config) -> Option<Vec<String>>;

    /// Returns whether the operator has asked for an empty cluster, whatever shows that one existed.
    fn starts_afresh(&self, _config: &Config) -> Result<bool, ServerFailure> {
        Ok(false)
    }

    /// Describes data nearby that an empty cluster would hide. Changes nothing.
    fn other_data(&self, _config: &Config) -> Result<Vec<String>, ServerFailure> {
        Ok(Vec::new())
    }

    /// Returns the cluster that this member has heard of since it lost its data, if any.
    fn remembered_sighting(&self, _config: &Config) -> Result<Option<Sighting>, ServerFailure> {
        Ok(None)
    }

    /// Records a sighting, until the member has data again.
    fn remember_sighting(
        &self,
        _config: &Config,
        _sighting: &Sighting,
    ) -> Result<(), ServerFailure> {
        Ok(())
    }

    /// Completes a migration from etcd, if there is one. Returns the cluster to join if this member has imported
    /// nothing. Cancel safe.
    async fn complete_migration(
        &self,
        _config: &mut Config,
        _dialer: &Dialer,
        _host: &Host,
    ) -> Result<Option<Joined>, ServerFailure> {
        Ok(None)
    }

    /// Fails if a later generation of the data has served. Changes nothing.
    fn check_generation(&self, _config: &Config) -> Result<(), ServerFailure> {
        Ok(())
    }

    /// Records that the member is about to serve, so that neither a migration nor a restore can be abandoned any more.
    fn begin_serving(&self, _config: &Config) -> Result<(), ServerFailure> {
        Ok(())
    }

    /// Returns whether a member that starts after its removal should wait for [`MemberData::make_room_once_added`].
    fn may_be_added_again(&self, _config: &Config) -> bool {
        false
    }

    /// Waits until a removed member is added again, and then moves its old data aside. Cancel safe.
    async fn make_room_once_added(
        &self,
        _config: &Config,
        _dialer: &Dialer,
        _host: &Host,
    ) -> Result<(), ServerFailure> {
        Err(ServerFailure::Removed)
    }

    /// Opens the data. `joined` is set if a cluster has admitted this member without data.
    async fn open(
        &mut self,
        config: &Config,
        dialer: &Dialer,
        joined: Option<&Joined>,
    ) -> Result<OpenedData, ServerFailure>;

    /// Opens the data with `engine` in place of the damaged store, which is kept until a received one is adopted.
    fn open_log(
        &mut self,
        config: &Config,
        engine: Arc<dyn Engine>,
    ) -> Result<Storage, ServerFailure>;

    /// Waits until the cluster lets this member rejoin. Only then discards the damaged data, unless the member keeps
    /// its log. Returns `None` if the caller should try to open the existing data again instead. Cancel safe.
    async fn rejoin(&mut self, wait: RepairWait<'_>) -> Result<Option<Joined>, ServerFailure>;

    /// Opens the local store of a member on a journal. If there is `damage`, replaces it with an empty local store
    /// first. Cancel safe.
    async fn open_local_store(
        &mut self,
        config: &Config,
        damage: Option<&ServerFailure>,
    ) -> Result<Storage, ServerFailure>;

    /// Records which member the data belongs to, after it has started.
    fn claim(&self, _node: &Node) -> Result<(), ServerFailure> {
        Ok(())
    }

    /// Records the current members, so that a later repair can find them. Returns false if this failed and should be
    /// retried.
    fn record(&self, _node: &Node) -> bool {
        true
    }

    /// Records that a relay belongs to another cluster from its next run on.
    fn record_cluster(&self, _cluster_id: u64) -> Result<(), ServerFailure> {
        Ok(())
    }

    /// Calls [`MemberData::record`] whenever the members change, and reports folders with lost writes. Never returns.
    async fn keep_recording(&self, _config: &Config, _node: &Node) -> std::convert::Infallible {
        std::future::pending().await
    }

    /// Records that the data is damaged, if it is.
    fn note_damage(&self, _node: &Node) {}
}

/// The storage of a member, and what it contains.
pub(super) struct OpenedData {
    pub(super) storage: Storage,
    /// The store is empty, and belongs to no cluster.
    pub(super) is_unclaimed: bool,
    /// The member has rejoined its cluster, but has not received the data yet.
    pub(super) awaits_repair: bool,
}

/// Returns the data for a run. `disks` are used if it is in memory.
pub(super) fn of(config: &Config, disks: &Disks) -> Result<Box<dyn MemberData>, ServerFailure> {
    match config.node.is_in_memory {
        true => Ok(Box::new(MemoryData::new(
            disks.clone(),
            &std::convert::identity,
        ))),
        #[cfg(feature = "rocksdb")]
        false => Ok(Box::<super::directory::DirectoryData>::default()),
        #[cfg(not(feature = "rocksdb"))]
        false => {
            let why = "--data-dir needs the feature `rocksdb` of stentor-server: enable it, or call `in_memory`";
            Err(crate::config::ConfigError::Refused(why.to_owned()).into())
        }
    }
}

/// Data on disks in memory.
pub(super) struct MemoryData<'a> {
    disks: Disks,
    /// The ids and the peers that the store had before the run.
    remembered: Option<Remembered>,
    /// True if damage was found in the store, so that all of it is read before it is used again.
    must_verify_store: bool,
    /// Lets tests replace parts of the storage.
    adapt: &'a (dyn Fn(Storage) -> Storage + Sync),
}

impl<'a> MemoryData<'a> {
    pub(super) fn new(
        disks: Disks,
        adapt: &'a (dyn Fn(Storage) -> Storage + Sync),
    ) -> MemoryData<'a> {
        MemoryData {
            remembered: disks.remembered(),
            must_verify_store: false,
            disks,
            adapt,
        }
    }

    /// Returns the part of the member's earlier state that can be trusted despite this damage.
    fn trusted_state(&self, damage: &ServerFailure) -> Remembered {
        // The store and the log don't belong together. The remembered ids come from the store, which may be the foreign
        // part.
        if matches!(
            damage,
            ServerFailure::Member(StartError::Damaged(Damage::ForeignLog))
        ) {
            return Remembered::default();
        }

        let mut remembered = self.remembered.clone().unwrap_or_default();
        if !damage.leaves_log_intact() {
            remembered.log = None;
        }
        remembered
    }
}

#[async_trait]
impl MemberData for MemoryData<'_> {
    fn other_peer_urls(&self, _: &Config) -> Option<Vec<String>> {
        Some(self.remembered.as_ref()?.peer_urls.clone())
    }

    fn is_new(&self, _: &Config) -> Result<bool, ServerFailure> {
        if self.remembered.is_some() {
            return Ok(false);
        }

        // A restored store has data, even if it belongs to no member yet.
        let applied = stentor_mvcc::applied_position(&*self.disks.storage()?.engine);
        Ok(matches!(applied, Ok(None)))
    }

    async fn open(
        &mut self,
        config: &Config,
        _: &Dialer,
        _: Option<&Joined>,
    ) -> Result<OpenedData, ServerFailure> {
        let is_unclaimed = self.is_new(config)?;
        let storage = (self.adapt)(self.disks.storage()?);
        if self.must_verify_store {
            stentor_mvcc::verify(&*storage.engine).map_err(StartError::from)?;
        }

        Ok(OpenedData {
            storage,
            is_unclaimed,
            awaits_repair: false,
        })
    }

    fn open_log(&mut self, _: &Config, engine: Arc<dyn Engine>) -> Result<Storage, ServerFailure> {
        Ok((self.adapt)(Storage {
            engine,
            ..self.disks.storage()?
        }))
    }

    async fn open_local_store(
        &mut self,
        _: &Config,
        damage: Option<&ServerFailure>,
    ) -> Result<Storage, ServerFailure> {
        if damage.is_some() {
            self.disks.clear();
        }
        Ok((self.adapt)(self.disks.storage()?))
    }

    async fn rejoin(&mut self, wait: RepairWait<'_>) -> Result<Option<Joined>, ServerFailure> {
        let RepairWait { config, damage, .. } = wait;
        self.must_verify_store |= damage.leaves_log_intact();

        // No member could replace the store, so try the existing one again.
        if matches!(damage.finding(), Some(Damage::StoreNotReplaced)) {
            return Ok(None);
        }
        if !config.auto_repair {
            return Err(
                damage.unrepaired("to get the data from the other members, start this one without --auto-repair=false")
            );
        }

        let remembered = self.trusted_state(damage);
        let is_empty = self.is_new(config)? && self.disks.storage()?.log.list()?.is_empty();
        let joined = wait.until_admitted(&remembered, &|| is_empty).await?;
        let joined = joined.map_err(|cause| {
            damage.unrepaired(format!("this member can't be repaired: {cause}"))
        })?;

        if let Some(joined) = &joined
            && joined.kept_log.is_none()
        {
            self.disks.clear();
        }
        Ok(joined)
    }
}
