//! Corrupt records.

use std::sync::Arc;

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, EngineError, Family};
use stentor_mvcc::{ChangeId, Error, Store};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};

use super::{content, everything, open, options, put};

fn id(revision: i64) -> [u8; 12] {
    ChangeId { revision: Revision::new(revision).unwrap(), sub: 0 }.to_bytes()
}

fn filled(disk: &Disk) -> Store {
    let store = open(disk).unwrap();
    store.put(PutRequest { lease: 5, ..put("a", "1") }).unwrap();
    store.put(put("b", "1")).unwrap();
    store.put(put("a", "2")).unwrap();
    store.delete_range(DeleteRangeRequest { key: "b".into(), ..Default::default() }).unwrap();
    store.put(put("c", "1")).unwrap();
    store.compact(Revision::new(4).unwrap()).unwrap();
    store
}

#[test]
fn corrupt_blocks_are_reported_and_stop_writes() {
    let disk = Disk::new();
    let store = filled(&disk);
    disk.damage(Family::History, &id(4));
    let key = |key: &'static str| RangeRequest { key: key.into(), ..RangeRequest::default() };
    assert_eq!(store.view().range(&key("c")).unwrap().count, 1, "undamaged keys must be readable");
    let error = store.view().range(&key("a")).unwrap_err();
    assert!(matches!(error, Error::Engine(EngineError::Corrupt(_))), "{error}");
    assert!(error.to_string().contains("snapshot"), "the error must suggest a remedy: {error}");
    let error = store.put(put("d", "1")).unwrap_err();
    assert!(matches!(error, Error::Engine(EngineError::Failed(_))), "{error}");
    assert_eq!(store.view().range(&key("c")).unwrap().count, 1);
    assert!(store.compact_step(100).is_err());
    drop(store);
    assert!(matches!(open(&disk).err(), Some(Error::Engine(EngineError::Corrupt(_)))));
    disk.repair();
    assert_eq!(content(&open(&disk).unwrap()), "a=2 c=1");
}

#[test]
fn missing_records_are_reported() {
    let disk = Disk::new();
    let engine = Arc::new(MemoryEngine::open(&disk).unwrap());
    let store = Store::open_shared(engine.clone(), options()).unwrap();
    store.put(put("a", "1")).unwrap();
    let mut batch = Batch::default();
    batch.delete(Family::History, id(2).to_vec());
    engine.write(batch, Durability::Synced).unwrap();
    let error = store.view().range(&everything()).unwrap_err();
    assert!(error.to_string().contains("change 2/0 is not readable (it is missing)"), "{error}");
    // Operations that need the record fail; everything else works.
    assert!(store.put(PutRequest { ignore_value: true, ..put("a", "") }).is_err());
    store.put(put("a", "3")).unwrap();
    assert_eq!(content(&store), "a=3");
}
