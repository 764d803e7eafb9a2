//! Opens the store and the log of a member, and checks that they belong together.

mod error;
mod fork;

use std::sync::Arc;

use stentor_mvcc::engine::{self, Engine};
use stentor_mvcc::history::ArchiveDisk;
use stentor_mvcc::{LogPosition, Options, applied_position};
use stentor_proto::storagepb::Identity;
use stentor_raft::log::{self, Log};
use stentor_state::{Members, Store};

pub use self::error::StartError;
use self::fork::fork_if_needed;
use crate::cluster::{self, Joined};
use crate::environment::Environment;
use crate::error::Damage;
use crate::settings::Settings;
use crate::storage::{Received, Storage};

/// The data of a member, apart from its log.
pub(crate) struct Opened {
    pub(crate) store: Arc<Store>,
    pub(crate) identity: Identity,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) archive: Arc<dyn ArchiveDisk>,
}

/// Opens the store and the log, and records that they belong together. Forks the cluster if that is demanded.
pub(crate) fn open(
    storage: &Storage,
    settings: &Settings,
    joined: Option<&Joined>,
    environment: &Environment,
) -> Result<(Arc<Store>, Log, Identity), StartError> {
    let cached_bytes = 2 * settings.memory.unit_bytes as u64;
    let mut log_options = log::Options {
        cached_bytes,
        keeps_purged: settings.keeps_log,
        ..log::Options::default()
    };
    if settings.is_in_memory {
        log_options.segment_bytes = 1 << 20;
        log_options.cached_bytes = 1 << 20;
    }
    let log = Log::open(storage.log.clone(), log_options)?;
    let store = match (joined.and_then(|joined| joined.kept_log), &log) {
        (Some(_), None) => return Err(Damage::LogMissing.into()),
        (Some(kept), Some(log)) if kept.id != log.id() => return Err(Damage::ForeignLog.into()),
        (Some(_), Some(_)) => open_store(storage.engine.clone(), settings, environment)?,
        (None, _) => {
            let store = open_store(choose_store(storage, log.as_ref())?, settings, environment)?;
            diagnose(&store, log.as_ref(), settings)?;
            store
        }
    };
    let mut identity = cluster::begin(&store, settings, joined, environment)?;
    let log = match log {
        Some(log) => log,
        None => Log::create(storage.log.clone(), store.view().applied(), log_options)?,
    };
    if identity.log_id.is_none() {
        identity.log_id = Some(log.id());
        store.set_identity(&identity)?;
    }
    fork_if_needed(&store, &log, &identity, settings, environment)?;
    Ok((store, log, identity))
}

pub(crate) fn open_store(
    engine: Arc<dyn Engine>,
    settings: &Settings,
    environment: &Environment,
) -> Result<Arc<Store>, StartError> {
    // The log makes acknowledged writes durable, so the store needn't sync.
    let durability = engine::Durability::Buffered;
    let max_txn_ops = settings.max_txn_ops;
    let cache_bytes = settings.memory.cache_bytes;
    let kept_tombstone_bytes = settings.kept_tombstone_bytes;
    let stop = environment.stop_opening.clone();
    let is_stopping = Arc::new(move || stop.is_cancelled());
    let options = Options {
        durability,
        max_txn_ops,
        cache_bytes,
        kept_tombstone_bytes,
        is_stopping,
        ..Options::default()
    };
    Ok(Arc::new(Store::open_supporting(
        engine,
        options,
        settings.supported_version,
    )?))
}

/// Returns the store to use: a received one if the log was already reset to it, and the current one otherwise.
fn choose_store(storage: &Storage, log: Option<&Log>) -> Result<Arc<dyn Engine>, StartError> {
    // Without a log, nothing tells which store is obsolete.
    let Some(log) = log else {
        return Ok(storage.engine.clone());
    };
    // Older received stores may remain if they were in use when the process ended.
    while let Some(received) = storage.received.find()? {
        let log_id = stentor_state::identity(&*received)?.and_then(|identity| identity.log_id);
        if log_id == Some(log.id()) && applied_position(&*received)? == Some(log.start()) {
            storage.received.adopt()?;
            return Ok(received);
        }
        drop(received);
        storage.received.reject();
    }
    Ok(storage.engine.clone())
}

/// Checks that the store and the log are either new, or intact and those of this member. Changes neither of them.
///
/// A first start records the identity in the store, creates the log, and then records the id of the log in the store.
/// It may end after each of these steps. Any other combination means that something was lost or replaced, and with it
/// the votes of this member and the entries that it has acknowledged.
///
/// # Errors
/// Returns [`StartError::Damaged`], or an error of the store.
pub fn diagnose(store: &Store, log: Option<&Log>, settings: &Settings) -> Result<(), StartError> {
    let identity = store.identity()?;
    let view = store.view();
    let applied = view.applied();
    let is_unused =
        |log: &Log| (log.start(), log.last(), log.hard_state().term) == (applied, applied, 0);
    let damage = match (identity.map(|identity| identity.log_id), log) {
        (None | Some(None), None) => None,
        (None, Some(_)) if applied == LogPosition::default() => Some(Damage::StoreMissing),
        (Some(None), Some(log)) if is_unused(log) => None,
        (None | Some(None), Some(_)) => Some(Damage::ForeignLog),
        (Some(Some(_)), None) => Some(Damage::LogMissing),
        (Some(Some(id)), Some(log)) if id != log.id() => Some(Damage::ForeignLog),
        (Some(Some(_)), Some(log)) if log.term(applied.index) != Ok(applied.term) => {
            Some(Damage::StoreOutsideLog {
                applied,
                start: log.start(),
                last: log.last(),
            })
        }
        (Some(Some(_)), Some(_)) => {
            identity.and_then(|identity| foreign_data(view.members(), &identity, settings))
        }
    };
    damage.map_or(Ok(()), |damage| Err(damage.into()))
}

/// Checks whether the flags describe another member than the owner of the data.
fn foreign_data(members: &Members, identity: &Identity, settings: &Settings) -> Option<Damage> {
    let owner = members
        .get(identity.member_id)
        .filter(|owner| owner.name != settings.name)?;
    let own = members
        .iter()
        .find(|member| cluster::is_described(settings, member))?;
    (!settings.force_new_cluster).then_some(Damage::ForeignData {
        owner: owner.id,
        own: own.id,
    })
}
