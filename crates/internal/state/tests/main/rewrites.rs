//! Whether a received store continues the history of the store that it replaces.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{Commit, Observer};
use stentor_proto::etcdserverpb::PutRequest;
use stentor_proto::storagepb::{
    BeginEpoch, MemberChange, MemberRecord, log_entry::Op, member_change::Change,
};
use stentor_state::StateStore;

use crate::open;

#[derive(Default)]
struct IsRewritten(AtomicBool);

impl Observer for IsRewritten {
    fn committed(&self, commit: &Commit) {
        self.0.store(commit.is_rewrite, Ordering::Relaxed);
    }
}

/// Returns a store with a history in which each digit begins the epoch with that id, and each dot is a put.
fn store_with(disk: &Disk, history: &str) -> StateStore {
    let store = open(disk);
    let arrival = MemberChange {
        change: Some(Change::Arrive(MemberRecord {
            id: 1,
            version: stentor_state::version::SUPPORTED,
            ..MemberRecord::default()
        })),
        ..MemberChange::default()
    };
    store.execute(Op::Member(arrival)).unwrap();

    for step in history.chars() {
        let op = match step.to_digit(10) {
            Some(id) => Op::BeginEpoch(BeginEpoch {
                id: id.into(),
                ..BeginEpoch::default()
            }),
            None => Op::Put(PutRequest {
                key: "k".into(),
                ..PutRequest::default()
            }),
        };
        store.execute(op).unwrap();
    }
    store
}

fn is_rewrite(replaced: &str, replacement: &str) -> bool {
    let disk = Disk::new();
    store_with(&disk, replacement).flush().unwrap();

    let store = store_with(&Disk::new(), replaced);
    let observer = Arc::new(IsRewritten::default());
    store.observe(&observer);
    let engine = MemoryEngine::open(&disk).unwrap();
    store.replace(Arc::new(engine)).unwrap();
    observer.0.load(Ordering::Relaxed)
}

#[test]
fn a_store_that_has_all_changes_is_no_rewrite() {
    assert!(!is_rewrite("1..", "1.."));
    assert!(!is_rewrite("1..", "1...2.."));
    assert!(!is_rewrite("1..2", "1..3.."), "epoch 2 has no changes");
    assert!(!is_rewrite("..", "...1.."), "an upgrade");
    assert!(!is_rewrite("", "1.."), "a new member");
}

#[test]
fn a_store_that_lacks_changes_is_a_rewrite() {
    assert!(is_rewrite("1..2.", "1..3."));
    assert!(is_rewrite("1...", "1..2...."));
    assert!(is_rewrite("1...", "1.."));
    assert!(is_rewrite("...", ".."));
}
