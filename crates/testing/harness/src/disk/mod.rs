//! A disk for Raft's log that is in memory, and can lose data like a real one.
//!
//! Data is written in sectors. After a crash, each sector independently has its content after any write since the last
//! sync, so writes are lost, reordered and torn. Occasionally only the beginning of a sector is written. Changes of names
//! behave the same way until the directory is synced. After a failed sync the unwritten data remains readable until the
//! next crash, even if a later sync succeeds, as on Linux.
//!
//! The log's end marker is on another disk, as it were: it isn't listed or counted, and planned failures spare it.

mod faults;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use stentor_raft::log::{self, END_MARKER, memory};

/// Size in bytes of the parts of a write that a crash keeps or loses independently.
const SECTOR: usize = 512;
/// Size in bytes of the blocks of a direct write.
const BLOCK: usize = 4 << 10;
/// Maximum number of earlier versions of the end marker that are kept, since it is rarely synced.
const END_MARKER_VERSIONS: usize = 8;

type Sector = [u8; SECTOR];

/// A disk in memory. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct FaultyDisk {
    state: Arc<Mutex<FileSystem>>,
}

#[derive(Debug, Default)]
struct FileSystem {
    files: BTreeMap<u64, FileContent>,
    next_file: u64,
    /// Current names.
    names: BTreeMap<String, u64>,
    /// Names after a crash, without any of the changes below.
    durable_names: BTreeMap<String, u64>,
    unsynced: Vec<DirectoryChange>,
    read_faults: PlannedFailures,
    write_faults: PlannedFailures,
    sync_faults: PlannedFailures,
    capacity: Option<u64>,
    is_full: bool,
    is_unreadable: bool,
    /// Supports direct writes.
    is_direct: bool,
    writes: u64,
    syncs: u64,
    crashes: u64,
}

/// A change of the directory.
#[derive(Clone, Debug)]
enum DirectoryChange {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            DirectoryChange::Create(name, file) => drop(names.insert(name.clone(), *file)),
            DirectoryChange::Remove(name) => drop(names.remove(name)),
            DirectoryChange::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }
}

/// Content of a file, and what may remain of it after a crash.
#[derive(Debug, Default)]
struct FileContent {
    /// Current content.
    bytes: Vec<u8>,
    /// Earlier versions of each sector since the last sync, oldest first. The oldest version is durable.
    unsynced: BTreeMap<usize, Vec<Sector>>,
    /// Like `unsynced`, for sectors that a failed sync didn't write. Another sync doesn't write them either.
    lost: BTreeMap<usize, Vec<Sector>>,
    /// Earlier lengths since the last sync.
    lengths: Vec<usize>,
}

impl FileContent {
    fn durable(bytes: Vec<u8>) -> FileContent {
        FileContent {
            bytes,
            ..FileContent::default()
        }
    }

    fn sector(&self, number: usize) -> Sector {
        let mut sector = [0; SECTOR];
        let there = self.bytes.get(number * SECTOR..).unwrap_or_default();
        for (to, from) in sector.iter_mut().zip(there) {
            *to = *from;
        }
        sector
    }

    fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        let numbers = offset / SECTOR..end.div_ceil(SECTOR);
        let before: Vec<(usize, Sector)> = numbers
            .map(|number| (number, self.sector(number)))
            .collect();

        if end > self.bytes.len() {
            self.lengths.push(self.bytes.len());
            self.bytes.resize(end, 0);
        }
        self.bytes[offset..end].copy_from_slice(bytes);

        for (number, old) in before {
            if let Some(versions) = self.lost.remove(&number) {
                self.unsynced.entry(number).or_insert(versions).push(old);
            } else if self.sector(number) != old {
                self.unsynced.entry(number).or_default().push(old);
            }
        }
    }

    fn sync(&mut self) {
        self.unsynced.clear();
        self.lengths.clear();
    }

    /// Makes a part durable.
    fn sync_part(&mut self, part: Range<usize>) {
        let sectors = part.start / SECTOR..part.end.div_ceil(SECTOR);
        self.unsynced.retain(|number, _| !sectors.contains(number));
        self.lengths.clear();
    }

    fn fail_sync(&mut self) {
        for (number, versions) in std::mem::take(&mut self.unsynced) {
            self.lost.entry(number).or_insert(versions);
        }
    }
}

