//! Saves what is readable in a damaged data directory, for `stentor salvage`.
//!
//! A salvage replays the log on the best store that is completely readable. If that doesn't recover everything, it also
//! *mends* the damaged stores: it copies their readable records to a new store, and replays the log on that.
//!
//! Without a readable store, the log is also replayed on an empty one. That *rebuilt* store has everything only if the
//! cluster began empty, which the log doesn't show: after a move from etcd, it starts at the first entry too.
//!
//! All work is done on copies in the folder [`WORK`], so nothing changes until the result is complete. The result stays
//! in that folder while the old files are moved aside. If the move is interrupted, the next attempt finds the result
//! there, like any other store.

mod beginning;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use stentor_conventions::durable;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine, stays_unreadable};
use stentor_mvcc::engine::{Durability, EngineError};
use stentor_mvcc::internal::Losses;
use stentor_mvcc::{LogPosition, Options as StoreOptions};
use stentor_node::{BEFORE_FIRST, Environment};
use stentor_proto::Revision;
use stentor_proto::log_entry::{self, LogEntryError};
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{Identity, LogEntry, MemberChange, MemberRecord};
use stentor_raft::Payload;
use stentor_raft::log::{self, Log, LogError, ReadError, ReadOnlyLog, SalvagedLog};
use stentor_state::{StateStore, Tables};

use super::contents::has_log_files;
use super::error::InDirectory as _;
use super::member_file::{MemberFile, MemberFileState};
use super::versions::refuse_newer_records;
use super::{Contents, DataDir, DataDirError, STORE, aside, compare, default_log, files, stores};
use crate::config::{AuthState, Config};

/// Name of the folder with the copies.
pub(super) const WORK: &str = "salvage";

/// Explains why a rebuilt store is of no use.
const BEGAN_WITH_DATA: &str =
    "the cluster began with data from etcd or from a backup, so its log can't replace the store";

