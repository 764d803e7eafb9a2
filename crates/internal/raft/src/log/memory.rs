//! A disk in memory.

use std::collections::BTreeMap;
use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{END_MARKER, LogDisk, LogDiskFile};

/// A disk that can be emptied at once.
pub trait Clear: LogDisk {
    /// Removes all files, including the end marker.
    fn clear(&self);
}

/// A disk in memory. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct MemoryLogDisk(Arc<Mutex<BTreeMap<String, Arc<dyn LogDiskFile>>>>);

impl MemoryLogDisk {
    /// Creates an empty disk.
    pub fn new() -> MemoryLogDisk {
        MemoryLogDisk::default()
    }

    fn add(&self, name: &str, file: Arc<dyn LogDiskFile>) -> io::Result<Arc<dyn LogDiskFile>> {
        let mut files = self.0.lock();
        if files.contains_key(name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        files.insert(name.to_owned(), file.clone());
        Ok(file)
    }
}

impl Clear for MemoryLogDisk {
    fn clear(&self) {
        self.0.lock().clear();
    }
}

impl LogDisk for MemoryLogDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let files = self.0.lock();
        let names = files.keys().filter(|name| *name != END_MARKER);
        Ok(names.cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        self.0
            .lock()
            .get(name)
            .cloned()
            .ok_or(ErrorKind::NotFound.into())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        self.add(name, Arc::new(MemoryFile::default()))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.add(to, self.open(from)?)?;
        self.remove(from)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.0.lock().remove(name) {
            Some(_) => Ok(()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn open_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        self.open(END_MARKER)
    }

    fn create_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        self.create(END_MARKER)
    }
}

#[derive(Debug, Default)]
struct MemoryFile(Mutex<Vec<u8>>);

impl LogDiskFile for MemoryFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        cursor_at(&mut self.0.lock(), offset).read_exact(buffer)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        cursor_at(&mut self.0.lock(), offset).write_all(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

fn cursor_at(content: &mut Vec<u8>, offset: u64) -> Cursor<&mut Vec<u8>> {
    let mut cursor = Cursor::new(content);
    cursor.set_position(offset);
    cursor
}
