//! Reasons why a data directory can't be used.

use std::io;
use std::path::{Path, PathBuf};

use stentor_mvcc::engine::EngineError;
use stentor_mvcc::snapshot::RestoreError;
use stentor_node::RestoredError;

use super::owner::WrongOwner;
use super::{SNAPSHOT, quoted};

/// Reason why the data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// The directory can't be created, read or changed.
    #[error("can't use the directory {path}: {cause}")]
    Directory { path: PathBuf, cause: io::Error },
    /// The directory belongs to another user.
    #[error(transparent)]
    WrongOwner(#[from] WrongOwner),
    /// The data directory or that of the log is in use.
    #[error(
        "{path} is in use by another server or tool: stop it, or give each member its own --data-dir and --wal-dir"
    )]
    InUse { path: PathBuf },
    /// The directory contains data of etcd, and none of Stentor.
    #[error(
        "{path} contains the data of an etcd server, which Stentor can't use directly: move it into a new --data-dir \
         with `stentor migrate`, or try a snapshot of it with `stentorctl snapshot restore` (docs/guides/from-etcd.md). \
         That command also restores a backup that you have put at member/snap/db"
    )]
    OfEtcd { path: PathBuf },
    /// The directory is etcd's, after a migration has sealed it.
    #[error(
        "{path} is a sealed directory of etcd, and not Stentor's: the file `member` there names the right --data-dir"
    )]
    Sealed { path: PathBuf },
    /// The directory is that of `stentor-watch`, or the store within a data directory.
    #[error(
        "{path} contains a store, such as that of the crate stentor-watch, and is not the data directory of a server: \
         choose another --data-dir"
    )]
    OfStore { path: PathBuf },
    /// A member that uses Raft was started on the local store of a journal.
    #[error(
        "{path} is the local store of a member on a journal (PostgreSQL), so this server would start empty: add --journal. To move the \
         cluster to Raft, run `stentorctl snapshot save`, and restore that into a new --data-dir"
    )]
    OfJournal { path: PathBuf },
    /// A member on a journal was started on the data of another kind of server.
    #[error(
        "{path} contains the data of a member that uses Raft, and nothing was changed: remove --journal, \
         or choose another --data-dir. To move the data into the journal, see docs/guides/postgresql.md"
    )]
    OfRaft { path: PathBuf },
    /// A member on a journal was started on a snapshot to restore.
    #[error(
        "{path} contains a snapshot to restore. Run `stentor journal restore` with the same flags once, before you start \
         any member"
    )]
    RestoreIntoJournal { path: PathBuf },
    /// No cluster on a journal can be created from the directory.
    #[cfg(all(feature = "binary", feature = "postgres"))]
    #[error(
        "can't restore from {path}: {why}. Prepare a new directory with `stentorctl snapshot restore FILE --data-dir DIR`"
    )]
    NotRestorable { path: PathBuf, why: &'static str },
    /// The directory already holds the maximum number of damaged local stores.
    #[error(
        "the local store is damaged, and {path} already has several damaged stores: check the disk and the memory of this machine. \
         Once another member has all the data, delete the folders `damaged.*` there"
    )]
    DamagedTooOften { path: PathBuf },
    /// There is a real database or a snapshot at `member/snap/db` that the member has not put there.
    #[error(
        "{path} belongs to Stentor, but has a database at member/snap/db that Stentor has not put there. If you want \
         to restore it, use `stentorctl snapshot restore`. Stentor's data is unchanged, even if etcd was started here. \
         To go on with that data, stop any etcd, move only `member/snap` out of {path}, and start Stentor again"
    )]
    UsedByEtcd { path: PathBuf },
    /// Files of a member are directly in the data directory.
    #[error(
        "{path} has files that belong in its folder `member`, and nothing was changed. If it is such a folder itself, \
         set --data-dir to its parent. If `member` already has the data that you want, move these files elsewhere. \
         Otherwise, as after an earlier development build, stop all servers that use them, and run this as their owner: \
         `cd {} && mkdir -p member && mv -n {} member/`",
        quoted(.path),
        .names.join(" ")
    )]
    Misplaced { path: PathBuf, names: Vec<String> },
    /// The directory or a part of it was written by a later version.
    #[error(
        "{path} has format {found}, but this version supports only format {supported}: use the version that wrote it"
    )]
    TooNew {
        path: PathBuf,
        found: u32,
        supported: u32,
    },
    /// The directory contains both the data of a member and a snapshot to restore.
    #[error(
        "{path} contains both the data of a member and a snapshot to restore: move {SNAPSHOT} away to continue with the \
         data, or restore the snapshot into a new directory"
    )]
    Occupied { path: PathBuf },
    /// A restored member would start with the log of an earlier one.
    #[error(
        "{path} contains a log, but a restored member begins a new one: set --wal-dir to a new directory, and keep this \
         log with the data directory that it belongs to"
    )]
    LogBeforeRestore { path: PathBuf },
    /// A restore was prepared, but there is no snapshot.
    #[error(
        "`stentorctl snapshot restore` was interrupted in {path}, or {SNAPSHOT} was removed from there: restore the \
         snapshot again, into a new directory"
    )]
    SnapshotMissing { path: PathBuf },
    /// The folder `wal` of a restored member was put beside the data of another one.
    #[error(
        "{path} comes from `stentorctl snapshot restore`, but the data beside it is older than the restore: restore the snapshot \
         again, and replace the whole folder `member`. To continue with the old data instead, delete that file"
    )]
    PartlyRestored { path: PathBuf },
    /// The snapshot can't be restored.
    #[error("can't restore the snapshot in {path}: {cause}")]
    Restore { path: PathBuf, cause: RestoreError },
    /// The restored snapshot can't become the store of this member.
    #[error("can't use the snapshot in {path}: {cause}")]
    Restored { path: PathBuf, cause: RestoredError },
    /// The directory of a relay belongs to a normal member.
    #[error(
        "--data-dir contains the data of a cluster member, which a relay can't use: choose another directory"
    )]
    OfMember,
    /// A member was started on the directory of a relay.
    #[error(
        "{path} is the directory of a relay, whose copy has no leases or users and can't become a cluster: run `stentor \
         relay` on it, or choose another --data-dir. To move the source's data, see docs/guides/from-etcd.md"
    )]
    OfRelay { path: PathBuf },
    /// Another generation of the data has served since this one.
    #[error(
        "generation {own} of the data was superseded by generation {successor}, whose writes it lacks: set \
         --data-generation and --data-dir back (in the Helm chart, `dataGeneration: {successor}`). A new restore needs \
         generation {unused}. To give up those writes instead, add --discard-generation={successor} \
         (`discardGeneration: {successor}`)"
    )]
    Superseded {
        own: u64,
        successor: u64,
        unused: u64,
    },
    /// The files don't form the data of one member.
    #[error(transparent)]
    Damaged(#[from] DataDirFault),
    /// The store can't be opened.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The store can't be read.
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
}

