//! Limits and failures of the archive, and results that need several steps or pages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stentor_mvcc::engine::memory::{Fault, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_mvcc::history::{
    ArchiveStep, Error, PAGE_BYTES, Retention, Search, SetAsideReason, Space, TreeEntry,
};
use stentor_mvcc::snapshot::restore;
use stentor_mvcc::{ChangeId, CompactionStep};
use stentor_proto::{KeyInterval, Revision};

use super::fixture::{Fixture, UNLIMITED, all, revision};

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
    assert_eq!(
        fixture.store.compact_step(100).unwrap(),
        CompactionStep::Waiting
    );
    fixture.settle().unwrap();
    assert!(matches!(
        fixture.store.compact_step(100).unwrap(),
        CompactionStep::Worked { .. }
    ));
}

#[test]
fn a_new_archive_has_what_was_compacted_since_the_start() {
    let fixture = Fixture::before_first_step(UNLIMITED);
    fixture.put("k", "a");
    let first = fixture.put("k", "b");
    fixture.store.compact(first).unwrap();
    let fixture = fixture.crash_as(1);
    fixture.put("k", "c");
    fixture.put("k", "d");
    fixture.compact();
    let oldest = fixture.read(|timeline| timeline.oldest()).unwrap();
    assert_eq!((oldest.revision, oldest.unix_ms), (first, fixture.now_ms));
    let changes = fixture
        .read(|timeline| timeline.changes(&KeyInterval::all(), first.into(), true, 10))
        .unwrap()
        .items;
    let replaced: Vec<_> = changes
        .into_iter()
        .map(|change| change.replaced.unwrap().id.revision.get())
        .collect();
    assert_eq!(replaced, [2, 3, 4]);
}

