//! The directory with the archive of compacted history.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_history::{ArchiveDisk, Space};
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_mvcc::engine::{Engine, EngineError};
use tracing::info;

/// Name of the archive within the data directory.
const HISTORY: &str = "history";

/// Name of the archive while it is being deleted, so that a part of it is never opened.
const REMOVED: &str = "history.removed";

/// Free space in bytes that the archive leaves to the log and the store.
const RESERVED_BYTES: u64 = 512 << 20;

/// Free space in bytes below which the archive stops growing.
const LOW_BYTES: u64 = 768 << 20;

/// Storage for compacted history in a data directory.
pub(super) struct HistoryDir {
    data_dir: PathBuf,
}

impl HistoryDir {
    pub(super) fn of(data_dir: &Path) -> HistoryDir {
        HistoryDir { data_dir: data_dir.to_path_buf() }
    }

    /// Deletes what remains of an earlier archive.
    fn finish_removing(&self) -> Result<(), EngineError> {
        unless_missing(fs::remove_dir_all(self.data_dir.join(REMOVED))).map(drop)
    }
}

impl ArchiveDisk for HistoryDir {
    fn open(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.finish_removing()?;
        // The archive is rarely read, and its file descriptors come from the reserve.
        let options =
            Options { block_cache_bytes: 2 << 20, memtable_bytes: 8 << 20, max_open_tables: 32, ..Options::replayed() };
        Ok(Arc::new(RocksDbEngine::open(self.data_dir.join(HISTORY), &options)?))
    }

    fn remove(&self) -> Result<(), EngineError> {
        self.finish_removing()?;
        let path = self.data_dir.join(HISTORY);
        if unless_missing(fs::rename(&path, self.data_dir.join(REMOVED)))? {
            info!(path = %path.display(), "removing compacted history");
        }
        self.finish_removing()
    }

    fn space(&self) -> Space {
        let free = rustix::fs::statvfs(&self.data_dir).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        match free {
            Ok(..RESERVED_BYTES) => Space::Exhausted,
            Ok(RESERVED_BYTES..LOW_BYTES) => Space::Low,
            // A failed write shows a full disk as well.
            Ok(_) | Err(_) => Space::Enough,
        }
    }
}

/// Returns whether the file of an operation existed.
fn unless_missing(result: io::Result<()>) -> Result<bool, EngineError> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(EngineError::Io(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use stentor_history::{Archive, Retention, Step};
    use stentor_mvcc::Store;
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_proto::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn expired_values_are_erased_from_the_files() {
        const SECRET: &[u8] = b"7fQ2-secret-kZp9xW4";
        const HOUR_MS: u64 = 3_600_000;
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(MemoryEngine::open(&Disk::new()).unwrap(), Default::default()).unwrap();
        let retention = Retention { age: Duration::from_millis(HOUR_MS), quota_bytes: u64::MAX };
        let archive = Archive::new(&store, 1, Arc::new(HistoryDir::of(directory.path())), retention);
        let run_after = |hours: u64| {
            while !matches!(archive.step(&store, store.now() + hours * HOUR_MS).unwrap(), Step::Idle { .. }) {}
        };
        let has_secret = || {
            let files = fs::read_dir(directory.path().join(HISTORY)).unwrap();
            let mut contents = files.filter_map(|file| fs::read(file.unwrap().path()).ok());
            contents.any(|content| content.windows(SECRET.len()).any(|bytes| bytes == SECRET))
        };
        run_after(0);
        for value in [SECRET, b"replaced", b"again"] {
            store.put(PutRequest { key: "k".into(), value: value.into(), ..Default::default() }).unwrap();
        }
        store.compact(store.view().revision()).unwrap();
        run_after(0);
        assert!(has_secret());
        run_after(2);
        // RocksDB deletes obsolete files in the background, and finishes that when it is closed.
        drop(archive);
        assert!(!has_secret());
    }
}
