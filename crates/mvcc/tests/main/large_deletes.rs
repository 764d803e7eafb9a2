//! Deletes whose tombstones don't fit into memory have the same effect as others, and are as atomic.

use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, EngineEntry, Family};
use stentor_mvcc::{ChangeId, LeaseId, Options, Record};
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use crate::application::{Entry, Op, Outcome, Store, apply, read};
use crate::model::revision;

const KEYS: usize = 300;

/// Room for about a dozen tombstones.
const LITTLE: usize = 2_000;

fn open(disk: &Disk, tombstone_bytes: usize) -> Store {
    let mut options = Options::default();
    options.tombstone_bytes = tombstone_bytes;
    options.durability = Durability::Buffered;
    Store::open_with(Arc::new(MemoryEngine::open(disk).unwrap()), options).unwrap()
}

fn put(n: usize, lease: i64) -> PutRequest {
    PutRequest {
        key: format!("k{n:03}").into(),
        value: "v".into(),
        lease,
        ..Default::default()
    }
}

fn delete(from: usize, to: usize) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: put(from, 0).key,
        range_end: put(to, 0).key,
        prev_kv: true,
    }
}

fn entries(ops: impl IntoIterator<Item = Op>) -> Vec<Entry> {
    ops.into_iter()
        .map(|op| Entry {
            time_unix_ms: 7,
            op,
        })
        .collect()
}

fn run(store: &Store, entries: &[Entry]) -> Vec<Outcome> {
    read(apply(store, entries).unwrap()).unwrap()
}

/// Returns everything in the engine, which includes the size and the checksum of the store.
fn stored(store: &Store) -> Vec<EngineEntry> {
    let engine = store.engine();
    let scans =
        [Family::History, Family::Meta].map(|family| engine.scan(family, &[], None).unwrap());
    scans.into_iter().flatten().map(Result::unwrap).collect()
}

/// Describes the index, the leases, and the number of keys at recent revisions.
fn in_memory(store: &Store) -> String {
    let view = store.view();
    let keys = view
        .index()
        .entries_in(&stentor_proto::KeyInterval::all())
        .map(|entry| {
            let lease = view.attachments().lease_of(entry.key());
            (
                entry.key(),
                entry.changes().collect::<Vec<_>>(),
                entry.generation(),
                lease,
            )
        });
    let recent =
        std::iter::successors(Some(view.revision()), |revision| Some(revision.previous())).take(3);
    let counts: Vec<_> = recent
        .map(|at| view.index().count(&KeyInterval::prefix("k1"), at))
        .collect();
    let attached = [1, 2].map(|id| view.attachments().count_of(LeaseId::new(id).unwrap()));
    format!("{:?} {counts:?} {attached:?}", keys.collect::<Vec<_>>())
}

fn any_ops(rng: &mut StdRng) -> Vec<Op> {
    let from = rng.random_range(0..KEYS);
    let to = rng.random_range(from..KEYS) + 1;
    let lease = rng.random_range(1..=2);

    match rng.random_range(0..8) {
        0 => vec![Op::DeleteRange(delete(from, to))],
        1 => vec![Op::Revoke(lease), Op::Grant(lease)],
        2 => txn(vec![
            Request::RequestPut(put(from, 0)),
            Request::RequestDeleteRange(delete(to, KEYS)),
            Request::RequestDeleteRange(delete(0, to)),
        ]),
        3 => rolled_back_delete(from, to),
        _ => (from..to)
            .map(|n| Op::Put(put(n, rng.random_range(0..=2))))
            .collect(),
    }
}

/// Returns a transaction that deletes keys, and then fails.
fn rolled_back_delete(from: usize, to: usize) -> Vec<Op> {
    txn(vec![
        Request::RequestDeleteRange(delete(from, to)),
        Request::RequestPut(PutRequest {
            ignore_lease: true,
            ..put(from, 0)
        }),
    ])
}

/// Returns a single transaction with these operations.
fn txn(requests: Vec<Request>) -> Vec<Op> {
    let success = requests
        .into_iter()
        .map(|request| RequestOp {
            request: Some(request),
        })
        .collect();
    vec![Op::Txn(TxnRequest {
        success,
        ..Default::default()
    })]
}

