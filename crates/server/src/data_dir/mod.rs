//! The data directory: its contents, and how the store in it is opened.
//!
//! There are three kinds: [`DataDir`] for a member that uses Raft, [`Cache`] for one on a journal, and [`CopyDir`] for
//! a relay. `contents` tells them apart. `aside` and `salvage` deal with damaged files.
//!
//! Each kind keeps all of its state in the folder [`MEMBER`], even its lock. Nothing beside that folder says which
//! member this is, so an operator can replace it or delete it, as with etcd.
//!
//! A first start writes the file `identity` without ids, creates the store and then the log, and finally adds the ids
//! to the file. So a store without a log may be that of an interrupted first start, but whatever else is missing was
//! lost.

mod aside;
mod cache;
mod contents;
mod copy;
mod error;
mod history;
mod member_file;
mod owner;
#[cfg(all(feature = "binary", feature = "postgres"))]
mod restorable;
#[cfg_attr(not(feature = "binary"), allow(dead_code))]
pub(crate) mod salvage;
mod stores;
#[cfg(target_os = "linux")]
mod uncopyable;

use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_mvcc::Options as StoreOptions;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_mvcc::internal::Uncached;
use stentor_node::{Damage, Joined, Memory, Node, Storage, begin_restored};
use stentor_proto::layout::{self, LOG, MEMBER, SNAPSHOT, default_log};
use stentor_proto::snapshot::{BLOCK, HASH, RESTORE_NOTE, read_restore};
use stentor_proto::storagepb::Identity;
use stentor_proto::{durable, placeholder};
use stentor_raft::log::SystemDisk;
use stentor_state::Store;
use stentor_state::snapshot::{self, RestoreOptions};
use tracing::{info, warn};

pub(crate) use self::aside::lost_writes;
pub(crate) use self::cache::Cache;
pub(crate) use self::contents::Contents;
pub(crate) use self::copy::CopyDir;
pub(crate) use self::error::{DataDirError, Fault};
pub(crate) use self::member_file::Ownership;
use self::member_file::{Found, Id, MemberFile};
#[cfg(all(feature = "binary", feature = "postgres"))]
pub(crate) use self::restorable::Restorable;
use self::stores::IfMissing;
use crate::config::tls::OWN_DIRECTORY;
use crate::os::fd_limit::DescriptorShare;
use crate::os::files::{self, create_private};
use crate::os::permissions;

/// Name of the store within [`MEMBER`].
const STORE: &str = "store";

/// Name of the snapshot after it was read completely, until the store is in place.
const TAKEN: &str = "restore.snapshot.taken";

/// Directory into which a snapshot is read before it becomes the store.
const RESTORING: &str = "store.restoring";

/// Name of the file that is locked while a process uses the directory.
const LOCK: &str = "member.lock";

/// A data directory and the directory of its log, which no other process can use meanwhile.
pub(crate) struct DataDir {
    path: PathBuf,
    /// The folder [`MEMBER`].
    member: PathBuf,
    log_path: PathBuf,
    log: SystemDisk,
    lock: File,
}

impl DataDir {
    /// Locks the directories, and creates them if they are missing.
    ///
    /// # Errors
    /// Returns the errors of [`Contents::of`], and [`DataDirError::InUse`].
    pub(crate) fn lock(path: &Path, log_path: &Path) -> Result<DataDir, DataDirError> {
        // Refuse a directory of etcd or of a newer version before creating any file in it.
        Contents::of(path, log_path)?;
        let failed = |directory| {
            move |cause| DataDirError::io(directory, cause).or_wrong_owner(&[path, log_path])
        };
        let lock = lock(path).map_err(failed(path))?;
        let member = path.join(MEMBER);
        let log = create_private(log_path)
            .and_then(|()| SystemDisk::new(log_path, &member))
            .map_err(failed(log_path))?;
        permissions::protect(&member, |name| name == LOG);
        permissions::protect(log_path, holds_data);
        Ok(DataDir {
            path: path.to_path_buf(),
            member,
            log_path: log_path.to_path_buf(),
            log,
            lock,
        })
    }

    /// Opens the store. It is created only if the member has never run, or if it `is_joining` its cluster after a
    /// repair.
    ///
    /// # Errors
    /// Returns a [`DataDirError`], for example if the files don't belong together.
    pub(crate) fn open(
        &self,
        is_joining: bool,
        memory: Memory,
        descriptors: DescriptorShare,
    ) -> Result<Storage, DataDirError> {
        self.open_if_allowed(is_joining, memory, descriptors)
            .map_err(|error| error.or_wrong_owner(&[&self.path, &self.log_path]))
    }

