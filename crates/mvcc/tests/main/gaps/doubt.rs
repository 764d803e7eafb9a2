//! Watchers can't start at compacted revisions about which the store is in doubt.

use stentor_mvcc::engine::memory::{Disk, Fault, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Family};
use stentor_mvcc::snapshot::RestoreOptions;
use stentor_mvcc::{ChangeId, Missed, Options, Store};
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use stentor_proto::mvccpb::{Event, KeyValue};

use super::{for_replica, gap_of, next_page, restored, survey, tombstone_files};
use crate::model::revision;

const RECORDS: [&[u8]; 2] = [b"discarded", b"discarded/deletes"];

/// Opens a store in which every tombstone ages out at once.
fn open_without_tombstones(disk: &Disk) -> Store {
    let mut options = Options::default();
    options.kept_tombstone_bytes = 0;
    Store::open(MemoryEngine::open(disk).unwrap(), options).unwrap()
}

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
    let view = store.view();
    let range = KeyInterval::key(key);
    (1..1_000)
        .find(|from| survey(&view, &range, revision(*from), usize::MAX) == Missed::Nothing)
        .unwrap()
}

#[test]
fn a_record_that_is_missing_damaged_or_stale_is_not_used() {
    for fault in 0..7 {
        let disk = Disk::new();
        let store = open_without_tombstones(&disk);
        let records = || RECORDS.map(|key| store.engine().get(Family::Meta, key).unwrap().unwrap());
        churn(&store);
        let old = records();
        churn(&store);
        assert_eq!(
            [first_start(&store, "quiet"), first_start(&store, "gone")],
            [2, 8]
        );
        assert_eq!(store.view().tombstone_memory_bytes(), 19);

        let mut batch = Batch::default();
        match fault {
            0 | 1 => batch.delete(Family::Meta, RECORDS[fault]),
            2 | 3 => {
                let mut flipped = records()[fault - 2].to_vec();
                flipped[7] ^= 1;
                batch.put(Family::Meta, RECORDS[fault - 2], flipped);
            }
            4 => batch.put(Family::Meta, RECORDS[1], &old[1]),
            5 => {
                // The header of earlier builds had two revisions.
                let mut header = records()[0][..16].to_vec();
                let checksum = crc32c::crc32c(&[&header[..], &records()[1]].concat());
                header.extend(checksum.to_be_bytes());
                batch.put(Family::Meta, RECORDS[0], header);
            }
            _ => {
                for (key, value) in RECORDS.iter().zip(&old) {
                    batch.put(Family::Meta, key, value);
                }
            }
        }
        store.engine().write(batch, Durability::Synced).unwrap();
        drop(store);

        // The next compactions write intact records.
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
    for oldest_known_revision in [4, 3] {
        let broken = open(&disk).write(|group| {
            group.break_history(revision(oldest_known_revision));
            Ok(())
        });
        broken.unwrap();
        churn(&open(&disk));
        assert_eq!(first_start(&open(&disk), "quiet"), 4);
    }
}

#[test]
fn only_a_replica_that_continues_the_history_inherits_the_tombstones() {
    let store = open(&Disk::new());
    churn(&store);
    put(&store, "busy");

    let first_start_after = |snapshot, options| {
        let disk = restored(snapshot, &options);
        churn(&open(&disk));
        first_start(&open(&disk), "quiet")
    };

    let plain = RestoreOptions::default();
    assert_eq!(first_start_after(for_replica(&store), plain), 2);
    assert_eq!(first_start_after(store.snapshot("test").unwrap(), plain), 6);

    let mut marked = plain;
    marked.mark_compacted = true;
    assert_eq!(first_start_after(for_replica(&store), marked), 6);

    let mut bumped = plain;
    bumped.bump_revision = 100;
    assert_eq!(first_start_after(for_replica(&store), bumped), 106);
}

#[test]
fn a_search_says_when_it_has_reached_its_limit() {
    let store = open(&Disk::new());
    churn(&store);
    ["x", "y"].into_iter().for_each(|key| put(&store, key));
    let range = KeyInterval::from_key("c");
    let glance = |limit| store.view().glance(&range, revision(4), limit);
    assert_eq!([2, 3].map(glance), [None, Some(Missed::Nothing)]);
}

/// Returns a disk after one [`churn`], on which `change` was applied to the file of tombstones.
fn with_changed_file(change: impl FnOnce(&mut Vec<u8>)) -> Disk {
    let disk = Disk::new();
    let store = open(&disk);
    churn(&store);

    let engine = store.engine();
    let name = &tombstone_files(&store)[0];
    let mut bytes = Vec::new();
    let mut file = engine.load_blob(name).unwrap().unwrap();
    file.read_to_end(&mut bytes).unwrap();

    change(&mut bytes);
    match bytes.is_empty() {
        true => engine.remove_blob(name).unwrap(),
        false => engine
            .save_blob(name, &mut |out| out.write_all(&bytes))
            .unwrap(),
    }
    disk
}

#[test]
fn a_damaged_file_hides_no_delete_and_stops_no_compaction() {
    let mut len = 0;
    with_changed_file(|bytes| len = bytes.len());
    let flipped = (0..len).map(|at| with_changed_file(|bytes| bytes[at] ^= 1));
    let cut = (0..len).map(|at| with_changed_file(|bytes| bytes.truncate(at)));

    for disk in flipped.chain(cut) {
        let replica = restored(for_replica(&open(&disk)), &RestoreOptions::default());
        for store in [open(&disk), open(&replica)] {
            let missed = |from| survey(&store.view(), &KeyInterval::key("gone"), revision(from), 0);
            assert_eq!(missed(3), Missed::Unknown);

            churn(&store);
            churn(&store);
            assert_eq!([3, 10].map(missed), [Missed::Unknown, Missed::LastChanges]);
            assert_eq!(tombstone_files(&store).len(), 1);
        }
    }
}

#[test]
fn a_compaction_that_cannot_save_tombstones_leaves_their_trace() {
    let disk = Disk::new();
    let store = open(&disk);
    churn(&store);
    let delete = DeleteRangeRequest {
        key: "busy".into(),
        ..Default::default()
    };
    store.delete_range(delete).unwrap();
    put(&store, "other");
    store.compact(revision(7)).unwrap();

    disk.fail_next_sync(Fault::Full);
    store.finish_compactions().unwrap();
    assert!(tombstone_files(&store).is_empty());
    assert_eq!(
        ["quiet", "gone", "busy"].map(|key| first_start(&store, key)),
        [2, 4, 7]
    );
}

#[test]
fn puts_do_not_write_the_records() {
    let store = open(&Disk::new());
    put(&store, "k");
    assert_eq!(store.engine().get(Family::Meta, RECORDS[0]).unwrap(), None);
}

#[test]
fn a_copied_put_without_its_predecessor_may_not_be_the_only_change() {
    let pair = KeyValue {
        key: "k".into(),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        ..Default::default()
    };
    let event = Event {
        kv: Some(pair),
        ..Default::default()
    };
    let store = open(&Disk::new());
    store
        .write(|group| group.copy_changes(&[event], revision(3)))
        .unwrap();
    compact(&store);

    let missed = survey(&store.view(), &KeyInterval::key("k"), revision(2), 0);
    assert_eq!(missed, Missed::LastChanges);
}

#[test]
fn a_gap_does_not_continue_on_an_older_store() {
    let older = open(&Disk::new());
    let newer = open(&Disk::new());
    churn(&newer);

    let mut gap = gap_of(&newer.view(), &KeyInterval::all(), revision(2));
    assert_eq!(next_page(&older.view(), &mut gap, 0), None);
}

#[test]
fn a_restored_store_forgets_nothing_if_it_restarts_before_reclaiming() {
    let original = open(&Disk::new());
    churn(&original);
    let disk = restored(original.snapshot("test").unwrap(), &Default::default());

    let store = open(&disk);
    put(&store, "busy");
    store.compact(revision(6)).unwrap();
    drop(store);
    assert_eq!(first_start(&open(&disk), "quiet"), 6);
}

#[test]
fn a_survey_that_cannot_read_a_change_fails() {
    let disk = Disk::new();
    let store = open(&disk);
    put(&store, "quiet");
    compact(&store);
    drop(store);

    let view = open(&disk).view();
    disk.damage(Family::History, &ChangeId::from(revision(2)).to_bytes());
    let mut gap = gap_of(&view, &KeyInterval::key("quiet"), revision(2));
    assert!(view.survey(&mut gap, usize::MAX).unwrap_err().is_damage());
}
