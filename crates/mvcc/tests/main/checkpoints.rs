//! Index checkpoints that are corrupt, foreign or outdated must be ignored. Valid ones are covered by the property
//! test.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings;
use stentor_mvcc::engine::memory::{Disk, Fault, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, EngineError};
use stentor_mvcc::internal::import::{self, CommonStart, Extent};
use stentor_mvcc::{Error, Options, Store};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use stentor_proto::{EtcdError, LogPosition, Revision};

use crate::property::verify;

const BLOB: &str = "index";

fn open(disk: &Disk) -> Store {
    Store::open(MemoryEngine::open(disk).unwrap(), Options::default()).unwrap()
}

fn put(store: &Store, key: &str, lease: i64) {
    let put = PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        lease,
        ..Default::default()
    };
    store.put(put).unwrap();
}

fn delete(store: &Store, key: &'static str) {
    store
        .delete_range(DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        })
        .unwrap();
}

/// Creates a store with several blocks of keys; some have history, leases or a tombstone.
fn filled(disk: &Disk) -> Store {
    let store = open(disk);
    for n in 0..300 {
        let name = format!("{n:05}/{}", "x".repeat(900));
        put(&store, &name, if n % 3 == 0 { -5 } else { 0 });
        if n % 7 == 0 {
            put(&store, &name, 0);
        }
    }
    put(&store, "gone", -5);
    delete(&store, "gone");
    store
}

fn saved(disk: &Disk) -> Vec<u8> {
    let engine = MemoryEngine::open(disk).unwrap();
    let mut bytes = Vec::new();
    engine
        .load_blob(BLOB)
        .unwrap()
        .unwrap()
        .read_to_end(&mut bytes)
        .unwrap();
    bytes
}

fn save(disk: &Disk, bytes: &[u8]) {
    let engine = MemoryEngine::open(disk).unwrap();
    engine
        .save_blob(BLOB, &mut |out: &mut dyn Write| out.write_all(bytes))
        .unwrap();
}

#[test]
fn corrupt_checkpoints_are_ignored() {
    let disk = Disk::new();
    let store = filled(&disk);
    let expected = verify::index(&store.view());
    store.checkpoint_index().unwrap();
    drop(store);

    let good = saved(&disk);
    assert!(good.len() > 200_000 && good.starts_with(b"STENTORIDX1\n"));

    let cases = settings::count::<u64>("STENTOR_CASES", 300).clamp(1, 2_000);
    for seed in (settings::seed(1)..).take(cases as usize) {
        let bad = corrupted(&good, &mut StdRng::seed_from_u64(seed));

        save(&disk, &bad);
        let store = open(&disk);
        assert_eq!(store.index_checkpoint(), None, "seed {seed}: it was used");
        assert_eq!(verify::index(&store.view()), expected);
    }

    save(&disk, &good);
    assert!(open(&disk).index_checkpoint().is_some());
}

/// Cuts a checkpoint short, or changes one byte. Half of the time, the damage is near its start.
fn corrupted(good: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let at = if rng.random_bool(0.5) {
        rng.random_range(0..60)
    } else {
        rng.random_range(0..good.len())
    };

    let mut bad = good.to_vec();
    match rng.random_range(0..4) {
        0 => bad.truncate(at),
        1 => drop(bad.remove(at)),
        2 => bad.insert(at, !good[at]),
        _ => bad[at] ^= 1 << rng.random_range(0..8),
    }
    bad
}

#[test]
fn outdated_checkpoints_are_ignored() {
    let disk = Disk::new();
    let store = filled(&disk);
    store.checkpoint_index().unwrap();
    let at = store.view().revision();
    drop(store);
    let later = saved(&disk);

    // Taken from a store with a lower revision.
    let young = Disk::new();
    let store = open(&young);
    put(&store, "a", 0);
    drop(store);
    save(&young, &later);
    let store = open(&young);
    assert_eq!((store.index_checkpoint(), store.view().keys()), (None, 1));
    drop(store);

    // Uses a checkpoint of another store. The later changes of this store don't continue it.
    let other = Disk::new();
    let store = open(&other);
    for _ in 0..at.get() + 3 {
        put(&store, "a", 0);
    }
    drop(store);
    save(&other, &later);
    let store = open(&other);
    assert_eq!((store.index_checkpoint(), store.view().keys()), (None, 1));
}

