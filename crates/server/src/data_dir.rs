//! The data directory: its contents, and how the store in it is opened.

mod history;
mod owner;
mod stores;

use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_mvcc::Options as StoreOptions;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_mvcc::engine::{Engine as _, EngineError};
use stentor_mvcc::snapshot::RestoreError;
use stentor_node::{RestoredError, Storage, begin_restored};
use stentor_proto::snapshot::{BLOCK, HASH, read_restore};
use stentor_raft::log::SystemDisk;
use stentor_state::Store;
use stentor_state::snapshot::{self, RestoreOptions};
use tracing::info;

/// Name of the store within the data directory.
const STORE: &str = "store";

/// Name of a snapshot placed there by `stentorctl snapshot restore`.
const SNAPSHOT: &str = "restore.snapshot";

/// Name of the snapshot after it was read completely, until the store is in place.
const TAKEN: &str = "restore.snapshot.taken";

/// Directory into which a snapshot is read before it becomes the store.
const RESTORING: &str = "store.restoring";

/// Reason why the data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// The directory can't be created or read.
    #[error("can't use the data directory {path}: {cause}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// Error of the operating system.
        cause: std::io::Error,
    },
    /// The directory belongs to another user.
    #[error(transparent)]
    WrongOwner(#[from] owner::WrongOwner),
    /// The log is in use by another process.
    #[error("the log in {path} is in use: stop the other process, or choose another --data-dir or --wal-dir")]
    LogInUse {
        /// Directory of the log.
        path: PathBuf,
    },
    /// The directory contains data of another program.
    #[error(
        "{path} contains the data of an etcd server, which Stentor can't use directly: choose another --data-dir, and \
         import a snapshot of etcd there with `stentorctl snapshot restore`"
    )]
    OfEtcd {
        /// The directory.
        path: PathBuf,
    },
    /// The directory contains both a store and a snapshot to restore.
    #[error(
        "{path} contains both a store and a snapshot to restore: remove {SNAPSHOT}, or restore into an empty directory"
    )]
    Occupied {
        /// The directory.
        path: PathBuf,
    },
    /// The snapshot can't be restored.
    #[error("can't restore the snapshot in {path}: {cause}")]
    Restore {
        /// The directory.
        path: PathBuf,
        /// Cause of the failure.
        cause: RestoreError,
    },
    /// The restored snapshot can't become the store of this member.
    #[error("can't use the snapshot in {path}: {cause}")]
    Restored {
        /// The directory.
        path: PathBuf,
        /// Cause of the failure.
        cause: RestoredError,
    },
    /// The store can't be opened.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The store can't be read.
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
}

/// Returns whether a data directory contains a store, or a snapshot to restore. Otherwise a cluster is created or
/// joined.
pub(crate) fn holds_data(path: &Path) -> bool {
    let has_snapshot = path.join(SNAPSHOT).is_file() || path.join(TAKEN).is_file();
    has_snapshot || stores::present(path).is_dir() || is_of_etcd(path)
}

/// Returns whether a store is empty and belongs to no cluster. A restored snapshot counts as data.
pub(crate) fn is_unclaimed(storage: &Storage) -> Result<bool, DataDirError> {
    let engine = &*storage.engine;
    Ok(stentor_state::identity(engine)?.is_none() && stentor_mvcc::applied_position(engine)?.is_none())
}

fn is_of_etcd(path: &Path) -> bool {
    path.join("member").join("snap").is_dir()
}

/// Opens the store of a data directory, which may be missing or empty.
///
/// # Errors
/// Returns a [`DataDirError`], for example if another process uses the directory.
pub(crate) fn open(path: &Path, log: &Path) -> Result<Storage, DataDirError> {
    open_if_allowed(path, log).map_err(|error| {
        // RocksDB reports errors as text.
        let is_denied = error.to_string().contains("Permission denied");
        let owner = if is_denied { owner::WrongOwner::find(&[path, log]) } else { None };
        owner.map_or(error, DataDirError::WrongOwner)
    })
}

fn open_if_allowed(path: &Path, log: &Path) -> Result<Storage, DataDirError> {
    let failed = |cause| DataDirError::Directory { path: path.to_path_buf(), cause };
    let has_snapshot = path.join(SNAPSHOT).is_file() || path.join(TAKEN).is_file();
    create_private(path).map_err(failed)?;
    if is_of_etcd(path) {
        return Err(DataDirError::OfEtcd { path: path.to_path_buf() });
    }
    // The lock of the log protects everything else in the directory, so it comes first.
    let log = create_private(log).and_then(|()| SystemDisk::new(log, path)).map_err(|cause| match cause.kind() {
        io::ErrorKind::ResourceBusy => DataDirError::LogInUse { path: log.to_path_buf() },
        _ => DataDirError::Directory { path: log.to_path_buf(), cause },
    })?;
    if has_snapshot {
        restore_snapshot(path)?;
    }
    let (engine, received) = stores::open(path)?;
    Ok(Storage {
        engine,
        log: Arc::new(log),
        received: Arc::new(received),
        archive: Arc::new(history::HistoryDir::of(path)),
    })
}

