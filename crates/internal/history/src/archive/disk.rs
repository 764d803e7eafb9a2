//! The place of an archive.

use std::sync::Arc;

use parking_lot::Mutex;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Engine, EngineError};

/// Free space on the disk that an archive shares with its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Space {
    /// The archive may grow up to its quota.
    #[default]
    Enough,
    /// The archive should stop growing.
    Low,
    /// The store may soon need the space that the archive takes.
    Exhausted,
}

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

    /// Returns how much space is free.
    fn space(&self) -> Space;
}

/// Storage for an archive in memory. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<Memory>>);

#[derive(Default)]
struct Memory {
    disk: Disk,
    space: Space,
}

impl MemoryDisk {
    /// Returns the simulated disk of the current engine, to inject faults.
    pub fn disk(&self) -> Disk {
        self.0.lock().disk.clone()
    }

    /// Sets the free space that the disk reports.
    pub fn set_space(&self, space: Space) {
        self.0.lock().space = space;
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

    fn space(&self) -> Space {
        self.0.lock().space
    }
}
