//! Tests of the state machine. The keys and their history are tested in `stentor-mvcc`.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod auth;
mod damage;
mod relays;
mod rewrites;
mod snapshots;
mod tables;
#[cfg(debug_assertions)]
mod violations;

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::snapshot::SnapshotReader;
use stentor_state::StateStore;
use stentor_state::snapshot::{RestoreOptions, restore};

fn open(disk: &Disk) -> StateStore {
    StateStore::open(MemoryEngine::open(disk).unwrap(), Default::default()).unwrap()
}

fn read_all(mut snapshot: SnapshotReader) -> Vec<u8> {
    std::iter::from_fn(|| snapshot.next_chunk(1 << 20).unwrap())
        .flatten()
        .collect()
}

/// Returns a new store with the contents of a snapshot.
fn restored(snapshot: &[u8]) -> StateStore {
    let engine = MemoryEngine::open(&Disk::new()).unwrap();
    restore(&mut &snapshot[..], &engine, &RestoreOptions::default()).unwrap();
    StateStore::open(engine, Default::default()).unwrap()
}
