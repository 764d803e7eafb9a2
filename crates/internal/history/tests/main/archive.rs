//! Limits and failures of the archive, and results that need several steps or pages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stentor_history::{ArchiveError, Error, PAGE_BYTES, Retention, Space, Step, TreeEntry};
use stentor_mvcc::CompactionStep;
use stentor_mvcc::engine::Family;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::snapshot::restore;
use stentor_proto::{KeyRange, Revision};

use crate::fixture::{Fixture, UNLIMITED, all, revision};

/// Returns a store whose revisions up to 11 are only in the archive.
fn with_history() -> Fixture {
    let fixture = Fixture::new(UNLIMITED);
    for n in 0..10 {
        fixture.put("k", [n]);
    }
    fixture.compact();
    assert_eq!(fixture.oldest(), Revision::FIRST);
    fixture
}

#[test]
fn space_is_reclaimed_only_after_history_is_archived() {
    let fixture = with_history();
    fixture.put("k", "a");
    fixture.store.compact(fixture.put("k", "b")).unwrap();
    assert_eq!(fixture.store.compact_step(100).unwrap(), CompactionStep::Waiting);
    fixture.settle().unwrap();
    assert!(matches!(fixture.store.compact_step(100).unwrap(), CompactionStep::Worked { .. }));
}

#[test]
fn a_failing_archive_holds_nothing_back_and_starts_again() {
    let faults: [fn(&Fixture, bool); 2] = [
        |fixture, is_on| fixture.archive_disk.disk().set_full(is_on),
        |fixture, is_on| fixture.archive_disk.set_space(if is_on { Space::Exhausted } else { Space::Enough }),
    ];
    for fault in faults {
        let fixture = with_history();
        fault(&fixture, true);
        let compacted = fixture.put("k", "new");
        fixture.store.compact(compacted).unwrap();
        assert!(fixture.settle().is_err());
        assert!(matches!(fixture.store.compact_step(100).unwrap(), CompactionStep::Worked { .. }));
        assert_eq!(fixture.oldest(), compacted);

        fault(&fixture, false);
        fixture.settle().unwrap();
        fixture.put("k", "newer");
        fixture.compact();
        assert_eq!(fixture.oldest(), compacted);
    }
}

#[test]
fn an_archive_stops_growing_while_space_is_low() {
    let fixture = Fixture::new(UNLIMITED);
    let write_12_mib = || {
        for n in 0..12 {
            fixture.put("k", vec![n; 1 << 20]);
        }
        fixture.compact()
    };
    let size = write_12_mib();
    fixture.archive_disk.set_space(Space::Low);
    assert!((size / 2..=size).contains(&write_12_mib()));
    fixture.archive_disk.set_space(Space::Enough);
    assert!(write_12_mib() > size * 3 / 2);
}

#[test]
fn a_change_with_a_wrong_year_does_not_stop_expiry() {
    let mut fixture = Fixture::new(Retention { age: Duration::from_secs(1), ..UNLIMITED });
    let now_ms = fixture.now_ms;
    for time in [now_ms, now_ms + (1 << 40), now_ms, now_ms] {
        fixture.now_ms = time;
        fixture.put("k", "v");
    }
    fixture.now_ms += 2_000;
    assert_eq!(fixture.compact(), 0);
}

#[test]
fn a_damaged_archive_is_discarded() {
    let fixture = with_history().crash_as(1);
    fixture.archive_disk.disk().damage(Family::Meta, b"archive");
    assert!(matches!(fixture.step(), Err(ArchiveError::Store(_))));
    assert_eq!(fixture.settle().unwrap(), 0);
}

#[test]
fn the_archive_of_another_store_is_never_read() {
    let fixture = with_history().crash_as(2);
    assert_eq!(fixture.step().unwrap(), Step::Worked);
    assert_eq!(fixture.oldest(), revision(11));
    assert_eq!(fixture.step().unwrap(), Step::Restarted);
}

