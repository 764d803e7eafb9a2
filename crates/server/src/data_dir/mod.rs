//! The data directory: its contents, and how the store in it is opened.
//!
//! There are three kinds: [`DataDir`] for a member that uses Raft, [`LocalStoreDir`] for one on a journal, and
//! [`CopyDir`] for a relay. `contents` tells them apart. `aside` and `salvage` deal with damaged files.
//!
//! Each kind keeps all of its state in the folder [`MEMBER`], even its lock. Nothing beside that folder says which
//! member this is, so an operator can replace it or delete it, as with etcd.
//!
//! A first start writes the file `identity` without ids, creates the store and then the log, and finally adds the ids
//! to the file. So a store without a log can be left by an interrupted first start. Any other missing file was lost.

mod aside;
mod boot_marker;
mod contents;
mod copy;
mod error;
pub(crate) mod generation;
mod history;
mod local_store;
mod member_file;
mod owner;
#[cfg(all(feature = "binary", feature = "postgres"))]
mod restorable;
#[cfg_attr(not(feature = "binary"), allow(dead_code))]
pub(crate) mod salvage;
mod stores;
pub(crate) mod traces;
mod versions;

use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_conventions::layout::{self, LOG, MEMBER, RESTORE_NOTE, SNAPSHOT, default_log};
use stentor_conventions::memory::MemorySizes;
use stentor_conventions::{durable, placeholder};
use stentor_mvcc::engine::Engine;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_mvcc::internal::Uncached;
use stentor_mvcc::internal::snapshot_header::{BLOCK, HASH, read_restore};
use stentor_mvcc::{LogPosition, Options as StoreOptions};
use stentor_node::{Damage, Joined, Node, Storage, begin_restored};
use stentor_proto::storagepb::{Identity, Restore};
use stentor_raft::log::SystemDisk;
use stentor_state::StateStore;
use stentor_state::snapshot::{self, RestoreOptions};
use tracing::{info, warn};

pub(crate) use self::aside::lost_writes;
use self::boot_marker::BootFile;
pub(crate) use self::contents::Contents;
pub(crate) use self::copy::CopyDir;
use self::error::InDirectory as _;
pub(crate) use self::error::{DataDirError, DataDirFault};
pub(crate) use self::local_store::LocalStoreDir;
pub(crate) use self::member_file::Ownership;
use self::member_file::{Id, MemberFile, MemberFileState};
#[cfg(all(feature = "binary", feature = "postgres"))]
pub(crate) use self::restorable::Restorable;
use self::stores::IfMissing;
pub(crate) use self::stores::options as store_options;
use crate::config::tls::OWN_DIRECTORY;
use crate::os::fd_limit::DescriptorShare;
use crate::os::files::{self, create_private};
use crate::os::permissions;

/// Name of the store within [`MEMBER`].
pub(crate) const STORE: &str = "store";

/// Name of the folder within [`MEMBER`] that holds a [migration](crate::migration) until the member has served.
pub(crate) const MIGRATION: &str = "migration";

/// Name that the snapshot gets once it was read completely. It is deleted when the store is in place.
const TAKEN: &str = "restore.snapshot.taken";

/// Directory into which a snapshot is read before it becomes the store.
const RESTORING: &str = "store.restoring";

/// Name of the file that is locked while a process uses the directory.
const LOCK: &str = "member.lock";

/// Whether a member starts from its own data, or is about to receive the data from its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartMode {
    Normal,
    /// The cluster has just admitted the member without data.
    Joining,
}

/// A data directory and the directory of its log. Both are locked against other processes while this value exists.
pub(crate) struct DataDir {
    path: PathBuf,
    /// The folder [`MEMBER`].
    member: PathBuf,
    log_path: PathBuf,
    log: SystemDisk,
    boot_marker: Arc<BootFile>,
    lock: File,
}

