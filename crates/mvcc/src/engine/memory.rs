//! An engine in memory. The feature `simulation` adds crashes and faults, for tests.

#[cfg(feature = "simulation")]
mod simulation;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, iter};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rpds::RedBlackTreeMapSync;

use super::failure::WriteFailure;
use super::{
    Batch, BatchOp, Blob, BlobWriter, DamageSignal, Durability, Engine, EngineEntry, EngineError,
    Family, Read, Scan, Sizes,
};
#[cfg(feature = "simulation")]
pub use simulation::Fault;

/// Number of entries that a scan takes from the map at a time.
const SCAN_CHUNK: usize = 128;

/// A persistent map: clones share all entries, and a change copies only a path.
type Map = RedBlackTreeMapSync<Bytes, Bytes>;

/// Both families at one moment. Clones share everything.
#[derive(Clone, Default)]
struct Maps {
    /// Indexed by [`Family`].
    families: [Map; 2],
    /// Size of all keys and values in bytes.
    bytes: u64,
}

impl Maps {
    fn apply(&mut self, op: BatchOp<'_>) {
        let (BatchOp::Put(family, key, _) | BatchOp::Delete(family, key)) = op;
        let map = &mut self.families[family as usize];

        let old_bytes = map.get(key).map_or(0, |value| key.len() + value.len());
        let new_bytes = match op {
            BatchOp::Put(_, key, value) => {
                map.insert_mut(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                key.len() + value.len()
            }
            BatchOp::Delete(_, key) => {
                map.remove_mut(key);
                0
            }
        };
        self.bytes = self.bytes + new_bytes as u64 - old_bytes as u64;
    }
}

/// The part of a disk that readers don't need.
#[derive(Default)]
struct WriteState {
    /// The content after a crash.
    durable: Arc<Maps>,
    /// Error of the next write, and of the next sync.
    write_fault: Option<EngineError>,
    sync_fault: Option<EngineError>,
    /// True if every write fails for lack of space.
    is_full: bool,
    /// Value of `writes` at which the disk becomes full.
    full_at: Option<u64>,
    /// Number of batches and of successful syncs so far.
    writes: u64,
    syncs: u64,
    /// Blobs by name. Always durable.
    blobs: BTreeMap<String, Bytes>,
    /// True while an engine has the disk open.
    in_use: bool,
}

impl WriteState {
    /// Returns the simulated error of the next write, if any.
    fn take_write_fault(&mut self) -> Option<EngineError> {
        if self.is_full {
            return Some(EngineError::Full("simulated, during a write".to_owned()));
        }
        self.write_fault.take()
    }

