//! Disk for logs on which tests can stall syncs.

use std::io;
use std::sync::{Arc, Condvar, Mutex};

use stentor_raft::log::{LogDisk, LogDiskFile};

use super::TIMEOUT;

/// Switch that makes syncs stall. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Stall(Arc<(Mutex<Syncs>, Condvar)>);

#[derive(Debug, Default)]
struct Syncs {
    stalls: bool,
    waiting: usize,
}

impl Stall {
    /// Sets whether syncs stall. A stalled sync blocks its thread.
    pub fn set(&self, stalls: bool) {
        let (state, changed) = &*self.0;
        state.lock().unwrap().stalls = stalls;
        changed.notify_all();
    }

    /// Returns whether a task is waiting for a sync.
    pub fn is_blocking(&self) -> bool {
        self.0.0.lock().unwrap().waiting > 0
    }

    fn pass(&self) {
        let (state, changed) = &*self.0;
        let mut state = state.lock().unwrap();
        state.waiting += 1;
        // The wait is limited, so that a failing test ends.
        let (mut state, _) = changed
            .wait_timeout_while(state, TIMEOUT, |state| state.stalls)
            .unwrap();
        state.waiting -= 1;
    }
}

#[derive(Debug)]
pub(super) struct StallingDisk {
    pub(super) disk: Arc<dyn LogDisk>,
    pub(super) stall: Stall,
}

impl StallingDisk {
    fn stalling(&self, file: Arc<dyn LogDiskFile>) -> Arc<dyn LogDiskFile> {
        Arc::new(StallingFile {
            file,
            stall: self.stall.clone(),
        })
    }
}

impl LogDisk for StallingDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.open(name).map(|file| self.stalling(file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.create(name).map(|file| self.stalling(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.stall.pass();
        self.disk.sync()
    }

    fn open_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.open_end_marker()
    }

    fn create_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.create_end_marker()
    }
}

#[derive(Debug)]
struct StallingFile {
    file: Arc<dyn LogDiskFile>,
    stall: Stall,
}

impl LogDiskFile for StallingFile {
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read(buffer, offset)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.stall.pass();
        self.file.sync()
    }
}
