//! Tests of single features.

use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::disk::FaultyDisk;

use super::super::files::segment_name;
use super::super::format::NUMBER_END;
use super::super::memory::MemoryLogDisk;
use super::super::{
    Durability, END_MARKER, HardState, Log, LogDisk as _, LogError, LogOptions, LogPosition,
    RaftLogEntry, ReadError, ReadOnlyLog, SystemDisk, Unavailable,
};
use super::Content;

const SMALL: LogOptions = LogOptions {
    segment_bytes: 8 << 10,
    cached_bytes: 0,
    preallocation_bytes: 2 << 10,
    keeps_purged: false,
};

/// The first position whose index a log can't store.
const TOO_HIGH: LogPosition = LogPosition {
    term: 1,
    index: NUMBER_END,
};

pub(super) fn entry(term: u64, index: u64, bytes: usize) -> RaftLogEntry {
    RaftLogEntry {
        position: LogPosition { term, index },
        data: Bytes::from(vec![index as u8; bytes]),
        ..RaftLogEntry::default()
    }
}

fn created(options: LogOptions) -> (FaultyDisk, Log) {
    let disk = FaultyDisk::new();
    let log = Log::create(Arc::new(disk.clone()), LogPosition::default(), options).unwrap();
    (disk, log)
}

fn reopened(disk: &FaultyDisk) -> Log {
    Log::open(Arc::new(disk.clone()), SMALL).unwrap().unwrap()
}

/// Appends one entry and syncs it.
fn append(log: &mut Log, term: u64, index: u64, bytes: usize) -> Result<(), LogError> {
    log.append(None, &[entry(term, index, bytes)], Durability::Synced)
}

#[test]
fn log_ids_are_unique_and_permanent() {
    let (disk, mut log) = created(SMALL);
    let id = log.id();
    assert_ne!(id, created(SMALL).1.id());
    for index in 1..=200 {
        append(&mut log, 1, index, 256).unwrap();
    }
    log.purge(200).unwrap();
    log.reset(
        LogPosition {
            term: 2,
            index: 1_000,
        },
        HardState::default(),
    )
    .unwrap();
    drop(log);
    assert_eq!(reopened(&disk).id(), id);
}

#[test]
fn a_single_append_takes_one_write_and_one_sync() {
    let (disk, mut log) = created(LogOptions::default());
    for index in 1..=500 {
        let writes = disk.writes();
        let syncs = disk.syncs();
        let hard_state = HardState {
            term: 1,
            vote: 1,
            commit: index - 1,
        };
        log.append(
            Some(hard_state),
            &[entry(1, index, 256)],
            Durability::Synced,
        )
        .unwrap();
        assert_eq!((disk.writes() - writes, disk.syncs() - syncs), (1, 1));
    }
}

#[test]
fn prepared_files_save_work_during_appends() {
    let (disk, mut log) = created(SMALL);
    let mut costly = 0;
    for index in 1..=200 {
        while log.prepare().unwrap() {}
        let writes = disk.writes();
        append(&mut log, 1, index, 256).unwrap();
        costly += u64::from(disk.writes() > writes + 1);
    }
    let segments = disk
        .list()
        .unwrap()
        .iter()
        .filter(|name| name.ends_with(".log"))
        .count() as u64;
    assert_eq!(costly, segments - 1);
    assert!(segments > 5, "{segments}");
}

#[test]
fn new_logs_are_small_and_recycle_purged_segments() {
    assert!(created(LogOptions::default()).1.bytes() < 1 << 20);
    let (disk, mut log) = created(SMALL);
    for index in 1..=1_000 {
        append(&mut log, 1, index, 100).unwrap();
        log.purge(index.saturating_sub(10)).unwrap();
        assert!(log.bytes() <= 4 * SMALL.segment_bytes, "{}", log.bytes());
    }
    assert!(disk.list().unwrap().len() <= 4);
    let disk = disk.copy();
    let log = reopened(&disk);
    assert_eq!((log.start().index, log.last().index), (990, 1_000));
}

