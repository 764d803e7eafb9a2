//! Saves what is readable in a damaged data directory, for `stentor salvage`.
//!
//! All work is done on copies of the stores in the folder [`WORK`], so nothing changes until the result is complete.
//! The result stays in that folder while the old files are moved aside. If this is interrupted, the next attempt finds
//! it there, like any other store.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine, stays_unreadable};
use stentor_mvcc::engine::{Durability, EngineError};
use stentor_mvcc::internal::Losses;
use stentor_mvcc::{LogPosition, Options as StoreOptions};
use stentor_node::{BEFORE_FIRST, Environment};
use stentor_proto::log_entry::{self, LogEntryError};
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{Identity, LogEntry, MemberChange, MemberRecord};
use stentor_proto::{Revision, durable};
use stentor_raft::Payload;
use stentor_raft::log::{self, Log, LogError, ReadError, ReadOnlyLog, SalvagedLog};
use stentor_state::{Store, Tables};

use super::contents::has_log_files;
use super::member_file::{Found, MemberFile};
use super::{
    Contents, DataDir, DataDirError, Ownership, STORE, aside, compare, default_log, files, stores,
};
use crate::config::{AuthState, Config};

/// Name of the folder with the copies.
pub(super) const WORK: &str = "salvage";

/// Reason why nothing was salvaged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SalvageError {
    #[error("there is no data of a member: check --data-dir")]
    NoData,
    #[error("there is only a snapshot to restore, which the server does when it starts")]
    Restoring,
    #[error("the log is in {0}: run this command with --wal-dir {0}")]
    LogElsewhere(String),
    #[error(
        "this member's cluster has other voters ({}), so salvaging it would create a second cluster. If most members are \
         intact, start this one with its usual flags, and it repairs itself. If only some are, continue with one of those and \
         --force-new-cluster. If none is, stop all of them, and run this command with --force for one member",
        .0.join(", ")
    )]
    HasOthers(Vec<String>),
    /// Contains what the result would be.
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
    /// Number of entries from a gap in the log to the last readable one.
    pub(crate) skipped_entries: u64,
    /// What a damaged store has lost, without the keys that the log has written again.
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
    /// Returns whether a client may regain access that was taken away. An unreadable entry may have been anything.
    pub(crate) fn may_change_access(&self) -> bool {
        !self.is_complete || self.losses.has_lost_records
    }
}

/// A store in [`WORK`], all of which is readable.
struct Candidate {
    /// The store that it is a copy of, if any.
    original: Option<PathBuf>,
    path: PathBuf,
    store: Store,
    identity: Option<Identity>,
    /// Its revision before the log was applied.
    replayed_after: Revision,
    /// Index of the last readable entry of its log.
    log_end: u64,
    /// Set if the original is damaged.
    losses: Option<Losses>,
}