    /// Fails once with the simulated error of a sync, if there is one.
    fn check_sync_fault(&mut self) -> Result<(), EngineError> {
        match self.sync_fault.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

struct DiskState {
    /// Current content, including data that is not durable yet.
    current: ArcSwap<Maps>,
    write_state: Mutex<WriteState>,
    /// Keys with a corrupt value, by family.
    damaged: RwLock<[BTreeSet<Bytes>; 2]>,
    /// Incremented when the disk is closed or crashes. An engine of an earlier generation fails all operations.
    generation: AtomicU64,
}

/// The content of a [`MemoryEngine`]. Clones share it: keep one to open it again.
#[derive(Clone, Default)]
pub struct Disk {
    inner: Arc<DiskState>,
}

impl Disk {
    /// Creates an empty disk.
    pub fn new() -> Disk {
        Disk::default()
    }

    /// Keeps all that was written, and makes an open engine unusable. The disk can then be opened again.
    pub fn close(&self) {
        let mut write_state = self.inner.write_state.lock();
        self.inner.generation.fetch_add(1, Ordering::SeqCst);
        write_state.durable = self.inner.current.load_full();
        write_state.in_use = false;
    }
}

impl Default for DiskState {
    fn default() -> DiskState {
        DiskState::new(WriteState::default())
    }
}

impl DiskState {
    fn new(write_state: WriteState) -> DiskState {
        let current = ArcSwap::new(write_state.durable.clone());
        DiskState {
            current,
            write_state: Mutex::new(write_state),
            damaged: RwLock::default(),
            generation: AtomicU64::new(0),
        }
    }

    /// Makes the current content durable.
    fn sync(&self, write_state: &mut WriteState) -> Result<(), EngineError> {
        write_state.check_sync_fault()?;

        write_state.durable = self.current.load_full();
        write_state.syncs += 1;
        Ok(())
    }
}

/// An engine that keeps everything in memory, on a [`Disk`] that can outlive it.
///
/// Views are free, and neither block writes nor are blocked by them. It starts no threads, and equal sequences of calls
/// behave equally. Like the durable engine, it makes everything durable that it finds when opened: unsynced writes
/// survive closing and reopening, but not a crash.
pub struct MemoryEngine {
    disk: Disk,
    /// The disk's generation when this engine was opened.
    generation: u64,
    failed: WriteFailure,
}

impl MemoryEngine {
    /// Opens a disk.
    ///
    /// # Errors
    /// Returns [`EngineError::Locked`] if another engine has the disk open.
    pub fn open(disk: &Disk) -> Result<MemoryEngine, EngineError> {
        let mut write_state = disk.inner.write_state.lock();
        if write_state.in_use {
            return Err(EngineError::Locked(
                "an engine has this simulated disk open".to_owned(),
            ));
        }

        if !Arc::ptr_eq(&write_state.durable, &disk.inner.current.load()) {
            disk.inner.sync(&mut write_state)?;
        }

        write_state.in_use = true;
        let generation = disk.inner.generation.load(Ordering::SeqCst);
        Ok(MemoryEngine {
            disk: disk.clone(),
            generation,
            failed: WriteFailure::default(),
        })
    }

    fn check_alive(&self) -> Result<(), EngineError> {
        if self.disk.inner.generation.load(Ordering::SeqCst) == self.generation {
            return Ok(());
        }
        Err(EngineError::Failed("the simulated host crashed".to_owned()))
    }

    fn view_of(&self, maps: Arc<Maps>) -> MemoryView {
        MemoryView {
            maps,
            disk: self.disk.clone(),
            failed: self.failed.clone(),
        }
    }

    fn current_view(&self) -> MemoryView {
        self.view_of(self.disk.inner.current.load_full())
    }

    /// Runs a write, unless an earlier write failed. If `run` fails, all later writes are refused.
    fn run_write<T>(
        &self,
        run: impl FnOnce(&DiskState, &mut WriteState) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let mut write_state = self.disk.inner.write_state.lock();
        self.check_alive()?;
        self.failed.check()?;

        run(&self.disk.inner, &mut write_state).inspect_err(|error| {
            self.failed.set(error);
        })
    }
}

impl Default for MemoryEngine {
    /// Creates an empty engine on a disk of its own.
    fn default() -> MemoryEngine {
        let disk = Disk::new();
        disk.inner.write_state.lock().in_use = true;
        MemoryEngine {
            disk,
            generation: 0,
            failed: WriteFailure::default(),
        }
    }
}

impl Drop for MemoryEngine {
    fn drop(&mut self) {
        let mut write_state = self.disk.inner.write_state.lock();
        if self.check_alive().is_ok() {
            write_state.in_use = false;
        }
    }
}

impl Read for MemoryEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.check_alive()?;
        self.current_view().get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Scan<'_>, EngineError> {
        self.check_alive()?;
        Ok(self.current_view().entries(family, from, to))
    }
}

impl Engine for MemoryEngine {
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        self.run_write(|inner, write_state| {
            match write_state.take_write_fault() {
                // `run_write` latches an outer `Err` and fails all later writes. A buffered write to a full disk is
                // recoverable, so return `Ok(Err(_))`.
                Some(full @ EngineError::Full(_)) if durability == Durability::Buffered => {
                    write_state.write_fault = None;
                    return Ok(Err(full));
                }
                Some(error) => return Err(error),
                None => {}
            }

            let mut maps = Maps::clone(&inner.current.load());
            for op in batch.ops() {
                maps.apply(op);
            }
            inner.current.store(Arc::new(maps));

            write_state.writes += 1;
            write_state.is_full |= write_state.full_at == Some(write_state.writes);
            if durability == Durability::Synced {
                inner.sync(write_state)?;
            }
            Ok(Ok(()))
        })?
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.run_write(DiskState::sync)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.sync()
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.check_alive()?;
        let durable = self.disk.inner.write_state.lock().durable.clone();
        self.view_of(durable).get(family, key)
    }