#[test]
fn purging_the_excess_keeps_the_newest_bytes() {
    let (_disk, mut log) = created(SMALL);
    let limit = 5 * SMALL.segment_bytes;
    for index in 1..=200 {
        append(&mut log, 1, index, 1 << 10).unwrap();
        log.purge(log.excess(limit)).unwrap();
        // A file has room for six entries.
        let kept = index - log.start().index;
        assert!(
            (index.min(5 * 6)..=6 * 6).contains(&kept),
            "{kept} of {index}"
        );
    }
}

#[test]
fn all_entries_are_excess_if_the_newest_bytes_contain_none() {
    let (_disk, mut log) = created(SMALL);
    append(&mut log, 1, 1, 10).unwrap();
    append(&mut log, 1, 2, 10).unwrap();
    while log.current.number < 3 {
        log.append(Some(HardState::default()), &[], Durability::Synced)
            .unwrap();
    }

    assert_eq!(log.excess(SMALL.segment_bytes), 2);
    assert_eq!(log.excess(2 * SMALL.segment_bytes), 0);
}

#[test]
fn purged_entries_can_be_read_if_their_files_are_kept() {
    let keeping = LogOptions {
        keeps_purged: true,
        ..SMALL
    };
    let (disk, mut log) = created(keeping);

    let entries: Vec<_> = (1..=300).map(|index| entry(1, index, 256)).collect();
    for entry in &entries {
        let hard_state = HardState {
            term: 1,
            vote: 1,
            commit: entry.position.index - 1,
        };
        log.append(
            Some(hard_state),
            std::slice::from_ref(entry),
            Durability::Synced,
        )
        .unwrap();
    }

    log.purge(250).unwrap();
    drop(log);
    let mut log = Log::open(Arc::new(disk.clone()), keeping).unwrap().unwrap();
    assert_eq!(log.start().index, 250);
    assert_eq!(
        log.excess(log.bytes() / 2),
        250,
        "files of purged entries don't count"
    );

    // The last entry was never committed, and the snapshot has another one in its place.
    let start = LogPosition {
        term: 2,
        index: 300,
    };
    let hard_state = HardState {
        term: 2,
        vote: 0,
        commit: 300,
    };
    log.reset(start, hard_state).unwrap();
    let after = [entry(2, 301, 1), entry(2, 302, 1)];
    log.append(None, &after, Durability::Synced).unwrap();
    drop(log);

    let reading = ReadOnlyLog::open(Arc::new(disk.clone())).unwrap().unwrap();
    let spans: Vec<_> = reading
        .spans()
        .iter()
        .map(|span| (span.first(), span.last(), span.commit()))
        .collect();
    assert_eq!(spans, [(1, 300, 299), (301, 302, 300)]);
    assert_eq!(
        reading.entries(&reading.spans()[0], 1, u64::MAX).unwrap(),
        entries
    );
    assert_eq!(
        reading.entries(&reading.spans()[1], 301, u64::MAX).unwrap(),
        after
    );

    // Opening the log without the option removes the files.
    drop(reopened(&disk));
    let reading = ReadOnlyLog::open(Arc::new(disk)).unwrap().unwrap();
    assert!(reading.spans()[0].first() > 200, "{:?}", reading.spans());
}

#[test]
fn invalid_calls_change_nothing() {
    let (disk, mut log) = created(SMALL);
    log.append(
        None,
        &[entry(1, 1, 1), entry(1, 2, 1), entry(1, 3, 1)],
        Durability::Synced,
    )
    .unwrap();
    log.purge(1).unwrap();

    for entries in [
        &[entry(1, 5, 1)][..],
        &[entry(1, 1, 1)],
        &[entry(1, 4, 1), entry(1, 6, 1)],
        &[entry(1, 0, 1)],
    ] {
        let refused = log.append(None, entries, Durability::Synced);
        assert!(
            matches!(
                refused,
                Err(LogError::Misplaced {
                    first: 2,
                    last: 3,
                    ..
                })
            ),
            "{refused:?}"
        );
    }

    assert!(matches!(
        log.purge(4),
        Err(LogError::Misplaced { index: 4, .. })
    ));

    let refused = log.reset(TOO_HIGH, HardState::default());
    assert!(
        matches!(
            refused,
            Err(LogError::Misplaced {
                index: NUMBER_END,
                ..
            })
        ),
        "{refused:?}"
    );

    // Recovery would take a frame of this size for damage. The entries share their data.
    let data = Bytes::from(vec![0; 1 << 20]);
    let gibibyte: Vec<_> = (4..4 + 1_024)
        .map(|index| RaftLogEntry {
            data: data.clone(),
            ..entry(1, index, 0)
        })
        .collect();
    let refused = log.append(None, &gibibyte, Durability::Synced);
    assert!(
        matches!(refused, Err(LogError::TooLarge { .. })),
        "{refused:?}"
    );

    let before = Content::of(&log).unwrap();
    assert_eq!(before.entries, [entry(1, 2, 1), entry(1, 3, 1)]);
    drop(log);
    assert_eq!(Content::of(&reopened(&disk)).unwrap(), before);
}