/// Restores the snapshot in the directory. The store is built in a temporary directory and then moved to its final
/// place. After an interruption, either the snapshot is restored again, or the complete store is recognized.
fn restore_snapshot(path: &Path) -> Result<(), DataDirError> {
    let failed = |cause| DataDirError::Directory { path: path.to_path_buf(), cause };
    let (store, restoring) = (stores::present(path), path.join(RESTORING));
    let (file, taken) = (path.join(SNAPSHOT), path.join(TAKEN));
    if store.is_dir() && file.is_file() {
        return Err(DataDirError::Occupied { path: path.to_path_buf() });
    }
    if !store.is_dir() {
        let source = if taken.is_file() { &taken } else { &file };
        build(path, source, &restoring)?;
        // The order matters: a store next to a snapshot with its original name is unrelated to it.
        fs::rename(source, &taken).and_then(|()| sync(path)).map_err(failed)?;
        fs::rename(&restoring, &store).and_then(|()| sync(path)).map_err(failed)?;
    }
    fs::remove_file(&taken).and_then(|()| sync(path)).map_err(failed)
}

/// Restores the snapshot `source` to the directory `restoring`, and syncs it to disk.
fn build(path: &Path, source: &Path, restoring: &Path) -> Result<(), DataDirError> {
    let failed = |cause| DataDirError::Directory { path: path.to_path_buf(), cause };
    if restoring.is_dir() {
        fs::remove_dir_all(restoring).map_err(failed)?;
    }
    let mut source = BufReader::with_capacity(1 << 20, File::open(source).map_err(failed)?);
    let unreadable = |cause| DataDirError::Restore { path: path.to_path_buf(), cause };
    let restore = read_restore(&mut source).map_err(|error| unreadable(error.into()))?.unwrap_or_default();
    let len =
        source.get_ref().metadata().and_then(|file| Ok(file.len() - source.stream_position()?)).map_err(failed)?;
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
    begin_restored(&store, &restore).map_err(|cause| DataDirError::Restored { path: path.to_path_buf(), cause })?;
    drop(store);
    engine.flush()?;
    info!(snapshot_revision = restored.header.revision, keys = restored.header.total_keys, "restored the snapshot");
    Ok(())
}

