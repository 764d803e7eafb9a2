//! The space that tombstones take, and the work of finding them.

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::internal::work;
use stentor_mvcc::{Missed, Options, Revision, Store};
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

use super::{for_replica, gap_of, next_page, restored, survey, tombstone_files};

fn open(disk: &Disk, kept_tombstone_bytes: usize) -> Store {
    let mut options = Options::default();
    options.kept_tombstone_bytes = kept_tombstone_bytes;
    Store::open(MemoryEngine::open(disk).unwrap(), options).unwrap()
}

fn put(store: &Store, key: String) {
    let put = PutRequest {
        key: key.into(),
        ..Default::default()
    };
    store.put(put).unwrap();
}

/// Creates and deletes keys one by one, and compacts these revisions without reclaiming them. Returns the first.
fn churn(store: &Store, keys: impl Iterator<Item = String>) -> Revision {
    let first = store.view().revision().next();
    for key in keys {
        put(store, key.clone());
        let delete = DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        };
        store.delete_range(delete).unwrap();
    }

    put(store, "busy".into());
    store.compact(store.view().revision()).unwrap();
    first
}

/// Returns a key that looks random, and whose tombstone counts 100 bytes.
fn job(n: u64) -> String {
    let hash = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("/jobs/{hash:016x}/{:69}", "")
}

fn missed(store: &Store, prefix: impl Into<String>, from: Revision) -> Missed {
    let range = KeyInterval::prefix(prefix.into());
    survey(&store.view(), &range, from, usize::MAX)
}

#[test]
fn quiet_agents_resume_after_ten_times_the_bound() {
    // A compaction has few deletes, or several times the bound.
    for per_round in [10, 1_000] {
        let store = open(&Disk::new(), 20_000);
        for round in 0..2_000 / per_round {
            churn(&store, (0..per_round).map(|n| job(round * per_round + n)));
            store.finish_compactions().unwrap();
            assert!(store.view().kept_tombstone_bytes() <= 20_000);
            assert!(tombstone_files(&store).len() <= 8);
        }

        // These are the revisions of the last 150 jobs, which make up three quarters of the bound.
        let from = Revision::new(store.view().revision().get() - 300).unwrap();
        for agent in 0..1_800 {
            assert_eq!(missed(&store, job(agent), from), Missed::Nothing);
        }

        let oldest = Revision::FIRST.next();
        assert_eq!(missed(&store, job(0), oldest), Missed::Unknown);
        assert_eq!(missed(&store, "/jobs/quiet/", oldest), Missed::Nothing);
    }
}

#[test]
fn a_search_reads_only_what_has_changed_in_its_range() {
    // The second prefix is longer than the part of a key that stays in memory.
    for prefix in [String::new(), "/long".repeat(20)] {
        let key = |n| format!("{prefix}{}", job(n));
        let store = open(&Disk::new(), usize::MAX);
        let oldest = churn(&store, (0..4_000).map(key));
        let recent = Revision::new(store.view().revision().get() - 4).unwrap();
        store.finish_compactions().unwrap();

        let view = store.view();
        let read = |range: KeyInterval, from| {
            let mut gap = gap_of(&view, &range, from);
            work::measure(|| next_page(&view, &mut gap, usize::MAX).unwrap().len())
        };
        let (all, all_work) = read(KeyInterval::prefix("/"), oldest);
        let (new, wide_work) = read(KeyInterval::prefix("/"), recent);
        let (own, narrow_work) = read(KeyInterval::key(key(7)), oldest);

        assert_eq!([all, new, own], [4_000, 2, 1]);
        assert!(wide_work < all_work / 20, "{wide_work} of {all_work}");
        assert!(narrow_work < all_work / 10, "{narrow_work} of {all_work}");
        assert!(view.tombstone_memory_bytes() < view.kept_tombstone_bytes() / 50);
        assert!(
            view.logical_bytes() < 100,
            "tombstones count towards no quota"
        );

        let far = KeyInterval::prefix("/tasks/");
        assert_eq!(view.glance(&far, oldest, 1), Some(Missed::Nothing));
    }
}

#[test]
fn huge_keys_are_exact_and_travel_in_pieces() {
    let key = |n| format!("{}{n:02}", "k".repeat(300_000));
    let store = open(&Disk::new(), usize::MAX);
    let from = churn(&store, (0..10).map(key));
    store.finish_compactions().unwrap();
    assert!(for_replica(&store).remaining_bytes() > 3_000_000);
    churn(&store, (11..20).map(key));

    let mut snapshot = for_replica(&store);
    while snapshot.next_chunk(64 << 10).unwrap().is_some() {
        assert!(snapshot.buffered_bytes() < 2_500_000);
    }

    let disk = restored(for_replica(&store), &Default::default());
    let replica = open(&disk, usize::MAX);
    let quiet = (0..20).filter(|n| missed(&replica, key(*n), from) == Missed::Nothing);
    assert_eq!(quiet.collect::<Vec<_>>(), [10]);

    let view = replica.view();
    assert!(view.tombstone_memory_bytes() < 3_000);
    assert!(view.has_large_tombstones(from));
    assert!(!view.has_large_tombstones(view.revision().next()));
    let mut gap = gap_of(&view, &KeyInterval::prefix("k"), from);
    assert_eq!(next_page(&view, &mut gap, 100_000).unwrap().len(), 1);
}

#[test]
fn a_burst_of_deletes_in_a_long_period_ages_out_in_parts() {
    let store = open(&Disk::new(), 2_000);
    let later = Revision::new(1 << 40).unwrap();
    store.write(|group| group.copy_changes(&[], later)).unwrap();
    churn(&store, (0..100).map(job));
    store.finish_compactions().unwrap();

    assert!((1_500..=2_000).contains(&store.view().kept_tombstone_bytes()));
}

#[cfg(feature = "rocksdb")]
#[test]
fn unused_files_are_removed_but_stay_readable_for_older_views() {
    use stentor_mvcc::engine::rocksdb::RocksDbEngine;

    let directory = tempfile::tempdir().unwrap();
    let engine = RocksDbEngine::open(directory.path(), &Default::default()).unwrap();
    let store = Store::open(engine, Options::default()).unwrap();
    let left_by_a_crash = directory.path().join("STENTOR-TOMBSTONES-3.TMP");
    std::fs::write(&left_by_a_crash, "").unwrap();

    let from = churn(&store, (0..1).map(job));
    store.finish_compactions().unwrap();
    churn(&store, (1..2).map(job));
    let older = store.view();
    store.finish_compactions().unwrap();

    assert_eq!(tombstone_files(&store), ["tombstones-7"]);
    assert!(!left_by_a_crash.exists());
    assert_eq!(
        survey(&older, &KeyInterval::key(job(0)), from, 0),
        Missed::LastChanges
    );
}