#[test]
fn no_log_is_created_at_an_index_that_it_cannot_store() {
    let disk = Arc::new(FaultyDisk::new());
    let refused = Log::create(disk.clone(), TOO_HIGH, SMALL);
    assert!(
        matches!(
            refused,
            Err(LogError::Misplaced {
                index: NUMBER_END,
                ..
            })
        ),
        "{refused:?}"
    );
    assert!(ReadOnlyLog::open(disk).unwrap().is_none());
}

#[test]
fn an_empty_append_writes_nothing_but_can_sync_earlier_ones() {
    for (durability, survivor) in [(Durability::Buffered, 0), (Durability::Synced, 1)] {
        let (disk, mut log) = created(SMALL);
        log.append(None, &[entry(1, 1, 10)], Durability::Buffered)
            .unwrap();

        let writes = disk.writes();
        log.append(None, &[], durability).unwrap();
        assert_eq!(disk.writes(), writes);

        // Loses everything that is not synced.
        disk.crash(&mut || 0);
        assert_eq!(reopened(&disk).last().index, survivor, "{durability:?}");
    }
}

#[test]
fn missing_entries_are_reported_as_purged_or_beyond_the_end() {
    let (_, mut log) = created(SMALL);
    log.append(
        None,
        &[entry(1, 1, 1), entry(2, 2, 1), entry(2, 3, 1)],
        Durability::Buffered,
    )
    .unwrap();
    log.purge(1).unwrap();
    assert_eq!(
        (log.term(0), log.term(1), log.term(4)),
        (Err(Unavailable::Purged), Ok(1), Err(Unavailable::Beyond))
    );
    let unavailable = |from, to| match log.entries(from, to, 0) {
        Err(ReadError::Unavailable(why)) => why,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        (unavailable(1, 2), unavailable(2, 5)),
        (Unavailable::Purged, Unavailable::Beyond)
    );
    assert_eq!(log.entries(2, 4, 0).unwrap(), [entry(2, 2, 1)]);
    assert_eq!(log.entries(2, 2, 0).unwrap(), []);
}

#[test]
fn large_appends_get_a_segment_of_their_size() {
    let (disk, mut log) = created(SMALL);
    for index in 1..=3 {
        append(&mut log, 1, index, 50_000).unwrap();
    }
    let before = Content::of(&log).unwrap();
    drop(log);
    assert_eq!(Content::of(&reopened(&disk)).unwrap(), before);
}

#[test]
fn full_disks_refuse_entries_but_allow_purging() {
    let (disk, mut log) = created(SMALL);
    let mut index = 0;
    disk.set_capacity(Some(4 * SMALL.segment_bytes));
    let full = loop {
        index += 1;
        if let Err(error) = append(&mut log, 1, index, 300) {
            break error;
        }
    };
    assert!(matches!(full, LogError::Exhausted(_)), "{full}");
    log.purge(index - 1).unwrap();
    append(&mut log, 1, index, 300).unwrap();
    assert_eq!((log.start().index, log.last().index), (index - 1, index));
}

