//! Storage of a member: its store, its log, and stores received from other members.
//!
//! [`Storage`] says where they are kept, and `open.rs` opens them at a start.

mod fork;
mod open;
mod received_store;
mod vouching;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::engine::{Engine, EngineError, memory};
use stentor_mvcc::history::{ArchiveDisk, MemoryDisk};
use stentor_raft::log;
use stentor_raft::log::memory::Clear;

pub use self::open::diagnose;
pub(crate) use self::open::{OpenedStorage, open, open_store};
pub(crate) use self::received_store::ReceivedStore;
pub(crate) use self::vouching::Vouching;
use crate::bootstrap::{self, KeptLog, Remembered};

/// The parts of a member's data. They belong together: never open one of them without the others, and never combine
/// parts of different members.
#[derive(Clone)]
pub struct Storage {
    /// Engine of the store. It may lose recent writes in a crash, which are then replayed from the log.
    pub engine: Arc<dyn Engine>,
    /// The log.
    pub log: Arc<dyn log::LogDisk>,
    /// Storage for received stores, next to the current one.
    pub received: Arc<dyn Received>,
    /// Storage for compacted history.
    pub archive: Arc<dyn ArchiveDisk>,
    /// Tells whether the store and the log can be an older copy.
    pub boot_marker: Arc<dyn BootMarker>,
}

/// A note that a member's files were current at some time in this boot of the machine. It outlasts a crash of the
/// process, but neither a reboot nor a replacement of the files. See docs/design/rollbacks.md.
pub trait BootMarker: Send + Sync {
    /// Returns whether the note is there.
    fn is_set(&self) -> bool;

    /// Leaves the note.
    ///
    /// # Errors
    /// Returns an error if it can't be written.
    fn set(&self) -> io::Result<()>;
}

impl BootMarker for AtomicBool {
    fn is_set(&self) -> bool {
        self.load(Ordering::Relaxed)
    }

