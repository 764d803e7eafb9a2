//! The directory with the archive of compacted history.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_history::ArchiveDisk;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_mvcc::engine::{Engine, EngineError};
use tracing::info;

/// Name of the archive within the data directory.
const HISTORY: &str = "history";

/// Name of the archive while it is being deleted, so that a part of it is never opened.
const REMOVED: &str = "history.removed";

/// Free space in bytes that the archive leaves to the log and the store.
const RESERVED_BYTES: u64 = 512 << 20;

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

    fn is_short_of_space(&self) -> bool {
        let free = rustix::fs::statvfs(&self.data_dir).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        free.is_ok_and(|free| free < RESERVED_BYTES)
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
