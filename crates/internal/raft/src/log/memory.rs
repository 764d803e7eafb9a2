//! A simulated disk that can lose data like a real one.
//!
//! Data is written in sectors. After a crash, each sector independently has its content after any write since the last
//! sync, so writes are lost, reordered and torn. Occasionally only the beginning of a sector is written. Changes of names
//! behave the same way until the directory is synced. After a failed sync the unwritten data remains readable until the
//! next crash, even if a later sync succeeds, as on Linux.
//!
//! The note of the log's end is on another disk, as it were: it isn't listed or counted, and planned failures spare it.
//! Methods that damage a file accept its name, [`NOTE`].

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::format::SECTOR;
use super::{NOTE, disk};

/// Size in bytes of the blocks of a direct write.
const BLOCK: usize = 4 << 10;
/// Probability that a partially lost sector is torn within the sector: one in this many.
const TORN_INSIDE: u64 = 8;
/// Maximum number of earlier versions of the note that are kept, since it is rarely synced.
const NOTE_VERSIONS: usize = 8;

type Sector = [u8; SECTOR];

/// A simulated disk. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<u64, Content>,
    next_file: u64,
    /// Current names.
    names: BTreeMap<String, u64>,
    /// Names after a crash, without any of the changes below.
    durable_names: BTreeMap<String, u64>,
    unsynced: Vec<Change>,
    write_faults: Faults,
    sync_faults: Faults,
    capacity: Option<u64>,
    is_full: bool,
    /// Supports direct writes.
    is_direct: bool,
    writes: u64,
    syncs: u64,
    crashes: u64,
}

/// A change of the directory.
#[derive(Clone, Debug)]
enum Change {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Change::Create(name, file) => drop(names.insert(name.clone(), *file)),
            Change::Remove(name) => drop(names.remove(name)),
            Change::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }
}

/// Content of a file, and what may remain of it after a crash.
#[derive(Debug, Default)]
struct Content {
    /// Current content.
    bytes: Vec<u8>,
    /// Earlier versions of each sector since the last sync, oldest first. The oldest version is durable.
    unsynced: BTreeMap<usize, Vec<Sector>>,
    /// Like `unsynced`, for sectors that a failed sync didn't write. Another sync doesn't write them either.
    lost: BTreeMap<usize, Vec<Sector>>,
    /// Earlier lengths since the last sync.
    lengths: Vec<usize>,
}

impl Content {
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
        let before: Vec<(usize, Sector)> = numbers.map(|number| (number, self.sector(number))).collect();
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

    fn crash(&mut self, random: &mut dyn FnMut() -> u64) {
        let lost = std::mem::take(&mut self.lost).into_iter();
        for (number, mut versions) in lost.chain(std::mem::take(&mut self.unsynced)) {
            versions.push(self.sector(number));
            let left = survivor(&versions, random);
            let there = self.bytes.get_mut(number * SECTOR..).unwrap_or_default();
            for (to, from) in there.iter_mut().zip(left) {
                *to = from;
            }
        }
        self.lengths.push(self.bytes.len());
        let chosen = below(random, self.lengths.len());
        self.bytes.truncate(self.lengths[chosen]);
        self.lengths.clear();
    }
}

/// Returns one of the versions of a sector, or the beginning of one and the rest of an earlier one.
fn survivor(versions: &[Sector], random: &mut dyn FnMut() -> u64) -> Sector {
    let nth = below(random, versions.len());
    let mut left = versions[nth];
    if random().is_multiple_of(TORN_INSIDE) {
        let (earlier, from) = (versions[below(random, nth + 1)], below(random, SECTOR));
        left[from..].copy_from_slice(&earlier[from..]);
    }
    left
}

fn below(random: &mut dyn FnMut() -> u64, end: usize) -> usize {
    (random() % end as u64) as usize
}

/// Planned failures: number of successful operations before each, and its kind.
#[derive(Debug, Default)]
struct Faults(VecDeque<(u64, io::ErrorKind)>);

impl Faults {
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

impl Disk {
    /// Creates an empty disk.
    pub fn new() -> Disk {
        Disk::default()
    }