/// Reason why nothing was salvaged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SalvageError {
    #[error("the directory contains no data of a member: check --data-dir")]
    NoData,
    #[error("there is only a snapshot to restore: start the server, which restores it")]
    Restoring,
    #[error("the log is in {0}: run this command with --wal-dir {0}")]
    LogElsewhere(String),
    #[error(
        "this member's cluster has other voters ({}), so salvaging it would create a second cluster. If most members are \
         intact, start this one with its usual flags, and it repairs itself. If only some members are intact, start \
         one intact member with --force-new-cluster. If no member is intact, stop all members, and run this command with --force for one member",
        .0.join(", ")
    )]
    HasOthers(Vec<String>),
    /// The operator hasn't accepted the resulting state of authentication. Contains what the salvage would save.
    #[error(
        "the lost writes may have changed users, passwords or permissions, or enabled authentication"
    )]
    NotAccepted(Box<Salvaged>),
    /// Contains the damage that was found.
    #[error("nothing can be saved: {}", .0.join("; "))]
    NothingLeft(Vec<String>),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
    #[error("can't read the log: {0}")]
    Log(#[from] LogError),
    #[error("can't read the log: {0}")]
    Read(#[from] ReadError),
    #[error(transparent)]
    Entry(LogEntryError),
}

/// The result of a salvage.
#[derive(Debug)]
pub(crate) struct Salvaged {
    /// The damage that was found.
    pub(crate) damage: Vec<String>,
    /// Newest revision, and the number of keys at it.
    pub(crate) revision: i64,
    pub(crate) keys: u64,
    /// True if the log is intact, and all of it was applied.
    pub(crate) is_complete: bool,
    /// True if the store was rebuilt from the log alone, and nothing shows whether the cluster began empty.
    pub(crate) may_lack_beginning: bool,
    /// Number of entries that weren't applied, from the first gap in the log to its last readable entry.
    pub(crate) skipped_entries: u64,
    /// Data lost from a damaged store, except for keys that the replay of the log wrote again.
    pub(crate) losses: Losses,
    /// The revision after which the log was applied.
    pub(crate) replayed_after: i64,
    pub(crate) auth: AuthState,
    /// The users, each with its roles.
    pub(crate) users: Vec<(String, Vec<String>)>,
    /// Folder with the old files.
    pub(crate) aside: Option<PathBuf>,
}

impl Salvaged {
    /// Returns whether changes to users or permissions may be lost, so that a client could regain revoked access. Any
    /// unreadable entry or record could have been such a change.
    pub(crate) fn may_change_access(&self) -> bool {
        !self.is_complete || self.may_lack_beginning || self.losses.has_lost_records
    }
}

/// A completely readable store in [`WORK`], which may become the result of the salvage.
struct CandidateStore {
    /// The store that this is a copy of; `None` if it was created empty.
    original: Option<PathBuf>,
    path: PathBuf,
    store: StateStore,
    identity: Option<Identity>,
    /// Its revision before the log was applied.
    replayed_after: Revision,
    /// Index of the last readable entry of its log.
    log_end: u64,
    /// The data that couldn't be copied; `None` unless the store was mended.
    losses: Option<Losses>,
}

impl CandidateStore {
    fn new(
        original: Option<PathBuf>,
        path: PathBuf,
        store: StateStore,
    ) -> Result<CandidateStore, stentor_mvcc::Error> {
        let identity = store.identity()?;
        let replayed_after = store.view().revision();
        Ok(CandidateStore {
            original,
            path,
            store,
            identity,
            replayed_after,
            log_end: 0,
            losses: None,
        })
    }

    fn log_id(&self) -> Option<u64> {
        self.identity.and_then(|identity| identity.log_id)
    }

    fn applied(&self) -> LogPosition {
        self.store.view().applied()
    }

    fn is_rebuilt(&self) -> bool {
        self.original.is_none()
    }

    /// Returns whether this store began empty, and no entry has written to it yet.
    fn is_still_empty(&self) -> bool {
        self.is_rebuilt() && self.store.view().revision().get() <= 1
    }

    /// Returns whether `log` is intact, belongs to this store, and was applied completely.
    fn has_applied_all(&self, log: Option<&Log>) -> bool {
        let Some(log) = log else {
            return false;
        };

        let is_own_log = self.is_rebuilt() || self.log_id() == Some(log.id());
        is_own_log && log.last() == self.applied()
    }

    /// Returns whether this store may lack data that the cluster began with.
    fn may_lack_beginning(&self, began_empty: Option<bool>) -> bool {
        self.is_rebuilt() && began_empty != Some(true)
    }

    /// Returns the data lost from the original, except for keys that the replay of the log wrote again.
    fn remaining_losses(&self) -> Losses {
        let view = self.store.view();
        let mut losses = self.losses.clone().unwrap_or_default();

        for keys in [&mut losses.stale, &mut losses.doubtful] {
            keys.retain(|key| {
                let last_change = view.index().change_at(key, view.revision());
                last_change.is_none_or(|change| change.id.revision <= self.replayed_after)
            });
        }
        losses
    }

    /// Describes the result of adopting this store.
    fn describe(
        &self,
        damage: Vec<String>,
        is_complete: bool,
        began_empty: Option<bool>,
    ) -> Salvaged {
        let view = self.store.view();
        let auth = view.auth();

        let mut users = Vec::new();
        for name in auth.user_names().iter() {
            let roles = auth.user(name).map(|user| user.roles().to_vec());
            users.push((name.clone(), roles.unwrap_or_default()));
        }

        Salvaged {
            damage,
            revision: view.revision().get(),
            keys: view.keys(),
            is_complete,
            may_lack_beginning: self.may_lack_beginning(began_empty),
            skipped_entries: self.log_end.saturating_sub(view.applied().index),
            losses: self.remaining_losses(),
            replayed_after: self.replayed_after.get(),
            auth: if auth.is_enabled() {
                AuthState::On
            } else {
                AuthState::Off
            },
            users,
            aside: None,
        }
    }
}

/// A store, and the readable entries of the log that follow it.
struct ReplayPlan {
    candidate: CandidateStore,
    readable_log: Option<SalvagedLog>,
}

impl ReplayPlan {
    /// Returns the index of the last entry that the store will have applied after the replay.
    fn last_index(&self) -> u64 {
        match &self.readable_log {
            Some(readable_log) => readable_log.last().index,
            None => self.candidate.applied().index,
        }
    }
}

/// A salvage in progress. Dropping it removes its copies.
struct Salvage<'a> {
    directory: &'a DataDir,
    contents: Contents,
    /// Directories that this attempt created in [`WORK`].
    copies: Vec<PathBuf>,
    /// Descriptions of the damage found so far.
    damage: Vec<String>,
    /// Stores that can't be read completely.
    damaged_stores: Vec<PathBuf>,
    /// Names that members published in the replayed entries.
    announced_names: BTreeSet<String>,
    /// Whether the cluster began empty; `None` as long as nothing shows that.
    began_empty: Option<bool>,
}