#[test]
fn a_compaction_leaves_a_usable_checkpoint_at_every_step() {
    for steps in 0..6 {
        let disk = Disk::new();
        let store = compacted_beyond_its_checkpoint(&disk);
        for _ in 0..steps {
            store.compact_step(1).unwrap();
        }
        drop(store);
        let store = open(&disk);
        let expected = Revision::new(if steps == 0 { 3 } else { 5 });
        // The deleted key stays in the index until the first step has added it to the summary.
        let keys = if steps == 0 { 2 } else { 1 };
        assert_eq!(
            (store.index_checkpoint(), store.view().index().keys()),
            (expected, keys),
            "after {steps} steps"
        );
    }
}

#[test]
fn a_compaction_frees_space_even_if_no_checkpoint_fits_on_the_disk() {
    let disk = Disk::new();
    let store = compacted_beyond_its_checkpoint(&disk);
    disk.fail_next_sync(Fault::Full);
    store.finish_compactions().unwrap();
    assert_eq!(store.index_checkpoint(), None);
    drop(store);
    let store = open(&disk);
    assert_eq!(
        (store.index_checkpoint(), store.view().keys()),
        (None, 1),
        "the deleted key doesn't reappear"
    );
}

fn compacted_beyond_its_checkpoint(disk: &Disk) -> Store {
    let store = open(disk);
    put(&store, "a", 0);
    put(&store, "b", 0);
    store.checkpoint_index().unwrap();
    delete(&store, "a");
    put(&store, "b", 0);
    store.compact(Revision::new(5).unwrap()).unwrap();
    store
}

/// The store is large enough to be read in pieces, by several threads.
#[test]
fn a_large_store_opens_with_and_without_a_checkpoint_unless_it_is_stopped() {
    let disk = Disk::new();
    let mut store = open(&disk);
    let mut rng = StdRng::seed_from_u64(1);
    let value = Bytes::from(vec![7; 100_000]);

    for round in 0..2 {
        assert!(!store.wants_index_checkpoint());
        for _ in 0..550 {
            let key = vec![rng.random_range(b'a'..=b'z')].into();
            let lease = rng.random_range(0..3);
            store
                .put(PutRequest {
                    key,
                    value: value.clone(),
                    lease,
                    ..Default::default()
                })
                .unwrap();
            delete(&store, "m");
        }

        let content = |store: &Store| {
            let view = store.view();
            let leases: Vec<_> = (b'a'..=b'z')
                .map(|key| view.attachments().lease_of(&[key]))
                .collect();
            (verify::index(&view), leases, store.index_checkpoint())
        };
        let expected = content(&store);
        assert_eq!(expected.2.is_some(), round == 1);
        drop(store);

        let mut stopping = Options::default();
        stopping.is_stopping = Arc::new(|| true);
        let stopped = Store::open(MemoryEngine::open(&disk).unwrap(), stopping).err();
        assert!(
            matches!(stopped, Some(Error::Refused(EtcdError::Stopped))),
            "{stopped:?}"
        );

        store = open(&disk);
        assert_eq!(content(&store), expected);
        store.checkpoint_index().unwrap();
    }
}

#[test]
fn checkpoints_are_requested_after_few_large_changes() {
    let store = open(&Disk::new());
    store.checkpoint_index().unwrap();
    let large = PutRequest {
        key: "k".into(),
        value: vec![7; 1_000_000].into(),
        ..Default::default()
    };
    for _ in 0..103 {
        assert!(!store.wants_index_checkpoint());
        store.put(large.clone()).unwrap();
    }
    assert!(store.wants_index_checkpoint());
}

#[test]
fn a_checkpoint_without_one_of_its_blocks_is_ignored() {
    let disk = Disk::new();
    filled(&disk).checkpoint_index().unwrap();
    let mut bytes = saved(&disk);
    let end_of =
        |at: usize| at + 8 + u32::from_be_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
    let first = end_of(b"STENTORIDX1\n".len());
    let block = first..end_of(first);
    bytes.drain(block);
    save(&disk, &bytes);
    assert_eq!(open(&disk).index_checkpoint(), None);
}

#[test]
fn failed_checkpoints_are_harmless() {
    let disk = Disk::new();
    let store = filled(&disk);
    store.checkpoint_index().unwrap();
    let first = store.index_checkpoint();
    put(&store, "more", 0);
    disk.fail_next_sync(Fault::Full);
    let error = store.checkpoint_index().unwrap_err();
    assert!(
        matches!(error, Error::Engine(EngineError::Full(_))),
        "{error}"
    );
    assert_eq!(
        store.index_checkpoint(),
        first,
        "the one before is still there"
    );
    put(&store, "still more", 0);
    let expected = verify::index(&store.view());
    drop(store);
    let store = open(&disk);
    assert_eq!(store.index_checkpoint(), first);
    assert_eq!(verify::index(&store.view()), expected);
}