    /// Simulates a power failure. `random` determines which unsynced data is lost. Files that are still open can't
    /// be written any more.
    pub fn crash(&self, random: &mut dyn FnMut() -> u64) {
        let state = &mut *self.state.lock();
        state.crashes += 1;
        for change in std::mem::take(&mut state.unsynced) {
            if random().is_multiple_of(2) {
                change.apply(&mut state.durable_names);
            }
        }
        state.names = state.durable_names.clone();
        let State { files, names, .. } = state;
        files.retain(|file, _| names.values().any(|named| named == file));
        files.values_mut().for_each(|content| content.crash(random));
        state.write_faults = Faults::default();
        state.sync_faults = Faults::default();
    }

    /// Makes a write or a change of a name fail after `after` successful ones. A failing write still writes half of its
    /// data.
    pub fn fail_write(&self, after: u64, kind: io::ErrorKind) {
        self.state.lock().write_faults.0.push_back((after, kind));
    }

    /// Makes a sync fail after `after` successful ones.
    pub fn fail_sync(&self, after: u64, kind: io::ErrorKind) {
        self.state.lock().sync_faults.0.push_back((after, kind));
    }

    /// Cancels the planned failures, and returns their number.
    pub fn clear_faults(&self) -> usize {
        let state = &mut *self.state.lock();
        let left = state.write_faults.0.len() + state.sync_faults.0.len();
        state.write_faults = Faults::default();
        state.sync_faults = Faults::default();
        left
    }

    /// Limits the total size of all files; `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Makes every write and every new file fail with [`io::ErrorKind::StorageFull`], even where blocks are allocated,
    /// until this is called with `false`.
    pub fn set_full(&self, is_full: bool) {
        self.state.lock().is_full = is_full;
    }

    /// Supports [`disk::File::write_through`] from now on, like a disk that is written without the page cache.
    pub fn allow_direct_writes(&self) {
        self.state.lock().is_direct = true;
    }

    /// Returns the content of a file, or `None` if it doesn't exist.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state.lock();
        Some(state.files.get(state.names.get(name)?)?.bytes.clone())
    }

    /// Inverts bits of a durable byte. Returns false if the byte doesn't exist.
    pub fn flip(&self, name: &str, offset: u64, bits: u8) -> bool {
        self.damage(name, |bytes| bytes.get_mut(usize::try_from(offset).ok()?).map(|byte| *byte ^= bits))
    }

    /// Shortens a file to `length` bytes. Returns false unless it was longer.
    pub fn cut(&self, name: &str, length: u64) -> bool {
        self.damage(name, |bytes| (length < bytes.len() as u64).then(|| bytes.truncate(length as usize)))
    }

    /// Overwrites a part of a file with zeros, as far as it exists. Returns false if this changed nothing.
    pub fn zero(&self, name: &str, part: Range<u64>) -> bool {
        self.damage(name, |bytes| {
            let end = part.end.min(bytes.len() as u64);
            let part = bytes.get_mut(usize::try_from(part.start).ok()?..end as usize)?;
            part.iter().any(|byte| *byte != 0).then(|| part.fill(0))
        })
    }

    /// Deletes a file durably. Returns false if it doesn't exist.
    pub fn delete(&self, name: &str) -> bool {
        let state = &mut *self.state.lock();
        state.durable_names.remove(name);
        state.names.remove(name).is_some()
    }

    /// Replaces or creates a file durably, for example with the [contents](Disk::contents) of an older copy.
    pub fn put(&self, name: &str, bytes: Vec<u8>) {
        self.state.lock().put(name, bytes);
    }

    /// Replaces the log's directory with that of another disk, such as an older [copy](Disk::copy). Keeps the note.
    pub fn replace_directory(&self, other: &Disk) {
        let (other, names) = (other.copy(), |disk: &Disk| disk::Disk::list(disk).unwrap_or_default());
        self.state.lock().unsynced.clear();
        for name in names(self) {
            self.delete(&name);
        }
        self.state.lock().durable_names.retain(|name, _| name == NOTE);
        for name in names(&other) {
            self.put(&name, other.contents(&name).unwrap_or_default());
        }
    }

    /// Removes all files, including the note.
    pub fn clear(&self) {
        self.replace_directory(&Disk::new());
        self.delete(NOTE);
    }

    fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>) -> Option<()>) -> bool {
        let state = &mut *self.state.lock();
        let content = state.names.get(name).and_then(|file| state.files.get_mut(file));
        content.and_then(|content| change(&mut content.bytes)).is_some()
    }

    /// Creates another disk with the same files and the same note, all durable.
    pub fn copy(&self) -> Disk {
        let state = self.state.lock();
        let files = state.files.iter();
        let copied =
            files.map(|(file, content)| (*file, Content { bytes: content.bytes.clone(), ..Content::default() }));
        let (files, names) = (copied.collect(), state.names.clone());
        let copy = State { files, next_file: state.next_file, durable_names: names.clone(), names, ..State::default() };
        Disk { state: Arc::new(Mutex::new(copy)) }
    }

    /// Number of writes to files.
    pub fn writes(&self) -> u64 {
        self.state.lock().writes
    }

    /// Number of syncs of files and of the directory.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    fn handle(&self, state: &State, name: &str) -> io::Result<Arc<dyn disk::File>> {
        let file = *state.names.get(name).ok_or_else(missing)?;
        Ok(Arc::new(File { state: self.state.clone(), file, is_note: name == NOTE, crashes: state.crashes }))
    }
}

fn missing() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl State {
    fn change(&mut self, change: Change) -> io::Result<()> {
        if self.is_full && matches!(change, Change::Create(..)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.write_faults.next()?;
        change.apply(&mut self.names);
        self.unsynced.push(change);
        Ok(())
    }

    fn put(&mut self, name: &str, bytes: Vec<u8>) {
        self.files.insert(self.next_file, Content { bytes, ..Content::default() });
        self.names.insert(name.to_owned(), self.next_file);
        self.durable_names.insert(name.to_owned(), self.next_file);
        self.next_file += 1;
    }

    fn content(&mut self, file: u64) -> io::Result<&mut Content> {
        self.files.get_mut(&file).ok_or_else(missing)
    }

    /// Returns whether a file can grow to a length.
    fn has_room(&self, file: u64, end: usize) -> bool {
        let length = |content: &Content| content.bytes.len();
        let others = self.names.iter().filter(|(name, other)| *name != NOTE && **other != file);
        let used: usize = others.filter_map(|(_, other)| self.files.get(other)).map(length).sum();
        let grows = self.files.get(&file).is_some_and(|content| content.bytes.len() < end);
        !grows || self.capacity.is_none_or(|most| (used + end) as u64 <= most)
    }
}

impl disk::Disk for Disk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state.lock().names.keys().filter(|name| *name != NOTE).cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn disk::File>> {
        self.handle(&self.state.lock(), name)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn disk::File>> {
        let state = &mut *self.state.lock();
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let file = state.next_file;
        state.change(Change::Create(name.to_owned(), file))?;
        state.next_file += 1;
        state.files.insert(file, Content::default());
        self.handle(state, name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let state = &mut *self.state.lock();
        if !state.names.contains_key(from) {
            return Err(missing());
        }
        if state.names.contains_key(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.change(Change::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let state = &mut *self.state.lock();
        if !state.names.contains_key(name) {
            return Err(missing());
        }
        state.change(Change::Remove(name.to_owned()))
    }

    fn sync(&self) -> io::Result<()> {
        let state = &mut *self.state.lock();
        state.syncs += 1;
        state.sync_faults.next()?;
        state.unsynced.clear();
        state.durable_names = state.names.clone();
        let State { files, names, .. } = state;
        files.retain(|file, _| names.values().any(|named| named == file));
        Ok(())
    }

    fn open_note(&self) -> io::Result<Arc<dyn disk::File>> {
        self.open(NOTE)
    }

    fn create_note(&self) -> io::Result<Arc<dyn disk::File>> {
        if self.open_note().is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.put(NOTE, Vec::new());
        self.open_note()
    }
}

#[derive(Debug)]
struct File {
    state: Arc<Mutex<State>>,
    file: u64,
    is_note: bool,
    /// Number of crashes before the file was opened.
    crashes: u64,
}

impl File {
    fn for_writing(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state.lock();
        if state.crashes == self.crashes { Ok(state) } else { Err(io::Error::other("the power has failed")) }
    }

    /// Writes bytes. A failing write writes the first half, up to a multiple of `unit` in the file.
    fn write_units(&self, bytes: &[u8], offset: u64, unit: usize) -> io::Result<()> {
        let state = &mut *self.for_writing()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        if self.is_note {
            let content = state.content(self.file)?;
            content.write(bytes, offset);
            for versions in content.unsynced.values_mut().filter(|versions| versions.len() > NOTE_VERSIONS) {
                versions.remove(1);
            }
            return Ok(());
        }
        if state.is_full || !state.has_room(self.file, offset + bytes.len()) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let fault = state.write_faults.next().err();
        let half = offset + bytes.len() / 2;
        let written = match &fault {
            None => bytes,
            Some(_) => &bytes[..(half - half % unit).saturating_sub(offset)],
        };
        state.content(self.file)?.write(written, offset);
        state.writes += 1;
        fault.map_or(Ok(()), Err)
    }
}

impl disk::File for File {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.state.lock().content(self.file)?.bytes.len() as u64)
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let bytes = &state.content(self.file)?.bytes;
        let there = usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..)?.get(..buffer.len()));
        buffer.copy_from_slice(there.ok_or(io::ErrorKind::UnexpectedEof)?);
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
        state.syncs += u64::from(!self.is_note);
        let fault = if self.is_note { Ok(()) } else { state.sync_faults.next() };
        let content = state.content(self.file)?;
        match fault {
            Ok(()) => content.sync(),
            Err(_) => content.fail_sync(),
        }
        fault
    }
}