    fn set(&self) -> io::Result<()> {
        self.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Storage for a store that another member sends. The received store replaces the current one only after the log was
/// reset to it. Until then, the log belongs to the current store.
pub trait Received: Send + Sync {
    /// Creates an empty engine for the store. Stores received earlier are removed unless they are in use.
    ///
    /// # Errors
    /// Returns an error if the engine can't be created.
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError>;

    /// Marks the last received store as complete on disk. Incomplete ones are deleted at the next start to free space.
    ///
    /// # Errors
    /// Returns an error if the mark can't be written.
    fn complete(&self) -> Result<(), EngineError> {
        // Memory needs no cleanup.
        Ok(())
    }

    /// Returns an existing received store, which may be incomplete, at startup. After a rejection, returns the next
    /// one.
    ///
    /// # Errors
    /// Returns an error if the store can't be opened.
    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError>;

    /// Makes the store that `begin` or `find` returned last the current one, starting with the next start of the
    /// member.
    ///
    /// # Errors
    /// Returns an error if the change can't be recorded.
    fn adopt(&self) -> Result<(), EngineError>;

    /// Rejects the store that `begin` or `find` returned last.
    fn reject(&self);

    /// Removes stores that are no longer used, as far as this is possible now.
    fn tidy(&self);

    /// Returns the folders with old data that the member doesn't use, and that its operator can move to make room.
    fn movable_folders(&self) -> Vec<PathBuf> {
        // Only a data directory keeps any.
        Vec::new()
    }
}

/// Disks of a member in memory, which outlive it.
#[derive(Clone)]
pub struct Disks {
    engine: Arc<Mutex<Engines>>,
    log: Arc<dyn Clear>,
    /// Disk of compacted history.
    pub archive: MemoryDisk,
    boot_marker: Arc<AtomicBool>,
}

#[derive(Default)]
struct Engines {
    present: memory::Disk,
    received: Option<memory::Disk>,
}

impl Default for Disks {
    fn default() -> Disks {
        Disks::of(
            memory::Disk::new(),
            Arc::new(log::memory::MemoryLogDisk::new()),
        )
    }
}

impl Disks {
    /// Creates empty disks.
    pub fn new() -> Disks {
        Disks::default()
    }

    /// Combines a disk for the store and a disk for the log.
    pub fn of(engine: memory::Disk, log: Arc<dyn Clear>) -> Disks {
        let engines = Engines {
            present: engine,
            received: None,
        };
        Disks {
            engine: Arc::new(Mutex::new(engines)),
            log,
            archive: MemoryDisk::default(),
            boot_marker: Arc::default(),
        }
    }

    /// Returns the disk of the current store.
    pub fn engine(&self) -> memory::Disk {
        self.engine.lock().present.clone()
    }

    /// Returns the disk of a store that was received but not adopted.
    pub fn received(&self) -> Option<memory::Disk> {
        self.engine.lock().received.clone()
    }

    /// Opens the disks for a member. Only one member may use them at a time.
    ///
    /// # Errors
    /// Returns an error if the disk of the store contains other data.
    pub fn storage(&self) -> Result<Storage, EngineError> {
        let engine = Arc::new(MemoryEngine::open(&self.engine())?);
        Ok(Storage {
            engine,
            log: self.log.clone(),
            received: Arc::new(self.clone()),
            archive: Arc::new(self.archive.clone()),
            boot_marker: self.boot_marker.clone(),
        })
    }

    /// Returns what the store says about its member, or `None` if it is new or unreadable.
    /// No member may be using the disks.
    pub fn remembered(&self) -> Option<Remembered> {
        let engine = MemoryEngine::open(&self.engine()).ok()?;
        let identity = stentor_state::identity(&engine).ok()??;

        let members = stentor_state::members(&engine).unwrap_or_default();
        let others = members
            .iter()
            .filter(|member| member.id != identity.member_id);
        let lineage_id = stentor_state::lineage(&engine).map_or(0, |lineage| lineage.id);

        Some(Remembered {
            cluster_id: Some(identity.cluster_id),
            lineage_id: (lineage_id != 0).then_some(lineage_id),
            member_id: Some(identity.member_id),
            peer_urls: others.flat_map(|member| member.peer_urls.clone()).collect(),
            log: identity.log_id.map(|id| KeptLog {
                id,
                lineage_id,
                min_vote_position: bootstrap::min_vote_position(&identity),
            }),
        })
    }

    /// Empties the disks. No member may be using them.
    pub fn clear(&self) {
        // Removing an archive in memory can't fail.
        let _ = self.archive.remove();
        *self.engine.lock() = Engines::default();
        self.log.clear();
    }

    /// Returns the marker that [`Disks::reboot`] removes. Disks that are [combined](Disks::of) anew begin without it.
    pub fn boot_marker(&self) -> &dyn BootMarker {
        &*self.boot_marker
    }

    /// Simulates a reboot of the machine, after which the member can't rule out that the disks are an older copy.
    pub fn reboot(&self) {
        self.boot_marker.store(false, Ordering::Relaxed);
    }

    /// Simulates the end of the process. Everything written to the store is kept, and remaining tasks can't write to it
    /// any more.
    pub fn close(&self) {
        self.engine().close();
    }
}

impl Received for Disks {
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError> {
        let disk = memory::Disk::new();
        self.engine.lock().received = Some(disk.clone());
        Ok(Arc::new(MemoryEngine::open(&disk)?))
    }

    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let Some(disk) = self.received() else {
            return Ok(None);
        };
        Ok(Some(Arc::new(MemoryEngine::open(&disk)?)))
    }

    fn adopt(&self) -> Result<(), EngineError> {
        let mut engines = self.engine.lock();
        if let Some(received) = engines.received.take() {
            engines.present = received;
        }
        Ok(())
    }

    fn reject(&self) {
        self.engine.lock().received = None;
    }

    fn tidy(&self) {}
}