impl DataDir {
    /// Checks that the directories are new, or those of a member in formats that this version reads. Changes nothing.
    ///
    /// # Errors
    /// Returns the errors of [`Contents::of`].
    pub(crate) fn check(path: &Path, log_path: &Path) -> Result<(), DataDirError> {
        Contents::of(path, log_path)?;

        let member = path.join(MEMBER);
        versions::refuse_newer_stores(&member)?;
        versions::refuse_newer_log(log_path, &member)
    }

    /// Locks the directories, and creates them if they are missing.
    ///
    /// # Errors
    /// Returns the errors of [`DataDir::check`], and [`DataDirError::InUse`].
    pub(crate) fn lock(path: &Path, log_path: &Path) -> Result<DataDir, DataDirError> {
        // Refuse a directory of etcd or of a newer version before creating any file in it.
        DataDir::check(path, log_path)?;

        DataDir::lock_unchecked(path, log_path)
            .map_err(|error| error.or_wrong_owner(&[path, log_path]))
    }

    fn lock_unchecked(path: &Path, log_path: &Path) -> Result<DataDir, DataDirError> {
        let lock = lock(path).in_directory(path)?;
        let boot_marker = Arc::new(BootFile::check(path).in_directory(path)?);
        let member = path.join(MEMBER);

        create_private(log_path).in_directory(log_path)?;
        let log = SystemDisk::new(log_path, &member).in_directory(log_path)?;

        permissions::protect(&member, |name| name == LOG);
        permissions::protect(log_path, holds_data);

        Ok(DataDir {
            path: path.to_path_buf(),
            member,
            log_path: log_path.to_path_buf(),
            log,
            boot_marker,
            lock,
        })
    }

    /// Opens the store. It is created only if the member has never run, or if it is joining its cluster after a
    /// repair.
    ///
    /// # Errors
    /// Returns a [`DataDirError`], for example if the files don't belong together.
    pub(crate) fn open(
        &self,
        mode: StartMode,
        memory: MemorySizes,
        descriptors: DescriptorShare,
    ) -> Result<Storage, DataDirError> {
        self.check_and_open(mode, memory, descriptors)
            .map_err(|error| error.or_wrong_owner(&[&self.path, &self.log_path]))
    }

    fn check_and_open(
        &self,
        mode: StartMode,
        memory: MemorySizes,
        descriptors: DescriptorShare,
    ) -> Result<Storage, DataDirError> {
        let mut contents = self.contents()?;
        if contents.has_snapshot {
            self.restore_snapshot(&contents)?;
            contents = self.contents()?;
        }

        // The start has dealt with an earlier migration, so this one has appeared while the server was waiting.
        if contents.has_migration && contents.admits_migration() && mode == StartMode::Normal {
            return Err(DataDirError::InUse {
                path: self.path.clone(),
            });
        }

        // Check for damage before writing anything: a new file `identity` or store would hide that the old one was
        // lost.
        if let Some(fault) = contents.fault() {
            return Err(fault.into());
        }
        self.prepare_member_file(&contents)?;
        // Create the placeholder for etcd's database before the store, so that etcd refuses the directory as soon as it
        // has data.
        placeholder::create(&self.member).in_directory(&self.path)?;

        let if_missing = if contents.needs_store() {
            IfMissing::Fail
        } else {
            IfMissing::Create
        };
        let options = stores::options(memory, descriptors);
        let (engine, received) = stores::open(&self.path, &self.member, if_missing, options)?;
        versions::refuse_newer_records(&*engine)?;
        check_identity(contents.ownership(), &*engine, mode)?;

        if let Some(damage) = self.read()?.store_damage {
            warn!(
                damage,
                "an earlier run has found damage: reading the whole store to see whether it is still there"
            );
            stentor_mvcc::verify(&*engine)?;
        }
        Ok(self.storage(engine, received))
    }

