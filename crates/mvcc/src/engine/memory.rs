//! An in-memory engine on a simulated disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rpds::RedBlackTreeMapSync;

use super::failure::Failure;
use super::{Batch, BlobWriter, DamageSignal, Durability, Engine, EngineError, Entry, Family, Op, Read, Scan, Sizes};

/// Number of entries that a scan takes from the map at a time.
const SCAN_CHUNK: usize = 128;

/// Faults of a simulated disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The disk is full.
    Full,
    /// The device reports an I/O error.
    Io,
}

impl Fault {
    fn error(self, during: &str) -> EngineError {
        match self {
            Fault::Full => EngineError::Full(format!("simulated, during a {during}")),
            Fault::Io => EngineError::Io(format!("simulated, during a {during}")),
        }
    }
}

/// A persistent map: clones share all entries, and a change copies only a path.
type Map = RedBlackTreeMapSync<Bytes, Bytes>;

/// Both families at one moment. Clones share everything.
#[derive(Clone, Default)]
struct Maps {
    history: Map,
    meta: Map,
    /// Size of all keys and values in bytes.
    bytes: u64,
}

impl Maps {
    fn family(&self, family: Family) -> &Map {
        match family {
            Family::History => &self.history,
            Family::Meta => &self.meta,
        }
    }

    fn family_mut(&mut self, family: Family) -> &mut Map {
        match family {
            Family::History => &mut self.history,
            Family::Meta => &mut self.meta,
        }
    }

