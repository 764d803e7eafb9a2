//! Lets unit tests use a [`FaultyDisk`]. It implements the traits of the library, of which they have their own copy.

use std::io;
use std::sync::Arc;

use stentor_harness::disk::FaultyDisk;
use stentor_raft::log;

use crate::log::{LogDisk, LogDiskFile};

impl LogDisk for FaultyDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        log::LogDisk::list(self)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        log::LogDisk::open(self, name).map(wrap)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        log::LogDisk::create(self, name).map(wrap)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        log::LogDisk::rename(self, from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        log::LogDisk::remove(self, name)
    }

    fn sync(&self) -> io::Result<()> {
        log::LogDisk::sync(self)
    }

    fn open_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        log::LogDisk::open_end_marker(self).map(wrap)
    }

    fn create_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        log::LogDisk::create_end_marker(self).map(wrap)
    }
}

#[derive(Debug)]
struct FaultyFile(Arc<dyn log::LogDiskFile>);

fn wrap(file: Arc<dyn log::LogDiskFile>) -> Arc<dyn LogDiskFile> {
    Arc::new(FaultyFile(file))
}

impl LogDiskFile for FaultyFile {
    fn bytes(&self) -> io::Result<u64> {
        self.0.bytes()
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read(buffer, offset)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write(bytes, offset)
    }

    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        self.0.write_through(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}