    /// Creates the file `identity` of a new member, and refuses the remains of an incomplete restore.
    fn prepare_member_file(&self, contents: &Contents) -> Result<(), DataDirError> {
        match contents.member {
            MemberFileState::RestoreNote if !contents.has_store => {
                Err(DataDirError::SnapshotMissing {
                    path: self.path.clone(),
                })
            }
            MemberFileState::Missing if contents.is_new() => self.write(&MemberFile::default()),
            // The operator copied a restored folder over this member, and then removed its snapshot to keep the old
            // data, as the error `Occupied` advises.
            MemberFileState::RestoreNote => self.remove_restore_notes(),
            _ if self.has_restored_wal() => Err(DataDirError::PartlyRestored {
                path: self.member.join(placeholder::WAL),
            }),
            MemberFileState::Missing => {
                warn!(
                    "the file `identity` is missing: writing it again if the store and the log agree"
                );
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Opens only the log, with `engine` standing in for the damaged stores. These are moved aside once a store from
    /// another member replaces them.
    pub(crate) fn open_log(
        &self,
        engine: Arc<dyn Engine>,
        memory: MemorySizes,
        descriptors: DescriptorShare,
    ) -> Result<Storage, DataDirError> {
        let options = stores::options(memory, descriptors);
        let received = stores::Stores::replacing(&self.path, &self.member, options)
            .in_directory(&self.path)?;
        Ok(self.storage(engine, received))
    }

    fn storage(&self, engine: Arc<dyn Engine>, received: stores::Stores) -> Storage {
        let archive = Arc::new(history::HistoryDir::of(&self.member));
        Storage {
            engine,
            log: Arc::new(self.log.clone()),
            received: Arc::new(received),
            archive,
            boot_marker: self.boot_marker.clone(),
        }
    }

    /// Adds the ids of a newly started member to the file `identity`, unless the file already has them.
    pub(crate) fn claim(&self, node: &Node) -> Result<(), DataDirError> {
        // Don't overwrite existing ids: after a crash, the store is older than the file until the log is replayed.
        let in_file = self.read()?.member;
        let has_ids = in_file.is_some_and(|in_file| in_file.log_id.is_some());
        if !has_ids {
            self.record(Ownership::of(node))?;
        }

        traces::remove_notes(&self.member).in_directory(&self.path)?;
        placeholder::complete(&self.member).in_directory(&self.path)
    }

    /// Updates the file `identity`, for a member whose store is intact.
    pub(crate) fn record(&self, mut member: Ownership) -> Result<(), DataDirError> {
        let old = self.read()?;
        if let Some(recorded) = &old.member {
            member.lineage = member.lineage.or(recorded.lineage);
        }

        let new = MemberFile {
            member: Some(member),
            wal_dir: self.custom_wal_dir(),
            store_damage: None,
            ..old.clone()
        };
        if new == old { Ok(()) } else { self.write(&new) }
    }

    /// Changes the cluster id in the file `identity`.
    pub(crate) fn record_cluster(&self, cluster_id: u64) -> Result<(), DataDirError> {
        let mut file = self.read()?;
        if let Some(member) = &mut file.member {
            member.cluster_id = Id(cluster_id);
        }
        self.write(&file)
    }

    /// Removes what is left of a migration, since the member is about to serve. Later starts then ignore etcd's files.
    pub(crate) fn end_migration(&self) -> Result<(), DataDirError> {
        let folder = self.member.join(MIGRATION);
        if !folder.try_exists().in_directory(&self.path)? {
            return Ok(());
        }
        files::remove_atomically(&folder, &folder.with_extension("removed"))
            .in_directory(&self.path)
    }

    /// Returns the absolute path of the log, unless the log is in its default place.
    fn custom_wal_dir(&self) -> Option<String> {
        if self.log_path == default_log(&self.path) {
            return None;
        }

        let absolute = std::path::absolute(&self.log_path).ok()?;
        Some(absolute.display().to_string())
    }

    /// Records damage that a running member found, so that the next start doesn't overlook it.
    pub(crate) fn note_finding(&self, damage: &Damage) -> Result<(), DataDirError> {
        match damage {
            Damage::Store(_) => self.write(&MemberFile {
                store_damage: Some(damage.to_string()),
                ..self.read()?
            }),
            // These need no note, since every start reads the log and compares it with the other members' logs. A note
            // would also rule out this data, which may be the best copy left by then.
            Damage::Log(_) | Damage::Conflict { .. } | Damage::StoreNotReplaced => Ok(()),
            _ => self.note_damage(damage),
        }
    }

    /// Notes damage in the file `identity`, so that no later start uses this data.
    fn note_damage(&self, damage: &dyn std::error::Error) -> Result<(), DataDirError> {
        let old = self.read()?;
        if old.damage.is_some() {
            return Ok(());
        }

        self.write(&MemberFile {
            damage: Some(damage.to_string()),
            ..old
        })
    }

    /// Notes that the data has writes that the cluster lacks, right before it is [set aside](DataDir::set_aside).
    pub(crate) fn note_lost_writes(&self) -> Result<(), DataDirError> {
        // Clear `wal_dir`, so that a later salvage of this data doesn't use the log of the repaired member.
        self.write(&MemberFile {
            damage: Some(aside::LOST_WRITES_NOTE.to_owned()),
            wal_dir: None,
            ..self.read()?
        })
    }

    /// Returns the member that damaged data belongs to, according to the file `identity` and the store. Returns `None`
    /// if neither names a member, or if they disagree, since either may have been copied from elsewhere.
    pub(crate) fn ownership(&self) -> Result<Option<Ownership>, DataDirError> {
        let file = self.read()?;
        if file.damage.is_some() {
            return Ok(file.member);
        }

        Ok(match (file.member, self.stored_ownership()?) {
            (Some(in_file), Some(in_store))
                if (in_file.cluster_id, in_file.id) != (in_store.cluster_id, in_store.id) =>
            {
                None
            }
            // The position is written to the store first, so the store may have a newer one.
            (Some(in_file), Some(in_store)) => Some(Ownership {
                min_vote_position: in_file.min_vote_position.max(in_store.min_vote_position),
                ..in_file
            }),
            (in_file, in_store) => in_file.or(in_store),
        })
    }

    /// Returns the member that the store names, if the store can be read. Fails if the store is too new, so that damage
    /// elsewhere doesn't make a repair move it aside.
    fn stored_ownership(&self) -> Result<Option<Ownership>, DataDirError> {
        let options = stores::options(MemorySizes::of(0), DescriptorShare::All);
        let opened = stores::open(&self.path, &self.member, IfMissing::Fail, options);
        let Ok((engine, _)) = opened else {
            return Ok(None);
        };

        match versions::refuse_newer_records(&*engine) {
            Err(error @ stentor_mvcc::Error::TooNew { .. }) => Err(error.into()),
            _ => Ok(Ownership::stored(&*engine).ok().flatten()),
        }
    }

    /// Returns the folders with the files that earlier repairs have moved aside, oldest first.
    pub(crate) fn earlier_repairs(&self) -> Result<Vec<PathBuf>, DataDirError> {
        aside::earlier(&self.path).in_directory(&self.path)
    }

    /// Returns whether a store or the archive is still open, in any process.
    pub(crate) fn is_open(&self) -> Result<bool, DataDirError> {
        aside::is_any_open(&self.member).in_directory(&self.path)
    }

    /// Saves the [`Ownership::min_vote_position`] in the file `identity`, unless the file has a later one. The operator
    /// may remove the damaged store before a new store holds the position.
    pub(crate) fn note_min_vote_position(&self, position: LogPosition) -> Result<(), DataDirError> {
        let mut file = self.read()?;
        let Some(member) = &mut file.member else {
            return Ok(());
        };

        let position = (position.term, position.index);
        if position <= member.min_vote_position.unwrap_or_default() {
            return Ok(());
        }

        member.min_vote_position = Some(position);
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

        aside::set_aside(&self.path, &self.log_path, &next).in_directory(&self.path)
    }

    /// Moves the data of a removed member into a new folder, and leaves the directory of a new member. Returns the
    /// folder, unless there was no data. If this is interrupted, the next start completes it as a repair.
    pub(crate) fn set_aside_after_removal(&self) -> Result<Option<PathBuf>, DataDirError> {
        // Clear `wal_dir`, so that a later salvage of this data doesn't use the log of the new member.
        self.write(&MemberFile {
            damage: Some(aside::REMOVED_NOTE.to_owned()),
            wal_dir: None,
            ..self.read()?
        })?;

        aside::set_aside(&self.path, &self.log_path, &MemberFile::default())
            .in_directory(&self.path)
    }

    pub(crate) fn contents(&self) -> Result<Contents, DataDirError> {
        Contents::of(&self.path, &self.log_path)
    }

    /// Reads the file `identity`. A missing or invalid file reads as empty.
    fn read(&self) -> Result<MemberFile, DataDirError> {
        match MemberFile::read(&self.member).in_directory(&self.path)? {
            MemberFileState::Valid(file) => Ok(file),
            _ => Ok(MemberFile::default()),
        }
    }

    fn write(&self, file: &MemberFile) -> Result<(), DataDirError> {
        self.ensure_in_place().in_directory(&self.path)?;
        file.write(&self.member).in_directory(&self.path)
    }

    /// Fails if the folder [`MEMBER`] is no longer the one that was locked.
    ///
    /// Restore procedures for Kubernetes static pods replace the folder without waiting for the process to exit. The
    /// stopping process must not write its own ids into the restored folder.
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

    /// Returns whether the placeholder for etcd's log was written by `stentorctl snapshot restore`.
    fn has_restored_wal(&self) -> bool {
        fs::read(self.member.join(placeholder::WAL))
            .is_ok_and(|note| note == RESTORE_NOTE.as_bytes())
    }

    /// Removes the notes that `stentorctl snapshot restore` left in `wal` and `identity`, in that order. If only the
    /// note in `wal` remained, a start would fail with `PartlyRestored`.
    fn remove_restore_notes(&self) -> Result<(), DataDirError> {
        if self.has_restored_wal() {
            fs::remove_file(self.member.join(placeholder::WAL)).in_directory(&self.path)?;
            placeholder::complete(&self.member).in_directory(&self.path)?;
        }
        self.write(&MemberFile::default())
    }

    /// Restores the snapshot in the directory. The store is built in a temporary directory and then moved to its final
    /// place. After an interruption, either the snapshot is restored again, or the complete store is recognized.
    fn restore_snapshot(&self, contents: &Contents) -> Result<(), DataDirError> {
        let path = &self.member;
        let snapshot = path.join(SNAPSHOT);
        let taken = path.join(TAKEN);
        let restoring = path.join(RESTORING);

        let has_unread_snapshot = snapshot.try_exists().in_directory(&self.path)?;
        if contents.ownership().is_some() || (contents.has_store && has_unread_snapshot) {
            return Err(DataDirError::Occupied { path: path.clone() });
        }
        if contents.has_log {
            return Err(DataDirError::LogBeforeRestore {
                path: self.log_path.clone(),
            });
        }

        if !contents.has_store {
            let source = if has_unread_snapshot {
                &snapshot
            } else {
                &taken
            };
            build_store(path, source, &restoring)?;
            // Rename the snapshot before the store. After a crash, a store next to a snapshot with its original name
            // would look like unrelated data, and the start would fail with `Occupied`.
            durable::rename(source, &taken).in_directory(&self.path)?;
            durable::rename(&restoring, &path.join(STORE)).in_directory(&self.path)?;
        }

        // Remove the notes before the snapshot, since a note without a snapshot can fail a start with
        // `SnapshotMissing`.
        self.remove_restore_notes()?;
        fs::remove_file(&taken).in_directory(&self.path)?;
        durable::sync(path).in_directory(&self.path)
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

/// Returns a path in absolute form, quoted for a shell command if necessary.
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

/// Checks that a store belongs to the member that the file `identity` names, if any.
fn check_identity(
    in_file: Option<&Ownership>,
    engine: &dyn Engine,
    mode: StartMode,
) -> Result<(), DataDirError> {
    let in_store = stentor_state::identity(engine)?;
    let Some(in_file) = in_file else {
        return Ok(());
    };

    match in_store {
        Some(in_store) => Ok(compare(in_file, &in_store)?),
        None if in_file.log_id.is_some() => Err(DataDirFault::StoreEmpty.into()),
        None if mode == StartMode::Joining => Ok(()),
        None => Err(DataDirFault::RepairInterrupted.into()),
    }
}

/// Checks the ids of a store against those in the file `identity`. [`Node::start`] checks the log against the store.
///
/// The lineage isn't compared, since a new lineage may reach either the file or the store first.
fn compare(in_file: &Ownership, in_store: &Identity) -> Result<(), DataDirFault> {
    if in_file.cluster_id.0 != in_store.cluster_id {
        Err(DataDirFault::Differs("cluster"))
    } else if in_file.id.0 != in_store.member_id {
        Err(DataDirFault::Differs("member"))
    } else if in_file.log_id.is_some() && in_file.log_id != in_store.log_id.map(Id) {
        Err(DataDirFault::Differs("log"))
    } else {
        Ok(())
    }
}

/// Like [`lock`], but also creates the placeholders that make etcd refuse the directory. For journal local stores and
/// relay copies, which keep their data in a subdirectory of [`MEMBER`].
fn lock_and_keep_etcd_out(path: &Path) -> io::Result<File> {
    let lock = lock(path)?;

    let member = &path.join(MEMBER);
    if MemberFile::read(member)? == MemberFileState::Missing {
        MemberFile::default().write(member)?;
    }

    placeholder::complete(member)?;
    Ok(lock)
}

/// Like [`lock_and_keep_etcd_out`], and also creates the folder [`MIGRATION`], which keeps a server from starting empty.
pub(crate) fn lock_for_migration(path: &Path) -> Result<File, DataDirError> {
    let locked = lock_and_keep_etcd_out(path).and_then(|lock| {
        create_private(&path.join(MEMBER).join(MIGRATION))?;
        Ok(lock)
    });
    locked.map_err(|cause| DataDirError::io_or_wrong_owner(path, cause))
}

/// Returns whether the data contains a membership; false if it can't be read. Changes nothing.
pub(crate) fn knows_members(path: &Path, log_path: &Path) -> bool {
    snapshot_has_members(path).unwrap_or(false)
        || Contents::of(path, log_path)
            .is_ok_and(|contents| contents.has_migration || contents.ownership().is_some())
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
    if !has_rejoined {
        return Ok(false);
    }

    let applied = stentor_mvcc::applied_position(engine)?;
    Ok(applied.is_none_or(|applied| applied.index == 0))
}

/// Builds a store in the directory `restoring` from the snapshot file `source`, and syncs it to disk. `path` is the
/// directory to name in errors. If that fails, the incomplete store is removed.
fn build_store(path: &Path, source: &Path, restoring: &Path) -> Result<(), DataDirError> {
    files::remove_all(restoring).in_directory(path)?;

    let filled = fill_store(path, source, restoring);
    if filled.is_err() {
        // The next attempt removes whatever is left.
        let _ = files::remove_all(restoring);
    }
    filled
}

fn fill_store(path: &Path, source: &Path, restoring: &Path) -> Result<(), DataDirError> {
    let file = File::open(source).in_directory(path)?;
    let mut source = BufReader::with_capacity(1 << 20, Uncached::new(&file));
    // `stentorctl snapshot restore` puts its options into a header in front of the snapshot.
    let restore = read_restore(&mut source)
        .map_err(|error| DataDirError::Restore {
            path: path.to_path_buf(),
            cause: error.into(),
        })?
        .unwrap_or_default();
    let file_bytes = file.metadata().in_directory(path)?.len();
    let header_bytes = source.stream_position().in_directory(path)?;
    let options = restore_options(&restore, file_bytes - header_bytes);

    let engine = Arc::new(RocksDbEngine::open(restoring, &Options::replayed())?);
    let restored = snapshot::restore(&mut source, &*engine, &options).map_err(|cause| {
        DataDirError::Restore {
            path: path.to_path_buf(),
            cause,
        }
    })?;

    let store = StateStore::open_shared(engine.clone(), StoreOptions::default())?;
    begin_restored(&store, &restore).map_err(|cause| DataDirError::Restored {
        path: path.to_path_buf(),
        cause,
    })?;
    drop(store);

    // Flush now, since the engine has no write-ahead log and the caller deletes the snapshot.
    engine.flush()?;
    info!(
        snapshot_revision = restored.header.revision,
        keys = restored.header.total_keys,
        "restored the snapshot"
    );
    Ok(())
}

fn restore_options(restore: &Restore, snapshot_bytes: u64) -> RestoreOptions {
    // A snapshot consists of whole blocks, followed by its hash if it was saved through the API.
    let has_hash = snapshot_bytes % BLOCK == HASH;

    RestoreOptions {
        trailer: has_hash && !restore.skip_hash_check,
        drop_alarms: true,
        bump_revision: restore.bump_revision,
        mark_compacted: restore.mark_compacted,
        ..RestoreOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use stentor_conventions::layout::{MEMBER_FILE, RESTORE_NOTE};
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_mvcc::internal::snapshot_header::encode_restore;
    use stentor_proto::Revision;
    use stentor_proto::etcdserverpb::PutRequest;
    use stentor_proto::storagepb::MemberRecord;
    use stentor_proto::storagepb::log_entry::Op;

    use super::*;

    fn open(path: &Path, log: &Path) -> Result<Storage, DataDirError> {
        DataDir::lock(path, log)?.open(StartMode::Normal, MemorySizes::of(0), DescriptorShare::All)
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
        let store = StateStore::open(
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
    fn assert_restored(path: &Path) {
        let engine = open(path, &default_log(path)).unwrap().engine;
        let view = StateStore::open_shared(engine, StoreOptions::default())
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
        assert_restored(folder.path());
        assert_restored(folder.path());
    }

    #[test]
    fn an_interrupted_restore_is_completed_at_the_next_start() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();

        // An interruption while the store was being built.
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        fs::create_dir(member(path).join(RESTORING)).unwrap();
        fs::write(member(path).join(RESTORING).join("CURRENT"), "half").unwrap();
        assert_restored(path);

        // An interruption before the store was moved.
        fs::remove_dir_all(member(path).join(STORE)).unwrap();
        fs::write(member(path).join(TAKEN), snapshot()).unwrap();
        assert_restored(path);

        // An interruption after the store was moved.
        fs::write(member(path).join(TAKEN), "of no use any more").unwrap();
        assert_restored(path);
    }

    #[test]
    fn a_store_is_never_replaced_by_a_snapshot() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        assert_restored(path);

        fs::write(member(path).join(SNAPSHOT), snapshot()).unwrap();
        fs::write(member(path).join(MEMBER_FILE), RESTORE_NOTE).unwrap();
        let refused = open(path, &default_log(path)).err().unwrap();
        assert!(
            matches!(refused, DataDirError::Occupied { .. }),
            "{refused}"
        );

        fs::remove_file(member(path).join(SNAPSHOT)).unwrap();
        assert_restored(path);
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
            let store = StateStore::open_shared(engine, StoreOptions::default()).unwrap();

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
                LocalStoreDir::lock(path).err(),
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
        assert_restored(path);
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
                .open(StartMode::Normal, MemorySizes::of(0), DescriptorShare::All)
                .err()
                .unwrap()
                .is_damage()
        );
        assert_eq!(directory.ownership().unwrap(), Some(member));

        directory
            .open(StartMode::Joining, MemorySizes::of(0), DescriptorShare::All)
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
        assert_restored(path);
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
        assert_restored(folder.path());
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
