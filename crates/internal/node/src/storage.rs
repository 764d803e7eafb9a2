//! Storage of a member: its store, its log, and stores received from other members.

use std::sync::Arc;

use parking_lot::Mutex;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::engine::{Engine, EngineError, memory};
use stentor_mvcc::history::{ArchiveDisk, MemoryDisk};
use stentor_raft::log;

use crate::cluster::{self, KeptLog, Remembered};

/// The parts of a member's data. They belong together: never open one of them without the others, and never combine
/// parts of different members.
#[derive(Clone)]
pub struct Storage {
    /// Engine of the store. It may lose recent writes in a crash, which are then replayed from the log.
    pub engine: Arc<dyn Engine>,
    /// The log.
    pub log: Arc<dyn log::Disk>,
    /// Storage for received stores, next to the current one.
    pub received: Arc<dyn Received>,
    /// Storage for compacted history.
    pub archive: Arc<dyn ArchiveDisk>,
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
}

/// Combines a store in memory with a log that is lost when the storage is dropped. A member refuses to start a second
/// time on this store, since its log is missing.
impl From<Arc<MemoryEngine>> for Storage {
    fn from(engine: Arc<MemoryEngine>) -> Storage {
        let received = Arc::new(Disks::new());
        Storage { engine, log: Arc::new(log::memory::Disk::new()), received, archive: Arc::new(MemoryDisk::default()) }
    }
}

/// Disks of a member in memory, which outlive it.
#[derive(Clone, Default)]
pub struct Disks {
    engine: Arc<Mutex<Engines>>,
    /// Disk of the log.
    pub log: log::memory::Disk,
    /// Disk of compacted history.
    pub archive: MemoryDisk,
}

#[derive(Default)]
struct Engines {
    present: memory::Disk,
    received: Option<memory::Disk>,
}

impl Disks {
    /// Creates empty disks.
    pub fn new() -> Disks {
        Disks::default()
    }

    /// Combines a disk for the store and a disk for the log.
    pub fn of(engine: memory::Disk, log: log::memory::Disk) -> Disks {
        let engines = Engines { present: engine, received: None };
        Disks { engine: Arc::new(Mutex::new(engines)), log, archive: MemoryDisk::default() }
    }

    /// Returns the disk of the current store.
    pub fn engine(&self) -> memory::Disk {
        self.engine.lock().present.clone()
    }

    /// Opens the disks for a member. Only one member may use them at a time.
    ///
    /// # Errors
    /// Returns an error if the disk of the store contains other data.
    pub fn storage(&self) -> Result<Storage, EngineError> {
        let engine = Arc::new(MemoryEngine::open(&self.engine())?);
        Ok(Storage {
            engine,
            log: Arc::new(self.log.clone()),
            received: Arc::new(self.clone()),
            archive: Arc::new(self.archive.clone()),
        })
    }

    /// Returns what the store says about its member, or `None` if it is new or unreadable.
    /// No member may be using the disks.
    pub fn remembered(&self) -> Option<Remembered> {
        let engine = MemoryEngine::open(&self.engine()).ok()?;
        let identity = stentor_state::identity(&engine).ok()??;
        let members = stentor_state::members(&engine).unwrap_or_default();
        let others = members.iter().filter(|member| member.id != identity.member_id);
        let lineage_id = stentor_state::lineage(&engine).map_or(0, |lineage| lineage.id);
        Some(Remembered {
            cluster_id: Some(identity.cluster_id),
            lineage_id: Some(lineage_id).filter(|id| *id != 0),
            member_id: Some(identity.member_id),
            peer_urls: others.flat_map(|member| member.peer_urls.clone()).collect(),
            log: identity.log_id.map(|id| KeptLog { id, lineage_id, floor: cluster::floor(&identity) }),
        })
    }

    /// Empties these disks, and returns new ones with the former store and log. No member may be using the disks.
    pub fn set_aside(&self) -> Disks {
        // Removing an archive in memory can't fail.
        let _ = self.archive.remove();
        let engine = Arc::new(Mutex::new(std::mem::take(&mut *self.engine.lock())));
        let log = self.log.copy();
        self.log.clear();
        Disks { engine, log, archive: MemoryDisk::default() }
    }

    /// Simulates the end of the process. Everything written to the store is kept, and remaining tasks can't write to it
    /// any more.
    pub fn close(&self) {
        self.engine().close();
    }

    /// Simulates a power failure. Unsynced data of the store is lost, and a random part of the unsynced data of the
    /// log.
    #[cfg(feature = "simulation")]
    pub fn crash(&self, random: &mut dyn FnMut() -> u64) {
        let engines = self.engine.lock();
        engines.present.crash();
        if let Some(received) = &engines.received {
            received.crash();
        }
        self.archive.disk().crash();
        self.log.crash(random);
    }
}

impl Received for Disks {
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError> {
        let disk = memory::Disk::new();
        self.engine.lock().received = Some(disk.clone());
        Ok(Arc::new(MemoryEngine::open(&disk)?))
    }

    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let received = self.engine.lock().received.clone();
        Ok(match received {
            Some(disk) => Some(Arc::new(MemoryEngine::open(&disk)?)),
            None => None,
        })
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
