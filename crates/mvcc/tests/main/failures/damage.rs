//! Corrupt records.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use prost::Message as _;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, EngineError, Family};
use stentor_mvcc::{ChangeId, Error, Hashed, Scrub, Store, verify};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use stentor_proto::storagepb::Compaction;

use super::{content, everything, open, options, put};

fn id(revision: i64) -> [u8; 12] {
    ChangeId {
        revision: Revision::new(revision).unwrap(),
        sub: 0,
    }
    .to_bytes()
}

fn filled(disk: &Disk) -> Store {
    let store = open(disk).unwrap();
    store
        .put(PutRequest {
            lease: 5,
            ..put("a", "1")
        })
        .unwrap();
    store.put(put("b", "1")).unwrap();
    store.put(put("a", "2")).unwrap();
    store
        .delete_range(DeleteRangeRequest {
            key: "b".into(),
            ..Default::default()
        })
        .unwrap();
    store.put(put("c", "1")).unwrap();
    store.compact(Revision::new(4).unwrap()).unwrap();
    store
}

#[test]
fn corrupt_blocks_are_reported_and_stop_writes() {
    let disk = Disk::new();
    let store = filled(&disk);
    disk.damage(Family::History, &id(4));
    let key = |key: &'static str| RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    assert_eq!(
        store.view().range(&key("c")).unwrap().count,
        1,
        "undamaged keys must be readable"
    );
    let error = store.view().range(&key("a")).unwrap_err();
    assert!(
        matches!(error, Error::Engine(EngineError::Corrupt(_))),
        "{error}"
    );
    let error = store.put(put("d", "1")).unwrap_err();
    assert!(error.is_damage(), "{error}");
    assert_eq!(store.view().range(&key("c")).unwrap().count, 1);
    assert!(store.finish_compactions().is_err());
    drop(store);
    assert!(matches!(
        open(&disk).err(),
        Some(Error::Engine(EngineError::Corrupt(_)))
    ));
    disk.repair();
    assert_eq!(content(&open(&disk).unwrap()), "a=2 c=1");
}

#[test]
fn missing_records_are_reported() {
    let disk = Disk::new();
    let engine = Arc::new(MemoryEngine::open(&disk).unwrap());
    let store = Store::<()>::open_with(engine.clone(), options()).unwrap();
    store.put(put("a", "1")).unwrap();
    let mut batch = Batch::default();
    batch.delete(Family::History, id(2));
    engine.write(batch, Durability::Synced).unwrap();
    let error = store.view().range(&everything()).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("change 2/0 is not readable (it is missing)"),
        "{error}"
    );
    // Operations that need the record fail; everything else works.
    assert!(
        store
            .put(PutRequest {
                ignore_value: true,
                ..put("a", "")
            })
            .is_err()
    );
    store.put(put("a", "3")).unwrap();
    assert_eq!(content(&store), "a=3");
}

#[test]
fn a_compacted_revision_beyond_the_store_is_refused() {
    let disk = Disk::new();
    let engine = Arc::new(MemoryEngine::open(&disk).unwrap());
    let store = Store::<()>::open_with(engine.clone(), options()).unwrap();
    store.put(put("a", "1")).unwrap();
    drop(store);
    let mut batch = Batch::default();
    batch.put(
        Family::Meta,
        b"compaction",
        Compaction {
            revision: 3,
            finished: 0,
            begun: 0,
        }
        .encode_to_vec(),
    );
    engine.write(batch, Durability::Synced).unwrap();
    let error = Store::<()>::open_with(engine, options())
        .map(|_: Store| ())
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("compacted beyond the store's revision 2"),
        "{error}"
    );
}

/// Returns the number of times that a store has reported damage.
fn reports(store: &Store) -> impl Fn() -> usize + use<> {
    let count = Arc::new(AtomicUsize::new(0));
    let counting = count.clone();
    store.on_damage(move |_| {
        counting.fetch_add(1, Ordering::SeqCst);
    });
    move || count.load(Ordering::SeqCst)
}

#[test]
fn every_read_reports_damage_once() {
    type Read = fn(&Store) -> Result<(), Error>;
    let reads: [(&str, Read); 7] = [
        ("range", |store| store.view().range(&everything()).map(drop)),
        ("history", |store| {
            store
                .view()
                .records_between(Revision::FIRST.into(), Revision::MAX.into())?
                .try_for_each(|r| r.map(drop))
        }),
        ("snapshot", |store| {
            let mut snapshot = store.snapshot("test")?;
            while snapshot.next_chunk(1 << 20)?.is_some() {}
            Ok(())
        }),
        ("hash", |store| {
            store.view().hash(Hashed::Pairs(None)).map(drop)
        }),
        ("write", |store| {
            store
                .put(PutRequest {
                    ignore_value: true,
                    ..put("a", "")
                })
                .map(drop)
        }),
        ("compaction", |store| store.finish_compactions()),
        ("scrub", |store| verify(&*store.engine())),
    ];

    for (name, read) in reads {
        for is_malformed in [false, true] {
            let disk = Disk::new();
            let store = open(&disk).unwrap();
            store.put(put("a", "1")).unwrap();
            store.put(put("b", "1")).unwrap();
            store.compact(Revision::new(3).unwrap()).unwrap();
            let count = reports(&store);

            if is_malformed {
                let mut batch = Batch::default();
                batch.put(Family::History, id(2), "?");
                store.engine().write(batch, Durability::Synced).unwrap();
            } else {
                disk.damage(Family::History, &id(2));
            }

            assert!(
                read(&store).unwrap_err().is_damage() && read(&store).is_err(),
                "{name}"
            );
            assert_eq!(
                (count(), reports(&store)()),
                (1, 1),
                "{name}: a late listener is told as well"
            );
        }
    }
}

#[test]
fn only_the_current_engine_reports_damage() {
    let (old, new) = (Disk::new(), Disk::new());
    drop(filled(&new));
    let store = filled(&old);
    let count = reports(&store);
    let before = store.view();
    store
        .replace(Arc::new(MemoryEngine::open(&new).unwrap()))
        .unwrap();
    [old, new]
        .iter()
        .for_each(|disk| disk.damage(Family::History, &id(4)));
    assert!(before.range(&everything()).is_err() && count() == 0);
    assert!(store.view().range(&everything()).is_err() && count() == 1);
}

#[test]
fn a_compacted_change_is_not_damage() {
    let store = filled(&Disk::new());
    let count = reports(&store);
    let view = store.view();
    store.compact(view.revision()).unwrap();
    drop(view);
    // The index of this view still has the changes that are deleted next.
    let view = store.view();
    store.finish_compactions().unwrap();
    assert!(view.pair_at(b"a", Revision::new(2).unwrap()).is_err() && count() == 0);
}

#[test]
fn a_scrub_reads_every_entry_in_bounded_steps() {
    let disk = Disk::new();
    let store = filled(&disk);
    let mut scrub = Scrub::default();
    let mut steps = 0;
    while scrub.step(&*store.engine(), 0).unwrap() {
        steps += 1;
        // The pass ends although writes continue.
        store.put(put("more", "")).unwrap();
    }
    assert!((6..12).contains(&steps), "{steps}");
    for random in 0..20 {
        let copy = disk.copy();
        let engine = MemoryEngine::open(&copy).unwrap();
        copy.damage_any(random);
        let mut scrub = Scrub::default();
        let last = std::iter::repeat_with(|| scrub.step(&engine, 0))
            .find(|step| !matches!(step, Ok(true)));
        assert!(last.unwrap().is_err(), "{random}");
    }
}
