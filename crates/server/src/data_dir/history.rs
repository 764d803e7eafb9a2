//! The directory with the archive of compacted history.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_mvcc::history::{ArchiveDisk, Space};
use tracing::info;

use crate::os::files;

/// Name of the archive, which is beside the store.
pub(super) const HISTORY: &str = "history";

/// Name that the archive has while it is being deleted, so that a partly deleted archive is never opened.
const REMOVED: &str = "history.removed";

/// Name of the directory with the archives that were set aside, which are numbered from 1.
pub(super) const SET_ASIDE: &str = "history.aside";

/// Free space in bytes that the archive leaves to the log and the store.
const RESERVED_BYTES: u64 = 512 << 20;

// The archive stops growing before it has to shrink.
const _: () = assert!(RESERVED_BYTES < files::LOW_BYTES);

/// Storage for compacted history in a data directory.
pub(super) struct HistoryDir {
    parent: PathBuf,
}

impl HistoryDir {
    pub(super) fn of(parent: &Path) -> HistoryDir {
        HistoryDir {
            parent: parent.to_path_buf(),
        }
    }

    /// Moves the archive into `directory`, under the lowest free number.
    fn move_into(&self, directory: &Path) -> io::Result<()> {
        fs::create_dir_all(directory)?;

        let mut number = 1_u64;
        while directory.join(number.to_string()).try_exists()? {
            number += 1;
        }

        fs::rename(
            self.parent.join(HISTORY),
            directory.join(number.to_string()),
        )
    }
}

impl ArchiveDisk for HistoryDir {
    fn open(&self) -> Result<Arc<dyn Engine>, EngineError> {
        files::remove_all(&self.parent.join(REMOVED)).map_err(engine_error)?;

        // Use small limits: the archive is rarely read, and its file descriptors come from the fixed reserve.
        let mut options = Options::replayed();
        options.block_cache_bytes = 2 << 20;
        options.memtable_bytes = 8 << 20;
        options.max_open_tables = 32;
        let engine = RocksDbEngine::open(self.parent.join(HISTORY), &options)?;
        Ok(Arc::new(engine))
    }

    fn exists(&self) -> bool {
        // If the check fails, opening the archive reports the reason.
        self.parent.join(HISTORY).try_exists().unwrap_or(true)
    }

    fn set_aside(&self) -> Result<(), EngineError> {
        let directory = self.parent.join(SET_ASIDE);
        self.move_into(&directory).map_err(|error| {
            let action = format!("move {HISTORY} to {}", directory.display());
            EngineError::from_io(&action, &error)
        })
    }

    fn remove_set_aside(&self) -> Result<(), EngineError> {
        let path = self.parent.join(SET_ASIDE);
        let removed = files::unless_missing(fs::remove_dir_all(&path)).map_err(engine_error)?;
        if removed.is_some() {
            info!(path = %path.display(), "removed the compacted history that was set aside");
        }
        Ok(())
    }

    fn remove(&self) -> Result<(), EngineError> {
        files::remove_atomically(&self.parent.join(HISTORY), &self.parent.join(REMOVED))
            .map_err(engine_error)
    }

    fn space(&self) -> Space {
        match files::free_bytes(&self.parent) {
            Some(..RESERVED_BYTES) => Space::Exhausted,
            Some(RESERVED_BYTES..files::LOW_BYTES) => Space::Low,
            // Unknown free space counts as enough, since a write to a full disk fails anyway.
            _ => Space::Enough,
        }
    }
}

fn engine_error(error: io::Error) -> EngineError {
    EngineError::Io(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use stentor_mvcc::Store;
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_mvcc::history::{Archive, ArchiveStep, Retention, SetAsideReason};
    use stentor_proto::etcdserverpb::PutRequest;

    use super::*;

    const SECRET: &[u8] = b"7fQ2-secret-kZp9xW4";
    const HOUR: Duration = Duration::from_secs(3_600);

    fn open(store: &Store, directory: &Path) -> Result<Archive, EngineError> {
        Archive::new(
            store,
            Arc::new(HistoryDir::of(directory)),
            Retention {
                age: HOUR,
                quota_bytes: u64::MAX,
            },
        )
    }

    fn settle(archive: &Archive, store: &Store, now: Duration) {
        while !matches!(
            archive.step(store, 1, now).unwrap(),
            ArchiveStep::Idle { .. }
        ) {}
    }

    /// Returns a store whose closed archive contains the secret.
    fn with_secret(directory: &Path) -> Store {
        let store = Store::open(
            MemoryEngine::open(&Disk::new()).unwrap(),
            Default::default(),
        )
        .unwrap();
        let archive = open(&store, directory).unwrap();
        settle(&archive, &store, Duration::ZERO);

        for value in [SECRET, b"replaced", b"again"] {
            store
                .put(PutRequest {
                    key: "k".into(),
                    value: value.into(),
                    ..Default::default()
                })
                .unwrap();
        }

        store.compact(store.view().revision()).unwrap();
        settle(&archive, &store, HOUR / 10);
        store
    }

    fn has_secret(archive: &Path) -> bool {
        let mut contents = fs::read_dir(archive)
            .unwrap()
            .filter_map(|file| fs::read(file.unwrap().path()).ok());
        contents.any(|content| content.windows(SECRET.len()).any(|bytes| bytes == SECRET))
    }

    #[test]
    fn expired_values_are_erased_from_the_files() {
        let directory = tempfile::tempdir().unwrap();
        let store = with_secret(directory.path());
        assert!(has_secret(&directory.path().join(HISTORY)));
        let archive = open(&store, directory.path()).unwrap();
        settle(&archive, &store, Duration::ZERO);
        settle(&archive, &store, 2 * HOUR);
        // RocksDB deletes obsolete files in the background, and finishes that when it is closed.
        drop(archive);
        assert!(!has_secret(&directory.path().join(HISTORY)));
    }

    #[test]
    fn no_error_of_opening_deletes_the_archive() {
        let directory = tempfile::tempdir().unwrap();
        let store = with_secret(directory.path());
        let path = directory.path().join(HISTORY);

        let other_process = HistoryDir::of(directory.path()).open().unwrap();
        assert!(
            open(&store, directory.path())
                .unwrap()
                .step(&store, 1, Duration::ZERO)
                .is_err()
        );
        drop(other_process);

        let format = fs::read_to_string(path.join("FORMAT")).unwrap();
        fs::write(
            path.join("FORMAT"),
            format.replace(|c: char| c.is_ascii_digit(), "99"),
        )
        .unwrap();
        assert!(matches!(
            open(&store, directory.path()),
            Err(EngineError::TooNew { .. })
        ));
        assert!(has_secret(&path));

        // The second archive doesn't replace the first one.
        for _ in 0..2 {
            fs::write(path.join("FORMAT"), "damaged").unwrap();
            let archive = open(&store, directory.path()).unwrap();
            assert_eq!(
                archive.step(&store, 1, Duration::ZERO).unwrap(),
                ArchiveStep::SetAside(SetAsideReason::Damaged)
            );
            settle(&archive, &store, Duration::ZERO);
        }
        assert!(has_secret(&directory.path().join(SET_ASIDE).join("1")) && !has_secret(&path));
    }
}