    fn open_if_allowed(
        &self,
        is_joining: bool,
        memory: Memory,
        descriptors: DescriptorShare,
    ) -> Result<Storage, DataDirError> {
        let mut contents = self.contents()?;
        if contents.has_snapshot {
            self.restore_snapshot(&contents)?;
            contents = self.contents()?;
        }
        // This precedes all writes below: a new file `identity` or a new store would hide that the old one was lost.
        if let Some(fault) = contents.fault() {
            return Err(fault.into());
        }
        match contents.member {
            Found::RestoreNote if !contents.has_store => {
                return Err(DataDirError::SnapshotMissing {
                    path: self.path.clone(),
                });
            }
            Found::Missing if contents.is_new() => self.write(&MemberFile::default())?,
            // A restored folder was copied over this one, and its snapshot was then removed as `Occupied` advises.
            Found::RestoreNote => self.remove_restore_notes()?,
            _ if self.has_restored_wal() => {
                return Err(DataDirError::PartlyRestored {
                    path: self.member.join(placeholder::WAL),
                });
            }
            Found::Missing => warn!(
                "the file `identity` is missing: writing it again if the store and the log agree"
            ),
            _ => {}
        }
        // This precedes the store, so that etcd refuses the directory as soon as it has data.
        create_placeholder(&self.member).map_err(|cause| self.failed(cause))?;
        let if_missing = if contents.needs_store() {
            IfMissing::Fail
        } else {
            IfMissing::Create
        };
        let (engine, received) = stores::open(
            &self.path,
            &self.member,
            if_missing,
            stores::options(memory, descriptors),
        )?;
        match (contents.ownership(), stentor_state::identity(&*engine)?) {
            (Some(named), Some(stored)) => compare(named, &stored)?,
            (Some(named), None) if named.log_id.is_some() => return Err(Fault::StoreEmpty.into()),
            (Some(_), None) if !is_joining => return Err(Fault::RepairInterrupted.into()),
            _ => {}
        }
        if let Some(damage) = self.read()?.store_damage {
            warn!(
                damage,
                "an earlier run has found damage: reading the whole store to see whether it is still there"
            );
            stentor_mvcc::verify(&*engine)?;
        }
        Ok(self.storage(engine, received))
    }

    /// Uses `engine` in place of the stores in the directory. They are moved aside when a received one is adopted.
    pub(crate) fn open_log(
        &self,
        engine: Arc<dyn Engine>,
        memory: Memory,
        descriptors: DescriptorShare,
    ) -> Result<Storage, DataDirError> {
        let stores = stores::Stores::replacing(
            &self.path,
            &self.member,
            stores::options(memory, descriptors),
        );
        Ok(self.storage(engine, stores.map_err(|cause| self.failed(cause))?))
    }

    fn storage(&self, engine: Arc<dyn Engine>, received: stores::Stores) -> Storage {
        let archive = Arc::new(history::HistoryDir::of(&self.member));
        Storage {
            engine,
            log: Arc::new(self.log.clone()),
            received: Arc::new(received),
            archive,
        }
    }

    /// Adds the ids of a member that has just started to the file `identity`, unless it has them.
    pub(crate) fn claim(&self, node: &Node) -> Result<(), DataDirError> {
        // Prefer the file: after a crash, the store lags behind it until the log is applied.
        if self
            .read()?
            .member
            .is_none_or(|named| named.log_id.is_none())
        {
            self.record(Ownership::of(node))?;
        }
        placeholder::complete(&self.member).map_err(|cause| self.failed(cause))
    }

    /// Updates the file `identity`, for a member whose store is intact.
    pub(crate) fn record(&self, mut member: Ownership) -> Result<(), DataDirError> {
        let old = self.read()?;
        member.lineage = member.lineage.or_else(|| old.member.as_ref()?.lineage);
        let elsewhere = std::path::absolute(&self.log_path)
            .ok()
            .filter(|_| self.log_path != default_log(&self.path));
        let wal_dir = elsewhere.map(|path| path.display().to_string());
        let new = MemberFile {
            member: Some(member),
            wal_dir,
            store_damage: None,
            ..old.clone()
        };
        if new == old { Ok(()) } else { self.write(&new) }
    }