impl Candidate {
    fn new(
        original: Option<PathBuf>,
        path: PathBuf,
        store: Store,
    ) -> Result<Candidate, stentor_mvcc::Error> {
        let identity = store.identity()?;
        let replayed_after = store.view().revision();
        Ok(Candidate {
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
}

/// A salvage in progress. Dropping it removes its copies.
struct Salvage<'a> {
    directory: &'a DataDir,
    contents: Contents,
    /// Directories that this attempt has created in [`WORK`].
    copies: Vec<PathBuf>,
    damage: Vec<String>,
    /// Stores that can't be read completely.
    damaged: Vec<PathBuf>,
    /// Names of the members that have announced themselves in the applied entries.
    announced: BTreeSet<String>,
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

/// Replaces damaged data by the part that is readable. Returns `None` and changes nothing if the data is intact.
/// `is_forced` allows this for a member of a cluster with other voters. If access may change, the result must have the
/// `accepted` state.
pub(crate) fn salvage(
    config: &Config,
    is_forced: bool,
    accepted: Option<AuthState>,
) -> Result<Option<Salvaged>, SalvageError> {
    let contents = Contents::of(&config.data_dir, &config.wal_dir)?;
    if contents.is_new() {
        return Err(SalvageError::NoData);
    }
    if contents.has_snapshot && !contents.has_store {
        return Err(SalvageError::Restoring);
    }
    let recorded = match &contents.member {
        Found::Valid(MemberFile {
            wal_dir: Some(recorded),
            ..
        }) => PathBuf::from(recorded),
        _ => default_log(&config.data_dir),
    };
    // Otherwise a forgotten --wal-dir would look like a lost log, and its writes would be given up.
    if !has_log_files(&config.wal_dir) && has_log_files(&recorded) {
        return Err(SalvageError::LogElsewhere(recorded.display().to_string()));
    }
    let directory = &DataDir::lock(&config.data_dir, &config.wal_dir)?;
    // Look again under the lock. The checks above precede it, because locking creates the directories.
    let contents = directory.contents()?;
    let damage = contents.fault().iter().map(ToString::to_string).collect();
    Salvage {
        directory,
        contents,
        copies: Vec::new(),
        damage,
        damaged: Vec::new(),
        announced: BTreeSet::new(),
    }
    .run(config, is_forced, accepted)
}

impl Salvage<'_> {
    fn run(
        mut self,
        config: &Config,
        is_forced: bool,
        accepted: Option<AuthState>,
    ) -> Result<Option<Salvaged>, SalvageError> {
        let reading = match ReadOnlyLog::open(Arc::new(self.directory.log.clone())) {
            Err(error @ (LogError::Corrupt { .. } | LogError::Io { .. })) => {
                self.damage.push(error.to_string());
                None
            }
            reading => reading?,
        };
        let log = reading.as_ref().map(ReadOnlyLog::log);
        // Opening a store and applying the log write to it, so only copies are opened.
        let candidates = self.copy_stores()?;
        // Compare before the replay, which moves the stores to other positions than a start would find.
        if self.damage.is_empty() {
            self.damage.extend(self.mismatch(&candidates, log, config));
        }
        let mut best = match self.best(candidates)? {
            Some(best) => self.replay(best)?,
            None if self.damage.is_empty() => None,
            None => {
                let empty = self.empty_store(config)?;
                self.replay(empty)?
            }
        };
        // Only now is the data known to be intact, since the replay may find an unreadable entry.
        if self.damage.is_empty() {
            return Ok(None);
        }
        let is_complete = |best: &Candidate| {
            let is_own = |log: &Log| best.original.is_none() || best.log_id() == Some(log.id());
            log.is_some_and(|log| is_own(log) && log.last() == best.store.view().applied())
        };
        // Mending is the last resort: unlike a replay, it may give a state that the cluster never had.
        if !best.as_ref().is_some_and(is_complete) {
            for original in std::mem::take(&mut self.damaged) {
                // If the revisions are equal, this prefers the candidate that was not mended, since it has lost
                // nothing.
                best = self
                    .mend(original, config)?
                    .into_iter()
                    .chain(best)
                    .max_by_key(|it| it.store.view().revision());
            }
        }
        // This follows the replay, since the log may add or remove voters.
        let others = self.other_voters(best.as_ref());
        if !others.is_empty() && !is_forced {
            return Err(SalvageError::HasOthers(others));
        }
        let Some(best) = best else {
            return Err(SalvageError::NothingLeft(std::mem::take(&mut self.damage)));
        };
        let view = best.store.view();
        let mut losses = best.losses.clone().unwrap_or_default();
        for keys in [&mut losses.stale, &mut losses.doubtful] {
            let last_change = |key: &[u8]| view.index().change_at(key, view.revision());
            keys.retain(|key| {
                last_change(key).is_none_or(|change| change.id.revision <= best.replayed_after)
            });
        }
        let roles = |name: &str| {
            view.auth()
                .user(name)
                .map(|user| user.roles().to_vec())
                .unwrap_or_default()
        };
        let salvaged = Salvaged {
            damage: std::mem::take(&mut self.damage),
            revision: view.revision().get(),
            keys: view.keys(),
            is_complete: others.is_empty() && is_complete(&best),
            skipped_entries: best.log_end.saturating_sub(view.applied().index),
            losses,
            replayed_after: best.replayed_after.get(),
            auth: if view.auth().is_enabled() {
                AuthState::On
            } else {
                AuthState::Off
            },
            users: view
                .auth()
                .user_names()
                .iter()
                .map(|name| (name.clone(), roles(name)))
                .collect(),
            aside: None,
        };
        drop(view);
        if salvaged.may_change_access() && accepted != Some(salvaged.auth) {
            return Err(SalvageError::NotAccepted(Box::new(salvaged)));
        }
        Ok(Some(Salvaged {
            aside: self.adopt(best)?,
            ..salvaged
        }))
    }

    /// Builds a store from what is readable in a damaged one, and applies the log. Returns `None` if that gives no
    /// data.
    fn mend(
        &mut self,
        original: PathBuf,
        config: &Config,
    ) -> Result<Option<Candidate>, SalvageError> {
        let path = self.new_copy()?;
        let engine =
            RocksDbEngine::open(&path, &Options::replayed()).map_err(DataDirError::from)?;
        let disk = &self.directory.log;
        let named_log = self.named_log();
        let can_replay = |after| {
            SalvagedLog::find(disk, named_log, after).is_ok_and(|remains| remains.last() > after)
        };
        let losses = stentor_mvcc::internal::salvage::<Tables>(
            &original,
            &self.new_copy()?,
            &engine,
            &can_replay,
        );
        let mut candidate =
            match losses.and_then(|losses| Ok((losses, Store::open(engine, store_options())?))) {
                Ok((losses, store)) => Candidate {
                    losses: Some(losses),
                    ..Candidate::new(Some(original), path, store)?
                },
                Err(error) if error.is_damage() => {
                    self.damage.push(error.to_string());
                    return Ok(None);
                }
                Err(error) => return Err(error.into()),
            };
        let has_position = candidate.store.view().applied() != LogPosition::default();
        self.complete(&mut candidate, config)?;
        let Some((candidate, remains)) = self.best(vec![candidate])? else {
            return Ok(None);
        };
        let candidate = self.replay((candidate, remains.filter(|_| has_position)))?;
        Ok(candidate.filter(|candidate| candidate.store.view().keys() > 0))
    }

    /// Copies and verifies all stores, and returns the readable ones.
    fn copy_stores(&mut self) -> Result<Vec<Candidate>, SalvageError> {
        let path = &self.directory.member;
        let failed = |cause| self.directory.failed(cause);
        let mut originals = stores::complete(path).map_err(failed)?;
        let work = path.join(WORK);
        // Until an interrupted attempt has begun to move the old files, its stores may be unfinished.
        if originals.is_empty() || path.join(aside::MOVING).exists() {
            originals.extend(
                files::names(&work)
                    .map_err(failed)?
                    .iter()
                    .map(|name| work.join(name)),
            );
        }
        let mut candidates = Vec::new();
        for original in originals {
            let copy = self.new_copy()?;
            match copy_store(&original, &copy).and_then(|()| open_verified(&copy)) {
                Ok(store) => candidates.push(Candidate::new(Some(original), copy, store)?),
                // An earlier attempt was interrupted while it made this copy.
                Err(error) if error.is_damage() && original.starts_with(&work) => {}
                Err(error) if error.is_damage() => {
                    self.damage.push(
                        error
                            .to_string()
                            .replace(&*copy.to_string_lossy(), &original.to_string_lossy()),
                    );
                    self.damaged.push(original);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(candidates)
    }

    /// Returns the path for another store in [`WORK`].
    fn new_copy(&mut self) -> Result<PathBuf, DataDirError> {
        let work = self.directory.member.join(WORK);
        let names = files::create_private(&work).and_then(|()| files::names(&work));
        let names = names.map_err(|cause| self.directory.failed(cause))?;
        let last = names
            .iter()
            .filter_map(|name| name.parse::<u64>().ok())
            .max();
        let copy = work.join(last.map_or(0, |last| last.saturating_add(1)).to_string());
        self.copies.push(copy.clone());
        Ok(copy)
    }

    /// Returns why a member can't start with these stores and this log, although they are readable.
    fn mismatch(
        &self,
        candidates: &[Candidate],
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
        if let Some(Err(fault)) = self
            .contents
            .ownership()
            .map(|named| compare(named, &identity))
        {
            return Some(fault.to_string());
        }
        // The log may have been reset to a received store that is not the current one yet.
        let is_next = |received: &&Candidate| {
            let is_received = received.original.as_ref().and_then(|path| path.parent())
                == Some(&self.directory.member);
            is_received
                && log.is_some_and(|log| {
                    (received.log_id(), received.store.view().applied())
                        == (Some(log.id()), log.start())
                })
        };
        let store = &candidates.iter().find(is_next).unwrap_or(present).store;
        if let Err(error) = stentor_node::diagnose(store, log, &config.node) {
            return Some(error.to_string());
        }
        log.filter(|log| log.hard_state().commit > log.last().index)
            .map(|_| "the log contradicts itself".to_owned())
    }

    /// Returns the store of this member from which the log can be replayed furthest.
    fn best(
        &self,
        candidates: Vec<Candidate>,
    ) -> Result<Option<(Candidate, Option<SalvagedLog>)>, SalvageError> {
        let disk = &self.directory.log;
        // A store belongs to another member if the file `identity` and the log match each other, but not the store.
        let named = self.named_log();
        let agreed = match named {
            Some(_) if SalvagedLog::find(disk, named, LogPosition::default())?.is_found() => named,
            _ => None,
        };
        let mut usable = Vec::new();
        for candidate in candidates {
            let applied = candidate.store.view().applied();
            let id = candidate.log_id();
            let holds_data = candidate.identity.is_some() && applied != LogPosition::default();
            if holds_data && agreed.is_none_or(|agreed| id == Some(agreed)) {
                let remains = id
                    .map(|id| SalvagedLog::find(disk, Some(id), applied))
                    .transpose()?;
                usable.push((
                    remains.as_ref().map_or(applied, SalvagedLog::last).index,
                    candidate,
                    remains,
                ));
            }
        }
        Ok(usable
            .into_iter()
            .max_by_key(|(last, ..)| *last)
            .map(|(_, candidate, remains)| (candidate, remains)))
    }

    fn named_log(&self) -> Option<u64> {
        Some(self.contents.ownership()?.log_id?.0)
    }

    /// Creates the store with which a new cluster begins, and finds the entries that follow.
    fn empty_store(
        &mut self,
        config: &Config,
    ) -> Result<(Candidate, Option<SalvagedLog>), SalvageError> {
        let path = self.new_copy()?;
        let engine =
            RocksDbEngine::open(&path, &Options::replayed()).map_err(DataDirError::from)?;
        let mut candidate = Candidate::new(None, path, Store::open(engine, store_options())?)?;
        self.complete(&mut candidate, config)?;
        Ok((
            candidate,
            Some(SalvagedLog::find(
                &self.directory.log,
                self.named_log(),
                BEFORE_FIRST,
            )?),
        ))
    }

    /// Gives a store an identity, a position and a member, as far as it lacks them.
    fn complete(
        &self,
        candidate: &mut Candidate,
        config: &Config,
    ) -> Result<(), stentor_mvcc::Error> {
        let (cluster_id, id, name, peer_urls) = match self.contents.ownership().cloned() {
            Some(Ownership {
                cluster_id,
                id,
                name,
                peer_urls,
                ..
            }) => (cluster_id.0, id.0, name, peer_urls),
            None => {
                let some_id = || (Environment::system().random)().max(1);
                let urls = config
                    .node
                    .initial_advertise_peer_urls
                    .iter()
                    .map(ToString::to_string);
                (
                    some_id(),
                    some_id(),
                    config.node.name.clone(),
                    urls.collect(),
                )
            }
        };
        let identity = Identity {
            cluster_id,
            member_id: id,
            log_id: self.named_log(),
            ..Identity::default()
        };
        let id = candidate.identity.get_or_insert(identity).member_id;
        let store = &candidate.store;
        if store.view().applied() == LogPosition::default() {
            store.apply(&[], BEFORE_FIRST)?;
        }
        if store.view().members().is_empty() {
            store.set_members(&[MemberRecord {
                id,
                name,
                peer_urls,
                ..MemberRecord::default()
            }])?;
        }
        Ok(())
    }

    /// Applies the remaining entries. Returns `None` if the store was empty, and they don't give it any data.
    fn replay(
        &mut self,
        (candidate, remains): (Candidate, Option<SalvagedLog>),
    ) -> Result<Option<Candidate>, SalvageError> {
        let store = &candidate.store;
        let was_empty = candidate.original.is_none();
        let is_unwritten = || store.view().revision().get() <= 1;
        let Some(remains) = remains else {
            return Ok(Some(candidate));
        };
        'replay: while store.view().applied().index < remains.last().index {
            for entry in remains.entries(store.view().applied().index + 1)? {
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
                        break 'replay;
                    }
                };
                match entry.as_ref().and_then(|entry| entry.op.as_ref()) {
                    // This comes before the first write if the store is from a backup, whose data is not in the log.
                    Some(Op::BeginLineage(_)) if was_empty && is_unwritten() => break 'replay,
                    Some(Op::Member(MemberChange {
                        change: Some(Change::Publish(member)),
                        ..
                    })) => {
                        self.announced.insert(member.name.clone());
                    }
                    _ => {}
                }
                store.apply_and_respond(entry.map(Replayed), position, |outcomes| {
                    outcomes.map(drop)
                })?;
            }
        }
        if was_empty && is_unwritten() {
            self.damage.push(
                "the log no longer has the first writes, so it can't replace the store".to_owned(),
            );
            return Ok(None);
        }
        Ok(Some(Candidate {
            log_end: remains.end(),
            ..candidate
        }))
    }

    /// Returns the peer URLs or the names of the other voters, as far as they are still known.
    fn other_voters(&self, best: Option<&Candidate>) -> Vec<String> {
        let stored = best.and_then(|best| Some((best.store.view(), best.identity?)));
        let mut named = self.contents.ownership();
        if let Some((_, identity)) = &stored {
            named = named.filter(|named| named.cluster_id.0 == identity.cluster_id);
        }
        let mut others: BTreeSet<String> = named
            .iter()
            .flat_map(|named| named.others.clone())
            .collect();
        if let Some((view, identity)) = &stored {
            for member in view
                .members()
                .iter()
                .filter(|member| member.id != identity.member_id)
            {
                match member.is_learner {
                    true => others.retain(|url| !member.peer_urls.contains(url)),
                    false => others.extend(member.peer_urls.clone()),
                }
            }
        }
        if named.is_none()
            && best.is_none_or(|best| best.original.is_none())
            && self.announced.len() > 1
        {
            others.extend(self.announced.clone());
        }
        others.into_iter().collect()
    }

    /// Moves the old files aside, and makes the candidate the store. Returns the folder with the old files.
    fn adopt(&mut self, best: Candidate) -> Result<Option<PathBuf>, SalvageError> {
        let Candidate {
            path: result,
            store,
            identity,
            ..
        } = best;
        let Identity {
            cluster_id,
            member_id,
            ..
        } = identity.unwrap_or_default();
        // Clients may have seen revisions that are lost. The mark is in the store before that is in place, so no crash
        // lets the member use these revisions again.
        store.require_new_lineage()?;
        // Without the id of a log, the next start creates one.
        store.set_identity(&Identity {
            cluster_id,
            member_id,
            ..Identity::default()
        })?;
        store.flush()?;
        drop(store);
        // This disk has damaged data before, so read the result back while the old files are still in place.
        drop(open_verified(&result)?);

        let DataDir {
            path,
            member,
            log_path,
            ..
        } = self.directory;
        let work = member.join(WORK);
        // From here on, an error must not delete the result: the old files may have been moved already.
        self.copies.clear();
        let replace = || {
            // Once the move has begun, the next attempt trusts each store in the folder. So the result must be durable,
            // and the only one, before that.
            sync_store(&result)?;
            durable::sync(&work)?;
            for other in files::names(&work)?
                .iter()
                .map(|name| work.join(name))
                .filter(|other| *other != result)
            {
                fs::remove_dir_all(other)?;
            }
            let interrupted = MemberFile {
                damage: Some("a salvage was interrupted".to_owned()),
                ..MemberFile::default()
            };
            let aside = aside::set_aside(path, log_path, &interrupted)?;
            durable::rename(&result, &member.join(STORE))?;
            // The note of damage goes last. Without it and without a store, the member would start as a new one.
            MemberFile::default().write(member).map(|()| aside)
        };
        Ok(replace().map_err(|cause| self.directory.failed(cause))?)
    }
}

/// An entry that no client waits for, so its transaction needn't build a response.
struct Replayed(LogEntry);

impl stentor_state::Input for Replayed {
    fn entry(&self) -> &LogEntry {
        &self.0
    }

    fn is_awaited(&self) -> bool {
        false
    }
}

/// Returns what a member would apply for an entry of the log. The error is `None` if Raft's part is invalid.
fn decode(entry: log::Entry) -> Result<Option<LogEntry>, Option<LogEntryError>> {
    let term = entry.position.term;
    let (Payload::Entry(data) | Payload::Change(_, data)) = Payload::of(entry).map_err(|_| None)?
    else {
        return Ok(None);
    };
    let mut entry = log_entry::decode(log_entry::split(data)?.1)?;
    if entry.only_in_term != 0 && entry.only_in_term != term {
        entry.op = None;
    }
    Ok(Some(entry))
}

/// Returns options with which the store is flushed once at the end, and not after each entry.
fn store_options() -> StoreOptions {
    StoreOptions {
        durability: Durability::Buffered,
        ..StoreOptions::default()
    }
}

/// Opens a store, after reading all of it.
fn open_verified(path: &Path) -> Result<Store, stentor_mvcc::Error> {
    let engine = RocksDbEngine::open_existing(path, &Options::replayed())?;
    stentor_mvcc::verify(&engine)?;
    Store::open(engine, store_options())
}

/// Copies the directory of a store. Tables never change, so they are linked if possible, and take no space.
fn copy_store(from: &Path, to: &Path) -> Result<(), stentor_mvcc::Error> {
    let failed = |path: &Path, error| match stays_unreadable(path) {
        true => EngineError::Corrupt(format!("{} is unreadable: {error}", path.display())),
        false => EngineError::from_io(&format!("copy {}", path.display()), &error),
    };
    for name in files::create_private(to)
        .and_then(|()| files::names(from))
        .map_err(|error| failed(from, error))?
    {
        let from = from.join(&name);
        let to = to.join(&name);
        if from.is_dir() {
            copy_store(&from, &to)?;
        } else if !name.ends_with(".sst") || fs::hard_link(&from, &to).is_err() {
            fs::copy(&from, &to).map_err(|error| failed(&from, error))?;
        }
    }
    Ok(())
}

/// Makes a copy durable.
fn sync_store(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        files::names(path)?
            .iter()
            .try_for_each(|name| sync_store(&path.join(name)))?;
    }
    durable::sync(path)
}