/// Syncs a directory, so that renamed and removed files stay so after a crash.
fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Creates a directory that only its owner can read, unless it exists.
fn create_private(path: &Path) -> std::io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    if path.is_dir() {
        return Ok(());
    }
    builder.recursive(true).create(path)?;
    // The parent directory is synced, since it contains all data acknowledged later.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync(parent.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_proto::Revision;
    use stentor_proto::etcdserverpb::PutRequest;
    use stentor_proto::snapshot::encode_restore;
    use stentor_proto::storagepb::{MemberRecord, Restore};

    use super::*;

    const LOG: &str = "log";

    /// Creates a snapshot of a single pair, without its hash.
    fn snapshot() -> Vec<u8> {
        let store = Store::open(MemoryEngine::open(&Disk::new()).unwrap(), StoreOptions::default()).unwrap();
        store.put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() }).unwrap();
        let mut reader = store.snapshot("test").unwrap();
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.next_chunk(1 << 20).unwrap() {
            bytes.extend_from_slice(&chunk);
        }
        bytes
    }

    /// Opens the directory, and checks that the store has the data of the snapshot and that no temporary files remain.
    fn holds_it(path: &Path) {
        let engine = open(path, &path.join(LOG)).unwrap().engine;
        let view = Store::open_shared(engine, StoreOptions::default()).unwrap().view();
        assert_eq!(view.pair_at(b"k", Revision::new(2).unwrap()).unwrap().unwrap().value, "v");
        let mut names: Vec<_> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, [LOG, STORE]);
    }

    #[test]
    fn a_snapshot_is_restored_once() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(SNAPSHOT), snapshot()).unwrap();
        holds_it(folder.path());
        holds_it(folder.path());
    }

    #[test]
    fn an_interrupted_restore_is_completed_at_the_next_start() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        // An interruption while the store was being built.
        fs::write(path.join(SNAPSHOT), snapshot()).unwrap();
        fs::create_dir(path.join(RESTORING)).unwrap();
        fs::write(path.join(RESTORING).join("CURRENT"), "half").unwrap();
        holds_it(path);
        // An interruption before the store was moved.
        fs::remove_dir_all(path.join(STORE)).unwrap();
        fs::write(path.join(TAKEN), snapshot()).unwrap();
        holds_it(path);
        // An interruption after the store was moved.
        fs::write(path.join(TAKEN), "of no use any more").unwrap();
        holds_it(path);
    }

    #[test]
    fn a_store_is_never_replaced_by_a_snapshot() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        fs::write(path.join(SNAPSHOT), snapshot()).unwrap();
        holds_it(path);
        fs::write(path.join(SNAPSHOT), snapshot()).unwrap();
        let refused = open(path, &path.join(LOG)).err().unwrap();
        assert!(matches!(refused, DataDirError::Occupied { .. }), "{refused}");
        fs::remove_file(path.join(SNAPSHOT)).unwrap();
        holds_it(path);
    }

    #[test]
    fn a_damaged_snapshot_is_refused_and_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let mut bytes = snapshot();
        let middle = bytes.len() / 2;
        bytes[..middle].reverse();
        fs::write(path.join(SNAPSHOT), &bytes).unwrap();
        for _ in 0..2 {
            let refused = open(path, &path.join(LOG)).err().unwrap();
            assert!(matches!(refused, DataDirError::Restore { .. }), "{refused}");
            assert_eq!(fs::read(path.join(SNAPSHOT)).unwrap(), bytes);
            assert!(!path.join(STORE).exists());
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
            fs::write(folder.path().join(SNAPSHOT), file).unwrap();
            let engine = open(folder.path(), &folder.path().join(LOG)).unwrap().engine;
            let store = Store::open_shared(engine, StoreOptions::default()).unwrap();
            let view = store.view();
            assert_eq!((view.revision().get(), view.compacted()), (1_002, Some(view.revision())));
            let names: Vec<_> = view.members().iter().map(|member| (member.id, member.name.clone())).collect();
            let own = store.identity().unwrap().unwrap();
            let hash = view.hash_history(0).unwrap().hash;
            ((own.cluster_id, names, view.applied(), hash), own.member_id)
        };
        let (a, a_id) = begun(&restore_of("a", &members, b"one"));
        let (b, b_id) = begun(&restore_of("b", &members, b"one"));
        assert_eq!(a, b);
        assert_ne!(a_id, b_id);
        assert!(a.1.contains(&(a_id, "a".to_owned())) && a.1.contains(&(b_id, "b".to_owned())), "{a:?}");
        let (other, _) = begun(&restore_of("a", &members, b"another"));
        assert_ne!(other.0, a.0, "another snapshot must give another cluster id");
    }

    #[test]
    fn restoring_requires_a_member_with_an_address() {
        for (name, url) in [("b", "http://127.0.0.1:1"), ("a", "127.0.0.1")] {
            let folder = tempfile::tempdir().unwrap();
            let file = [encode_restore(&restore_of(name, &[("a", url)], b"")), snapshot()].concat();
            fs::write(folder.path().join(SNAPSHOT), file).unwrap();
            let refused = open(folder.path(), &folder.path().join(LOG)).err().unwrap();
            assert!(matches!(refused, DataDirError::Restored { .. }), "{refused}");
        }
    }

    #[test]
    fn two_members_cannot_share_a_log() {
        let folder = tempfile::tempdir().unwrap();
        let (path, other) = (folder.path().join("a"), folder.path().join("b"));
        let storage = open(&path, &path.join(LOG)).unwrap();
        let refused = open(&other, &path.join(LOG)).err().unwrap();
        assert!(matches!(refused, DataDirError::LogInUse { .. }), "{refused}");
        assert!(!holds_data(&other), "nothing may have been created");
        drop(storage);
        open(&other, &path.join(LOG)).unwrap();
    }

    #[test]
    fn an_unfinished_store_is_unclaimed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        assert!(!holds_data(path));
        let storage = open(path, &path.join(LOG)).unwrap();
        assert!(holds_data(path) && is_unclaimed(&storage).unwrap());
        stentor_state::set_identity(&*storage.engine, &Default::default()).unwrap();
        assert!(!is_unclaimed(&storage).unwrap());
        drop(storage);
        // A restored snapshot counts as data, although it belongs to no cluster yet.
        fs::remove_dir_all(path.join(STORE)).unwrap();
        fs::write(path.join(SNAPSHOT), snapshot()).unwrap();
        assert!(!is_unclaimed(&open(path, &path.join(LOG)).unwrap()).unwrap());
    }
}