impl Drop for Salvage<'_> {
    fn drop(&mut self) {
        // A later attempt removes whatever is left.
        for copy in &self.copies {
            let _ = fs::remove_dir_all(copy);
        }
        let _ = fs::remove_dir(self.directory.member.join(WORK));
    }
}

/// Replaces damaged data with the part that is readable. Returns `None` and changes nothing if the data is intact.
///
/// `is_forced` allows salvaging a member whose cluster has other voters. If changes to authentication may be lost,
/// `accepted` must equal the resulting state of authentication.
pub(crate) fn salvage(
    config: &Config,
    is_forced: bool,
    accepted: Option<AuthState>,
) -> Result<Option<Salvaged>, SalvageError> {
    // Check before locking, because locking creates the directories.
    check_directories(config)?;

    let directory = &DataDir::lock(&config.data_dir, &config.wal_dir)?;
    let contents = directory.contents()?;
    let damage = contents.fault().iter().map(ToString::to_string).collect();
    let began_empty = contents.ownership().and_then(|member| member.began_empty);

    let salvage = Salvage {
        directory,
        contents,
        copies: Vec::new(),
        damage,
        damaged_stores: Vec::new(),
        announced_names: BTreeSet::new(),
        began_empty,
    };
    salvage.run(config, is_forced, accepted)
}

/// Checks that the flags name the data and the log of a member. Changes nothing.
fn check_directories(config: &Config) -> Result<(), SalvageError> {
    let contents = Contents::of(&config.data_dir, &config.wal_dir)?;
    if contents.is_new() {
        return Err(SalvageError::NoData);
    }
    if contents.has_snapshot && !contents.has_store {
        return Err(SalvageError::Restoring);
    }

    let recorded_wal_dir = match &contents.member {
        MemberFileState::Valid(MemberFile {
            wal_dir: Some(recorded_wal_dir),
            ..
        }) => PathBuf::from(recorded_wal_dir),
        _ => default_log(&config.data_dir),
    };
    // Without this check, a forgotten --wal-dir would look like a lost log, and its writes would be discarded.
    if !has_log_files(&config.wal_dir) && has_log_files(&recorded_wal_dir) {
        return Err(SalvageError::LogElsewhere(
            recorded_wal_dir.display().to_string(),
        ));
    }
    Ok(())
}