#[test]
fn a_received_store_with_a_gap_restarts_the_archive() {
    let (behind, leader) = (with_history(), with_history());
    leader.put("k", "a");
    let compacted = leader.put("k", "b");
    leader.compact();
    let engine = MemoryEngine::open(&Disk::new()).unwrap();
    let (mut snapshot, mut bytes) = (leader.store.snapshot("").unwrap(), Vec::new());
    while let Some(chunk) = snapshot.next_chunk(1 << 20).unwrap() {
        bytes.extend(chunk);
    }
    restore(&mut &bytes[..], &engine, &Default::default()).unwrap();
    behind.store.replace(Arc::new(engine)).unwrap();
    assert_eq!(behind.oldest(), compacted);
    assert_eq!(behind.step().unwrap(), Step::Restarted);
    behind.settle().unwrap();
    behind.put("k", "c");
    behind.compact();
    assert_eq!(behind.oldest(), compacted);
}

#[test]
fn a_quiet_key_can_be_read_for_the_whole_retention() {
    const HOUR_MS: u64 = 3_600_000;
    let mut fixture = Fixture::new(Retention { age: Duration::from_millis(24 * HOUR_MS), ..UNLIMITED });
    fixture.put("k", "older");
    let old = fixture.put("k", "old");
    fixture.now_ms += 100 * HOUR_MS;
    fixture.put("k", "new");
    fixture.put("k", "newer");
    fixture.compact();
    assert_eq!(fixture.read(|timeline| timeline.revision_at(fixture.now_ms - 23 * HOUR_MS)).unwrap(), old);
    let versions = fixture.read(|timeline| timeline.versions(b"k", Revision::MAX, 10)).unwrap().items;
    assert_eq!(
        versions.iter().map(|version| version.pair().unwrap().value).collect::<Vec<_>>(),
        ["newer", "new", "old"]
    );
}

#[test]
fn a_large_deletion_is_archived_and_trimmed_in_steps() {
    let mut fixture = Fixture::new(Retention { age: Duration::from_secs(1), ..UNLIMITED });
    let filled = (0..1_500).map(|n| fixture.put(format!("/dir/{n:04}"), "v")).last().unwrap();
    let deleted = fixture.delete(&KeyRange::all());
    fixture.put("/other", "v");
    fixture.compact();
    let all_keys = KeyRange::all();
    assert_eq!(fixture.read(|timeline| timeline.range(&all_keys, filled, 10_000)).unwrap().items.len(), 1_500);
    let deletions = fixture.read(|timeline| all(deleted.into(), |from| timeline.changes(&all_keys, from, false, 100)));
    assert_eq!(deletions.unwrap().len(), 1_501);
    let tree = fixture.read(|timeline| timeline.browse(b"/", b"", filled, 10)).unwrap().items;
    assert_eq!(tree, [TreeEntry::Prefix { prefix: "/dir/".into(), keys: 1_000, is_exact: false }]);

    fixture.now_ms += 2_000;
    while fixture.oldest() < deleted {
        fixture.step().unwrap();
    }
    // A part of the deletion is gone.
    assert!(fixture.read(|timeline| timeline.range(&all_keys, deleted, 10)).unwrap().items.is_empty());
    let partial = fixture.read(|timeline| timeline.changes(&all_keys, deleted.into(), false, 10));
    assert!(matches!(partial, Err(Error::TooOld { .. })));
    assert_eq!(fixture.settle().unwrap(), 0);
}

#[test]
fn pages_are_bounded_by_size() {
    let fixture = Fixture::new(UNLIMITED);
    let newest = (0..5).map(|n| fixture.put([b'a' + n], vec![0; PAGE_BYTES / 2])).last().unwrap();
    let page = fixture.read(|timeline| timeline.range(&KeyRange::all(), newest, 100)).unwrap();
    assert_eq!((page.items.len(), page.next), (2, Some(Bytes::from("c"))));
}