/// Planned failures: number of successful operations before each, and its kind.
#[derive(Debug, Default)]
struct PlannedFailures(VecDeque<(u64, ErrorKind)>);

impl PlannedFailures {
    fn next(&mut self) -> io::Result<()> {
        match self.0.front_mut() {
            Some((0, kind)) => {
                let error = io::Error::from(*kind);
                self.0.pop_front();
                Err(error)
            }
            Some((after, _)) => {
                *after -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl FaultyDisk {
    /// Creates an empty disk.
    pub fn new() -> FaultyDisk {
        FaultyDisk::default()
    }

    /// Removes all files, including the end marker.
    pub fn clear(&self) {
        let state = &mut *self.state.lock();
        state.unsynced.clear();
        state.names.clear();
        state.durable_names.clear();
    }

    /// Creates another disk with the same files and the same end marker, all durable.
    pub fn copy(&self) -> FaultyDisk {
        let state = self.state.lock();
        let files = state
            .files
            .iter()
            .map(|(&file, content)| (file, FileContent::durable(content.bytes.clone())));

        let copy = FileSystem {
            files: files.collect(),
            next_file: state.next_file,
            names: state.names.clone(),
            durable_names: state.names.clone(),
            ..FileSystem::default()
        };
        FaultyDisk {
            state: Arc::new(Mutex::new(copy)),
        }
    }

    fn handle(&self, state: &FileSystem, name: &str) -> io::Result<Arc<dyn log::LogDiskFile>> {
        let file = *state.names.get(name).ok_or(ErrorKind::NotFound)?;
        Ok(Arc::new(File {
            state: self.state.clone(),
            file,
            is_end_marker: name == END_MARKER,
            crashes: state.crashes,
        }))
    }
}

impl FileSystem {
    fn change(&mut self, change: DirectoryChange) -> io::Result<()> {
        if self.is_full && matches!(change, DirectoryChange::Create(..)) {
            return Err(ErrorKind::StorageFull.into());
        }
        self.write_faults.next()?;
        change.apply(&mut self.names);
        self.unsynced.push(change);
        Ok(())
    }

    fn put(&mut self, name: &str, bytes: Vec<u8>) {
        self.files
            .insert(self.next_file, FileContent::durable(bytes));
        self.names.insert(name.to_owned(), self.next_file);
        self.durable_names.insert(name.to_owned(), self.next_file);
        self.next_file += 1;
    }

    fn drop_unnamed(&mut self) {
        self.files
            .retain(|file, _| self.names.values().any(|named| named == file));
    }

    fn content(&mut self, file: u64) -> io::Result<&mut FileContent> {
        self.files.get_mut(&file).ok_or(ErrorKind::NotFound.into())
    }

    /// Returns whether a file can grow to a length.
    fn has_room(&self, file: u64, end: usize) -> bool {
        let others = self
            .names
            .iter()
            .filter(|(name, other)| *name != END_MARKER && **other != file);
        let used: usize = others
            .filter_map(|(_, other)| self.files.get(other))
            .map(|content| content.bytes.len())
            .sum();
        let grows = self
            .files
            .get(&file)
            .is_some_and(|content| content.bytes.len() < end);
        !grows || self.capacity.is_none_or(|most| (used + end) as u64 <= most)
    }
}

impl memory::Clear for FaultyDisk {
    fn clear(&self) {
        FaultyDisk::clear(self);
    }
}

impl log::LogDisk for FaultyDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self
            .state
            .lock()
            .names
            .keys()
            .filter(|name| *name != END_MARKER)
            .cloned()
            .collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn log::LogDiskFile>> {
        self.handle(&self.state.lock(), name)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn log::LogDiskFile>> {
        let state = &mut *self.state.lock();
        if state.names.contains_key(name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let file = state.next_file;
        state.change(DirectoryChange::Create(name.to_owned(), file))?;
        state.next_file += 1;
        state.files.insert(file, FileContent::default());
        self.handle(state, name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let state = &mut *self.state.lock();
        if !state.names.contains_key(from) {
            return Err(ErrorKind::NotFound.into());
        }
        if state.names.contains_key(to) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        state.change(DirectoryChange::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let state = &mut *self.state.lock();
        if !state.names.contains_key(name) {
            return Err(ErrorKind::NotFound.into());
        }
        state.change(DirectoryChange::Remove(name.to_owned()))
    }

    fn sync(&self) -> io::Result<()> {
        let state = &mut *self.state.lock();
        state.syncs += 1;
        state.sync_faults.next()?;
        state.unsynced.clear();
        state.durable_names = state.names.clone();
        state.drop_unnamed();
        Ok(())
    }

    fn open_end_marker(&self) -> io::Result<Arc<dyn log::LogDiskFile>> {
        self.open(END_MARKER)
    }

    fn create_end_marker(&self) -> io::Result<Arc<dyn log::LogDiskFile>> {
        if self.open_end_marker().is_ok() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.state.lock().put(END_MARKER, Vec::new());
        self.open_end_marker()
    }
}

#[derive(Debug)]
struct File {
    state: Arc<Mutex<FileSystem>>,
    file: u64,
    is_end_marker: bool,
    /// Number of crashes before the file was opened.
    crashes: u64,
}

impl File {
    fn for_writing(&self) -> io::Result<MutexGuard<'_, FileSystem>> {
        let state = self.state.lock();
        if state.crashes == self.crashes {
            Ok(state)
        } else {
            Err(io::Error::other("the power has failed"))
        }
    }

    /// Writes bytes. A failing write writes the first half, up to a multiple of `unit` in the file.
    fn write_units(&self, bytes: &[u8], offset: u64, unit: usize) -> io::Result<()> {
        let state = &mut *self.for_writing()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;

        if self.is_end_marker {
            let content = state.content(self.file)?;
            content.write(bytes, offset);
            for versions in content.unsynced.values_mut() {
                if versions.len() > END_MARKER_VERSIONS {
                    // The first version stays, since it is the durable one.
                    versions.remove(1);
                }
            }
            return Ok(());
        }

        if state.is_full || !state.has_room(self.file, offset + bytes.len()) {
            return Err(ErrorKind::StorageFull.into());
        }

        let result = state.write_faults.next();
        let half = offset + bytes.len() / 2;
        let written = match result {
            Ok(()) => bytes,
            Err(_) => &bytes[..(half - half % unit).saturating_sub(offset)],
        };

        state.content(self.file)?.write(written, offset);
        state.writes += 1;
        result
    }
}

impl log::LogDiskFile for File {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.state.lock().content(self.file)?.bytes.len() as u64)
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.is_unreadable {
            const EIO: i32 = 5;
            return Err(io::Error::from_raw_os_error(EIO));
        }
        if !self.is_end_marker {
            state.read_faults.next()?;
        }

        let bytes = &state.content(self.file)?.bytes;
        let there = usize::try_from(offset)
            .ok()
            .and_then(|offset| bytes.get(offset..)?.get(..buffer.len()));
        buffer.copy_from_slice(there.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_units(bytes, offset, 1)
    }

    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        if !self.state.lock().is_direct {
            return Ok(false);
        }
        let begin = usize::try_from(offset).map_err(io::Error::other)?;
        let end = (begin + bytes.len()).next_multiple_of(BLOCK);
        let mut blocks = bytes.to_vec();
        blocks.resize(end - begin, 0);
        self.write_units(&blocks, offset, BLOCK)?;
        self.state.lock().content(self.file)?.sync_part(begin..end);
        Ok(true)
    }

    fn sync(&self) -> io::Result<()> {
        let state = &mut *self.for_writing()?;
        state.syncs += u64::from(!self.is_end_marker);
        let fault = if self.is_end_marker {
            Ok(())
        } else {
            state.sync_faults.next()
        };
        let content = state.content(self.file)?;
        match fault {
            Ok(()) => content.sync(),
            Err(_) => content.fail_sync(),
        }
        fault
    }
}