#[cfg(test)]
mod tests {
    use super::super::disk::Disk as _;
    use super::*;

    fn read(file: &dyn disk::File) -> Vec<u8> {
        let mut bytes = vec![0; file.bytes().unwrap() as usize];
        file.read(&mut bytes, 0).unwrap();
        bytes
    }

    fn numbers() -> impl FnMut() -> u64 {
        let mut state = 1_u64;
        move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state >> 33
        }
    }

    #[test]
    fn crashes_lose_only_unsynced_data() {
        let mut random = numbers();
        let (mut kept, mut lost, mut torn) = (0, 0, 0);
        for _ in 0..200 {
            let disk = Disk::new();
            let file = disk.create("a").unwrap();
            file.write(&[1; 4 * SECTOR], 0).unwrap();
            file.sync().unwrap();
            disk.sync().unwrap();
            file.write(&[2; 2 * SECTOR], SECTOR as u64).unwrap();
            disk.crash(&mut random);
            let bytes = read(&*disk.open("a").unwrap());
            assert!(bytes.len() == 4 * SECTOR && bytes[..SECTOR] == [1; SECTOR] && bytes[3 * SECTOR..] == [1; SECTOR]);
            match bytes[SECTOR..3 * SECTOR].iter().filter(|byte| **byte == 2).count() {
                0 => lost += 1,
                n if n == 2 * SECTOR => kept += 1,
                _ => torn += 1,
            }
        }
        assert!(kept > 10 && lost > 10 && torn > 10, "{kept} {lost} {torn}");
    }

    #[test]
    fn file_names_are_lost_until_the_directory_is_synced() {
        let mut random = numbers();
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..100 {
            let disk = Disk::new();
            disk.create("old").unwrap();
            disk.sync().unwrap();
            disk.rename("old", "new").unwrap();
            disk.create("other").unwrap();
            disk.crash(&mut random);
            seen.insert(disk.list().unwrap());
        }
        assert_eq!(seen.len(), 4, "{seen:?}");
    }

    #[test]
    fn data_of_a_failed_sync_must_be_rewritten() {
        let outcome = |again: bool| {
            let mut lost = false;
            for seed in 0..20 {
                let mut random = move || seed;
                let disk = Disk::new();
                let file = disk.create("a").unwrap();
                file.write(&[0; SECTOR], 0).unwrap();
                file.sync().unwrap();
                disk.sync().unwrap();
                disk.fail_sync(0, io::ErrorKind::Other);
                file.write(&[7; SECTOR], 0).unwrap();
                file.sync().unwrap_err();
                if again {
                    file.write(&[7; SECTOR], 0).unwrap();
                }
                file.sync().unwrap();
                assert_eq!(read(&*file), [7; SECTOR]);
                disk.crash(&mut random);
                lost |= read(&*disk.open("a").unwrap()) != [7; SECTOR];
            }
            lost
        };
        assert!(outcome(false) && !outcome(true));
    }

    #[test]
    fn planned_faults_occur_on_time() {
        let disk = Disk::new();
        disk.set_capacity(Some(1000));
        disk.fail_write(2, io::ErrorKind::Other);
        let file = disk.create("a").unwrap();
        file.write(&[1; 600], 0).unwrap();
        assert_eq!(file.write(&[2; 100], 0).unwrap_err().kind(), io::ErrorKind::Other);
        assert_eq!(read(&*file)[..100], [[2; 50], [1; 50]].concat());
        assert_eq!(file.write(&[3; 600], 600).unwrap_err().kind(), io::ErrorKind::StorageFull);
        file.write(&[3; 400], 600).unwrap();
        assert_eq!((disk.writes(), disk.clear_faults()), (3, 0));
    }
}
