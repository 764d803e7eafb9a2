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

use super::failure::Failure;
use super::{
    Batch, Blob, BlobWriter, DamageSignal, Durability, Engine, EngineError, Entry, Family, Op,
    Read, Scan, Sizes,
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
    fn apply(&mut self, op: Op<'_>) {
        let (Op::Put(family, key, _) | Op::Delete(family, key)) = op;
        let map = &mut self.families[family as usize];
        let before = map.get(key).map_or(0, |value| key.len() + value.len());
        let after = match op {
            Op::Put(_, key, value) => {
                map.insert_mut(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                key.len() + value.len()
            }
            Op::Delete(_, key) => {
                map.remove_mut(key);
                0
            }
        };
        self.bytes = self.bytes + after as u64 - before as u64;
    }
}

/// The part of a disk that readers don't need.
#[derive(Default)]
struct Writing {
    /// The content after a crash.
    durable: Arc<Maps>,
    /// Error of the next write, and of the next sync.
    write_fault: Option<EngineError>,
    sync_fault: Option<EngineError>,
    /// True if every write fails for lack of space.
    is_full: bool,
    /// Number of writes in all after which the disk is full.
    full_at: Option<u64>,
    /// Number of batches and of successful syncs so far.
    writes: u64,
    syncs: u64,
    /// Blobs by name. Always durable.
    blobs: BTreeMap<String, Bytes>,
    /// True while an engine has the disk open.
    in_use: bool,
}

struct Inner {
    /// Current content, including data that is not durable yet.
    current: ArcSwap<Maps>,
    writing: Mutex<Writing>,
    /// Keys with a corrupt value, by family.
    damaged: RwLock<[BTreeSet<Bytes>; 2]>,
    /// Advances when the disk is taken away from its engine, which is dead from then on.
    generation: AtomicU64,
}

/// The content of a [`MemoryEngine`]. Clones share it: keep one to open it again.
#[derive(Clone, Default)]
pub struct Disk {
    inner: Arc<Inner>,
}

impl Disk {
    /// Creates an empty disk.
    pub fn new() -> Disk {
        Disk::default()
    }

    /// Keeps all that was written, and makes an open engine unusable. The disk can then be opened again.
    pub fn close(&self) {
        let mut writing = self.inner.writing.lock();
        self.inner.generation.fetch_add(1, Ordering::SeqCst);
        writing.durable = self.inner.current.load_full();
        writing.in_use = false;
    }
}

impl Default for Inner {
    fn default() -> Inner {
        Inner::new(Writing::default())
    }
}

impl Inner {
    fn new(writing: Writing) -> Inner {
        let current = ArcSwap::new(writing.durable.clone());
        Inner {
            current,
            writing: Mutex::new(writing),
            damaged: RwLock::default(),
            generation: AtomicU64::new(0),
        }
    }

    /// Makes the current content durable.
    fn sync(&self, writing: &mut Writing) -> Result<(), EngineError> {
        writing.sync_fault.take().map_or(Ok(()), Err)?;
        writing.durable = self.current.load_full();
        writing.syncs += 1;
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
    failed: Failure,
}

impl MemoryEngine {
    /// Opens a disk.
    ///
    /// # Errors
    /// Returns [`EngineError::Locked`] if another engine has the disk open.
    pub fn open(disk: &Disk) -> Result<MemoryEngine, EngineError> {
        let mut writing = disk.inner.writing.lock();
        if writing.in_use {
            return Err(EngineError::Locked(
                "an engine has this simulated disk open".to_owned(),
            ));
        }
        if !Arc::ptr_eq(&writing.durable, &disk.inner.current.load()) {
            disk.inner.sync(&mut writing)?;
        }
        writing.in_use = true;
        let generation = disk.inner.generation.load(Ordering::SeqCst);
        Ok(MemoryEngine {
            disk: disk.clone(),
            generation,
            failed: Failure::default(),
        })
    }

    fn alive(&self) -> Result<(), EngineError> {
        if self.disk.inner.generation.load(Ordering::SeqCst) == self.generation {
            return Ok(());
        }
        Err(EngineError::Failed("the simulated host crashed".to_owned()))
    }

    fn as_of(&self, maps: Arc<Maps>) -> MemoryView {
        MemoryView {
            maps,
            disk: self.disk.clone(),
            failed: self.failed.clone(),
        }
    }

    fn now(&self) -> MemoryView {
        self.as_of(self.disk.inner.current.load_full())
    }

    /// Runs a write unless an earlier one failed. Remembers failures.
    fn writing<T>(
        &self,
        run: impl FnOnce(&Inner, &mut Writing) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let mut writing = self.disk.inner.writing.lock();
        self.alive()?;
        self.failed.check()?;
        run(&self.disk.inner, &mut writing).inspect_err(|error| {
            self.failed.set(error);
        })
    }
}

impl Default for MemoryEngine {
    /// Creates an empty engine on a disk of its own.
    fn default() -> MemoryEngine {
        let disk = Disk::new();
        disk.inner.writing.lock().in_use = true;
        MemoryEngine {
            disk,
            generation: 0,
            failed: Failure::default(),
        }
    }
}

impl Drop for MemoryEngine {
    fn drop(&mut self) {
        let mut writing = self.disk.inner.writing.lock();
        if self.alive().is_ok() {
            writing.in_use = false;
        }
    }
}

impl Read for MemoryEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.alive()?;
        self.now().get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Scan<'_>, EngineError> {
        self.alive()?;
        Ok(self.now().entries(family, from, to))
    }
}