impl Salvage<'_> {
    fn run(
        mut self,
        config: &Config,
        is_forced: bool,
        accepted: Option<AuthState>,
    ) -> Result<Option<Salvaged>, SalvageError> {
        let intact_log = self.open_log()?;
        let log = intact_log.as_ref().map(ReadOnlyLog::log);
        let mut best = self.replay_readable_store(log, config)?;
        // Check for damage only after the replay, which may find an unreadable entry.
        if self.damage.is_empty() {
            return Ok(None);
        }

        // Copying the readable records out of damaged stores is the last resort. Unlike a replay, it may produce a
        // state that the cluster never had.
        let needs_no_mending = best.as_ref().is_some_and(|best| {
            best.has_applied_all(log) && !best.may_lack_beginning(self.began_empty)
        });
        if !needs_no_mending {
            best = self.mend_all(best, config)?;
        }

        // Look for other voters only after the replay, since the log may add or remove some.
        let other_voters = self.other_voters(best.as_ref());
        if !other_voters.is_empty() && !is_forced {
            return Err(SalvageError::HasOthers(other_voters));
        }

        let damage = std::mem::take(&mut self.damage);
        let Some(best) = best else {
            return Err(SalvageError::NothingLeft(damage));
        };
        let is_complete = other_voters.is_empty() && best.has_applied_all(log);
        let mut salvaged = best.describe(damage, is_complete, self.began_empty);
        if salvaged.may_change_access() && accepted != Some(salvaged.auth) {
            return Err(SalvageError::NotAccepted(Box::new(salvaged)));
        }

        salvaged.aside = self.adopt(best)?;
        Ok(Some(salvaged))
    }

    /// Opens the log. Returns `None` if it is missing or damaged.
    fn open_log(&mut self) -> Result<Option<ReadOnlyLog>, LogError> {
        match ReadOnlyLog::open(Arc::new(self.directory.log.clone())) {
            Err(error @ (LogError::Corrupt { .. } | LogError::Io { .. })) => {
                self.damage.push(error.to_string());
                Ok(None)
            }
            opened => opened,
        }
    }

    /// Applies the log to the best store that is completely readable, or to an empty one.
    fn replay_readable_store(
        &mut self,
        log: Option<&Log>,
        config: &Config,
    ) -> Result<Option<CandidateStore>, SalvageError> {
        // Opening a store and applying the log write to it, so only copies are opened.
        let candidates = self.copy_stores()?;

        // Check consistency before the replay, which advances the stores beyond the positions that a start would see.
        if self.damage.is_empty() {
            self.damage
                .extend(self.find_inconsistency(&candidates, log, config));
        }

        let plan = match self.best_plan(candidates)? {
            Some(plan) => plan,
            None if self.damage.is_empty() => return Ok(None),
            None if self.began_empty == Some(false) => {
                self.damage.push(BEGAN_WITH_DATA.to_owned());
                return Ok(None);
            }
            None => self.empty_store(config)?,
        };
        self.replay(plan)
    }

    /// Mends each damaged store. Returns the store with the highest revision among `best` and the results that have
    /// keys.
    fn mend_all(
        &mut self,
        mut best: Option<CandidateStore>,
        config: &Config,
    ) -> Result<Option<CandidateStore>, SalvageError> {
        for original in std::mem::take(&mut self.damaged_stores) {
            let Some(plan) = self.plan_mending(original, config)? else {
                continue;
            };
            if let Some(candidate) = &best
                && self.disproves(&plan, candidate)?
            {
                self.damage.push(BEGAN_WITH_DATA.to_owned());
                best = None;
            }

            let mended = self.replay(plan)?;
            let Some(mended) = mended.filter(|mended| mended.store.view().keys() > 0) else {
                continue;
            };

            // If the revisions are equal, a store that was not mended is better, since it has lost nothing.
            let revision = mended.store.view().revision();
            if best
                .as_ref()
                .is_none_or(|best| revision > best.store.view().revision())
            {
                best = Some(mended);
            }
        }
        Ok(best)
    }

    /// Learns from a mended store how the cluster began, if `candidate` depends on that. Returns true if `candidate`
    /// turns out to lack the beginning.
    fn disproves(
        &mut self,
        mended: &ReplayPlan,
        candidate: &CandidateStore,
    ) -> Result<bool, stentor_mvcc::Error> {
        // A store that names another log says nothing about this one.
        let is_of_this_log = mended
            .readable_log
            .as_ref()
            .is_none_or(SalvagedLog::is_found);
        if !is_of_this_log || !candidate.may_lack_beginning(self.began_empty) {
            return Ok(false);
        }

        self.began_empty = beginning::began_empty(&mended.candidate, &candidate.store)?;
        Ok(self.began_empty == Some(false))
    }

    /// Builds a store from the readable records of a damaged one, and finds the entries that follow it. Returns `None`
    /// if that gives no store of this member.
    fn plan_mending(
        &mut self,
        original: PathBuf,
        config: &Config,
    ) -> Result<Option<ReplayPlan>, SalvageError> {
        let Some(mut candidate) = self.copy_readable_parts(original)? else {
            return Ok(None);
        };

        let has_position = candidate.applied() != LogPosition::default();
        self.fill_missing_metadata(&mut candidate, config)?;
        let Some(mut plan) = self.best_plan(vec![candidate])? else {
            return Ok(None);
        };
        // Skip the replay if the store lost its applied position, since it is unknown which entries it contains.
        if !has_position {
            plan.readable_log = None;
        }
        Ok(Some(plan))
    }

    /// Copies the readable records of a damaged store to a new one. Returns `None` if the damage prevents that.
    fn copy_readable_parts(
        &mut self,
        original: PathBuf,
    ) -> Result<Option<CandidateStore>, SalvageError> {
        let path = self.new_copy_path()?;
        let engine =
            RocksDbEngine::open(&path, &Options::replayed()).map_err(DataDirError::from)?;
        let scratch = self.new_copy_path()?;

        let losses =
            stentor_mvcc::internal::salvage::<Tables>(&original, &scratch, &engine, &|position| {
                self.has_entries_after(position)
            });
        let opened = refuse_newer_records(&engine)
            .and(losses)
            .and_then(|losses| Ok((losses, StateStore::open(engine, store_options())?)));

        match opened {
            Ok((losses, store)) => Ok(Some(CandidateStore {
                losses: Some(losses),
                ..CandidateStore::new(Some(original), path, store)?
            })),
            Err(error) if error.is_damage() => {
                self.damage.push(error.to_string());
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn has_entries_after(&self, position: LogPosition) -> bool {
        SalvagedLog::find(&self.directory.log, self.recorded_log_id(), position)
            .is_ok_and(|readable_log| readable_log.last() > position)
    }

    /// Copies and verifies all stores, and returns the readable ones.
    fn copy_stores(&mut self) -> Result<Vec<CandidateStore>, SalvageError> {
        let work = self.directory.member.join(WORK);
        let originals =
            original_stores(&self.directory.member).in_directory(&self.directory.path)?;

        let mut candidates = Vec::new();
        for original in originals {
            let copy = self.new_copy_path()?;
            match copy_store(&original, &copy).and_then(|()| open_verified(&copy)) {
                Ok(store) => candidates.push(CandidateStore::new(Some(original), copy, store)?),
                // This is an unfinished copy from an interrupted salvage, not damage to the member's data.
                Err(error) if error.is_damage() && original.starts_with(&work) => {}
                Err(error) if error.is_damage() => {
                    // The operator knows the store by its original path.
                    let message = error
                        .to_string()
                        .replace(&*copy.to_string_lossy(), &original.to_string_lossy());
                    self.damage.push(message);
                    self.damaged_stores.push(original);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(candidates)
    }

    /// Returns an unused path for a store in [`WORK`], and registers it for removal on drop.
    fn new_copy_path(&mut self) -> Result<PathBuf, DataDirError> {
        let work = self.directory.member.join(WORK);
        files::create_private(&work).in_directory(&self.directory.path)?;

        let names = files::names(&work).in_directory(&self.directory.path)?;
        let last = names
            .iter()
            .filter_map(|name| name.parse::<u64>().ok())
            .max();
        let number = last.map_or(0, |last| last.saturating_add(1));

        let copy = work.join(number.to_string());
        self.copies.push(copy.clone());
        Ok(copy)
    }

    /// Returns the reason why the stores, the log and the file `identity` don't fit together, if they don't.
    fn find_inconsistency(
        &self,
        candidates: &[CandidateStore],
        log: Option<&Log>,
        config: &Config,
    ) -> Option<String> {
        let present = match stores::present(&self.directory.member) {
            Ok(present) => present,
            Err(error) => return Some(error.to_string()),
        };
        let Some(present) = candidates
            .iter()
            .find(|candidate| candidate.original.as_ref() == Some(&present))
        else {
            return Some("the store is missing".to_owned());
        };

        let identity = present.identity.unwrap_or_default();
        if let Some(recorded) = self.contents.ownership()
            && let Err(fault) = compare(recorded, &identity)
        {
            return Some(fault.to_string());
        }

        // The log may have been reset to a received store that is not the current one yet.
        let received = log.and_then(|log| self.store_at_start_of(log, candidates));
        let store = &received.unwrap_or(present).store;
        if let Err(error) = stentor_node::diagnose(store, log, &config.node) {
            return Some(error.to_string());
        }

        if let Some(log) = log
            && log.hard_state().commit > log.last().index
        {
            return Some("the log contradicts itself".to_owned());
        }
        None
    }

    /// Returns the member's store that ends exactly where the log begins. Copies of an earlier salvage don't count.
    fn store_at_start_of<'c>(
        &self,
        log: &Log,
        candidates: &'c [CandidateStore],
    ) -> Option<&'c CandidateStore> {
        candidates.iter().find(|candidate| {
            let folder = candidate.original.as_deref().and_then(Path::parent);
            folder == Some(&self.directory.member)
                && candidate.log_id() == Some(log.id())
                && candidate.applied() == log.start()
        })
    }

    /// Returns the plan whose replay gets furthest. Skips stores that are empty or belong to another member.
    fn best_plan(
        &self,
        candidates: Vec<CandidateStore>,
    ) -> Result<Option<ReplayPlan>, SalvageError> {
        let disk = &self.directory.log;
        // If the log has the id that the file `identity` records, a store with a different log id belongs to another
        // member.
        let recorded = self.recorded_log_id();
        let confirmed_log_id = match recorded {
            Some(_) if SalvagedLog::find(disk, recorded, LogPosition::default())?.is_found() => {
                recorded
            }
            _ => None,
        };

        let mut plans = Vec::new();
        for candidate in candidates {
            let applied = candidate.applied();
            let log_id = candidate.log_id();
            let holds_data = candidate.identity.is_some() && applied != LogPosition::default();
            let is_foreign = confirmed_log_id.is_some() && log_id != confirmed_log_id;
            if !holds_data || is_foreign {
                continue;
            }

            let readable_log = match log_id {
                Some(_) => Some(SalvagedLog::find(disk, log_id, applied)?),
                None => None,
            };
            plans.push(ReplayPlan {
                candidate,
                readable_log,
            });
        }

        Ok(plans.into_iter().max_by_key(ReplayPlan::last_index))
    }

    /// Returns the id of the log according to the file `identity`.
    fn recorded_log_id(&self) -> Option<u64> {
        Some(self.contents.ownership()?.log_id?.0)
    }

    /// Returns a plan that replays the log from its first entry on an empty store.
    fn empty_store(&mut self, config: &Config) -> Result<ReplayPlan, SalvageError> {
        let path = self.new_copy_path()?;
        let engine =
            RocksDbEngine::open(&path, &Options::replayed()).map_err(DataDirError::from)?;
        let mut candidate =
            CandidateStore::new(None, path, StateStore::open(engine, store_options())?)?;
        self.fill_missing_metadata(&mut candidate, config)?;

        let readable_log =
            SalvagedLog::find(&self.directory.log, self.recorded_log_id(), BEFORE_FIRST)?;
        Ok(ReplayPlan {
            candidate,
            readable_log: Some(readable_log),
        })
    }

    /// Gives a store an identity, an applied position and a member list, where these are missing.
    fn fill_missing_metadata(
        &self,
        candidate: &mut CandidateStore,
        config: &Config,
    ) -> Result<(), stentor_mvcc::Error> {
        let recorded = self.contents.ownership();
        let fallback = Identity {
            cluster_id: recorded.map_or_else(random_id, |recorded| recorded.cluster_id.0),
            member_id: recorded.map_or_else(random_id, |recorded| recorded.id.0),
            log_id: self.recorded_log_id(),
            ..Identity::default()
        };
        let member_id = candidate.identity.get_or_insert(fallback).member_id;

        let store = &candidate.store;
        if store.view().applied() == LogPosition::default() {
            store.apply(&[], BEFORE_FIRST)?;
        }
        if store.view().members().is_empty() {
            store.set_members(&[self.own_record(member_id, config)])?;
        }
        Ok(())
    }

    /// Describes this member according to the file `identity`, or else the flags.
    fn own_record(&self, id: u64, config: &Config) -> MemberRecord {
        let (name, peer_urls) = match self.contents.ownership() {
            Some(recorded) => (&recorded.name, recorded.peer_urls.clone()),
            None => {
                let urls = config.node.initial_advertise_peer_urls.iter();
                (&config.node.name, urls.map(ToString::to_string).collect())
            }
        };

        MemberRecord {
            id,
            name: name.clone(),
            peer_urls,
            ..MemberRecord::default()
        }
    }

    /// Applies the plan's entries to its store. Returns `None` if the store was created empty and still has no data.
    fn replay(&mut self, plan: ReplayPlan) -> Result<Option<CandidateStore>, SalvageError> {
        let mut candidate = plan.candidate;
        let Some(readable_log) = plan.readable_log else {
            return Ok(Some(candidate));
        };

        'replay: while candidate.applied().index < readable_log.last().index {
            for entry in readable_log.entries(candidate.applied().index + 1)? {
                if self.replay_entry(&candidate, entry)?.is_break() {
                    break 'replay;
                }
            }
        }

        if candidate.is_still_empty() {
            self.damage.push(
                "the log no longer has the first writes, so it can't replace the store".to_owned(),
            );
            return Ok(None);
        }
        candidate.log_end = readable_log.end();
        Ok(Some(candidate))
    }

    /// Applies an entry. Returns `Break`, without applying the entry, if the replay must stop there.
    fn replay_entry(
        &mut self,
        candidate: &CandidateStore,
        entry: log::RaftLogEntry,
    ) -> Result<ControlFlow<()>, SalvageError> {
        let position = entry.position;
        let entry = match decode(entry) {
            Ok(entry) => entry,
            Err(Some(error @ (LogEntryError::TooNew(_) | LogEntryError::UnknownKind))) => {
                return Err(SalvageError::Entry(error));
            }
            Err(_) => {
                // Later entries are not applied either, since their effect may depend on this one.
                self.damage
                    .push(format!("entry {} of the log is unreadable", position.index));
                return Ok(ControlFlow::Break(()));
            }
        };

        match entry.as_ref().and_then(|entry| entry.op.as_ref()) {
            // A new lineage before the first write means that the log continues a restored or salvaged store. That
            // store's data isn't in the log, even if the cluster once began empty.
            Some(Op::BeginLineage(_)) if candidate.is_still_empty() => {
                return Ok(ControlFlow::Break(()));
            }
            Some(Op::Member(MemberChange {
                change: Some(Change::Publish(member)),
                ..
            })) => {
                self.announced_names.insert(member.name.clone());
            }
            _ => {}
        }

        let store = &candidate.store;
        store.apply_and_respond(entry.map(Replayed), position, |outcomes| outcomes.map(drop))?;
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the peer URLs or the names of the other voters, as far as they are still known.
    fn other_voters(&self, best: Option<&CandidateStore>) -> Vec<String> {
        let stored = best.and_then(|best| Some((best.store.view(), best.identity?)));

        // Start with the members in the file `identity`, unless it names a different cluster than the store.
        let mut recorded = self.contents.ownership();
        if let Some((_, identity)) = &stored {
            recorded = recorded.filter(|recorded| recorded.cluster_id.0 == identity.cluster_id);
        }
        let mut others: BTreeSet<String> = recorded
            .iter()
            .flat_map(|recorded| recorded.others.clone())
            .collect();

        // Only the store knows which of the members are learners.
        if let Some((view, identity)) = &stored {
            for member in view.members().iter() {
                if member.id == identity.member_id {
                    continue;
                }
                if member.is_learner {
                    others.retain(|url| !member.peer_urls.contains(url));
                } else {
                    others.extend(member.peer_urls.clone());
                }
            }
        }

        // If both the file and the store are lost, fall back to the names that members published in the log.
        let has_original_store = best.is_some_and(|best| !best.is_rebuilt());
        if recorded.is_none() && !has_original_store && self.announced_names.len() > 1 {
            others.extend(self.announced_names.clone());
        }
        others.into_iter().collect()
    }

    /// Moves the old files aside, and makes the candidate the store. Returns the folder with the old files.
    fn adopt(&mut self, best: CandidateStore) -> Result<Option<PathBuf>, SalvageError> {
        let CandidateStore {
            path: store_path,
            store,
            identity,
            ..
        } = best;
        let Identity {
            cluster_id,
            member_id,
            ..
        } = identity.unwrap_or_default();

        // Clients may have seen revisions that are now lost. A new lineage makes the next start jump to a much higher
        // revision. Require it before moving the store into place, so that lost revisions aren't reused even after a
        // crash.
        store.require_new_lineage()?;
        // Drop the log id from the identity, so that the next start creates a new log.
        store.set_identity(&Identity {
            cluster_id,
            member_id,
            ..Identity::default()
        })?;
        store.flush()?;
        drop(store);

        // This disk has damaged data before, so read the result back while the old files are still in place.
        drop(open_verified(&store_path)?);

        // Disarm the cleanup in `drop`. Once the old files start to move, an error must not delete the result.
        self.copies.clear();
        let aside =
            replace_old_files(self.directory, &store_path).in_directory(&self.directory.path)?;
        Ok(aside)
    }
}

/// Returns the paths of the stores that a salvage of the folder `member` starts from.
fn original_stores(member: &Path) -> io::Result<Vec<PathBuf>> {
    let mut originals = stores::complete(member)?;

    // Use the stores of an interrupted salvage only if it had started to move the old files. Before that point, they
    // may be unfinished.
    if originals.is_empty() || member.join(aside::MOVING).exists() {
        let work = member.join(WORK);
        for name in files::names(&work)? {
            originals.push(work.join(name));
        }
    }
    Ok(originals)
}

/// Moves the old files aside, and the closed store `result` into their place. Returns the folder with the old files.
fn replace_old_files(directory: &DataDir, result: &Path) -> io::Result<Option<PathBuf>> {
    // Once the move has begun, a later attempt trusts every store in `WORK`. So first make the result durable, and
    // delete all other copies.
    let work = directory.member.join(WORK);
    sync_store(result)?;
    durable::sync(&work)?;
    for name in files::names(&work)? {
        let copy = work.join(name);
        if copy != result {
            fs::remove_dir_all(copy)?;
        }
    }

    let interrupted = MemberFile {
        damage: Some("a salvage was interrupted".to_owned()),
        ..MemberFile::default()
    };
    let aside = aside::set_aside(&directory.path, &directory.log_path, &interrupted)?;
    durable::rename(result, &directory.member.join(STORE))?;

    // Clear the note of damage last. With neither the note nor a store, the member would start as a new one.
    MemberFile::default().write(&directory.member)?;
    Ok(aside)
}

/// Returns an id other than 0, which stands for "none" in the protocol.
fn random_id() -> u64 {
    (Environment::system().random)().max(1)
}

/// An entry that no client waits for, so its transaction needn't build a response.
struct Replayed(LogEntry);

impl stentor_state::ApplyInput for Replayed {
    fn entry(&self) -> &LogEntry {
        &self.0
    }

    fn is_awaited(&self) -> bool {
        false
    }
}

/// Decodes a Raft entry into the entry that a member would apply, or `None` if it carries no data. The error is `None`
/// if the Raft payload itself is malformed.
fn decode(entry: log::RaftLogEntry) -> Result<Option<LogEntry>, Option<LogEntryError>> {
    let term = entry.position.term;
    let payload = Payload::of(entry).map_err(|_| None)?;
    let (Payload::Entry(data) | Payload::Change(_, data)) = payload else {
        return Ok(None);
    };

    let mut entry = log_entry::decode(log_entry::split(data)?.1)?;
    // An operation that is restricted to one term is a no-op if it was appended in another.
    if entry.only_in_term != 0 && entry.only_in_term != term {
        entry.op = None;
    }
    Ok(Some(entry))
}

/// Returns options with which the store is flushed once at the end, and not after each entry.
fn store_options() -> StoreOptions {
    let mut options = StoreOptions::default();
    options.durability = Durability::Buffered;
    options
}

/// Opens a store, after reading all of it.
fn open_verified(path: &Path) -> Result<StateStore, stentor_mvcc::Error> {
    let engine = RocksDbEngine::open_existing(path, &Options::replayed())?;
    refuse_newer_records(&engine)?;
    stentor_mvcc::verify(&engine)?;
    StateStore::open(engine, store_options())
}

/// Copies the directory of a store. RocksDB's tables are immutable, so they are hard-linked if possible, to save space.
fn copy_store(from: &Path, to: &Path) -> Result<(), stentor_mvcc::Error> {
    files::create_private(to).map_err(|error| copy_error(from, &error))?;
    let names = files::names(from).map_err(|error| copy_error(from, &error))?;

    for name in names {
        let from = from.join(&name);
        let to = to.join(&name);
        if from.is_dir() {
            copy_store(&from, &to)?;
            continue;
        }

        let is_linked = name.ends_with(".sst") && fs::hard_link(&from, &to).is_ok();
        if !is_linked {
            fs::copy(&from, &to).map_err(|error| copy_error(&from, &error))?;
        }
    }
    Ok(())
}

/// Reports a failed copy as damage if the file stays unreadable.
fn copy_error(path: &Path, error: &io::Error) -> EngineError {
    if stays_unreadable(path) {
        EngineError::Corrupt(format!("{} is unreadable: {error}", path.display()))
    } else {
        EngineError::from_io(&format!("copy {}", path.display()), error)
    }
}

/// Makes a copy durable.
fn sync_store(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        for name in files::names(path)? {
            sync_store(&path.join(name))?;
        }
    }
    durable::sync(path)
}