    /// Notes what a running member has found, so that the next start doesn't overlook it.
    pub(crate) fn note_finding(&self, damage: &Damage) -> Result<(), DataDirError> {
        match damage {
            Damage::Store(_) => self.write(&MemberFile {
                store_damage: Some(damage.to_string()),
                ..self.read()?
            }),
            // No note is needed: every start reads the log and compares it with the others', and this copy may be
            // the best one by then.
            Damage::Log(_) | Damage::Conflict { .. } | Damage::StoreNotReplaced => Ok(()),
            _ => self.note_damage(damage),
        }
    }

    /// Notes damage in the file `identity`, so that no later start uses this data.
    pub(crate) fn note_damage(&self, damage: &dyn std::error::Error) -> Result<(), DataDirError> {
        let old = self.read()?;
        if old.damage.is_some() {
            Ok(())
        } else {
            self.write(&MemberFile {
                damage: Some(damage.to_string()),
                ..old
            })
        }
    }

    /// Notes that the data has writes that the cluster lacks, right before it is [set aside](DataDir::set_aside).
    pub(crate) fn note_lost_writes(&self) -> Result<(), DataDirError> {
        // A salvage of the folder must not be sent to the log of the repaired member.
        self.write(&MemberFile {
            damage: Some(aside::LOST_WRITES_NOTE.to_owned()),
            wal_dir: None,
            ..self.read()?
        })
    }

    /// Returns the member that damaged data belongs to. Returns `None` if neither the file `identity` nor the store
    /// says so, or if they contradict each other: either may be a copy from elsewhere.
    pub(crate) fn ownership(&self) -> Result<Option<Ownership>, DataDirError> {
        let file = self.read()?;
        if file.damage.is_some() {
            return Ok(file.member);
        }
        let stored = stores::open(
            &self.path,
            &self.member,
            IfMissing::Fail,
            stores::options(Memory::of(0), DescriptorShare::All),
        )
        .ok()
        .and_then(|(engine, _)| Ownership::stored(&*engine).ok()?);
        Ok(match (file.member, stored) {
            (Some(named), Some(stored))
                if (named.cluster_id, named.id) != (stored.cluster_id, stored.id) =>
            {
                None
            }
            // The store may have a newer floor, since it is written there first.
            (Some(named), Some(stored)) => Some(Ownership {
                floor: named.floor.max(stored.floor),
                ..named
            }),
            (named, stored) => named.or(stored),
        })
    }

    /// Returns the folders with the files that earlier repairs have moved aside, oldest first.
    pub(crate) fn earlier_repairs(&self) -> Result<Vec<PathBuf>, DataDirError> {
        aside::earlier(&self.path).map_err(|cause| self.failed(cause))
    }

    /// Returns whether a store or the archive is still open, in any process.
    pub(crate) fn is_open(&self) -> Result<bool, DataDirError> {
        aside::is_any_open(&self.member).map_err(|cause| self.failed(cause))
    }

    /// Copies the floor of a damaged store to the file `identity`, since the operator may move that store away
    /// before another has the floor.
    pub(crate) fn note_floor(&self, floor: (u64, u64)) -> Result<(), DataDirError> {
        let mut file = self.read()?;
        let Some(member) = file
            .member
            .as_mut()
            .filter(|it| it.floor.unwrap_or_default() < floor)
        else {
            return Ok(());
        };
        member.floor = Some(floor);
        self.write(&file)
    }

    /// Moves the data into a new folder, after the member was allowed to rejoin its cluster. Returns the folder, unless
    /// there was no data.
    pub(crate) fn set_aside(&self, joined: &Joined) -> Result<Option<PathBuf>, DataDirError> {
        let identity = Identity {
            cluster_id: joined.cluster_id,
            member_id: joined.member_id,
            ..Identity::default()
        };
        let next = MemberFile {
            member: Some(Ownership::new(&identity, &joined.members)),
            ..MemberFile::default()
        };
        aside::set_aside(&self.path, &self.log_path, &next).map_err(|cause| self.failed(cause))
    }

    pub(crate) fn contents(&self) -> Result<Contents, DataDirError> {
        Contents::of(&self.path, &self.log_path)
    }

    /// Returns what the file `identity` says, which is nothing unless it is valid.
    fn read(&self) -> Result<MemberFile, DataDirError> {
        match MemberFile::read(&self.member).map_err(|cause| self.failed(cause))? {
            Found::Valid(file) => Ok(file),
            _ => Ok(MemberFile::default()),
        }
    }

    fn write(&self, file: &MemberFile) -> Result<(), DataDirError> {
        self.ensure_in_place()
            .and_then(|()| file.write(&self.member))
            .map_err(|cause| self.failed(cause))
    }

