//! Crashes, failures and damage of a disk in memory. Methods that damage a file also accept the name [`END_MARKER`].

use std::io;
use std::ops::Range;

use super::{END_MARKER, FaultyDisk, FileContent, SECTOR, Sector, log};

/// Probability that a partially lost sector is torn within the sector: one in this many.
const TORN_INSIDE: u64 = 8;

impl FaultyDisk {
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
        state.drop_unnamed();

        for content in state.files.values_mut() {
            content.crash(random);
        }

        state.read_faults.0.clear();
        state.write_faults.0.clear();
        state.sync_faults.0.clear();
    }

    /// Makes a read fail after `after` successful ones.
    pub fn fail_read(&self, after: u64, kind: io::ErrorKind) {
        self.state.lock().read_faults.0.push_back((after, kind));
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
        state
            .write_faults
            .0
            .drain(..)
            .chain(state.read_faults.0.drain(..))
            .chain(state.sync_faults.0.drain(..))
            .count()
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

    /// Makes every read fail with EIO, until this is called with `false`.
    pub fn set_unreadable(&self, is_unreadable: bool) {
        self.state.lock().is_unreadable = is_unreadable;
    }

    /// Supports [`log::LogDiskFile::write_through`] from now on, like a disk that is written without the page cache.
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
        self.damage(name, |bytes| {
            bytes
                .get_mut(usize::try_from(offset).ok()?)
                .map(|byte| *byte ^= bits)
        })
    }

    /// Shortens a file to `length` bytes. Returns false unless it was longer.
    pub fn cut(&self, name: &str, length: u64) -> bool {
        self.damage(name, |bytes| {
            (length < bytes.len() as u64).then(|| bytes.truncate(length as usize))
        })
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

    /// Replaces or creates a file durably, for example with the [contents](FaultyDisk::contents) of an older copy.
    pub fn put(&self, name: &str, bytes: Vec<u8>) {
        self.state.lock().put(name, bytes);
    }

    /// Replaces the log's directory with that of another disk, such as an older [copy](FaultyDisk::copy). Keeps the end marker.
    pub fn replace_directory(&self, other: &FaultyDisk) {
        let other = other.copy();

        self.state.lock().unsynced.clear();
        for name in log::LogDisk::list(self).unwrap_or_default() {
            self.delete(&name);
        }
        self.state
            .lock()
            .durable_names
            .retain(|name, _| name == END_MARKER);

        for name in log::LogDisk::list(&other).unwrap_or_default() {
            self.put(&name, other.contents(&name).unwrap_or_default());
        }
    }

    fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>) -> Option<()>) -> bool {
        let state = &mut *self.state.lock();
        let content = state
            .names
            .get(name)
            .and_then(|file| state.files.get_mut(file));
        content
            .and_then(|content| change(&mut content.bytes))
            .is_some()
    }

    /// Number of writes to files.
    pub fn writes(&self) -> u64 {
        self.state.lock().writes
    }

    /// Number of syncs of files and of the directory.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }
}

impl FileContent {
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
        let earlier = versions[below(random, nth + 1)];
        let from = below(random, SECTOR);
        left[from..].copy_from_slice(&earlier[from..]);
    }
    left
}

fn below(random: &mut dyn FnMut() -> u64, end: usize) -> usize {
    (random() % end as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::log::LogDisk as _;
    use super::*;

    fn read(file: &dyn log::LogDiskFile) -> Vec<u8> {
        let mut bytes = vec![0; file.bytes().unwrap() as usize];
        file.read(&mut bytes, 0).unwrap();
        bytes
    }

    fn numbers() -> impl FnMut() -> u64 {
        let mut state = 1_u64;
        move || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            state >> 33
        }
    }

    #[test]
    fn crashes_lose_only_unsynced_data() {
        let mut random = numbers();
        let mut kept = 0;
        let mut lost = 0;
        let mut torn = 0;

        for _ in 0..200 {
            let disk = FaultyDisk::new();
            let file = disk.create("a").unwrap();
            file.write(&[1; 4 * SECTOR], 0).unwrap();
            file.sync().unwrap();
            disk.sync().unwrap();

            file.write(&[2; 2 * SECTOR], SECTOR as u64).unwrap();
            disk.crash(&mut random);

            let bytes = read(&*disk.open("a").unwrap());
            assert!(
                bytes.len() == 4 * SECTOR
                    && bytes[..SECTOR] == [1; SECTOR]
                    && bytes[3 * SECTOR..] == [1; SECTOR]
            );
            let overwritten = &bytes[SECTOR..3 * SECTOR];
            match overwritten.iter().filter(|byte| **byte == 2).count() {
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
            let disk = FaultyDisk::new();
            disk.create("old").unwrap();
            disk.sync().unwrap();
            disk.rename("old", "new").unwrap();
            disk.create("other").unwrap();
            disk.crash(&mut random);
            seen.insert(disk.list().unwrap());
        }
        assert_eq!(seen.len(), 4, "{seen:?}");
    }

    /// Fails the sync of a write, repeats the write this often, and syncs. Returns whether a crash then loses the data.
    fn is_lost_after_failed_sync(seed: u64, rewrites: usize) -> bool {
        let disk = FaultyDisk::new();
        let file = disk.create("a").unwrap();
        file.write(&[0; SECTOR], 0).unwrap();
        file.sync().unwrap();
        disk.sync().unwrap();

        disk.fail_sync(0, io::ErrorKind::Other);
        file.write(&[7; SECTOR], 0).unwrap();
        file.sync().unwrap_err();

        for _ in 0..rewrites {
            file.write(&[7; SECTOR], 0).unwrap();
        }
        file.sync().unwrap();
        assert_eq!(read(&*file), [7; SECTOR]);

        disk.crash(&mut || seed);
        read(&*disk.open("a").unwrap()) != [7; SECTOR]
    }

    #[test]
    fn data_of_a_failed_sync_must_be_rewritten() {
        let [without_rewrite, with_rewrite] = [0, 1].map(|rewrites| {
            (0..20)
                .filter(|&seed| is_lost_after_failed_sync(seed, rewrites))
                .count()
        });
        assert!(without_rewrite > 0);
        assert_eq!(with_rewrite, 0);
    }

    #[test]
    fn planned_faults_occur_on_time() {
        let disk = FaultyDisk::new();
        disk.set_capacity(Some(1000));
        disk.fail_write(2, io::ErrorKind::Other);
        let file = disk.create("a").unwrap();
        file.write(&[1; 600], 0).unwrap();
        assert_eq!(
            file.write(&[2; 100], 0).unwrap_err().kind(),
            io::ErrorKind::Other
        );
        assert_eq!(read(&*file)[..100], [[2; 50], [1; 50]].concat());
        assert_eq!(
            file.write(&[3; 600], 600).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        file.write(&[3; 400], 600).unwrap();
        assert_eq!((disk.writes(), disk.clear_faults()), (3, 0));
    }
}
