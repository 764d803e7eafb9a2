//! The data directory of a member on a journal, which holds only a local store.
//!
//! The store and the archive are in the subdirectory [`LOCAL_STORE`]. Nothing outside it is ever deleted, so a wrong
//! `--data-dir` can't cost the data of a member that uses Raft.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_conventions::durable;
use stentor_conventions::memory::MemorySizes;
use stentor_mvcc::engine::EngineError;
use stentor_node::Storage;

use super::files::{create_private, unless_missing};
use super::{
    Contents, DataDirError, DataDirFault, IfMissing, MEMBER, aside, default_log, history,
    lock_and_keep_etcd_out, stores, versions,
};
use crate::os::fd_limit::DescriptorShare;

/// Name of the local store within [`MEMBER`].
pub(super) const LOCAL_STORE: &str = "journal-cache";

/// Maximum number of damaged local stores that are kept, so that a member which keeps restarting doesn't fill its disk.
const MAX_DAMAGED_LOCAL_STORES: usize = 3;

/// Name of a file in the local store that records damage, since the next start might not detect that damage by itself.
const DAMAGE_NOTE: &str = "damage";

/// The data directory of a member on a journal. It is locked against other processes while this value exists.
pub(crate) struct LocalStoreDir {
    path: PathBuf,
    /// The folder [`MEMBER`].
    member: PathBuf,
    _lock: File,
}

impl LocalStoreDir {
    /// Checks that a directory is new, or has a local store in a format that this version reads. Changes nothing.
    pub(crate) fn check(path: &Path) -> Result<(), DataDirError> {
        let contents = match Contents::of(path, &default_log(path)) {
            Err(DataDirError::OfJournal { .. }) => {
                return versions::refuse_newer_stores(&path.join(MEMBER).join(LOCAL_STORE));
            }
            contents => contents?,
        };

        if contents.awaits_restore() {
            Err(DataDirError::RestoreIntoJournal {
                path: path.to_path_buf(),
            })
        } else if contents.is_new() {
            Ok(())
        } else {
            Err(DataDirError::OfRaft {
                path: path.to_path_buf(),
            })
        }
    }

    /// Locks the directory, and creates it if it is missing.
    pub(crate) fn lock(path: &Path) -> Result<LocalStoreDir, DataDirError> {
        LocalStoreDir::check(path)?;

        let member = path.join(MEMBER);
        let lock = lock_and_keep_etcd_out(path)
            .map_err(|cause| DataDirError::io_or_wrong_owner(path, cause))?;
        Ok(LocalStoreDir {
            path: path.to_path_buf(),
            member,
            _lock: lock,
        })
    }

    /// Opens the store, and creates it if there is none.
    pub(crate) fn open(
        &self,
        memory: MemorySizes,
        descriptors: DescriptorShare,
    ) -> Result<Storage, DataDirError> {
        let local_store = self.member.join(LOCAL_STORE);
        create_private(&local_store).map_err(|cause| self.io_error(cause))?;

        let note = unless_missing(fs::read(local_store.join(DAMAGE_NOTE)));
        if let Some(damage) = note.map_err(|cause| self.io_error(cause))? {
            return Err(DataDirFault::Noted(String::from_utf8_lossy(&damage).into_owned()).into());
        }

        // Enable the engine's own write-ahead log. There is no Raft log, but the local store must keep its writes
        // across a crash to reveal data that the database has lost. Flushing often instead would create many small
        // tables.
        let mut options = stores::options(memory, descriptors);
        options.write_ahead_log = true;
        let (engine, received) = stores::open(&self.path, &local_store, IfMissing::Create, options)
            .map_err(|error| match error {
                EngineError::NeedsLog(_) => {
                    DataDirFault::Noted("the local store has an earlier format".to_owned()).into()
                }
                error => DataDirError::from(error).or_wrong_owner(&[&local_store]),
            })?;

        Ok(Storage {
            engine,
            // The log is in the database.
            log: Arc::new(stentor_raft::log::memory::MemoryLogDisk::new()),
            received: Arc::new(received),
            archive: Arc::new(history::HistoryDir::of(&local_store)),
            // A local store can't vouch for the journal.
            boot_marker: Arc::new(std::sync::atomic::AtomicBool::default()),
        })
    }

    /// Returns whether a store or the archive is still open. RocksDB writes to its directory until it is closed.
    pub(crate) fn is_open(&self) -> Result<bool, DataDirError> {
        aside::is_any_open(&self.member.join(LOCAL_STORE)).map_err(|cause| self.io_error(cause))
    }

