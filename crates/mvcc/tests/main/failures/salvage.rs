//! What a salvage keeps of a store, and what it reports as lost. The server's tests cover the whole command.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::engine::rocksdb::{Options as EngineOptions, RocksDbEngine};
use stentor_mvcc::engine::{Batch, Durability, Family};
use stentor_mvcc::internal::{Losses, salvage};
use stentor_mvcc::{Record, Store};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use super::{everything, options, put};
use crate::application::Leases;
use crate::model::revision;

fn open(path: &Path) -> Store {
    let engine = RocksDbEngine::open(path, &EngineOptions::replayed()).unwrap();
    let mut options = options();
    options.durability = Durability::Buffered;
    Store::open(engine, options).unwrap()
}

/// Returns the keys that a salvage saves, and its losses. No lease exists.
fn salvaged(path: &Path) -> (Vec<Bytes>, Losses) {
    let scratch = tempfile::tempdir().unwrap();
    let engine = MemoryEngine::default();
    let losses =
        salvage::<Leases>(path, &scratch.path().join("links"), &engine, &|_| true).unwrap();

    let store = Store::open(engine, options()).unwrap();
    let pairs = store.view().range(&everything()).unwrap().kvs;
    (pairs.into_iter().map(|pair| pair.key).collect(), losses)
}

/// Returns puts of random values, which aren't compressed. Each is large enough for a block of its own.
fn large_puts<const N: usize>(keys: [&'static str; N]) -> [PutRequest; N] {
    let mut random = StdRng::seed_from_u64(1);
    keys.map(|key| {
        let mut value = vec![0; 10_000];
        random.fill(&mut value[..]);
        PutRequest {
            value: value.into(),
            ..put(key, "")
        }
    })
}

/// Flips a bit of `marker` in each file that has it.
fn damage(directory: &Path, marker: &[u8]) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(marker.len()).position(|part| part == marker) {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
}

#[test]
fn a_salvage_keeps_only_the_keys_that_exist_at_the_recorded_revision() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    // This is more than is copied in one batch.
    let value = vec![0; 1 << 20].into();
    store
        .put(PutRequest {
            value,
            ..put("large", "")
        })
        .unwrap();
    store
        .put(PutRequest {
            lease: 5,
            ..put("leased", "")
        })
        .unwrap();
    store.put(put("small", "")).unwrap();
    store.put(put("deleted", "")).unwrap();
    let delete = DeleteRangeRequest {
        key: "deleted".into(),
        ..Default::default()
    };
    store.delete_range(delete).unwrap();

    // A change beyond the store's revision, which replaying the log will repeat.
    let later = Record::delete(revision(7).into(), 0, None, "small".into());
    let mut batch = Batch::default();
    batch.put(Family::History, later.id.to_bytes(), later.encode());
    store.engine().write(batch, Durability::Synced).unwrap();
    drop(store);

    let (keys, losses) = salvaged(directory.path());
    assert_eq!(keys, ["large", "small"]);
    assert_eq!(
        losses,
        Losses {
            stale: ["leased".into()].into(),
            ..Losses::default()
        }
    );
}

#[test]
fn a_salvage_names_the_revision_that_has_lost_a_part_of_its_changes() {
    let [before, lost, kept] = large_puts(["before", "lost", "kept"]);
    let marker = lost.value.slice(5_000..5_016);

    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    store.put(before).unwrap();
    let op = |put| RequestOp {
        request: Some(Request::RequestPut(put)),
    };
    let txn = TxnRequest {
        success: vec![op(lost), op(kept)],
        ..Default::default()
    };
    store.write(|group| group.txn(&txn).map(drop)).unwrap();
    store.flush().unwrap();
    drop(store);

    damage(directory.path(), &marker);
    let (keys, losses) = salvaged(directory.path());
    assert_eq!(keys, ["before", "kept"]);
    assert_eq!(losses.revisions, [revision(3)..=revision(3)]);
    assert_eq!(losses.unknown_until, Some(revision(3)));
}

#[test]
fn a_salvage_keeps_the_newer_version_of_the_entry_before_the_damage() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let [old, new, lost] = large_puts(["old", "new", "lost"]);
    let marker = lost.value.slice(5_000..5_016);
    store.put(old).unwrap();
    store.flush().unwrap();

    // The second table replaces the entry of the first one, which stays intact.
    let other = Store::open(MemoryEngine::default(), options()).unwrap();
    other.put(new).unwrap();
    let record = other.view().record(revision(2).into()).unwrap();
    let mut batch = Batch::default();
    batch.put(Family::History, record.id.to_bytes(), record.encode());
    store.engine().write(batch, Durability::Buffered).unwrap();
    store.put(lost).unwrap();
    store.flush().unwrap();
    drop(store);

    damage(directory.path(), &marker);
    let (keys, _) = salvaged(directory.path());
    assert_eq!(keys, ["new"]);
}
