//! The place of an archive.

use std::sync::Arc;

use parking_lot::Mutex;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Engine, EngineError};

/// Storage for an [`Archive`](crate::Archive), such as a directory.
pub trait ArchiveDisk: Send + Sync {
    /// Opens the engine, or creates an empty one.
    ///
    /// # Errors
    /// Returns an error if the engine can't be opened.
    fn open(&self) -> Result<Arc<dyn Engine>, EngineError>;

    /// Removes the engine, which is closed, if there is one. Must work on a full disk.
    ///
    /// # Errors
    /// Returns an error if some of it remains.
    fn remove(&self) -> Result<(), EngineError>;

    /// Returns true if the store may soon need the space that the archive takes.
    fn is_short_of_space(&self) -> bool;
}

/// Storage for an archive in memory. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<Memory>>);

#[derive(Default)]
struct Memory {
    disk: Disk,
    is_short_of_space: bool,
}

impl MemoryDisk {
    /// Returns the simulated disk of the current engine, to inject faults.
    pub fn disk(&self) -> Disk {
        self.0.lock().disk.clone()
    }

    /// Simulates a disk that is nearly full.
    pub fn set_short_of_space(&self, is_short: bool) {
        self.0.lock().is_short_of_space = is_short;
    }
}

impl ArchiveDisk for MemoryDisk {
    fn open(&self) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(MemoryEngine::open(&self.disk())?))
    }

    fn remove(&self) -> Result<(), EngineError> {
        self.0.lock().disk = Disk::new();
        Ok(())
    }

    fn is_short_of_space(&self) -> bool {
        self.0.lock().is_short_of_space
    }
}
