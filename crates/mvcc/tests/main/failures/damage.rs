//! Corrupt records.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use prost::Message as _;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, EngineError, Family};
use stentor_mvcc::{ChangeId, Error, Hashed, Record, Scrub, Store, verify};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::storagepb::{Compaction, Progress};

use super::{content, everything, open, options, put};
use crate::application::Leases;
use crate::model::revision;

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
    assert!(
        !scrub.step(&*store.engine(), 0).unwrap(),
        "it stays complete"
    );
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

/// Returns the record of a put that creates the key `z`.
fn creation(at: i64, create_revision: i64) -> Vec<u8> {
    let pair = KeyValue {
        key: "z".into(),
        create_revision,
        mod_revision: at,
        version: 1,
        ..Default::default()
    };
    Record::put(revision(at).into(), 0, None, &pair)
        .encode()
        .into()
}

/// Returns a record whose key can be read, while the rest of its pair can't.
fn with_malformed_pair(at: i64) -> Vec<u8> {
    [creation(at, at), vec![0xff]].concat()
}

/// Replaces or deletes a record of history, without the knowledge of the store.
fn overwrite(store: &Store, at: i64, record: Option<Vec<u8>>) {
    let mut batch = Batch::default();
    match record {
        Some(record) => batch.put(Family::History, id(at), record),
        None => batch.delete(Family::History, id(at)),
    }
    store.engine().write(batch, Durability::Synced).unwrap();
}

#[test]
fn a_store_whose_records_are_inconsistent_is_refused() {
    let change = |at, record| (Family::History, id(at).to_vec(), record);
    let unfinished = || (Family::Meta, b"unfinished".to_vec(), Vec::new());
    let negative = || {
        let progress = Progress {
            revision: -1,
            ..Default::default()
        };
        (Family::Meta, b"progress".to_vec(), progress.encode_to_vec())
    };
    let long_key = (Family::History, [&id(2)[..], b"?"].concat(), creation(2, 2));

    let cases = [
        (vec![change(3, creation(3, 3))], "history has 3/0, beyond"),
        (vec![negative()], "the revision is negative"),
        (vec![negative(), unfinished()], "the revision is negative"),
        (vec![long_key], "history has the key"),
        (
            vec![change(2, creation(2, -1))],
            "a negative create revision",
        ),
        (
            vec![change(2, creation(2, 9))],
            "the changes of a key are malformed",
        ),
        (
            vec![change(2, with_malformed_pair(2))],
            "change 2/0 is not readable",
        ),
    ];
    for (entries, expected) in cases {
        let disk = Disk::new();
        let store = open(&disk).unwrap();
        store.put(put("z", "")).unwrap();

        let mut batch = Batch::default();
        for (family, key, value) in entries {
            batch.put(family, key, value);
        }
        store.engine().write(batch, Durability::Synced).unwrap();
        drop(store);

        let error = open(&disk).err().expect(expected);
        assert!(
            error.is_damage() && error.to_string().contains(expected),
            "{expected}: {error}"
        );
    }
}

#[test]
fn a_store_that_has_lost_the_lease_of_a_key_is_refused() {
    let store = open(&Disk::new()).unwrap();
    store
        .put(PutRequest {
            lease: 5,
            ..put("a", "1")
        })
        .unwrap();
    let engine = store.engine();
    drop(store);

    let error = Store::<Leases>::open_with(engine, options()).err().unwrap();
    assert!(
        error
            .to_string()
            .contains("key a names a lease that is gone"),
        "{error}"
    );
}

#[test]
fn reads_of_many_records_never_leave_out_a_bad_one() {
    type Read = fn(&Store) -> Result<(), Error>;
    let range: Read = |store| store.view().range(&everything()).map(drop);
    let sorted: Read = |store| {
        let by_value = RangeRequest {
            sort_target: SortTarget::Value.into(),
            sort_order: SortOrder::Ascend.into(),
            ..everything()
        };
        store.view().range(&by_value).map(drop)
    };
    let records: Read = |store| {
        let ids = [4, 5, 6].map(|at| ChangeId::from(revision(at)));
        store.view().records(&ids, usize::MAX).map(drop)
    };

    let cases = [
        (range, None),
        (range, Some(b"?".to_vec())),
        (sorted, None),
        (sorted, Some(b"?".to_vec())),
        (sorted, Some(with_malformed_pair(5))),
        (records, None),
    ];
    for (case, (read, record)) in cases.into_iter().enumerate() {
        let store = open(&Disk::new()).unwrap();
        // A few pairs would be read one by one.
        for n in 0..20 {
            let key = format!("{n:02}").into();
            store
                .put(PutRequest {
                    key,
                    ..put("", "v")
                })
                .unwrap();
        }
        let count = reports(&store);
        overwrite(&store, 5, record);

        let says = read(&store).unwrap_err().to_string();
        assert!(
            says.contains("change 5/0 is not readable"),
            "case {case}: {says}"
        );
        assert_eq!(count(), 1, "case {case}");
    }
}

#[test]
fn a_missing_previous_pair_is_damage_unless_the_change_is_compacted() {
    for (compacted, expected_reports) in [(3, 1), (4, 0)] {
        let store = open(&Disk::new()).unwrap();
        for value in ["1", "2", "3"] {
            store.put(put("a", value)).unwrap();
        }
        let change = store.view().record(revision(3).into()).unwrap();
        store.compact(revision(compacted)).unwrap();
        let count = reports(&store);
        overwrite(&store, 2, None);

        assert!(store.view().pair_before(&change).is_err());
        assert_eq!(count(), expected_reports, "compacted at {compacted}");
    }
}

#[test]
fn a_compaction_reports_a_malformed_record_that_the_previous_one_has_kept() {
    let disk = Disk::new();
    let store = open(&disk).unwrap();
    for value in ["1", "2", "3"] {
        store.put(put("a", value)).unwrap();
    }
    store.compact(revision(3)).unwrap();
    store.finish_compactions().unwrap();
    drop(store);

    // After a restart, the size of the kept record has to be read again.
    let store = open(&disk).unwrap();
    let count = reports(&store);
    overwrite(&store, 2, Some(b"?".to_vec()));
    store.compact(revision(4)).unwrap();

    assert!(store.finish_compactions().unwrap_err().is_damage());
    assert_eq!(count(), 1);
}