#[test]
fn failed_logs_refuse_changes_until_reopened() {
    let (disk, mut log) = created(SMALL);
    append(&mut log, 1, 1, 10).unwrap();

    disk.fail_sync(0, io::ErrorKind::Other);
    let failed = append(&mut log, 1, 2, 10);
    assert!(
        matches!(failed, Err(LogError::Io { action: "sync", .. })),
        "{failed:?}"
    );

    for refused in [
        log.append(None, &[], Durability::Synced),
        log.sync(),
        log.purge(1),
        log.prepare().map(drop),
    ] {
        assert!(
            matches!(refused, Err(LogError::Failed { .. })),
            "{refused:?}"
        );
    }
    assert_eq!(log.entries(1, 2, 0).unwrap(), [entry(1, 1, 10)]);

    drop(log);
    let log = reopened(&disk);
    // The entry was written, and opening has made it durable.
    assert_eq!(log.last().index, 2);

    drop(log);
    let mut state = 1_u64;
    disk.crash(&mut || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        state >> 33
    });
    assert_eq!(reopened(&disk).last().index, 2);
}

#[test]
fn discarded_frames_never_reappear() {
    // Frames have equal sizes, so an old one starts exactly where a new one ends.
    let (disk, mut log) = created(SMALL);
    append(&mut log, 1, 1, 4).unwrap();
    let end = log.end;
    log.append(None, &[entry(1, 2, 4)], Durability::Buffered)
        .unwrap();
    log.append(None, &[entry(1, 3, 4)], Durability::Buffered)
        .unwrap();
    log.append(None, &[entry(1, 4, 4)], Durability::Buffered)
        .unwrap();
    let frame = (log.end - end) / 3;
    drop(log);
    // Lose the first of the three.
    let name = "0000000000000001.log";
    (end..end + frame).for_each(|offset| assert!(disk.flip(name, offset, 0x55)));
    let mut log = reopened(&disk);
    assert_eq!(log.last().index, 1);
    // The frame of the opening is shorter. Fill the space up to the third old frame.
    let filling = (end + 2 * frame - log.end).checked_sub(100).unwrap() as usize;
    append(&mut log, 2, 2, filling).unwrap();
    assert_eq!(log.end, end + 2 * frame);
    drop(log);
    let log = reopened(&disk);
    assert_eq!(log.last(), LogPosition { term: 2, index: 2 });
}

/// The header of the segment is complete although its write has failed, and a crash might bring the file back.
#[test]
fn an_unfinished_segment_does_not_hide_later_appends() {
    for seed in 0..100 {
        let (disk, mut log) = created(SMALL);
        append(&mut log, 1, 1, 5_000).unwrap();
        // Creating the file and filling it with zeros succeed.
        disk.fail_write(2, io::ErrorKind::StorageFull);
        let refused = append(&mut log, 1, 2, 5_000);
        assert!(
            matches!(refused, Err(LogError::Exhausted(_))),
            "{refused:?}"
        );
        append(&mut log, 1, 2, 1).unwrap();
        let mut rng = StdRng::seed_from_u64(seed);
        disk.crash(&mut || rng.random());
        assert_eq!(reopened(&disk).last().index, 2);
    }
}

#[test]
fn a_log_fails_if_an_unfinished_segment_may_come_back() {
    let (disk, mut log) = created(SMALL);
    append(&mut log, 1, 1, 5_000).unwrap();
    // The write of the header fails, and so does the removal of its file.
    disk.fail_write(2, io::ErrorKind::StorageFull);
    disk.fail_write(0, io::ErrorKind::StorageFull);
    append(&mut log, 1, 2, 5_000).unwrap_err();
    let refused = append(&mut log, 1, 2, 1);
    assert!(
        matches!(refused, Err(LogError::Failed { .. })),
        "{refused:?}"
    );
}

#[test]
fn a_segment_without_a_header_is_harmless_if_it_cannot_be_removed() {
    let (disk, mut log) = created(SMALL);
    append(&mut log, 1, 1, 5_000).unwrap();

    // Filling the new file with zeros fails, and so does its removal.
    disk.fail_write(1, io::ErrorKind::StorageFull);
    disk.fail_write(0, io::ErrorKind::StorageFull);
    let refused = append(&mut log, 1, 2, 5_000);
    assert!(
        matches!(refused, Err(LogError::Exhausted(_))),
        "{refused:?}"
    );
    assert!(disk.contents(&segment_name(2)).is_some());

    append(&mut log, 1, 2, 1).unwrap();
    drop(log);
    assert_eq!(reopened(&disk).last().index, 2);
    assert!(disk.contents(&segment_name(2)).is_none());
}

