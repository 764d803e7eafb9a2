//! The storage that holds an archive's engine.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::engine::memory::{Disk, MemoryEngine};
use crate::engine::{Engine, EngineError};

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

/// Storage for an [`Archive`](crate::history::Archive), such as a directory.
pub trait ArchiveDisk: Send + Sync {
    /// Opens the engine, or creates an empty one.
    ///
    /// # Errors
    /// Returns an error if the engine can't be opened.
    fn open(&self) -> Result<Arc<dyn Engine>, EngineError>;

    /// Returns whether there is an engine.
    fn exists(&self) -> bool;

    /// Moves the engine, which is closed, to a new place from which it is never opened.
    ///
    /// # Errors
    /// Returns an error if it is still in its place.
    fn set_aside(&self) -> Result<(), EngineError>;

    /// Removes all engines that were set aside. Must work on a full disk.
    ///
    /// # Errors
    /// Returns an error if some of them remain.
    fn remove_set_aside(&self) -> Result<(), EngineError>;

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
pub struct MemoryDisk(Arc<Mutex<MemoryDiskState>>);

#[derive(Default)]
struct MemoryDiskState {
    disk: Disk,
    exists: bool,
}

impl MemoryDisk {
    /// Returns the disk of the current engine.
    pub fn disk(&self) -> Disk {
        self.0.lock().disk.clone()
    }
}

impl ArchiveDisk for MemoryDisk {
    fn open(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.0.lock().exists = true;
        Ok(Arc::new(MemoryEngine::open(&self.disk())?))
    }

    fn exists(&self) -> bool {
        self.0.lock().exists
    }

    fn set_aside(&self) -> Result<(), EngineError> {
        self.remove()
    }

    fn remove_set_aside(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn remove(&self) -> Result<(), EngineError> {
        *self.0.lock() = MemoryDiskState::default();
        Ok(())
    }

    fn space(&self) -> Space {
        Space::Enough
    }
}
