//! Space usage as counted by the quota.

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
    let put =
        |n: usize| PutRequest { key: format!("k{n:05}").into(), value: vec![0; 100].into(), ..Default::default() };
    store.write(|group| (0..KEYS).try_for_each(|n| group.put(&put(n)).map(drop))).unwrap();
    store.delete_range(DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }).unwrap();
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
    let put = PutRequest { key: "k".into(), ..Default::default() };
    store.write(|group| (0..1001).try_for_each(|_| group.put(&put).map(drop))).unwrap();
    store.compact(store.view().revision()).unwrap();
    let before = disk.writes();
    assert!(matches!(store.compact_step(1000).unwrap(), CompactionStep::Worked { scanned: 1000, deleted: 999, .. }));
    assert!(disk.writes() - before >= 20, "{} parts", disk.writes() - before);
}
