//! Arbitrary data in the records of history and of the tables.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_mvcc::{Error, Hashed, Options};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
};
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::StateStore;

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

fn filled(disk: &Disk) -> StateStore {
    let store = StateStore::open(MemoryEngine::open(disk).unwrap(), Options::default()).unwrap();
    store
        .execute(Op::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 60 }))
        .unwrap();
    store
        .execute(Op::Put(PutRequest {
            lease: 5,
            ..put("a", "1")
        }))
        .unwrap();
    store.execute(Op::Put(put("b", "1"))).unwrap();
    store.execute(Op::Put(put("a", "2"))).unwrap();
    store
        .execute(Op::DeleteRange(DeleteRangeRequest {
            key: "b".into(),
            ..Default::default()
        }))
        .unwrap();
    store.execute(Op::Put(put("c", "1"))).unwrap();
    store.compact(Revision::new(4).unwrap()).unwrap();
    store
        .execute(Op::Alarm(AlarmRequest {
            action: 1,
            member_id: 3,
            alarm: 2,
        }))
        .unwrap();
    store
}

/// Returns everything in the engine of a filled store.
fn entries() -> Vec<(Family, Vec<u8>, Vec<u8>)> {
    let disk = Disk::new();
    drop(filled(&disk));
    let engine = MemoryEngine::open(&disk).unwrap();
    let mut all = Vec::new();
    for family in [Family::History, Family::Meta] {
        let scan = stentor_mvcc::engine::Read::scan(&engine, family, &[], None).unwrap();
        all.extend(scan.map(|entry| {
            entry
                .map(|(key, value)| (family, key.to_vec(), value.to_vec()))
                .unwrap()
        }));
    }
    all
}

fn mutate(rng: &mut StdRng, bytes: &mut Vec<u8>) {
    match rng.random_range(0..4) {
        0 if !bytes.is_empty() => bytes.truncate(rng.random_range(0..bytes.len())),
        1 => bytes.push(rng.random()),
        _ if !bytes.is_empty() => {
            let at = rng.random_range(0..bytes.len());
            bytes[at] = if rng.random_bool(0.5) {
                rng.random()
            } else {
                bytes[at] ^ 1 << rng.random_range(0..8)
            };
        }
        _ => *bytes = vec![0; 12],
    }
}

/// Opening and using a store with arbitrary data must return results or errors, but never panic.
#[test]
fn arbitrary_data_never_panics() {
    let cases = settings::count::<u64>("STENTOR_CASES", 300);
    let mut refused = 0;
    let mut opened = 0;
    let entries = entries();
    for seed in (settings::seed(1)..).take(cases as usize) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut entries = entries.clone();
        for _ in 0..rng.random_range(1..3) {
            let at = rng.random_range(0..entries.len());
            match rng.random_range(0..8) {
                0 => drop(entries.remove(at)),
                1 | 2 => mutate(&mut rng, &mut entries[at].1),
                _ => mutate(&mut rng, &mut entries[at].2),
            }
        }
        let used = catch_unwind(AssertUnwindSafe(|| use_what_is_found(&entries)));
        match used
            .unwrap_or_else(|_| panic!("seed {seed} panics (STENTOR_SEED={seed} STENTOR_CASES=1)"))
        {
            Ok(()) => opened += 1,
            Err(_) => refused += 1,
        }
    }
    assert!(
        cases < 200 || (refused > 0 && opened > 0),
        "{refused} refused, {opened} opened"
    );
}

fn use_what_is_found(entries: &[(Family, Vec<u8>, Vec<u8>)]) -> Result<(), Error> {
    let mut batch = Batch::default();
    for (family, key, value) in entries {
        batch.put(*family, key, value);
    }
    let engine = MemoryEngine::open(&Disk::new())?;
    engine.write(batch, Durability::Synced)?;
    let mut options = Options::default();
    options.cache_bytes = 0;
    let store = StateStore::open(engine, options)?;

    let view = store.view();
    for at in 0..=view.revision().get().min(20) {
        let _ = view.range(&RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision: at,
            ..Default::default()
        });
        let _ = view.hash(Hashed::History(Revision::new(at)));
        let _ = view.pair_at(b"a", Revision::new(at).unwrap());
    }
    for record in view.history(view.compacted().unwrap_or(Revision::ZERO), view.revision())? {
        let Ok(record) = record else { break };
        let _ = record.pair();
    }
    drop(view);

    for key in ["a", "b"] {
        let _ = store.execute(Op::Put(PutRequest {
            prev_kv: true,
            lease: 5,
            ..put(key, "9")
        }));
        let _ = store.execute(Op::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            prev_kv: true,
            ..Default::default()
        }));
    }
    let _ = store.finish_compactions();
    Ok(())
}