#[test]
fn checkpoints_are_never_ahead_of_durable_data() {
    let disk = Disk::new();
    let mut options = Options::default();
    options.durability = Durability::Buffered;
    let store = Store::open(MemoryEngine::open(&disk).unwrap(), options).unwrap();
    put(&store, "a", 0);
    store.checkpoint_index().unwrap();
    put(&store, "b", 0);
    disk.crash();
    drop(store);
    let store = open(&disk);
    assert_eq!(
        (store.index_checkpoint(), store.view().revision().get()),
        (Revision::new(2), 2)
    );
}

#[test]
fn checkpoints_are_requested_after_many_changes() {
    let disk = Disk::new();
    let store = open(&disk);
    assert!(!store.wants_index_checkpoint());
    let put = |n: u32| PutRequest {
        key: (n % 1000).to_be_bytes().to_vec().into(),
        ..Default::default()
    };
    for _ in 0..10 {
        assert!(!store.wants_index_checkpoint());
        store
            .write(|group| (0..10_000).try_for_each(|n| group.put(&put(n)).map(drop)))
            .unwrap();
    }
    assert!(store.wants_index_checkpoint());
    store.checkpoint_index().unwrap();
    assert!(!store.wants_index_checkpoint());
    drop(store);
    assert!(!open(&disk).wants_index_checkpoint());
}

#[test]
fn checkpoints_of_another_store_or_time_are_ignored() {
    let [own, twin, later] = [("a", false), ("b", false), ("a", true)].map(|(key, compacts)| {
        let disk = Disk::new();
        let store = open(&disk);
        (0..3).for_each(|_| put(&store, key, 0));
        if compacts {
            store.compact(store.view().revision()).unwrap();
            store.finish_compactions().unwrap();
        }
        store.checkpoint_index().unwrap();
        disk
    });
    // Both have the revision of the store, so no later change contradicts them.
    for other in [twin, later] {
        save(&own, &saved(&other));
        assert_eq!(open(&own).index_checkpoint(), None);
    }
}

#[test]
fn an_import_completes_without_a_checkpoint_whose_header_is_malformed() {
    let source = open(&Disk::new());
    put(&source, "key", 0);
    let view = source.view();
    let extent = Extent {
        revision: view.revision(),
        compacted: None,
    };
    let records = view.history(Revision::FIRST, view.revision()).unwrap();

    let disk = Disk::new();
    import::load(&MemoryEngine::open(&disk).unwrap(), extent, records).unwrap();
    // The header is an empty block, with the right checksum.
    save(&disk, &[&b"STENTORIDX1\n"[..], &[0; 8]].concat());

    let start = CommonStart {
        compacted: None,
        applied: LogPosition::default(),
        history_sum: 1,
    };
    import::complete(&MemoryEngine::open(&disk).unwrap(), start, Batch::default()).unwrap();

    let store = open(&disk);
    assert_eq!(store.index_checkpoint(), None);
    assert_eq!(verify::index(&store.view()), verify::index(&view));
}

#[test]
fn a_stop_while_a_checkpoint_is_loaded_is_not_taken_for_damage() {
    let disk = Disk::new();
    let store = open(&disk);
    let leased = |n: u32| PutRequest {
        key: format!("{n:04}").into(),
        lease: 5,
        ..Default::default()
    };
    store
        .write(|group| (0..5_000).try_for_each(|n| group.put(&leased(n)).map(drop)))
        .unwrap();
    store.checkpoint_index().unwrap();
    drop(store);

    // Only one check says to stop, so a rebuild from all of history would succeed.
    for check in 0.. {
        let left = Arc::new(AtomicI64::new(check));
        let counter = left.clone();
        let mut options = Options::default();
        options.is_stopping = Arc::new(move || counter.fetch_sub(1, Ordering::SeqCst) == 0);

        let error = Store::open(MemoryEngine::open(&disk).unwrap(), options).err();
        if left.load(Ordering::SeqCst) >= 0 {
            assert!(check > 0 && error.is_none(), "check {check}: {error:?}");
            break;
        }

        assert!(
            matches!(error, Some(Error::Refused(EtcdError::Stopped))),
            "check {check}: {error:?}"
        );
    }
}
