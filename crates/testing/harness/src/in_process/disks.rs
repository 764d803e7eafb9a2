//! The disks of a member, with faults.

use std::ops::Deref;
use std::sync::Arc;

use stentor_mvcc::engine::memory;

use crate::disk::FaultyDisk;

/// [`stentor_node::Disks`] whose log is on a [`FaultyDisk`].
#[derive(Clone)]
pub struct Disks {
    all: stentor_node::Disks,
    /// Disk of the log. Use [`Disks::of`] to replace it.
    pub log: FaultyDisk,
}

impl Disks {
    /// Creates empty disks.
    pub fn new() -> Disks {
        Disks::of(memory::Disk::new(), FaultyDisk::new())
    }

    /// Combines a disk for the store and a disk for the log.
    pub fn of(engine: memory::Disk, log: FaultyDisk) -> Disks {
        Disks {
            all: stentor_node::Disks::of(engine, Arc::new(log.clone())),
            log,
        }
    }

    /// Simulates a power failure. Unsynced data of the store is lost, and a random part of the unsynced data of the
    /// log.
    pub fn crash(&self, random: &mut dyn FnMut() -> u64) {
        self.engine().crash();
        if let Some(received) = self.received() {
            received.crash();
        }
        self.archive.disk().crash();
        self.log.crash(random);
    }
}

impl Default for Disks {
    fn default() -> Disks {
        Disks::new()
    }
}

impl Deref for Disks {
    type Target = stentor_node::Disks;

    fn deref(&self) -> &stentor_node::Disks {
        &self.all
    }
}
