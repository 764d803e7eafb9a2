//! Restores all members from an earlier snapshot.

use stentor_mvcc::engine::memory::{self, MemoryEngine};
use stentor_node::Disks;
use stentor_state::Store;
use stentor_state::snapshot::{RestoreOptions, restore};

use crate::world::{Role, State};

/// Kinds of restore.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Restore {
    /// A new cluster starts from the snapshot.
    Elsewhere,
    /// The same cluster continues, but without the writes after the snapshot.
    SameCluster,
}

/// A saved snapshot.
pub(crate) struct Saved {
    bytes: Vec<u8>,
    pub(crate) revision: i64,
}

impl Saved {
    /// Takes a snapshot.
    ///
    /// # Errors
    /// The store can't be read.
    pub(crate) fn take(store: &Store) -> Result<Saved, String> {
        let mut reader = store.snapshot("simulated").map_err(|error| error.to_string())?;
        let revision = reader.view().revision().get();
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.next_chunk(1 << 20).map_err(|error| error.to_string())? {
            bytes.extend_from_slice(&chunk);
        }
        Ok(Saved { bytes, revision })
    }

    /// Creates a store from the snapshot for each initial member.
    ///
    /// # Errors
    /// The snapshot can't be restored.
    pub(crate) fn restore_members(&self, state: &mut State, how: Restore) -> Result<(), String> {
        if matches!(how, Restore::Elsewhere) {
            state.settings.token += 1;
        }
        for (number, host) in (0..).zip(&mut state.hosts).filter(|(_, host)| !matches!(host.role, Role::Relay(_))) {
            host.role = if number < state.settings.members { Role::Initial } else { Role::Empty };
            let disk = memory::Disk::new();
            let engine = MemoryEngine::open(&disk).map_err(|error| error.to_string())?;
            let mut bytes = &self.bytes[..];
            restore(&mut bytes, &engine, &RestoreOptions::default()).map_err(|error| error.to_string())?;
            host.disks = Disks::of(disk, stentor_raft::log::memory::Disk::new());
        }
        Ok(())
    }
}