/// Damage that is visible in the data directory as a whole. The messages contain no advice, since that depends on the
/// cluster; the repair adds it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirFault {
    #[error("an earlier run has found damage: {0}")]
    Noted(String),
    #[error("the file `identity` is damaged")]
    MemberFile,
    #[error(
        "the store is missing, although --data-dir or --wal-dir contains other files of a member"
    )]
    StoreMissing,
    #[error("the store is empty, although the file `identity` names a member that has run here")]
    StoreEmpty,
    #[error("the store and the file `identity` name different {0}s")]
    Differs(&'static str),
    #[error("a repair was interrupted")]
    RepairInterrupted,
}

/// Adds the directory to the error of a file operation.
pub(super) trait InDirectory<T> {
    fn in_directory(self, path: &Path) -> Result<T, DataDirError>;
}

impl<T> InDirectory<T> for io::Result<T> {
    fn in_directory(self, path: &Path) -> Result<T, DataDirError> {
        self.map_err(|cause| DataDirError::io(path, cause))
    }
}

impl DataDirError {
    pub(super) fn io(path: &Path, cause: io::Error) -> DataDirError {
        let path = path.to_path_buf();
        // These kinds without an OS error code only come from a failed attempt to lock a file.
        match cause.kind() {
            io::ErrorKind::ResourceBusy | io::ErrorKind::WouldBlock
                if cause.raw_os_error().is_none() =>
            {
                DataDirError::InUse { path }
            }
            _ => DataDirError::Directory { path, cause },
        }
    }

    /// Like [`DataDirError::io`], but explains a lack of permission if a file in `path` belongs to another user.
    pub(crate) fn io_or_wrong_owner(path: &Path, cause: io::Error) -> DataDirError {
        DataDirError::io(path, cause).or_wrong_owner(&[path])
    }

    /// Turns a "permission denied" error into [`DataDirError::WrongOwner`] if a file in these directories belongs to
    /// another user.
    pub(super) fn or_wrong_owner(self, directories: &[&Path]) -> DataDirError {
        // RocksDB reports errors as text.
        let is_denied = self.to_string().contains("Permission denied");
        if is_denied && let Some(owner) = WrongOwner::find(directories) {
            return DataDirError::WrongOwner(owner);
        }
        self
    }

    /// Returns true if the error concerns only the store.
    pub(crate) fn is_of_store(&self) -> bool {
        matches!(
            self,
            DataDirError::Engine(_)
                | DataDirError::Store(_)
                | DataDirError::Damaged(DataDirFault::StoreMissing | DataDirFault::StoreEmpty)
        )
    }

    /// Returns true if stored data is damaged, so that a restart does not help.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            DataDirError::Damaged(_) | DataDirError::Engine(EngineError::Corrupt(_)) => true,
            DataDirError::Store(error) => error.is_damage(),
            _ => false,
        }
    }
}
