//! Crashes and faults of a disk in memory.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{Disk, DiskState, WriteState};
use crate::engine::{EngineError, Family};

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

impl Disk {
    /// Returns an independent disk with the data that would survive a crash now, including its damage.
    #[must_use]
    pub fn copy(&self) -> Disk {
        let write_state = self.inner.write_state.lock();
        let inner = DiskState::new(WriteState {
            durable: write_state.durable.clone(),
            blobs: write_state.blobs.clone(),
            ..WriteState::default()
        });
        inner.damaged.write().clone_from(&self.inner.damaged.read());
        Disk {
            inner: Arc::new(inner),
        }
    }

    /// Simulates a power failure: unsynced data is lost. An open engine becomes unusable, and the disk can be reopened.
    pub fn crash(&self) {
        let mut write_state = self.inner.write_state.lock();
        self.inner.generation.fetch_add(1, Ordering::SeqCst);
        self.inner.current.store(write_state.durable.clone());
        write_state.in_use = false;
    }

    /// Makes all data written so far durable, as an operating system may do at any time. Counts no sync and triggers no
    /// fault. Call it between buffered writes to choose how many of them survive a crash.
    pub fn write_back(&self) {
        let mut write_state = self.inner.write_state.lock();
        write_state.durable = self.inner.current.load_full();
    }

    /// Makes the next write fail without storing anything.
    pub fn fail_next_write(&self, fault: Fault) {
        self.inner.write_state.lock().write_fault = Some(fault.error("write"));
    }

    /// Lets `writes` more writes succeed, at least one, and then makes the disk [full](Disk::set_full).
    pub fn set_full_after(&self, writes: u64) {
        let mut write_state = self.inner.write_state.lock();
        write_state.full_at = Some(write_state.writes + writes.max(1));
    }

    /// Makes every write fail for lack of space until this is called with `false`. Buffered writes succeed again then.
    pub fn set_full(&self, is_full: bool) {
        self.inner.write_state.lock().is_full = is_full;
    }

    /// Makes the next sync fail, whether it is caused by an engine's `sync` or `flush`, a synced write, or
    /// opening a disk with unsynced data. The data of a synced write that fails this way remains visible, also to the
    /// next engine, unless the disk crashes.
    pub fn fail_next_sync(&self, fault: Fault) {
        self.inner.write_state.lock().sync_fault = Some(fault.error("sync"));
    }

    /// Makes reads of this key, and scans across it, report corruption.
    pub fn damage(&self, family: Family, key: &[u8]) {
        self.inner.damaged.write()[family as usize].insert(Bytes::copy_from_slice(key));
    }

    /// Like [`Disk::damage`], for a durable key that `random` chooses. Returns false if there is none.
    pub fn damage_any(&self, random: u64) -> bool {
        let maps = self.inner.write_state.lock().durable.clone();
        let mut keys = Vec::new();
        for family in [Family::History, Family::Meta] {
            keys.extend(
                maps.families[family as usize]
                    .keys()
                    .map(|key| (family, key)),
            );
        }
        if keys.is_empty() {
            return false;
        }

        let (family, key) = keys[(random % keys.len() as u64) as usize];
        self.damage(family, key);
        true
    }

    /// Reverts every [`Disk::damage`].
    pub fn repair(&self) {
        for keys in self.inner.damaged.write().iter_mut() {
            keys.clear();
        }
    }

    /// Returns the number of batches written so far.
    pub fn writes(&self) -> u64 {
        self.inner.write_state.lock().writes
    }

    /// Returns the number of successful syncs so far.
    pub fn syncs(&self) -> u64 {
        self.inner.write_state.lock().syncs
    }
}