#[test]
fn opening_removes_all_but_two_spare_files() {
    let (disk, log) = created(SMALL);
    let bytes = log.bytes();
    drop(log);
    for number in 2..=5 {
        disk.put(&format!("{number:016x}.spare"), vec![0; 100]);
    }

    assert_eq!(reopened(&disk).bytes(), bytes + 200);
    assert_eq!(disk.list().unwrap().len(), 3);
}

/// Two crashes interrupt the start of the same segment, in the same spare file. The header of the first attempt would
/// end the log before the appends in between.
#[test]
fn a_spare_file_does_not_hide_later_appends() {
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (disk, mut log) = created(SMALL);
        append(&mut log, 1, 1, 5_000).unwrap();
        while log.prepare().unwrap() {}
        for index in [2, 3] {
            append(&mut log, 1, index, 1).unwrap();
            disk.fail_sync(rng.random_range(0..2), io::ErrorKind::Other);
            let appended = append(&mut log, 1, index + 1, 5_000);
            disk.crash(&mut || rng.random());
            log = reopened(&disk);
            assert!(
                log.last().index >= index + u64::from(appended.is_ok()),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn newer_log_versions_are_refused() {
    let (disk, log) = created(SMALL);
    drop(log);
    let name = segment_name(1);
    let mut segment = disk.contents(&name).unwrap();
    segment[8] = 2;
    disk.put(&name, super::super::parse::with_right_checksums(&segment));
    assert!(disk.delete(END_MARKER));
    let refused = Log::open(Arc::new(disk), SMALL).map(drop);
    assert!(
        matches!(
            refused,
            Err(LogError::Version {
                found: 2,
                supported: 1,
                ..
            })
        ),
        "{refused:?}"
    );
}

#[test]
fn a_file_that_cannot_be_opened_is_not_taken_for_a_missing_one() {
    for name in [END_MARKER, &segment_name(1)] {
        let folder = tempfile::tempdir().unwrap();
        // Permissions wouldn't stop root, but nobody can open a directory for writing.
        fs::create_dir(folder.path().join(name)).unwrap();
        let disk = SystemDisk::new(folder.path(), folder.path()).unwrap();

        let refused = Log::open(Arc::new(disk), SMALL);
        assert!(
            matches!(&refused, Err(LogError::Io { action: "open", file, .. }) if file == name),
            "{refused:?}"
        );
    }
}

#[test]
fn a_log_is_not_used_without_an_end_marker() {
    let folder = tempfile::tempdir().unwrap();
    let disk = SystemDisk::new(folder.path(), folder.path().join("missing")).unwrap();

    let refused = Log::create(Arc::new(disk), LogPosition::default(), SMALL);
    assert!(
        matches!(&refused, Err(LogError::Io { file, .. }) if file == END_MARKER),
        "{refused:?}"
    );
}

#[test]
fn a_file_without_direct_writes_does_not_claim_to_have_written() {
    let folder = tempfile::tempdir().unwrap();
    let disk = SystemDisk::new(folder.path(), folder.path()).unwrap();
    // This is the only file that has no direct writes on any file system.
    let file = disk.create_end_marker().unwrap();

    assert!(!file.write_through(b"frame", 0).unwrap());
    assert_eq!(file.bytes().unwrap(), 0);
}

#[test]
fn a_disk_in_memory_refuses_taken_and_unknown_names() {
    let disk = MemoryLogDisk::new();
    let file = disk.create("taken").unwrap();
    file.write(b"data", 0).unwrap();

    let taken = disk.create("taken").unwrap_err();
    assert_eq!(taken.kind(), io::ErrorKind::AlreadyExists);
    assert_eq!(disk.open("taken").unwrap().bytes().unwrap(), 4);

    let unknown = disk.remove("unknown").unwrap_err();
    assert_eq!(unknown.kind(), io::ErrorKind::NotFound);
}
