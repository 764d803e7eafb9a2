//! Opens the store and the log of a member, and checks that they belong together.

use std::sync::Arc;

use stentor_mvcc::engine::{self, Engine};
use stentor_mvcc::history::ArchiveDisk;
use stentor_mvcc::{LogPosition, Options, applied_position};
use stentor_proto::storagepb::Identity;
use stentor_raft::log::{self, Log};
use stentor_state::{Members, StateStore};

use super::fork::fork_if_needed;
use super::{Received, Storage, Vouching};
use crate::bootstrap::{self, Joined};
use crate::environment::Environment;
use crate::error::{Damage, StartError};
use crate::settings::NodeSettings;

/// The data of a member, apart from its log.
pub(crate) struct OpenedStorage {
    pub(crate) store: Arc<StateStore>,
    pub(crate) identity: Identity,
    pub(crate) received: Arc<dyn Received>,
    pub(crate) archive: Arc<dyn ArchiveDisk>,
    pub(crate) vouching: Vouching,
}

/// Opens the store and the log, and records that they belong together. Forks the cluster if that is demanded.
pub(crate) fn open(
    storage: &Storage,
    settings: &NodeSettings,
    joined: Option<&Joined>,
    environment: &Environment,
) -> Result<(OpenedStorage, Log), StartError> {
    let log_options = log_options(settings);
    let log = Log::open(storage.log.clone(), log_options)?;

    // A member that has kept only its log starts with an empty store, which `diagnose` would report as missing.
    let kept_log = joined.and_then(|joined| joined.kept_log);
    let store = match (kept_log, &log) {
        (Some(_), None) => return Err(Damage::LogMissing.into()),
        (Some(kept), Some(log)) if kept.id != log.id() => return Err(Damage::ForeignLog.into()),
        (Some(_), Some(_)) => open_store(storage.engine.clone(), settings, environment)?,
        (None, _) => {
            let engine = choose_store(storage, log.as_ref())?;
            let store = open_store(engine, settings, environment)?;
            diagnose(&store, log.as_ref(), settings)?;
            store
        }
    };

    // `diagnose` relies on the order of these three steps to recognize a first start that was interrupted.
    let mut identity = bootstrap::ensure_identity(&store, settings, joined, environment)?;
    let log = match log {
        Some(log) => log,
        None => Log::create(storage.log.clone(), store.view().applied(), log_options)?,
    };
    let vouching = Vouching::resume(storage.boot_marker.clone());
    if identity.log_id.is_none() {
        identity.log_id = Some(log.id());
        store.set_identity(&identity)?;

        // With a new log, a member has acknowledged nothing, or has a minimum vote position that makes up for it.
        if kept_log.is_none() {
            vouching.begin();
        }
    }

    fork_if_needed(&store, &log, &mut identity, settings, environment)?;

    let opened = OpenedStorage {
        store,
        identity,
        received: storage.received.clone(),
        archive: storage.archive.clone(),
        vouching,
    };
    Ok((opened, log))
}

fn log_options(settings: &NodeSettings) -> log::LogOptions {
    let mut options = log::LogOptions {
        cached_bytes: settings.memory.log_cache_bytes as u64,
        keeps_purged: settings.keeps_log,
        ..log::LogOptions::default()
    };
    if settings.is_in_memory {
        options.segment_bytes = 1 << 20;
        options.cached_bytes = 1 << 20;
    }
    options
}

/// Opens the store in `engine`, without comparing it with a log.
pub(crate) fn open_store(
    engine: Arc<dyn Engine>,
    settings: &NodeSettings,
    environment: &Environment,
) -> Result<Arc<StateStore>, StartError> {
    let stop = environment.stop_opening.clone();
    let mut options = Options::default();
    // The log makes acknowledged writes durable, so the store needn't sync.
    options.durability = engine::Durability::Buffered;
    options.max_txn_ops = settings.max_txn_ops;
    options.cache_bytes = settings.memory.pair_cache_bytes;
    options.kept_tombstone_bytes = settings.kept_tombstone_bytes;
    options.is_stopping = Arc::new(move || stop.is_cancelled());

    let store = StateStore::open_supporting(engine, options, settings.supported_version)?;
    Ok(Arc::new(store))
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
pub fn diagnose(
    store: &StateStore,
    log: Option<&Log>,
    settings: &NodeSettings,
) -> Result<(), StartError> {
    let identity = store.identity()?;
    let view = store.view();

    match identity {
        Some(identity) => {
            check_log(log, identity.log_id, view.applied())?;
            if identity.log_id.is_some() {
                check_owner(view.members(), &identity, settings)?;
            }
            Ok(())
        }
        None if log.is_none() => Ok(()),
        None if view.applied() == LogPosition::default() => Err(Damage::StoreMissing.into()),
        None => Err(Damage::ForeignLog.into()),
    }
}

/// Checks that `log` is the log whose id the store has recorded, and that it contains the store's `applied` entry.
fn check_log(
    log: Option<&Log>,
    recorded_id: Option<u64>,
    applied: LogPosition,
) -> Result<(), Damage> {
    let Some(recorded_id) = recorded_id else {
        // The first start was interrupted, so a log that it has created can't have been used yet.
        return match log {
            Some(log) if !is_unused(log, applied) => Err(Damage::ForeignLog),
            _ => Ok(()),
        };
    };

    let log = log.ok_or(Damage::LogMissing)?;
    if log.id() != recorded_id {
        return Err(Damage::ForeignLog);
    }

    if log.term(applied.index) != Ok(applied.term) {
        return Err(Damage::StoreOutsideLog {
            applied,
            start: log.start(),
            last: log.last(),
        });
    }
    Ok(())
}

/// Returns whether a log is still as it was created for a store at `applied`.
fn is_unused(log: &Log, applied: LogPosition) -> bool {
    log.start() == applied && log.last() == applied && log.hard_state().term == 0
}

/// Checks that the flags don't describe another member than the owner of the data.
fn check_owner(
    members: &Members,
    identity: &Identity,
    settings: &NodeSettings,
) -> Result<(), Damage> {
    let Some(owner) = members.get(identity.member_id) else {
        return Ok(());
    };
    if owner.name == settings.name || settings.force_new_cluster {
        return Ok(());
    }

    let described = members
        .iter()
        .find(|member| bootstrap::is_described(settings, member));
    match described {
        Some(own) => Err(Damage::ForeignData {
            owner: owner.id,
            own: own.id,
        }),
        None => Ok(()),
    }
}
