//! Crashes and faults of a disk in memory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{Disk, Inner, Writing};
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
        let writing = self.inner.writing.lock();
        let inner = Inner::new(Writing {
            durable: writing.durable.clone(),
            blobs: writing.blobs.clone(),
            ..Writing::default()
        });
        inner.damaged.write().clone_from(&self.inner.damaged.read());
        Disk {
            inner: Arc::new(inner),
        }
    }

    /// Simulates a power failure: unsynced data is lost. An open engine becomes unusable, and the disk can be reopened.
    pub fn crash(&self) {
        let mut writing = self.inner.writing.lock();
        self.inner.generation.fetch_add(1, Ordering::SeqCst);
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
        self.inner.writing.lock().write_fault = Some(fault.error("write"));
    }

    /// Lets `writes` more writes succeed, at least one, and then makes the disk [full](Disk::set_full).
    pub fn set_full_after(&self, writes: u64) {
        let mut writing = self.inner.writing.lock();
        writing.full_at = Some(writing.writes + writes.max(1));
    }

    /// Makes every write fail for lack of space until this is called with `false`. Buffered writes succeed again then.
    pub fn set_full(&self, is_full: bool) {
        self.inner.writing.lock().is_full = is_full;
    }

    /// Makes the next sync fail, whether it is caused by an engine's `sync` or `flush`, a synced write, or
    /// opening a disk with unsynced data. The data of a synced write that fails this way remains visible, also to the
    /// next engine, unless the disk crashes.
    pub fn fail_next_sync(&self, fault: Fault) {
        self.inner.writing.lock().sync_fault = Some(fault.error("sync"));
    }

    /// Makes reads of this key, and scans across it, report corruption.
    pub fn damage(&self, family: Family, key: &[u8]) {
        self.inner.damaged.write()[family as usize].insert(Bytes::copy_from_slice(key));
    }

    /// Like [`Disk::damage`], for a durable key that `random` chooses. Returns false if there is none.
    pub fn damage_any(&self, random: u64) -> bool {
        let maps = self.inner.writing.lock().durable.clone();
        let of = |family: Family| {
            maps.families[family as usize]
                .keys()
                .map(move |key| (family, key))
        };
        let keys = || of(Family::History).chain(of(Family::Meta));
        let Some((family, key)) = keys().nth((random % keys().count().max(1) as u64) as usize)
        else {
            return false;
        };
        self.damage(family, key);
        true
    }

    /// Reverts every [`Disk::damage`].
    pub fn repair(&self) {
        self.inner
            .damaged
            .write()
            .iter_mut()
            .for_each(BTreeSet::clear);
    }

    /// Returns the number of batches written so far.
    pub fn writes(&self) -> u64 {
        self.inner.writing.lock().writes
    }

    /// Returns the number of successful syncs so far.
    pub fn syncs(&self) -> u64 {
        self.inner.writing.lock().syncs
    }
}