impl Engine for MemoryEngine {
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        self.writing(|inner, writing| {
            let full = writing
                .is_full
                .then(|| EngineError::Full("simulated, during a write".to_owned()));
            match full.or_else(|| writing.write_fault.take()) {
                // The only failure after which writes may continue.
                Some(full @ EngineError::Full(_)) if durability == Durability::Buffered => {
                    writing.write_fault = None;
                    return Ok(Err(full));
                }
                Some(error) => return Err(error),
                None => {}
            }
            let mut maps = Maps::clone(&inner.current.load());
            batch.ops().for_each(|op| maps.apply(op));
            inner.current.store(Arc::new(maps));
            writing.writes += 1;
            writing.is_full |= writing.full_at == Some(writing.writes);
            if durability == Durability::Synced {
                inner.sync(writing)?;
            }
            Ok(Ok(()))
        })?
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.writing(Inner::sync)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.sync()
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.alive()?;
        let durable = self.disk.inner.writing.lock().durable.clone();
        self.as_of(durable).get(family, key)
    }

    fn view(&self) -> Box<dyn Read + '_> {
        Box::new(self.now())
    }

    fn reclaim(&self, _: Family, _: Option<&[u8]>) -> Result<(), EngineError> {
        // Deleted entries are freed once no view refers to them.
        self.alive()
    }

    fn save_blob(&self, name: &str, write: &mut BlobWriter<'_>) -> Result<(), EngineError> {
        let mut blob = Vec::new();
        write(&mut blob).map_err(|error| EngineError::Io(error.to_string()))?;
        let mut writing = self.disk.inner.writing.lock();
        self.alive()?;
        writing.sync_fault.take().map_or(Ok(()), Err)?;
        writing.blobs.insert(name.to_owned(), blob.into());
        Ok(())
    }

    fn load_blob(&self, name: &str) -> Result<Option<Box<dyn Blob>>, EngineError> {
        self.alive()?;
        let blob = self.disk.inner.writing.lock().blobs.get(name).cloned();
        Ok(blob.map(|blob| Box::new(io::Cursor::new(blob)) as Box<dyn Blob>))
    }

    fn blob_names(&self) -> Result<Vec<String>, EngineError> {
        self.alive()?;
        Ok(self
            .disk
            .inner
            .writing
            .lock()
            .blobs
            .keys()
            .cloned()
            .collect())
    }

    fn remove_blob(&self, name: &str) -> Result<(), EngineError> {
        let mut writing = self.disk.inner.writing.lock();
        self.alive()?;
        writing.blobs.remove(name);
        Ok(())
    }

    fn damage(&self) -> &DamageSignal {
        &self.failed.damage
    }

    fn sizes(&self) -> Result<Sizes, EngineError> {
        self.alive()?;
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
    failed: Failure,
}

impl MemoryView {
    /// Returns a scan. It owns its map, so it needs no lock, and takes entries in chunks.
    fn entries(self, family: Family, from: &[u8], to: Option<&[u8]>) -> Scan<'static> {
        let map = self.maps.families[family as usize].clone();
        let to = to.map(Bytes::copy_from_slice);
        let mut next = Some(Bound::Included(Bytes::copy_from_slice(from)));
        let chunks = iter::from_fn(move || {
            let rest = map.range((next.take()?, Bound::Unbounded));
            let found = rest
                .take_while(|(key, _)| to.as_ref().is_none_or(|to| *key < to))
                .take(SCAN_CHUNK);
            let chunk: Vec<Entry> = found
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            next = chunk
                .get(SCAN_CHUNK - 1)
                .map(|(last, _)| Bound::Excluded(last.clone()));
            Some(chunk)
        });
        let mut is_intact = true;
        Box::new(chunks.flatten().map_while(move |(key, value)| {
            // A scan ends with its first error.
            let checked = is_intact.then(|| self.check_damage(family, &key))?;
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
