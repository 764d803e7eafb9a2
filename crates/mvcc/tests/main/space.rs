//! Space usage as counted by the quota, and in files.

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{CompactionStep, Options, Store};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

const KEYS: usize = 25_000;

fn open(disk: &Disk) -> Store {
    Store::open(MemoryEngine::open(disk).unwrap(), Options::default()).unwrap()
}

/// When the last key of a full store is deleted, the replaced values are kept for watches from that revision, but don't
/// count. If they counted after a restart, the store would accept neither writes nor compactions any more.
#[test]
fn deleted_space_stays_free_after_a_restart() {
    let disk = Disk::new();
    let store = open(&disk);
    let put = |n: usize| PutRequest {
        key: format!("k{n:05}").into(),
        value: vec![0; 100].into(),
        ..Default::default()
    };
    store
        .write(|group| (0..KEYS).try_for_each(|n| group.put(&put(n)).map(drop)))
        .unwrap();
    store
        .delete_range(DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        })
        .unwrap();
    let full = store.view().counted_bytes();
    store.compact(store.view().revision()).unwrap();
    store.finish_compactions().unwrap();
    let free = store.view().counted_bytes();
    assert!(free < full / 100, "{free} of {full}");
    drop(store);
    let store = open(&disk);
    store.finish_compactions().unwrap();
    assert_eq!(store.view().counted_bytes(), free);
}

/// Writes continue between the parts of a step, however many records it may scan: a writer waits for one part at most.
#[test]
fn steps_of_reclaiming_space_hold_the_lock_briefly() {
    let disk = Disk::new();
    let store = open(&disk);
    let put = PutRequest {
        key: "k".into(),
        ..Default::default()
    };
    store
        .write(|group| (0..1001).try_for_each(|_| group.put(&put).map(drop)))
        .unwrap();
    store.compact(store.view().revision()).unwrap();
    assert!(matches!(
        store.compact_step(1000).unwrap(),
        CompactionStep::Worked {
            scanned: 1000,
            found: 999,
            ..
        }
    ));

    let before = disk.writes();
    assert!(matches!(
        store.compact_step(1000).unwrap(),
        CompactionStep::Worked { deleted: 999, .. }
    ));
    assert!(
        disk.writes() - before >= 4,
        "{} parts",
        disk.writes() - before
    );
}

/// These stores have too few tables for RocksDB to merge any by itself.
#[cfg(feature = "rocksdb")]
mod files {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use stentor_mvcc::engine::Durability;

    use super::*;
    use crate::storage::{RocksDb, TestStorage};

    const MIB: usize = 1 << 20;

    fn open(storage: &RocksDb) -> Store {
        let mut options = Options::default();
        options.durability = Durability::Buffered;
        Store::open_with(storage.open(), options).unwrap()
    }

    /// Returns a store that has compacted `deleted` values of 1 MiB, and kept `kept`. Each has `random_bytes`, and zeros.
    fn compacted(storage: &RocksDb, kept: usize, deleted: usize, random_bytes: usize) -> Store {
        let mut random = StdRng::seed_from_u64(0);
        let keys = (0..kept)
            .map(|n| format!("kept{n}"))
            .chain((0..deleted).map(|n| format!("deleted{n}")));
        let mut puts = Vec::new();
        for key in keys {
            let mut value = vec![0; MIB];
            random.fill(&mut value[..random_bytes]);
            puts.push(PutRequest {
                key: key.into(),
                value: value.into(),
                ..Default::default()
            });
        }

        let store = open(storage);
        store
            .write(|group| puts.iter().try_for_each(|put| group.put(put).map(drop)))
            .unwrap();
        store.flush().unwrap();

        let delete = DeleteRangeRequest {
            key: "d".into(),
            range_end: "e".into(),
            ..Default::default()
        };
        store.delete_range(delete).unwrap();

        // A compaction keeps the values deleted at its own revision, so compact one revision later.
        store
            .put(PutRequest {
                key: "last".into(),
                ..Default::default()
            })
            .unwrap();
        store.compact(store.view().revision()).unwrap();
        store
    }

    /// Returns the size of the files. Closes the store first, since RocksDB deletes them in the background.
    fn file_bytes(storage: &RocksDb, store: Store) -> usize {
        drop(store);
        storage.open().sizes().unwrap().total as usize
    }

    #[test]
    fn garbage_is_removed_however_well_it_compresses() {
        let storage = RocksDb::new(Durability::Buffered);
        let store = compacted(&storage, 10, 40, MIB / 10);
        store.finish_compactions().unwrap();
        let bytes = file_bytes(&storage, store);
        assert!(bytes < 2 * MIB, "{bytes}");
    }

    #[test]
    fn garbage_of_less_than_half_the_data_causes_no_rewrite() {
        let storage = RocksDb::new(Durability::Buffered);
        let store = compacted(&storage, 90, 40, MIB / 10);
        store.finish_compactions().unwrap();
        let bytes = file_bytes(&storage, store);
        assert!(bytes > 13 * MIB, "{bytes}");
    }

    #[test]
    fn steps_leave_rewriting_to_a_call_that_finds_garbage_even_after_a_restart() {
        let storage = RocksDb::new(Durability::Buffered);
        let store = compacted(&storage, 1, 40, MIB);
        while store.compact_step(1000).unwrap() != CompactionStep::Idle {}
        let bytes = file_bytes(&storage, store);
        assert!(bytes > 41 * MIB, "{bytes}");
        let store = open(&storage);
        store.shrink_files().unwrap();
        let bytes = file_bytes(&storage, store);
        assert!(bytes < 2 * MIB, "{bytes}");
    }
}
