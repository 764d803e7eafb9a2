//! The running checksum depends on the changes, and on nothing else.

use std::collections::BTreeSet;

use stentor_mvcc::Options;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

use crate::application::{Entry, Op, Store, apply};

fn open(disk: &Disk) -> Store {
    Store::open_with(
        std::sync::Arc::new(MemoryEngine::open(disk).unwrap()),
        Options::default(),
    )
    .unwrap()
}

fn put(key: &'static str, value: &'static str, lease: i64) -> Op {
    Op::Put(PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    })
}

fn log() -> Vec<Op> {
    let delete = Op::DeleteRange(DeleteRangeRequest {
        key: "a".into(),
        ..Default::default()
    });
    vec![
        put("a", "1", 0),
        delete,
        Op::Grant(7),
        put("b", "1", 7),
        Op::Compact(4),
        put("a", "2", 0),
        Op::Revoke(7),
    ]
}

fn run(store: &Store, ops: &[Op], time_unix_ms: u64) -> u64 {
    let entries: Vec<_> = ops
        .iter()
        .map(|op| Entry {
            time_unix_ms,
            op: op.clone(),
        })
        .collect();
    apply(store, &entries).unwrap();
    store.view().checksum()
}

#[test]
fn groups_restarts_and_reclaimed_space_make_no_difference() {
    let expected = run(&open(&Disk::new()), &log(), 0);
    for size in 1..4 {
        let disk = Disk::new();
        for group in log().chunks(size) {
            let store = open(&disk);
            run(&store, group, size as u64);
            store.finish_compactions().unwrap();
        }
        assert_eq!(
            open(&disk).view().checksum(),
            expected,
            "in groups of {size}"
        );
    }
}

#[test]
fn every_different_change_makes_a_lasting_difference() {
    let checksum = |ops: &[Op]| run(&open(&Disk::new()), ops, 0);
    let mut found = BTreeSet::from([checksum(&log())]);
    let others = [
        (0, put("a", "2", 0)),
        (3, put("c", "1", 7)),
        (3, put("b", "1", 0)),
        (4, Op::Compact(3)),
        (6, Op::Grant(8)),
    ];
    for (at, other) in others {
        let mut ops = log();
        ops[at] = other;
        assert!(found.insert(checksum(&ops)), "{:?}", ops[at]);
    }
    let with_lease = |id| checksum(&[log(), vec![Op::Grant(id), Op::Revoke(id)]].concat());
    assert!(found.insert(with_lease(1)) && found.insert(with_lease(2)));
}