    /// Fails if the folder [`MEMBER`] is no longer the one that was locked. Runbooks for static pods replace it without
    /// waiting for the process, which must not claim the restored one as it stops.
    fn ensure_in_place(&self) -> io::Result<()> {
        let locked = self.lock.metadata()?;
        let found = files::unless_missing(fs::metadata(self.member.join(LOCK)))?;
        match found {
            Some(found) if (found.dev(), found.ino()) == (locked.dev(), locked.ino()) => Ok(()),
            _ => Err(io::Error::other(
                "its folder `member` or the lock in it was moved or deleted while in use: restart the server",
            )),
        }
    }

    fn failed(&self, cause: io::Error) -> DataDirError {
        DataDirError::io(&self.path, cause)
    }

    fn has_restored_wal(&self) -> bool {
        fs::read(self.member.join(placeholder::WAL))
            .is_ok_and(|note| note == RESTORE_NOTE.as_bytes())
    }

    /// Removes the notes of `stentorctl snapshot restore`. That in `wal` goes first, since it would
    /// be refused without the other one.
    fn remove_restore_notes(&self) -> Result<(), DataDirError> {
        if self.has_restored_wal() {
            fs::remove_file(self.member.join(placeholder::WAL))
                .and_then(|()| placeholder::complete(&self.member))
                .map_err(|cause| self.failed(cause))?;
        }
        self.write(&MemberFile::default())
    }

    /// Restores the snapshot in the directory. The store is built in a temporary directory and then moved to its final
    /// place. After an interruption, either the snapshot is restored again, or the complete store is recognized.
    fn restore_snapshot(&self, contents: &Contents) -> Result<(), DataDirError> {
        let path = &self.member;
        let failed = |cause| self.failed(cause);
        let file = path.join(SNAPSHOT);
        let taken = path.join(TAKEN);
        let restoring = path.join(RESTORING);
        let is_untouched = file.try_exists().map_err(failed)?;
        if contents.ownership().is_some() || (contents.has_store && is_untouched) {
            return Err(DataDirError::Occupied { path: path.clone() });
        }
        if contents.has_log {
            return Err(DataDirError::LogBeforeRestore {
                path: self.log_path.clone(),
            });
        }
        if !contents.has_store {
            let source = if is_untouched { &file } else { &taken };
            build(path, source, &restoring)?;
            // Rename the snapshot first. After a crash, a store beside a snapshot with its original name is taken for
            // unrelated data, and the start is refused as `Occupied`.
            durable::rename(source, &taken).map_err(failed)?;
            durable::rename(&restoring, &path.join(STORE)).map_err(failed)?;
        }
        // Replace the note of `stentorctl snapshot restore` first: without a snapshot, it is refused as
        // `SnapshotMissing`.
        self.remove_restore_notes()?;
        fs::remove_file(&taken)
            .and_then(|()| durable::sync(path))
            .map_err(failed)
    }
}

/// Creates a data directory if it is missing, makes its data private, and locks it until the result is dropped. Fails
/// with [`io::ErrorKind::WouldBlock`] if it is locked.
fn lock(path: &Path) -> io::Result<File> {
    let member = path.join(MEMBER);
    create_private(path)?;
    create_private(&member)?;

    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(member.join(LOCK))?;
    file.try_lock()?;

    permissions::protect(path, holds_data);
    Ok(file)
}

/// Returns whether an entry of a data directory or a log directory belongs to the server, and may hold secrets.
fn holds_data(name: &str) -> bool {
    [MEMBER, OWN_DIRECTORY].contains(&name)
        || layout::is_set_aside(name)
        || stentor_raft::log::is_log_file(name)
}

