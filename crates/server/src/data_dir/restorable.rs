//! The store from which `stentor journal restore` creates a cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_state::Store;

use super::cache::CACHE;
use super::member_file::MemberFile;
use super::{
    Cache, Contents, DataDirError, MEMBER, RESTORING, SNAPSHOT, build, default_log, files, lock,
    snapshot_has_members,
};
use crate::os::fd_limit::DescriptorShare;

/// The store in a directory that `stentorctl snapshot restore` has prepared, or in the cache of a stopped member.
pub(crate) struct Restorable {
    pub(crate) store: Store,
    /// Dropped after the store.
    source: Source,
}

enum Source {
    Snapshot { member: PathBuf, _lock: fs::File },
    Cache { _lock: Cache },
}

impl Restorable {
    /// Opens the store, and locks the directory. A snapshot stays in place until [`Restorable::finish`].
    pub(crate) fn open(path: &Path) -> Result<Restorable, DataDirError> {
        let unusable = |why| DataDirError::NotRestorable {
            path: path.to_path_buf(),
            why,
        };
        let (engine, source) = match Contents::of(path, &default_log(path)) {
            Err(DataDirError::OfJournal { .. }) => {
                let cache = Cache::lock(path)?;
                (
                    cache
                        .open(stentor_node::Memory::of(0), DescriptorShare::All)?
                        .engine,
                    Source::Cache { _lock: cache },
                )
            }
            Ok(contents) if contents.awaits_restore() => {
                let failed = |cause| DataDirError::io(path, cause).or_wrong_owner(&[path]);
                let lock = lock(path).map_err(failed)?;
                if snapshot_has_members(path).map_err(failed)? {
                    return Err(unusable(
                        "its snapshot was restored with --initial-cluster, for members that use Raft",
                    ));
                }
                let member = path.join(MEMBER);
                build(&member, &member.join(SNAPSHOT), &member.join(RESTORING))?;
                let engine =
                    RocksDbEngine::open_existing(member.join(RESTORING), &Options::replayed())?;
                (
                    Arc::new(engine) as _,
                    Source::Snapshot {
                        member,
                        _lock: lock,
                    },
                )
            }
            Ok(_) => {
                return Err(unusable(
                    "it contains neither a snapshot to restore nor the cache of a journal",
                ));
            }
            Err(error) => return Err(error),
        };
        let store = Store::open_shared(engine, stentor_mvcc::Options::default())?;
        if matches!(source, Source::Cache { .. }) && store.view().applied().index == 0 {
            return Err(unusable("its cache is empty"));
        }
        Ok(Restorable { store, source })
    }

    /// Removes a snapshot that was restored, and leaves an empty cache in its place. A cache is kept.
    pub(crate) fn finish(self) -> Result<(), DataDirError> {
        let Restorable { store, source } = self;
        drop(store);
        let Source::Snapshot { member, .. } = &source else {
            return Ok(());
        };
        // The cache precedes the new file `identity`, so that a start without --journal never finds the directory new.
        files::remove_all(&member.join(RESTORING))
            .and_then(|()| fs::create_dir(member.join(CACHE)))
            .and_then(|()| fs::remove_file(member.join(SNAPSHOT)))
            .and_then(|()| MemberFile::default().write(member))
            .map_err(|cause| DataDirError::io(member, cause))
    }
}
