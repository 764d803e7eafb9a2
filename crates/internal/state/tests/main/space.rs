//! Space usage as counted by the quota.

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{CompactionStep, Options};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use stentor_proto::storagepb::LogEntry;
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::Store;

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
    let entry = |n| LogEntry { op: Some(Op::Put(put(n))), ..Default::default() };
    store.apply(&(0..KEYS).map(entry).collect::<Vec<_>>(), Default::default()).unwrap();
    store.delete_range(DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }).unwrap();
    let full = store.view().used_bytes();
    store.compact(store.view().revision()).unwrap();
    store.finish_compactions().unwrap();
    let free = store.view().used_bytes();
    assert!(free < full / 100, "{free} of {full}");
    drop(store);
    let store = open(&disk);
    store.finish_compactions().unwrap();
    assert_eq!(store.view().used_bytes(), free);
}

/// Writes continue between the parts of a step, however many records it may scan: a writer waits for one part at most.
#[test]
fn steps_of_reclaiming_space_hold_the_lock_briefly() {
    let disk = Disk::new();
    let store = open(&disk);
    let put = || Op::Put(PutRequest { key: "k".into(), ..Default::default() });
    let entries: Vec<_> = (0..1001).map(|_| LogEntry { op: Some(put()), ..Default::default() }).collect();
    store.apply(&entries, Default::default()).unwrap();
    store.compact(store.view().revision()).unwrap();
    let before = disk.writes();
    assert_eq!(store.compact_step(1000).unwrap(), CompactionStep::Worked { scanned: 1000, deleted: 999 });
    assert!(disk.writes() - before >= 20, "{} parts", disk.writes() - before);
}