    fn apply(&mut self, op: Op<'_>) {
        let (Op::Put(family, key, _) | Op::Delete(family, key)) = op;
        let map = self.family_mut(family);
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

/// State accessed only by writers and by tests.
#[derive(Default)]
struct Writing {
    /// The content after a crash.
    durable: Arc<Maps>,
    /// Fault of the next write and of the next sync.
    write_fault: Option<Fault>,
    /// Every write fails with [`Fault::Full`].
    is_full: bool,
    /// Number of writes in all after which the disk is full.
    full_at: Option<u64>,
    sync_fault: Option<Fault>,
    /// Blobs by name. Always durable.
    blobs: BTreeMap<String, Bytes>,
    /// True while an engine has the disk open.
    in_use: bool,
}

impl Writing {
    fn next_write_fault(&mut self) -> Option<Fault> {
        if self.is_full { Some(Fault::Full) } else { self.write_fault.take() }
    }
}

#[derive(Default)]
struct Inner {
    /// Current content, including data that is not durable yet.
    current: ArcSwap<Maps>,
    writing: Mutex<Writing>,
    /// Keys with a corrupt value. The flag saves readers the lock if there are none.
    damaged: RwLock<BTreeSet<(Family, Bytes)>>,
    any_damaged: AtomicBool,
    /// Number of crashes. Engines opened before the last crash are dead.
    crashes: AtomicU64,
    writes: AtomicU64,
    syncs: AtomicU64,
}

/// A simulated disk. Clones refer to the same disk: keep one to simulate crashes and faults, and to reopen it.
#[derive(Clone)]
pub struct Disk {
    inner: Arc<Inner>,
}

impl Disk {
    /// Creates an empty disk.
    pub fn new() -> Disk {
        let inner = Inner::default();
        inner.current.store(inner.writing.lock().durable.clone());
        Disk { inner: Arc::new(inner) }
    }

    /// Returns an independent disk with the data that would survive a crash now, including its damage.
    #[must_use]
    pub fn copy(&self) -> Disk {
        let writing = self.inner.writing.lock();
        let inner = Inner {
            current: ArcSwap::new(writing.durable.clone()),
            writing: Mutex::new(Writing {
                durable: writing.durable.clone(),
                blobs: writing.blobs.clone(),
                ..Writing::default()
            }),
            damaged: RwLock::new(self.inner.damaged.read().clone()),
            any_damaged: AtomicBool::new(self.inner.any_damaged.load(Ordering::Acquire)),
            ..Inner::default()
        };
        Disk { inner: Arc::new(inner) }
    }

    /// Simulates a power failure: unsynced data is lost. An open engine becomes unusable, and the disk can be reopened.
    pub fn crash(&self) {
        let mut writing = self.inner.writing.lock();
        self.inner.crashes.fetch_add(1, Ordering::SeqCst);
        self.inner.current.store(writing.durable.clone());
        writing.in_use = false;
    }

    /// Makes all data written so far durable, as an operating system may do at any time. Counts no sync and triggers no
    /// fault. Call it between buffered writes to choose how many of them survive a crash.
    pub fn write_back(&self) {
        let mut writing = self.inner.writing.lock();
        writing.durable = self.inner.current.load_full();
    }

    /// Makes the next write fail without storing anything.
    pub fn fail_next_write(&self, fault: Fault) {
        self.inner.writing.lock().write_fault = Some(fault);
    }

    /// Lets `writes` more writes succeed, at least one, and then makes the disk [full](Disk::set_full).
    pub fn set_full_after(&self, writes: u64) {
        self.inner.writing.lock().full_at = Some(self.writes() + writes.max(1));
    }

    /// Makes every write fail for lack of space until this is called with `false`. Buffered writes succeed again then.
    pub fn set_full(&self, is_full: bool) {
        self.inner.writing.lock().is_full = is_full;
    }

    /// Makes the next sync fail, whether it is caused by [`Engine::sync`], [`Engine::flush`], a synced write, or
    /// opening a disk with unsynced data. The data of a synced write that fails this way remains visible, also to the
    /// next engine, unless the disk crashes.
    pub fn fail_next_sync(&self, fault: Fault) {
        self.inner.writing.lock().sync_fault = Some(fault);
    }

    /// Makes reads of this key, and scans across it, report corruption.
    pub fn damage(&self, family: Family, key: &[u8]) {
        self.inner.damaged.write().insert((family, Bytes::copy_from_slice(key)));
        self.inner.any_damaged.store(true, Ordering::Release);
    }

    /// Like [`Disk::damage`], for a durable key that `random` chooses. Returns false if there is none.
    pub fn damage_any(&self, random: u64) -> bool {
        let maps = self.inner.writing.lock().durable.clone();
        let count = (maps.history.size() + maps.meta.size()) as u64;
        let of = |family| maps.family(family).keys().map(move |key| (family, key));
        let mut keys = of(Family::History).chain(of(Family::Meta));
        let Some((family, key)) = keys.nth((random % count.max(1)) as usize) else { return false };
        self.damage(family, key);
        true
    }

    /// Reverts every [`Disk::damage`].
    pub fn repair(&self) {
        self.inner.damaged.write().clear();
        self.inner.any_damaged.store(false, Ordering::Release);
    }

    /// Returns the number of batches written so far.
    pub fn writes(&self) -> u64 {
        self.inner.writes.load(Ordering::SeqCst)
    }

    /// Returns the number of successful syncs so far.
    pub fn syncs(&self) -> u64 {
        self.inner.syncs.load(Ordering::SeqCst)
    }
}

impl Default for Disk {
    fn default() -> Disk {
        Disk::new()
    }
}

impl Inner {
    /// Reports a corrupt key, and refuses later writes.
    fn check_damage(&self, failed: &Failure, family: Family, key: &[u8]) -> Result<(), EngineError> {
        if !self.any_damaged.load(Ordering::Acquire) {
            return Ok(());
        }
        let key = Bytes::copy_from_slice(key);
        let description = format!("simulated, {family:?} key {key:?}");
        if self.damaged.read().contains(&(family, key)) {
            let error = EngineError::Corrupt(description);
            failed.set(&error);
            return Err(error);
        }
        Ok(())
    }

    /// Makes the current content durable.
    fn sync(&self, writing: &mut Writing, during: &str) -> Result<(), EngineError> {
        if let Some(fault) = writing.sync_fault.take() {
            return Err(fault.error(during));
        }
        writing.durable = self.current.load_full();
        self.syncs.fetch_add(1, Ordering::SeqCst);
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
    /// The disk's number of crashes when this engine was opened.
    crashes: u64,
    failed: Failure,
}

impl MemoryEngine {
    /// Opens a disk.
    ///
    /// # Errors
    /// Returns [`EngineError::Locked`] if another engine has the disk open, or the fault that was set for the disk.
    pub fn open(disk: &Disk) -> Result<MemoryEngine, EngineError> {
        let mut writing = disk.inner.writing.lock();
        if writing.in_use {
            return Err(EngineError::Locked("an engine has this simulated disk open".to_owned()));
        }
        if !Arc::ptr_eq(&writing.durable, &disk.inner.current.load()) {
            disk.inner.sync(&mut writing, "sync on opening")?;
        }
        writing.in_use = true;
        let crashes = disk.inner.crashes.load(Ordering::SeqCst);
        Ok(MemoryEngine { disk: disk.clone(), crashes, failed: Failure::default() })
    }

    /// Returns the underlying disk.
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    fn alive(&self) -> Result<(), EngineError> {
        if self.disk.inner.crashes.load(Ordering::SeqCst) == self.crashes {
            return Ok(());
        }
        Err(EngineError::Failed("the simulated host crashed".to_owned()))
    }

    fn as_of(&self, maps: Arc<Maps>) -> MemoryView {
        MemoryView { maps, disk: self.disk.clone(), failed: self.failed.clone() }
    }

    fn now(&self) -> MemoryView {
        self.as_of(self.disk.inner.current.load_full())
    }

    /// Fails if the next write would lack space, without making later writes fail.
    fn find_space(&self) -> Result<(), EngineError> {
        let mut writing = self.disk.inner.writing.lock();
        if self.failed.check().is_ok() && (writing.is_full || writing.write_fault == Some(Fault::Full)) {
            writing.write_fault = None;
            return Err(Fault::Full.error("write"));
        }
        Ok(())
    }

    /// Runs a write unless an earlier one failed. Remembers failures.
    fn writing(&self, run: impl FnOnce(&Inner, &mut Writing) -> Result<(), EngineError>) -> Result<(), EngineError> {
        let mut writing = self.disk.inner.writing.lock();
        self.alive()?;
        self.failed.check()?;
        run(&self.disk.inner, &mut writing).inspect_err(|error| {
            self.failed.set(error);
        })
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

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Result<Scan<'_>, EngineError> {
        self.alive()?;
        Ok(Box::new(self.now().entries(family, from, to)))
    }
}

impl Engine for MemoryEngine {
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        if durability == Durability::Buffered {
            self.find_space()?;
        }
        self.writing(|inner, writing| {
            if let Some(fault) = writing.next_write_fault() {
                return Err(fault.error("write"));
            }
            let mut maps = Maps::clone(&inner.current.load());
            batch.ops().for_each(|op| maps.apply(op));
            inner.current.store(Arc::new(maps));
            let writes = inner.writes.fetch_add(1, Ordering::SeqCst) + 1;
            writing.is_full |= writing.full_at == Some(writes);
            match durability {
                Durability::Synced => inner.sync(writing, "synced write"),
                Durability::Buffered => Ok(()),
            }
        })
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.writing(|inner, writing| inner.sync(writing, "sync"))
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.writing(|inner, writing| inner.sync(writing, "flush"))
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
        if let Some(fault) = writing.sync_fault.take() {
            return Err(fault.error("sync of a blob"));
        }
        writing.blobs.insert(name.to_owned(), blob.into());
        Ok(())
    }

    fn load_blob(&self, name: &str) -> Result<Option<Box<dyn io::Read + Send>>, EngineError> {
        self.alive()?;
        let blob = self.disk.inner.writing.lock().blobs.get(name).cloned();
        Ok(blob.map(|blob| Box::new(io::Cursor::new(blob)) as Box<dyn io::Read + Send>))
    }

    fn damage(&self) -> &DamageSignal {
        &self.failed.damage
    }

    fn sizes(&self) -> Result<Sizes, EngineError> {
        self.alive()?;
        let bytes = self.disk.inner.current.load().bytes;
        Ok(Sizes { total: bytes, live: bytes })
    }
}

/// The families at the time of its creation.
struct MemoryView {
    maps: Arc<Maps>,
    disk: Disk,
    failed: Failure,
}

impl MemoryView {
    fn entries(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Entries {
        Entries {
            map: self.maps.family(family).clone(),
            disk: self.disk.clone(),
            failed: self.failed.clone(),
            family,
            next: Some(Bound::Included(Bytes::copy_from_slice(from))),
            to: to.map(Bytes::copy_from_slice),
            chunk: VecDeque::new(),
        }
    }
}

impl Read for MemoryView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.disk.inner.check_damage(&self.failed, family, key)?;
        Ok(self.maps.family(family).get(key).cloned())
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Result<Scan<'_>, EngineError> {
        Ok(Box::new(self.entries(family, from, to)))
    }
}

/// A scan. It owns its map, so it needs no lock, and takes entries in chunks.
struct Entries {
    map: Map,
    disk: Disk,
    failed: Failure,
    family: Family,
    /// Start of the next chunk; `None` after the last one.
    next: Option<Bound<Bytes>>,
    to: Option<Bytes>,
    chunk: VecDeque<Entry>,
}

impl Entries {
    fn fill(&mut self) {
        let Some(next) = self.next.take() else { return };
        let start: Bound<&[u8]> = next.as_ref().map(Bytes::as_ref);
        let before_end = |key: &Bytes| self.to.as_ref().is_none_or(|to| key < to);
        let range = self.map.range::<[u8], _>((start, Bound::Unbounded));
        let found = range.take_while(|(key, _)| before_end(key)).take(SCAN_CHUNK);
        self.chunk.extend(found.map(|(key, value)| (key.clone(), value.clone())));
        if self.chunk.len() == SCAN_CHUNK {
            self.next = self.chunk.back().map(|(key, _)| Bound::Excluded(key.clone()));
        }
    }
}

impl Iterator for Entries {
    type Item = Result<Entry, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.chunk.is_empty() {
            self.fill();
        }
        let (key, value) = self.chunk.pop_front()?;
        match self.disk.inner.check_damage(&self.failed, self.family, &key) {
            Ok(()) => Some(Ok((key, value))),
            Err(error) => {
                // A scan ends with its first error.
                self.chunk.clear();
                self.next = None;
                Some(Err(error))
            }
        }
    }
}