/// Returns a path as one word of a shell command that works in any directory.
pub(crate) fn quoted(path: &Path) -> String {
    let path = std::path::absolute(path)
        .unwrap_or_else(|_| path.to_path_buf())
        .display()
        .to_string();
    let is_plain = path
        .chars()
        .all(|c| c.is_alphanumeric() || "/._-".contains(c));
    if is_plain {
        path
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}

/// Checks the ids of a store against those in the file `identity`. [`Node::start`] checks the log against the store.
///
/// The lineage is not compared: when a new one begins, either may learn of it first.
fn compare(named: &Ownership, stored: &Identity) -> Result<(), Fault> {
    if named.cluster_id.0 != stored.cluster_id {
        Err(Fault::Differs("cluster"))
    } else if named.id.0 != stored.member_id {
        Err(Fault::Differs("member"))
    } else if named
        .log_id
        .is_some_and(|id| stored.log_id.map(Id) != Some(id))
    {
        Err(Fault::Differs("log"))
    } else {
        Ok(())
    }
}

/// Creates the file at the path of etcd's database.
fn create_placeholder(member: &Path) -> io::Result<()> {
    placeholder::create(member)?;
    #[cfg(target_os = "linux")]
    uncopyable::replace_placeholder(member);
    Ok(())
}

/// Makes etcd refuse a folder [`MEMBER`] whose data is only in a subdirectory.
fn keep_etcd_out(member: &Path) -> io::Result<()> {
    if MemberFile::read(member)? == Found::Missing {
        MemberFile::default().write(member)?;
    }
    create_placeholder(member)?;
    placeholder::complete(member)
}

/// Returns whether the data contains a membership; false if it can't be read. Changes nothing.
pub(crate) fn knows_members(path: &Path, log_path: &Path) -> bool {
    snapshot_has_members(path).unwrap_or(false)
        || Contents::of(path, log_path).is_ok_and(|contents| contents.ownership().is_some())
}

/// Returns whether the snapshot in a directory was restored with `--initial-cluster`.
fn snapshot_has_members(path: &Path) -> io::Result<bool> {
    let restore = read_restore(&mut File::open(path.join(MEMBER).join(SNAPSHOT))?);
    Ok(matches!(restore, Ok(Some(restore)) if !restore.members.is_empty()))
}

/// Returns whether a store is empty and belongs to no cluster. A restored snapshot counts as data.
pub(crate) fn is_unclaimed(storage: &Storage) -> Result<bool, DataDirError> {
    let engine = &*storage.engine;
    Ok(stentor_state::identity(engine)?.is_none()
        && stentor_mvcc::applied_position(engine)?.is_none())
}

/// Returns whether a member has rejoined its cluster, but has not received the data yet.
pub(crate) fn awaits_repair(storage: &Storage) -> Result<bool, DataDirError> {
    let engine = &*storage.engine;
    let has_rejoined =
        stentor_state::identity(engine)?.is_some_and(|identity| identity.repair.is_some());
    Ok(has_rejoined
        && stentor_mvcc::applied_position(engine)?.is_none_or(|applied| applied.index == 0))
}

/// Restores the snapshot `source` to the directory `restoring`, and syncs it to disk.
fn build(path: &Path, source: &Path, restoring: &Path) -> Result<(), DataDirError> {
    let failed = |cause| DataDirError::io(path, cause);
    files::remove_all(restoring).map_err(failed)?;
    let file = File::open(source).map_err(failed)?;
    let mut source = BufReader::with_capacity(1 << 20, Uncached::new(&file));
    let unreadable = |cause| DataDirError::Restore {
        path: path.to_path_buf(),
        cause,
    };
    let restore = read_restore(&mut source)
        .map_err(|error| unreadable(error.into()))?
        .unwrap_or_default();
    let len = file
        .metadata()
        .and_then(|file| Ok(file.len() - source.stream_position()?))
        .map_err(failed)?;
    let options = RestoreOptions {
        // A saved snapshot ends with its hash. A file copied in another way may lack it.
        trailer: len % BLOCK == HASH && !restore.skip_hash_check,
        drop_alarms: true,
        bump_revision: restore.bump_revision,
        mark_compacted: restore.mark_compacted,
        ..RestoreOptions::default()
    };
    let engine = Arc::new(RocksDbEngine::open(restoring, &Options::replayed())?);
    let restored = snapshot::restore(&mut source, &*engine, &options).map_err(unreadable)?;
    let store = Store::open_shared(engine.clone(), StoreOptions::default())?;
    begin_restored(&store, &restore).map_err(|cause| DataDirError::Restored {
        path: path.to_path_buf(),
        cause,
    })?;
    drop(store);
    // The engine has no log of its own, and the caller deletes the snapshot.
    engine.flush()?;
    info!(
        snapshot_revision = restored.header.revision,
        keys = restored.header.total_keys,
        "restored the snapshot"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_proto::Revision;
    use stentor_proto::etcdserverpb::PutRequest;
    use stentor_proto::snapshot::{MEMBER_FILE, RESTORE_NOTE, encode_restore};
    use stentor_proto::storagepb::log_entry::Op;
    use stentor_proto::storagepb::{MemberRecord, Restore};

    use super::*;

    fn open(path: &Path, log: &Path) -> Result<Storage, DataDirError> {
        DataDir::lock(path, log)?.open(false, Memory::of(0), DescriptorShare::All)
    }

    /// Returns the folder [`MEMBER`], and creates it if it is missing.
    pub(super) fn member(path: &Path) -> PathBuf {
        let member = path.join(MEMBER);
        create_private(&member).unwrap();
        member
    }

    /// Returns a data directory with these files.
    fn with_files(names: &[&str]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for name in names {
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        folder
    }

    fn is_new(path: &Path) -> bool {
        Contents::of(path, &default_log(path)).unwrap().is_new()
    }

    /// Creates a snapshot of a single pair, without its hash.
    fn snapshot() -> Vec<u8> {
        let store = Store::open(
            MemoryEngine::open(&Disk::new()).unwrap(),
            StoreOptions::default(),
        )
        .unwrap();
        store
            .execute(Op::Put(PutRequest {
                key: "k".into(),
                value: "v".into(),
                ..PutRequest::default()
            }))
            .unwrap();
        let mut reader = store.snapshot("test").unwrap();
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.next_chunk(1 << 20).unwrap() {
            bytes.extend_from_slice(&chunk);
        }
        bytes
    }

    /// Opens the directory, and checks that the store has the data of the snapshot and that no temporary files remain.
    fn holds_it(path: &Path) {
        let engine = open(path, &default_log(path)).unwrap().engine;
        let view = Store::open_shared(engine, StoreOptions::default())
            .unwrap()
            .view();
        assert_eq!(
            view.pair_at(b"k", Revision::new(2).unwrap())
                .unwrap()
                .unwrap()
                .value,
            "v"
        );
        assert_eq!(
            files::names(&member(path)).unwrap(),
            [MEMBER_FILE, LOG, LOCK, "snap", STORE]
        );
        assert_eq!(files::names(path).unwrap(), [MEMBER]);
    }

    #[test]
    fn a_snapshot_is_restored_once() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(member(folder.path()).join(SNAPSHOT), snapshot()).unwrap();
        holds_it(folder.path());
        holds_it(folder.path());
    }

    #[test]
    fn an_interrupted_restore_is_completed_at_the_next_start() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        // An interruption while the store was being built.
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        fs::create_dir(member(path).join(RESTORING)).unwrap();
        fs::write(member(path).join(RESTORING).join("CURRENT"), "half").unwrap();
        holds_it(path);
        // An interruption before the store was moved.
        fs::remove_dir_all(member(path).join(STORE)).unwrap();
        fs::write(member(path).join(TAKEN), snapshot()).unwrap();
        holds_it(path);
        // An interruption after the store was moved.
        fs::write(member(path).join(TAKEN), "of no use any more").unwrap();
        holds_it(path);
    }

    #[test]
    fn a_store_is_never_replaced_by_a_snapshot() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        holds_it(path);
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        fs::write(member(path).join(MEMBER_FILE), RESTORE_NOTE).unwrap();
        let refused = open(path, &default_log(path)).err().unwrap();
        assert!(
            matches!(refused, DataDirError::Occupied { .. }),
            "{refused}"
        );
        fs::remove_file(member(path).join(SNAPSHOT)).unwrap();
        holds_it(path);
    }

    #[test]
    fn a_damaged_snapshot_is_refused_and_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let mut bytes = snapshot();
        let middle = bytes.len() / 2;
        bytes[..middle].reverse();
        fs::write(member(path).join(SNAPSHOT), &bytes).unwrap();
        for _ in 0..2 {
            let refused = open(path, &default_log(path)).err().unwrap();
            assert!(matches!(refused, DataDirError::Restore { .. }), "{refused}");
            assert_eq!(fs::read(member(path).join(SNAPSHOT)).unwrap(), bytes);
            assert!(!member(path).join(STORE).exists());
        }
    }

    /// Returns the restore options of one member of a new cluster. They differ only in the member's name.
    fn restore_of(name: &str, members: &[(&str, &str)], sha256: &[u8]) -> Restore {
        let member = |(name, url): &(&str, &str)| MemberRecord {
            name: (*name).to_owned(),
            peer_urls: vec![(*url).to_owned()],
            ..MemberRecord::default()
        };
        Restore {
            bump_revision: 1_000,
            mark_compacted: true,
            sha256: sha256.to_vec().into(),
            members: members.iter().map(member).collect(),
            token: "t".into(),
            name: name.into(),
            ..Restore::default()
        }
    }

    #[test]
    fn a_snapshot_can_start_every_member_of_a_new_cluster() {
        let members = [("a", "http://127.0.0.1:1"), ("b", "http://127.0.0.1:2")];
        let begun = |restore: &Restore| {
            let folder = tempfile::tempdir().unwrap();
            let file = [encode_restore(restore), snapshot()].concat();
            fs::write(member(folder.path()).join(SNAPSHOT), file).unwrap();
            let engine = open(folder.path(), &default_log(folder.path()))
                .unwrap()
                .engine;
            let store = Store::open_shared(engine, StoreOptions::default()).unwrap();
            let view = store.view();
            assert_eq!(
                (view.revision().get(), view.compacted()),
                (1_002, Some(view.revision()))
            );
            let names: Vec<_> = view
                .members()
                .iter()
                .map(|member| (member.id, member.name.clone()))
                .collect();
            let own = store.identity().unwrap().unwrap();
            let hash = view.hash(stentor_mvcc::Hashed::History(None)).unwrap().hash;
            ((own.cluster_id, names, view.applied(), hash), own.member_id)
        };
        let (a, a_id) = begun(&restore_of("a", &members, b"one"));
        let (b, b_id) = begun(&restore_of("b", &members, b"one"));
        assert_eq!(a, b);
        assert_ne!(a_id, b_id);
        assert!(
            a.1.contains(&(a_id, "a".to_owned())) && a.1.contains(&(b_id, "b".to_owned())),
            "{a:?}"
        );
        let (other, _) = begun(&restore_of("a", &members, b"another"));
        assert_ne!(
            other.0, a.0,
            "another snapshot must give another cluster id"
        );
    }

    #[test]
    fn restoring_requires_a_member_with_an_address() {
        for (name, url) in [("b", "http://127.0.0.1:1"), ("a", "127.0.0.1")] {
            let folder = tempfile::tempdir().unwrap();
            let file = [
                encode_restore(&restore_of(name, &[("a", url)], b"")),
                snapshot(),
            ]
            .concat();
            fs::write(member(folder.path()).join(SNAPSHOT), file).unwrap();
            let refused = open(folder.path(), &default_log(folder.path()))
                .err()
                .unwrap();
            assert!(
                matches!(refused, DataDirError::Restored { .. }),
                "{refused}"
            );
        }
    }

    #[test]
    fn two_members_share_no_directory() {
        let folder = tempfile::tempdir().unwrap();
        let [a, b, log, other_log] =
            ["a", "b", "log", "other"].map(|name| folder.path().join(name));
        let locked = DataDir::lock(&a, &log).unwrap();
        for (path, log) in [(&b, &log), (&a, &other_log)] {
            let refused = open(path, log).err().unwrap();
            assert!(matches!(refused, DataDirError::InUse { .. }), "{refused}");
            assert!(is_new(path));
        }
        drop(locked);
        open(&b, &log).unwrap();
    }

    #[test]
    fn an_interrupted_first_start_is_continued() {
        for files in [
            &[LOCK, "identity.tmp"][..],
            &[MEMBER_FILE],
            &[MEMBER_FILE, "store/FORMAT.tmp"],
        ] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path();
            for file in files.iter().map(|name| member(path).join(name)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(&file, "{").unwrap();
                if file.ends_with(MEMBER_FILE) {
                    MemberFile::default().write(&member(path)).unwrap();
                }
            }
            assert!(
                is_unclaimed(&open(path, &default_log(path)).unwrap()).unwrap(),
                "{files:?}"
            );
        }
    }

    #[test]
    fn nothing_that_remains_of_a_member_is_taken_for_a_new_one() {
        let segment = "log/0000000000000001.log";
        for name in [
            MEMBER_FILE,
            "store.present",
            stentor_raft::log::END_MARKER,
            segment,
            aside::MOVING,
            history::HISTORY,
            placeholder::DATABASE,
            placeholder::WAL,
            "member/identity",
        ] {
            let folder = with_files(&[&format!("member/{name}")]);
            let path = folder.path();
            let refused = open(path, &default_log(path)).err().unwrap();
            assert!(
                refused.is_damage() && !is_new(path) && !member(path).join(STORE).exists(),
                "{name}: {refused}"
            );
        }
    }

    #[test]
    fn files_of_a_member_beside_its_folder_are_refused() {
        for name in [
            MEMBER_FILE,
            "store/CURRENT",
            "log/0000000000000001.log",
            SNAPSHOT,
            "journal-cache/store/CURRENT",
            "relay-copy/identity",
        ] {
            let folder = with_files(&[name]);
            let path = folder.path();
            for refused in [
                open(path, &default_log(path)).err(),
                Cache::lock(path).err(),
                CopyDir::lock(path, "").err(),
            ] {
                assert!(
                    matches!(refused, Some(DataDirError::Misplaced { .. })),
                    "{name}: {refused:?}"
                );
            }
            assert!(!path.join(MEMBER).exists());
        }
    }

    #[test]
    fn other_files_do_not_make_a_member() {
        let folder = with_files(&[
            "damaged.1/member/identity",
            "log/server.log",
            "history",
            "member/lost+found/1",
        ]);
        assert!(is_new(folder.path()));
    }

    #[test]
    fn any_data_of_etcd_is_refused() {
        for name in [
            "member/snap/db",
            "member/snap/1-2.snap",
            "member/wal/0-0.wal",
        ] {
            let folder = with_files(&[name]);
            let path = folder.path();
            fs::write(path.join(name), [0; 4096]).unwrap();
            let refused = open(path, &default_log(path)).err().unwrap();
            assert!(
                matches!(refused, DataDirError::OfEtcd { .. }),
                "{name}: {refused}"
            );
        }
    }

    #[test]
    fn a_folder_that_has_replaced_the_locked_one_is_not_claimed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let directory = DataDir::lock(path, &default_log(path)).unwrap();
        fs::remove_dir_all(member(path)).unwrap();
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();

        directory
            .record(Ownership::new(&Identity::default(), []))
            .unwrap_err();
        holds_it(path);
    }

    #[test]
    fn an_unreadable_directory_is_neither_new_nor_damaged() {
        for name in [MEMBER_FILE, "store.present", LOG] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path();
            // Even root can't read a link to itself.
            std::os::unix::fs::symlink(name, member(path).join(name)).unwrap();
            let refused = open(path, &default_log(path)).err().unwrap();
            assert!(
                !refused.is_damage() && !member(path).join(STORE).exists(),
                "{name}: {refused}"
            );
        }
    }

    #[test]
    fn a_member_whose_files_were_moved_aside_starts_only_by_rejoining() {
        let folder = tempfile::tempdir().unwrap();
        let directory = DataDir::lock(folder.path(), &default_log(folder.path())).unwrap();
        let member = Ownership::new(
            &Identity {
                cluster_id: 1,
                member_id: 2,
                ..Identity::default()
            },
            [],
        );
        directory.record(member.clone()).unwrap();
        assert!(
            directory
                .open(false, Memory::of(0), DescriptorShare::All)
                .err()
                .unwrap()
                .is_damage()
        );
        assert_eq!(directory.ownership().unwrap(), Some(member));
        directory
            .open(true, Memory::of(0), DescriptorShare::All)
            .unwrap();
    }

    #[test]
    fn an_incomplete_restore_does_not_start_an_empty_store() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        fs::write(member(path).join(MEMBER_FILE), RESTORE_NOTE).unwrap();
        let refused = open(path, &default_log(path)).err().unwrap();
        assert!(
            matches!(refused, DataDirError::SnapshotMissing { .. }),
            "{refused}"
        );
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        holds_it(path);
    }

    #[test]
    fn a_restored_member_does_not_take_an_earlier_log() {
        let folder = tempfile::tempdir().unwrap();
        let old = tempfile::tempdir().unwrap();
        fs::write(member(folder.path()).join(SNAPSHOT), snapshot()).unwrap();
        fs::write(old.path().join("0000000000000001.log"), "").unwrap();
        let refused = open(folder.path(), old.path()).err().unwrap();
        assert!(
            matches!(refused, DataDirError::LogBeforeRestore { .. }),
            "{refused}"
        );
        holds_it(folder.path());
    }

    #[test]
    fn an_unfinished_store_is_unclaimed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        assert!(is_new(path));
        let storage = open(path, &default_log(path)).unwrap();
        assert!(!is_new(path) && is_unclaimed(&storage).unwrap());
        stentor_state::set_identity(&*storage.engine, &Default::default()).unwrap();
        assert!(!is_unclaimed(&storage).unwrap());
        drop(storage);
        // A restored snapshot counts as data, although it belongs to no cluster yet.
        fs::remove_dir_all(member(path).join(STORE)).unwrap();
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        assert!(!is_unclaimed(&open(path, &default_log(path)).unwrap()).unwrap());
    }
}
