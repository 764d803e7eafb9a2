//! Storage for stores under test, with simulated crashes.

use std::sync::Arc;

use stentor_mvcc::engine::Engine;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};

/// Storage that outlives the engines opened on it.
pub(crate) trait TestStorage {
    /// Creates empty storage of the same kind.
    fn another(&self) -> Self;

    fn open(&self) -> Arc<dyn Engine>;

    /// Simulates a crash of the machine. Engines opened before become unusable.
    fn crash(&mut self);

    /// Makes all data durable without the engine's involvement. Returns false if not supported.
    fn write_back(&self) -> bool;
}

/// The simulated disk of the in-memory engine.
pub(crate) struct Memory(pub Disk);

impl Memory {
    pub(crate) fn new() -> Memory {
        Memory(Disk::new())
    }
}

impl TestStorage for Memory {
    fn another(&self) -> Memory {
        Memory::new()
    }

    fn open(&self) -> Arc<dyn Engine> {
        Arc::new(MemoryEngine::open(&self.0).expect("opening a healthy disk"))
    }

    fn crash(&mut self) {
        self.0.crash();
    }

    fn write_back(&self) -> bool {
        self.0.write_back();
        true
    }
}

/// A directory for RocksDB. A crash keeps the current content of its files.
#[cfg(feature = "rocksdb")]
pub(crate) struct RocksDb {
    directory: tempfile::TempDir,
    options: stentor_mvcc::engine::rocksdb::Options,
    /// The directory before the last crash, since an engine may still have it open.
    left_behind: Option<tempfile::TempDir>,
}

#[cfg(feature = "rocksdb")]
impl RocksDb {
    pub(crate) fn new(durability: stentor_mvcc::engine::Durability) -> RocksDb {
        use stentor_mvcc::engine::{Durability, rocksdb::Options};
        let options = match durability {
            Durability::Synced => Options::default(),
            Durability::Buffered => Options::replayed(),
        };
        RocksDb {
            directory: temporary(),
            options,
            left_behind: None,
        }
    }
}

/// Creates a directory in memory if possible, since these tests sync frequently and don't depend on a real disk.
#[cfg(feature = "rocksdb")]
fn temporary() -> tempfile::TempDir {
    let in_memory = tempfile::Builder::new()
        .prefix("stentor-test-")
        .tempdir_in("/dev/shm");
    in_memory
        .or_else(|_| tempfile::tempdir())
        .expect("a temporary directory")
}

/// Copies the files of a directory consistently. Repeats if the engine's threads have changed some meanwhile.
#[cfg(feature = "rocksdb")]
fn copy_at_once(from: &std::path::Path) -> tempfile::TempDir {
    let files = || {
        let listed = std::fs::read_dir(from).expect("listing a data directory");
        let file = |entry: std::fs::DirEntry| {
            let metadata = entry.metadata().ok()?;
            Some((entry.file_name(), metadata.len(), metadata.modified().ok()?))
        };
        let mut files: Vec<_> = listed
            .filter_map(|entry| file(entry.expect("listing a data directory")))
            .collect();
        files.sort();
        files
    };
    for _ in 0..1000 {
        let before = files();
        let copy = temporary();
        let copied = before
            .iter()
            .all(|(name, ..)| std::fs::copy(from.join(name), copy.path().join(name)).is_ok());
        if copied && files() == before {
            return copy;
        }
    }
    panic!("{} does not come to rest", from.display());
}

#[cfg(feature = "rocksdb")]
impl TestStorage for RocksDb {
    fn another(&self) -> RocksDb {
        RocksDb {
            directory: temporary(),
            options: self.options.clone(),
            left_behind: None,
        }
    }

    fn open(&self) -> Arc<dyn Engine> {
        let engine = stentor_mvcc::engine::rocksdb::RocksDbEngine::open(
            self.directory.path(),
            &self.options,
        );
        Arc::new(engine.expect("opening a healthy directory"))
    }

    fn crash(&mut self) {
        let left = copy_at_once(self.directory.path());
        self.left_behind = Some(std::mem::replace(&mut self.directory, left));
    }

    fn write_back(&self) -> bool {
        false
    }
}
