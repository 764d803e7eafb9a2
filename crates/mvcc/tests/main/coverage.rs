//! Watchers can't start at compacted revisions about which the store is in doubt. The property test covers the others.

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Family};
use stentor_mvcc::snapshot::{RestoreOptions, SnapshotReader, restore};
use stentor_mvcc::{Coverage, Options, Store};
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

use crate::model::revision;

const RECORDS: [&[u8]; 2] = [b"discarded", b"discarded/deletes"];

fn open(disk: &Disk) -> Store {
    Store::open(MemoryEngine::open(disk).unwrap(), Options::default()).unwrap()
}

fn put(store: &Store, key: &'static str) {
    store
        .put(PutRequest {
            key: key.into(),
            ..Default::default()
        })
        .unwrap();
}

/// Adds two revisions without deletes, and compacts the store.
fn compact(store: &Store) {
    (0..2).for_each(|_| put(store, "busy"));
    store.compact(store.view().revision()).unwrap();
    store.finish_compactions().unwrap();
}

/// Adds four revisions, of which the second deletes `gone`, and compacts the store.
fn churn(store: &Store) {
    put(store, "gone");
    store
        .delete_range(DeleteRangeRequest {
            key: "gone".into(),
            ..Default::default()
        })
        .unwrap();
    compact(store);
}

/// Returns the first revision from which a watcher of a key misses nothing.
fn first_start(store: &Store, key: &'static str) -> i64 {
    let coverage = |from| {
        store
            .view()
            .coverage(&KeyInterval::key(key), revision(from), usize::MAX)
    };
    (1..1_000)
        .find(|from| coverage(*from) == Coverage::Complete)
        .unwrap()
}

#[test]
fn a_summary_that_is_missing_damaged_or_stale_is_not_used() {
    for fault in 0..6 {
        let disk = Disk::new();
        let store = open(&disk);
        let records = || RECORDS.map(|key| store.engine().get(Family::Meta, key).unwrap().unwrap());
        churn(&store);
        let old = records();
        churn(&store);
        assert_eq!(
            [first_start(&store, "quiet"), first_start(&store, "gone")],
            [2, 8]
        );
        assert_eq!(store.view().delete_summary_bytes(), 19);
        let mut batch = Batch::default();
        match fault {
            0 | 1 => batch.delete(Family::Meta, RECORDS[fault]),
            2 | 3 => {
                let mut flipped = records()[fault - 2].to_vec();
                flipped[7] ^= 1;
                batch.put(Family::Meta, RECORDS[fault - 2], flipped);
            }
            4 => batch.put(Family::Meta, RECORDS[1], &old[1]),
            _ => RECORDS
                .iter()
                .zip(&old)
                .for_each(|(key, value)| batch.put(Family::Meta, key, value)),
        }
        store.engine().write(batch, Durability::Synced).unwrap();
        drop(store);
        // The next compactions write an intact summary.
        for next in [compact, churn, compact, compact] {
            let store = open(&disk);
            assert_eq!(first_start(&store, "quiet"), 10, "fault {fault}");
            next(&store);
        }
    }
}

#[test]
fn a_break_in_history_outlasts_compactions_and_restarts() {
    let disk = Disk::new();
    churn(&open(&disk));
    for floor in [4, 3] {
        let broken = open(&disk).write(|group| {
            group.break_history(revision(floor));
            Ok(())
        });
        broken.unwrap();
        churn(&open(&disk));
        assert_eq!(first_start(&open(&disk), "quiet"), 4);
    }
}

#[test]
fn only_a_replica_that_continues_the_history_inherits_the_summary() {
    let store = open(&Disk::new());
    churn(&store);
    put(&store, "busy");
    let first_start_after = |mut snapshot: SnapshotReader, options| {
        let bytes: Vec<_> = std::iter::from_fn(|| snapshot.next_chunk(1 << 20).unwrap())
            .flatten()
            .collect();
        let disk = Disk::new();
        restore(
            &mut &bytes[..],
            &MemoryEngine::open(&disk).unwrap(),
            &options,
        )
        .unwrap();
        churn(&open(&disk));
        first_start(&open(&disk), "quiet")
    };
    let for_replica = || {
        store
            .replica_snapshot("test", &store.view(), Vec::new())
            .unwrap()
    };
    let plain = RestoreOptions::default();
    assert_eq!(first_start_after(for_replica(), plain), 2);
    assert_eq!(first_start_after(store.snapshot("test").unwrap(), plain), 6);
    assert_eq!(
        first_start_after(
            for_replica(),
            RestoreOptions {
                mark_compacted: true,
                ..plain
            }
        ),
        6
    );
    assert_eq!(
        first_start_after(
            for_replica(),
            RestoreOptions {
                bump_revision: 100,
                ..plain
            }
        ),
        106
    );
}

#[test]
fn a_search_says_when_it_has_reached_its_limit() {
    let store = open(&Disk::new());
    churn(&store);
    ["x", "y"].into_iter().for_each(|key| put(&store, key));
    let coverage = |limit| {
        store
            .view()
            .coverage(&KeyInterval::from_key("c"), revision(4), limit)
    };
    assert_eq!(
        [2, 3].map(coverage),
        [Coverage::Undecided, Coverage::Complete]
    );
}

#[test]
fn puts_do_not_write_the_summary() {
    let store = open(&Disk::new());
    put(&store, "k");
    assert_eq!(store.engine().get(Family::Meta, RECORDS[0]).unwrap(), None);
}
