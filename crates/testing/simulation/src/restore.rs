//! Backups, and the disks that are restored from them.

use std::error::Error;
use std::sync::Arc;

use stentor_harness::in_process::Disks;
use stentor_mvcc::Options;
use stentor_mvcc::engine::Engine as _;
use stentor_mvcc::engine::memory::{self, MemoryEngine};
use stentor_node::begin_restored;
use stentor_proto::storagepb::Restore;
use stentor_state::StateStore;
use stentor_state::snapshot::{RestoreOptions, restore};

/// A backup. Most are never restored, so it is a copy of the store, which costs nothing, until then.
#[derive(Clone)]
pub(crate) struct Backup(memory::Disk);

impl Backup {
    pub(crate) fn of(disks: &Disks) -> Backup {
        Backup(disks.engine().copy())
    }

    pub(crate) fn open(&self) -> Result<StateStore, Box<dyn Error>> {
        Ok(StateStore::open(
            MemoryEngine::open(&self.0.copy())?,
            Options::default(),
        )?)
    }

    /// Returns the revision of the backup, and a directory after `stentorctl snapshot restore`.
    pub(crate) fn restore(&self, how: &Restore) -> Result<(i64, Disks), Box<dyn Error>> {
        let original = self.open()?;
        let mut reader = original.snapshot("simulated")?;
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.next_chunk(1 << 20)? {
            bytes.extend_from_slice(&chunk);
        }
        let disks = Disks::new();
        let engine = Arc::new(MemoryEngine::open(&disks.engine())?);
        restore(
            &mut &bytes[..],
            &*engine,
            &RestoreOptions {
                drop_alarms: true,
                ..RestoreOptions::default()
            },
        )?;
        begin_restored(
            &StateStore::open_shared(engine.clone(), Options::default())?,
            how,
        )?;
        engine.flush()?;
        Ok((original.view().revision().get(), disks))
    }
}