    /// Makes later attempts to open this local store fail.
    pub(crate) fn note_damage(&self, damage: &dyn std::error::Error) -> Result<(), DataDirError> {
        let note = self.member.join(LOCAL_STORE).join(DAMAGE_NOTE);
        durable::replace(&note, damage.to_string().as_bytes(), 0o666)
            .map_err(|cause| self.io_error(cause))
    }

    /// Moves a damaged local store aside; it must be closed. It isn't deleted, since it can't be compared with the
    /// journal and so may contain writes that the database lacks.
    pub(crate) fn set_aside(&self) -> Result<(), DataDirError> {
        let earlier = aside::earlier(&self.path).map_err(|cause| self.io_error(cause))?;
        if earlier.len() >= MAX_DAMAGED_LOCAL_STORES {
            return Err(DataDirError::DamagedTooOften {
                path: self.path.clone(),
            });
        }

        aside::set_stores_aside(&self.path, &self.member, &[self.member.join(LOCAL_STORE)])
            .map_err(|cause| self.io_error(cause))
    }

    fn io_error(&self, cause: io::Error) -> DataDirError {
        DataDirError::io_or_wrong_owner(&self.path, cause)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::member;
    use super::super::{DataDir, SNAPSHOT, StartMode, files};
    use super::*;

    #[test]
    fn a_local_store_and_the_data_of_a_raft_member_are_never_mixed() {
        let local_store = tempfile::tempdir().unwrap();
        let raft = tempfile::tempdir().unwrap();
        let for_raft = |path: &Path| {
            DataDir::lock(path, &default_log(path)).and_then(|directory| {
                directory.open(StartMode::Normal, MemorySizes::of(0), DescriptorShare::All)
            })
        };
        LocalStoreDir::lock(local_store.path())
            .unwrap()
            .open(MemorySizes::of(0), DescriptorShare::All)
            .unwrap();
        for_raft(raft.path()).unwrap();
        let before =
            [&local_store, &raft].map(|folder| files::names(&member(folder.path())).unwrap());

        assert!(matches!(
            for_raft(local_store.path()),
            Err(DataDirError::OfJournal { .. })
        ));
        assert!(matches!(
            LocalStoreDir::lock(raft.path()),
            Err(DataDirError::OfRaft { .. })
        ));
        assert_eq!(
            [&local_store, &raft].map(|folder| files::names(&member(folder.path())).unwrap()),
            before
        );
    }

    #[test]
    fn a_relay_or_a_restore_is_no_local_store() {
        for (name, says) in [
            (crate::config::relay::COPY, "relay"),
            (SNAPSHOT, "stentor journal restore"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            fs::write(member(folder.path()).join(name), "").unwrap();
            let refused = LocalStoreDir::lock(folder.path())
                .err()
                .unwrap()
                .to_string();
            assert!(refused.contains(says), "{refused}");
        }
    }

    #[test]
    fn a_damaged_local_store_is_kept_but_not_opened_again() {
        let folder = tempfile::tempdir().unwrap();
        let local_store = LocalStoreDir::lock(folder.path()).unwrap();
        assert!(matches!(
            LocalStoreDir::lock(folder.path()),
            Err(DataDirError::InUse { .. })
        ));

        let storage = local_store
            .open(MemorySizes::of(0), DescriptorShare::All)
            .unwrap();
        assert!(local_store.is_open().unwrap());
        drop(storage);

        local_store.note_damage(&DataDirFault::StoreEmpty).unwrap();
        assert!(
            local_store
                .open(MemorySizes::of(0), DescriptorShare::All)
                .err()
                .unwrap()
                .is_damage()
        );

        local_store.set_aside().unwrap();
        local_store
            .open(MemorySizes::of(0), DescriptorShare::All)
            .unwrap();
        assert!(
            aside::earlier(folder.path()).unwrap()[0]
                .join(MEMBER)
                .join(LOCAL_STORE)
                .join(DAMAGE_NOTE)
                .exists()
        );

        for number in 1..MAX_DAMAGED_LOCAL_STORES {
            fs::create_dir(folder.path().join(format!("damaged.{number}"))).unwrap();
        }
        assert!(matches!(
            local_store.set_aside(),
            Err(DataDirError::DamagedTooOften { .. })
        ));
    }
}