#[test]
fn an_archive_without_space_holds_nothing_back_and_starts_again() {
    let faults: [fn(&Fixture, bool); 2] = [
        |fixture, is_on| fixture.archive_disk.disk().set_full(is_on),
        |fixture, is_on| {
            fixture.archive_disk.set_space(if is_on {
                Space::Exhausted
            } else {
                Space::Enough
            })
        },
    ];
    for fault in faults {
        let fixture = with_history();
        fault(&fixture, true);
        let compacted = fixture.put("k", "new");
        fixture.store.compact(compacted).unwrap();
        assert!(fixture.settle().is_err());
        assert!(matches!(
            fixture.store.compact_step(100).unwrap(),
            CompactionStep::Worked { .. }
        ));
        assert_eq!(fixture.oldest(), compacted);

        // The store has begun to reclaim what the archive lacks.
        fault(&fixture, false);
        let fixture = fixture.crash_as(1);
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
fn a_short_failure_loses_nothing_and_a_long_one_holds_nothing_back() {
    for (failing_ms, is_held) in [(5_000, true), (60_000, false)] {
        let mut fixture = with_history();
        fixture.put("k", "a");
        fixture.store.compact(fixture.put("k", "b")).unwrap();
        for _ in 0..2 {
            fixture.archive_disk.disk().fail_next_write(Fault::Io);
            fixture.step().unwrap_err();
            fixture.now_ms += failing_ms;
        }
        assert_eq!(
            fixture.store.compact_step(100).unwrap() == CompactionStep::Waiting,
            is_held
        );
        if is_held {
            fixture.settle().unwrap();
            assert_eq!(fixture.oldest(), Revision::FIRST);
        }
    }
}

#[test]
fn changes_expire_by_running_time_whatever_their_times_are() {
    let mut fixture = Fixture::new(Retention {
        age: Duration::from_secs(3_600),
        ..UNLIMITED
    });
    let now_ms = fixture.now_ms;
    for time in [0, now_ms + (1 << 40), 1, now_ms] {
        fixture.now_ms = time;
        fixture.put("k", "v");
    }
    fixture.compact();
    fixture.pass(60_000);
    fixture.pass(3_000_000);
    // Downtime doesn't count towards the retention.
    fixture.now_ms += 1 << 30;
    let mut fixture = fixture.crash_as(1);
    fixture.pass(599_000);
    assert_eq!(fixture.oldest(), Revision::FIRST);
    assert_eq!(fixture.pass(1_000), 0);
}

#[test]
fn a_damaged_archive_is_set_aside_until_it_would_have_expired() {
    let mut fixture = Fixture::new(Retention {
        age: Duration::from_secs(10),
        ..UNLIMITED
    })
    .crash_as(1);
    fixture.archive_disk.disk().damage(Family::Meta, b"archive");
    assert_eq!(
        fixture.step().unwrap(),
        ArchiveStep::SetAside(SetAsideReason::Damaged)
    );
    for (ms, set_aside) in [(9_000, 1), (2_000, 0)] {
        fixture.pass(ms);
        assert_eq!(fixture.archive_disk.count_set_aside(), set_aside);
    }
}

#[test]
fn a_reader_that_finds_damage_continues_without_the_archive() {
    let fixture = with_history();
    fixture
        .archive_disk
        .disk()
        .damage(Family::History, &ChangeId::from(revision(5)).to_bytes());
    let read = fixture.read(|timeline| timeline.range(&KeyInterval::all(), revision(5), 10));
    assert!(matches!(read, Err(Error::TooOld { .. })));
    assert_eq!(
        fixture.step().unwrap(),
        ArchiveStep::SetAside(SetAsideReason::Damaged)
    );
}

#[test]
fn the_archive_of_another_store_is_never_read() {
    let fixture = with_history().crash_as(2);
    assert_eq!(fixture.oldest(), revision(11));
    assert_eq!(
        fixture.step().unwrap(),
        ArchiveStep::SetAside(SetAsideReason::Foreign)
    );
    fixture.settle().unwrap();
    assert_eq!(
        (fixture.oldest(), fixture.archive_disk.count_set_aside()),
        (revision(11), 1)
    );
}

#[test]
fn an_archive_is_read_only_by_a_store_that_has_had_its_history() {
    for (first_value, puts, is_continued) in [
        (0, 10, true),
        (0, 15, true),
        (9, 10, false),
        (9, 15, false),
        (0, 5, false),
    ] {
        let fixture = with_history().with_store_of(Fixture::new(UNLIMITED));
        fixture.put("k", [first_value]);
        assert_eq!(fixture.step().unwrap(), ArchiveStep::Ahead);
        for n in 1..puts {
            fixture.put("k", [n]);
        }
        fixture.archive.store_has_caught_up();
        fixture.compact();
        assert_eq!(
            fixture.archive_disk.count_set_aside() == 0,
            is_continued,
            "{first_value}, {puts}"
        );
        let first = fixture
            .read(|timeline| timeline.versions(b"k", revision(2), 1))
            .unwrap()
            .items;
        assert_eq!(first[0].pair().unwrap().value, [first_value][..]);
    }
}

/// Replaces the store of `receiver` by a snapshot of the store of `sender`.
fn receive(receiver: &Fixture, sender: &Fixture) {
    let mut snapshot = sender.store.snapshot("").unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = snapshot.next_chunk(1 << 20).unwrap() {
        bytes.extend(chunk);
    }

    let engine = MemoryEngine::default();
    restore(&mut &bytes[..], &engine, &Default::default()).unwrap();
    receiver.store.replace(Arc::new(engine)).unwrap();
}

#[test]
fn a_received_store_continues_the_archive_only_if_it_has_had_its_history() {
    for (first_value, is_continued) in [(0, true), (9, false)] {
        let (receiver, sender) = (with_history(), Fixture::new(UNLIMITED));
        sender.put("k", [first_value]);
        for n in 1..15 {
            sender.put("k", [n]);
        }

        receive(&receiver, &sender);
        receiver.settle().unwrap();
        assert_eq!(receiver.archive_disk.count_set_aside() == 0, is_continued);
        let first = receiver.read(|timeline| timeline.versions(b"k", revision(2), 1));
        assert_eq!(
            first.unwrap().items[0].pair().unwrap().value,
            [first_value][..]
        );
    }
}

#[test]
fn a_received_store_with_a_gap_restarts_the_archive() {
    let (behind, leader) = (with_history(), with_history());
    leader.put("k", "a");
    let compacted = leader.put("k", "b");
    leader.compact();
    receive(&behind, &leader);
    assert_eq!(behind.oldest(), compacted);
    assert_eq!(
        behind.step().unwrap(),
        ArchiveStep::SetAside(SetAsideReason::Gap)
    );
    behind.settle().unwrap();
    behind.put("k", "c");
    behind.compact();
    assert_eq!(behind.oldest(), compacted);
}

#[test]
fn a_quiet_key_can_be_read_for_the_whole_retention() {
    const HOUR_MS: u64 = 3_600_000;
    let mut fixture = Fixture::new(Retention {
        age: Duration::from_millis(24 * HOUR_MS),
        ..UNLIMITED
    });

    fixture.put("k", "older");
    let old = fixture.put("k", "old");
    fixture.pass(HOUR_MS);
    fixture.pass(100 * HOUR_MS);
    fixture.put("k", "new");
    fixture.put("k", "newer");
    fixture.compact();

    let within_retention = fixture.now_ms - 23 * HOUR_MS;
    let resolved = fixture.read(|timeline| timeline.revision_at(within_retention, &[]));
    assert_eq!(resolved.unwrap().revision, old);

    let versions = fixture
        .read(|timeline| timeline.versions(b"k", Revision::MAX, 10))
        .unwrap()
        .items;
    assert_eq!(
        versions
            .iter()
            .map(|version| version.pair().unwrap().value)
            .collect::<Vec<_>>(),
        ["newer", "new", "old"]
    );
}

#[test]
fn a_large_deletion_is_archived_and_trimmed_in_steps() {
    let mut fixture = Fixture::new(Retention {
        age: Duration::from_secs(1),
        ..UNLIMITED
    });
    let filled = (0..1_500)
        .map(|n| fixture.put(format!("/dir/{n:04}"), "v"))
        .last()
        .unwrap();
    let deleted = fixture.delete(&KeyInterval::all());
    fixture.put("/other", "v");
    fixture.compact();

    let all_keys = KeyInterval::all();
    let before = fixture.read(|timeline| timeline.range(&all_keys, filled, 10_000));
    assert_eq!(before.unwrap().items.len(), 1_500);

    let deletions = fixture.read(|timeline| {
        all(deleted.into(), |from| {
            timeline.changes(&all_keys, from, false, 100)
        })
    });
    assert_eq!(deletions.unwrap().len(), 1_501);

    let tree = fixture
        .read(|timeline| timeline.browse(b"/", b"", filled, 10))
        .unwrap()
        .items;
    assert_eq!(
        tree,
        [TreeEntry::Prefix {
            prefix: "/dir/".into(),
            keys: 1_000,
            is_exact: false
        }]
    );

    fixture.pass(100);
    fixture.now_ms += 2_000;
    while fixture.oldest() < deleted {
        fixture.step().unwrap();
    }

    // A part of the deletion is gone.
    let after = fixture.read(|timeline| timeline.range(&all_keys, deleted, 10));
    assert!(after.unwrap().items.is_empty());
    let partial = fixture.read(|timeline| timeline.changes(&all_keys, deleted.into(), false, 10));
    assert!(matches!(partial, Err(Error::TooOld { .. })));
    assert_eq!(fixture.settle().unwrap(), 0);
}

#[test]
fn pages_are_bounded_by_size() {
    let fixture = Fixture::new(UNLIMITED);
    let newest = (0..5)
        .map(|n| fixture.put([b'a' + n], vec![0; PAGE_BYTES / 2]))
        .last()
        .unwrap();
    let page = fixture
        .read(|timeline| timeline.range(&KeyInterval::all(), newest, 100))
        .unwrap();
    assert_eq!((page.items.len(), page.next), (2, Some(Bytes::from("c"))));
}

/// Writes to the archive without its knowledge, and starts again.
fn tampered(fixture: Fixture, change: fn(&mut Batch)) -> Fixture {
    let disk = fixture.archive_disk.disk();
    disk.write_back();
    disk.crash();

    let mut batch = Batch::default();
    change(&mut batch);
    let engine = MemoryEngine::open(&disk).unwrap();
    engine.write(batch, Durability::Synced).unwrap();
    drop(engine);

    fixture.crash_as(1)
}

fn id(number: i64) -> [u8; 12] {
    ChangeId::from(revision(number)).to_bytes()
}

#[test]
fn an_archive_whose_state_is_missing_or_malformed_is_set_aside() {
    let changes: [fn(&mut Batch); 3] = [
        |batch| batch.delete(Family::Meta, "archive"),
        |batch| batch.put(Family::Meta, "archive", "?"),
        |batch| batch.put(Family::Meta, "ages", "?"),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let fixture = tampered(with_history(), change);
        assert_eq!(
            fixture.step().unwrap(),
            ArchiveStep::SetAside(SetAsideReason::Damaged),
            "case {case}"
        );
    }
}

#[test]
fn a_reader_that_finds_an_inconsistent_archive_continues_without_it() {
    let changes: [fn(&mut Batch); 3] = [
        |batch| batch.delete(Family::History, id(5)),
        |batch| batch.put(Family::History, id(5), "?"),
        // An entry of the index whose key has a zero that isn't escaped.
        |batch| {
            batch.put(
                Family::Meta,
                [&b"kj\0j\0\0"[..], &id(5).map(|byte| !byte)].concat(),
                [0],
            )
        },
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let fixture = tampered(with_history(), change);
        fixture.settle().unwrap();

        let read = fixture.read(|timeline| timeline.range(&KeyInterval::all(), revision(5), 10));
        assert!(matches!(read, Err(Error::TooOld { .. })), "case {case}");
        assert_eq!(
            fixture.step().unwrap(),
            ArchiveStep::SetAside(SetAsideReason::Damaged),
            "case {case}"
        );
    }
}

#[test]
fn an_archive_that_misses_an_expiring_change_is_set_aside() {
    let mut fixture = Fixture::new(Retention {
        age: Duration::from_secs(10),
        ..UNLIMITED
    });
    for value in ["a", "b", "c"] {
        fixture.put("k", value);
    }
    fixture.compact();
    fixture.pass(1_000);

    let mut fixture = tampered(fixture, |batch| batch.delete(Family::History, id(2)));
    fixture.pass(1_000);
    assert_eq!(fixture.archive_disk.count_set_aside(), 0);
    fixture.pass(20_000);
    assert_eq!(fixture.archive_disk.count_set_aside(), 1);
}

#[test]
fn changes_can_be_read_from_the_next_revision_but_not_from_later_ones() {
    let fixture = with_history();
    let from = |start| {
        fixture.read(|timeline| {
            timeline.changes(&KeyInterval::all(), revision(start).into(), false, 10)
        })
    };

    assert!(from(12).unwrap().items.is_empty());
    assert!(matches!(from(13), Err(Error::Future { newest }) if newest == revision(11)));
}

#[test]
fn a_search_of_keys_ignores_values() {
    let fixture = Fixture::new(UNLIMITED);
    fixture.put("needle", "needle");
    let newest = fixture.put("other", "needle");

    let search = Search {
        text: b"needle",
        in_values: false,
        match_case: true,
    };
    let searched =
        fixture.read(|timeline| timeline.search(&[KeyInterval::all()], newest, search, 10));
    let matches = searched.unwrap().page.items;
    let found: Vec<_> = matches
        .iter()
        .map(|found| (found.record.key(), found.in_value))
        .collect();
    assert_eq!(found, [(&b"needle"[..], None)]);
}

#[test]
fn a_bad_record_in_a_view_of_the_archive_sets_it_aside() {
    let changes: [fn(&mut Batch); 2] = [
        |batch| batch.delete(Family::History, id(5)),
        |batch| batch.put(Family::History, id(5), "?"),
    ];
    for change in changes {
        let fixture = tampered(with_history(), change);
        fixture.settle().unwrap();

        let read = fixture
            .archive
            .with_view(|view| view.record(revision(5).into()));
        assert!(read.unwrap().unwrap_err().is_damage());
        assert_eq!(
            fixture.step().unwrap(),
            ArchiveStep::SetAside(SetAsideReason::Damaged)
        );
    }
}
