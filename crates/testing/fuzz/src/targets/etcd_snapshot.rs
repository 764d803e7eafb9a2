//! Snapshots of etcd, which `stentorctl` converts.

use std::io::Cursor;

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_state::etcd_snapshot::{EtcdSnapshot, export};
use stentor_state::snapshot::{RestoreOptions, restore};

use super::{snapshot, store};
use crate::{Outcome, Target};

/// Input: the first bytes of each page of a database. The rest of a page is zeros, which are not worth changing.
pub const ETCD_SNAPSHOT: Target = Target {
    name: "etcd_snapshot",
    decode,
    samples,
    refuses: true,
    cost: 2,
};

/// Size of a page in bytes.
const PAGE: usize = 4096;
/// Number of bytes of each page in an input.
const PART: usize = 1536;

fn decode(parts: &[u8]) -> Outcome {
    let mut database = Vec::new();
    for part in parts.chunks(PART) {
        database.extend_from_slice(part);
        database.resize(database.len().next_multiple_of(PAGE), 0);
    }

    let opened = EtcdSnapshot::open(Cursor::new(database));
    let Ok(converted) = opened.and_then(|snapshot| snapshot.convert(Vec::new())) else {
        return Outcome::Refused;
    };

    let disk = Disk::new();
    let restored = MemoryEngine::open(&disk)
        .map_err(Into::into)
        .and_then(|engine| restore(&mut &converted[..], &engine, &RestoreOptions::default()));
    assert!(
        restored.is_ok(),
        "the converted snapshot is invalid: {restored:?}"
    );

    let read = store::open(&disk).and_then(|store| store::read_everything(&store));
    assert!(read.is_ok(), "the restored store is invalid: {read:?}");
    Outcome::Accepted
}

fn samples() -> Vec<Vec<u8>> {
    snapshot::samples().into_iter().map(exported).collect()
}

/// Converts a snapshot to etcd's format, and returns the first bytes of each page.
fn exported(snapshot: Vec<u8>) -> Vec<u8> {
    let mut database = Cursor::new(Vec::new());
    if let Err(e) = export(&snapshot[..], &mut database) {
        unreachable!("a valid snapshot can't be exported: {e}");
    }

    database
        .into_inner()
        .chunks(PAGE)
        .flat_map(|page| page[..PART].to_vec())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_complete() {
        assert!(
            samples()
                .iter()
                .all(|sample| decode(sample) == Outcome::Accepted)
        );
    }
}