#[test]
fn large_deletes_have_the_same_effect_as_others() {
    let rng = &mut StdRng::seed_from_u64(1);
    let disks = [Disk::new(), Disk::new()];
    let (large, small) = (open(&disks[0], LITTLE), open(&disks[1], usize::MAX));
    for round in 0..60 {
        let grants = (round == 0)
            .then_some([Op::Grant(1), Op::Grant(2)])
            .into_iter()
            .flatten();
        let group = entries(grants.chain((0..3).flat_map(|_| any_ops(rng))));
        assert_eq!(run(&large, &group), run(&small, &group), "round {round}");
        assert!(stored(&large) == stored(&small), "round {round}");
        assert!(in_memory(&large) == in_memory(&small), "round {round}");
    }
    assert!(
        disks[0].writes() > disks[1].writes() + 100,
        "too few deletes were large"
    );
}

#[test]
fn a_rolled_back_delete_leaves_the_time_of_the_newest_change() {
    for tombstone_bytes in [LITTLE, usize::MAX] {
        let store = open(&Disk::new(), tombstone_bytes);
        run(&store, &entries((0..30).map(|n| Op::Put(put(n, 0)))));
        let newest_unix_ms = store.view().latest_unix_ms();

        let mut later = entries(rolled_back_delete(0, 30));
        later[0].time_unix_ms += 1;
        run(&store, &later);

        assert_eq!(store.view().latest_unix_ms(), newest_unix_ms);
    }
}

#[test]
fn a_rolled_back_delete_does_not_make_the_next_one_large() {
    let disk = Disk::new();
    let store = open(&disk, LITTLE);
    run(&store, &entries((0..10).map(|n| Op::Put(put(n, 0)))));
    let writes_before = disk.writes();

    let mut ops = rolled_back_delete(0, 10);
    ops.push(Op::DeleteRange(delete(0, 10)));
    run(&store, &entries(ops));

    assert_eq!(store.view().keys(), 0);
    assert_eq!(disk.writes(), writes_before + 1);
}

#[test]
fn an_interrupted_delete_leaves_nothing_behind() {
    let puts = entries((0..30).map(|n| Op::Put(put(n, 0))));
    let deletion = entries([Op::DeleteRange(delete(0, 30))]);
    let next = entries([Op::Put(put(99, 0))]);

    let expected = open(&Disk::new(), LITTLE);
    run(&expected, &puts);
    run(&expected, &next);

    for writes in 1.. {
        for crashes in [false, true] {
            let disk = Disk::new();
            let mut store = open(&disk, LITTLE);
            run(&store, &puts);

            disk.set_full_after(writes);
            if apply(&store, &deletion).is_ok() {
                return assert!(writes > 10, "the delete has only {writes} batches");
            }
            assert_eq!(store.view().keys(), 30);

            disk.set_full(false);
            if crashes {
                disk.write_back();
                disk.crash();
                store = open(&disk, LITTLE);
            }

            run(&store, &next);
            assert!(
                stored(&store) == stored(&expected),
                "after {writes} writes, crashed: {crashes}"
            );
            assert_eq!(in_memory(&store), in_memory(&expected));
        }
    }
}

#[test]
fn an_interrupted_first_group_is_rolled_back_in_several_batches() {
    let disk = Disk::new();
    let mut batch = Batch::default();
    batch.put(Family::Meta, "unfinished", []);
    for sub in 0..25_000 {
        let id = ChangeId {
            revision: revision(2),
            sub,
        };
        let tombstone = Record::delete(id, 0, None, "k".into());
        batch.put(Family::History, id.to_bytes(), tombstone.encode());
    }
    let engine = open(&disk, LITTLE).engine();
    engine.write(batch, Durability::Synced).unwrap();
    drop(engine);

    let writes_before = disk.writes();
    let store = open(&disk, LITTLE);
    assert!(stored(&store) == stored(&open(&Disk::new(), LITTLE)));
    assert!(disk.writes() > writes_before + 1);
}