    fn view(&self) -> Box<dyn Read + '_> {
        Box::new(self.current_view())
    }

    fn reclaim(&self, _: Family, _: Option<&[u8]>) -> Result<(), EngineError> {
        // Deleted entries are freed once no view refers to them.
        self.check_alive()
    }

    fn save_blob(&self, name: &str, write: &mut BlobWriter<'_>) -> Result<(), EngineError> {
        let mut blob = Vec::new();
        write(&mut blob).map_err(|error| EngineError::Io(error.to_string()))?;

        let mut write_state = self.disk.inner.write_state.lock();
        self.check_alive()?;
        write_state.check_sync_fault()?;
        write_state.blobs.insert(name.to_owned(), blob.into());
        Ok(())
    }

    fn load_blob(&self, name: &str) -> Result<Option<Box<dyn Blob>>, EngineError> {
        self.check_alive()?;
        let blob = self.disk.inner.write_state.lock().blobs.get(name).cloned();
        Ok(blob.map(|blob| Box::new(io::Cursor::new(blob)) as Box<dyn Blob>))
    }

    fn blob_names(&self) -> Result<Vec<String>, EngineError> {
        self.check_alive()?;
        let write_state = self.disk.inner.write_state.lock();
        Ok(write_state.blobs.keys().cloned().collect())
    }

    fn remove_blob(&self, name: &str) -> Result<(), EngineError> {
        let mut write_state = self.disk.inner.write_state.lock();
        self.check_alive()?;
        write_state.blobs.remove(name);
        Ok(())
    }

    fn damage(&self) -> &DamageSignal {
        &self.failed.damage
    }

    fn sizes(&self) -> Result<Sizes, EngineError> {
        self.check_alive()?;
        let bytes = self.disk.inner.current.load().bytes;
        Ok(Sizes {
            total: bytes,
            live: bytes,
            memory: bytes,
        })
    }
}

impl Blob for io::Cursor<Bytes> {
    fn size(&self) -> io::Result<u64> {
        Ok(self.get_ref().len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut reader = io::Cursor::new(self.get_ref());
        reader.set_position(offset);
        io::Read::read_exact(&mut reader, buffer)
    }
}

/// The families at the time of its creation.
#[derive(Clone)]
struct MemoryView {
    maps: Arc<Maps>,
    disk: Disk,
    failed: WriteFailure,
}

impl MemoryView {
    /// Scans a range. The iterator owns a clone of the map, so it needs no lock. It can't also borrow from that map, so
    /// it copies the entries in chunks.
    fn entries(self, family: Family, from: &[u8], to: Option<&[u8]>) -> Scan<'static> {
        let map = self.maps.families[family as usize].clone();
        let to = to.map(Bytes::copy_from_slice);
        let mut next_start = Some(Bound::Included(Bytes::copy_from_slice(from)));
        let chunks = iter::from_fn(move || {
            let rest = map.range((next_start.take()?, Bound::Unbounded));
            let found = rest
                .take_while(|(key, _)| to.as_ref().is_none_or(|to| *key < to))
                .take(SCAN_CHUNK);
            let chunk: Vec<EngineEntry> = found
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            next_start = chunk
                .get(SCAN_CHUNK - 1)
                .map(|(last, _)| Bound::Excluded(last.clone()));
            Some(chunk)
        });

        let mut is_intact = true;
        Box::new(chunks.flatten().map_while(move |(key, value)| {
            // A scan ends with its first error.
            if !is_intact {
                return None;
            }
            let checked = self.check_damage(family, &key);
            is_intact = checked.is_ok();
            Some(checked.map(|()| (key, value)))
        }))
    }

    /// Reports a corrupt key, and refuses later writes.
    fn check_damage(&self, family: Family, key: &[u8]) -> Result<(), EngineError> {
        if !cfg!(feature = "simulation") {
            return Ok(());
        }

        let Some(key) = self.disk.inner.damaged.read()[family as usize]
            .get(key)
            .cloned()
        else {
            return Ok(());
        };

        let error = EngineError::Corrupt(format!("simulated, {family:?} key {key:?}"));
        self.failed.set(&error);
        Err(error)
    }
}

impl Read for MemoryView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.check_damage(family, key)?;
        Ok(self.maps.families[family as usize].get(key).cloned())
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Scan<'_>, EngineError> {
        Ok(self.clone().entries(family, from, to))
    }
}
