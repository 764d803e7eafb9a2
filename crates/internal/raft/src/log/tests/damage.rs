//! Damages logs in every way, after each way of stopping.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use stentor_harness::disk::FaultyDisk;

use super::super::files::segment_name;
use super::super::format::{self, FIRST_FRAME, FrameKind, NUMBER_END, SECTOR, SegmentHeader};
use super::super::{
    Durability, END_MARKER, Log, LogDisk as _, LogError, LogOptions, LogPosition, RaftLogEntry,
    ReadError, SalvagedLog,
};
use super::{ChangeGenerator, Content};

/// Use small segments with few changes each. Preallocated zeros would waste time, because corrupting them has no
/// effect.
const OPTIONS: LogOptions = LogOptions {
    segment_bytes: 4 << 10,
    cached_bytes: 0,
    preallocation_bytes: 512,
    keeps_purged: false,
};

/// Creates a log with some segments, as a killed process leaves it. Returns its content too.
fn log(seed: u64, last: Durability) -> (FaultyDisk, Content) {
    let disk = FaultyDisk::new();
    let mut log = Log::create(Arc::new(disk.clone()), LogPosition::default(), OPTIONS).unwrap();
    let mut chance = ChangeGenerator::new(seed);
    let mut content = Content::default();
    while disk.list().unwrap().len() < 3 || log.end < 1_000 {
        let (_, change) = chance.change(&content);
        change.make(&mut log, Durability::Synced).unwrap();
        content.apply(&change);
        if chance.one_in(8) {
            log = open(&disk).unwrap();
        }
    }
    log.sync().unwrap();
    let change = chance.append(&content, false);
    change.make(&mut log, last).unwrap();
    content.apply(&change);
    assert_eq!(Content::of(&log).unwrap(), content);
    assert_eq!(Content::of(&open(&disk.copy()).unwrap()).unwrap(), content);
    (disk, content)
}

fn entry(term: u64, index: u64) -> RaftLogEntry {
    RaftLogEntry {
        position: LogPosition { term, index },
        data: vec![index as u8; 300].into(),
        ..RaftLogEntry::default()
    }
}

/// Appends the next entry and syncs it.
fn append(log: &mut Log, term: u64) {
    let next = entry(term, log.last().index + 1);
    log.append(None, &[next], Durability::Synced).unwrap();
}

/// Creates a log of three segments that are all needed. Returns a copy from before each append too.
fn three_segments(options: LogOptions) -> (FaultyDisk, Log, Vec<FaultyDisk>) {
    let disk = FaultyDisk::new();
    let mut log = Log::create(Arc::new(disk.clone()), LogPosition::default(), options).unwrap();
    let mut copies = Vec::new();
    while log.current.number < 3 || log.end < 2_000 {
        copies.push(disk.copy());
        append(&mut log, 1);
    }
    (disk, log, copies)
}

fn files(disk: &FaultyDisk) -> BTreeMap<String, Vec<u8>> {
    let names = disk
        .list()
        .unwrap()
        .into_iter()
        .chain([END_MARKER.to_owned()]);
    names
        .filter_map(|name| Some((name.clone(), disk.contents(&name)?)))
        .collect()
}

/// Opens a log. If it is damaged, checks that no file has changed, and returns the name of the damaged one.
fn open(disk: &FaultyDisk) -> Result<Log, String> {
    let before = files(disk);
    match Log::open(Arc::new(disk.clone()), OPTIONS) {
        Ok(log) => Ok(log.expect("the log was not found")),
        Err(LogError::Corrupt { file, .. }) => {
            let created = Log::create(Arc::new(disk.clone()), LogPosition::default(), OPTIONS);
            assert!(
                matches!(created, Err(LogError::Corrupt { .. })),
                "{created:?}"
            );
            assert!(files(disk) == before, "files were changed");
            Err(file)
        }
        Err(other) => panic!("{other}"),
    }
}

/// Damages a copy of a log, and checks that it is either refused or complete. Returns true if it is refused.
fn is_refused(
    disk: &FaultyDisk,
    whole: &Content,
    what: &str,
    damage: impl FnOnce(&FaultyDisk) -> bool,
) -> bool {
    let damaged = disk.copy();
    if !damage(&damaged) {
        return false;
    }
    open(&damaged)
        .map(|log| {
            assert!(
                Content::of(&log).unwrap() == *whole,
                "{what} goes unnoticed"
            )
        })
        .is_err()
}

/// This needs no end marker, so it holds after a power failure and with --unsafe-no-fsync too.
#[test]
fn flipped_bits_are_detected_or_irrelevant() {
    for (seed, last) in [
        (1, Durability::Buffered),
        (2, Durability::Synced),
        (3, Durability::Synced),
    ] {
        let (disk, whole) = log(seed, last);
        assert!(seed == 3 || disk.delete(END_MARKER));
        let mut refused = 0;
        for (name, bytes) in files(&disk) {
            for offset in 0..bytes.len() as u64 {
                let flip = |disk: &FaultyDisk| disk.flip(&name, offset, 1 << (offset % 7));
                refused += u64::from(is_refused(
                    &disk,
                    &whole,
                    &format!("a flip in {name} at {offset}"),
                    flip,
                ));
            }
        }
        assert!(refused > 1_000, "{refused}");
    }
}

#[test]
fn cut_zeroed_and_deleted_files_are_detected_or_irrelevant() {
    for seed in 1..=10 {
        let (disk, whole) = log(seed, Durability::Synced);
        for (name, bytes) in files(&disk) {
            is_refused(&disk, &whole, &format!("deleting {name}"), |disk| {
                disk.delete(&name)
            });
            for at in (0..bytes.len() as u64).step_by(SECTOR / 4) {
                let what = |verb| format!("{verb} {name} at {at} with seed {seed}");
                is_refused(&disk, &whole, &what("cutting"), |disk| disk.cut(&name, at));
                is_refused(&disk, &whole, &what("zeroing"), |disk| {
                    disk.zero(&name, at..at + SECTOR as u64)
                });
                is_refused(&disk, &whole, &what("zeroing the rest of"), |disk| {
                    disk.zero(&name, at..u64::MAX)
                });
            }
        }
    }
}

/// After a power failure, the end marker may be outdated. Then only the last frame shows that the others were synced.
#[test]
fn zeroed_sectors_before_the_last_frame_are_detected_without_an_end_marker() {
    let mut refused = 0;
    for seed in 1..=30 {
        let (disk, whole) = log(seed, Durability::Synced);
        let opened = open(&disk.copy()).unwrap();
        let (last_frame, _) = opened.lock().index.find(whole.last().index).unwrap();
        let name = segment_name(last_frame.segment);
        assert!(disk.delete(END_MARKER));

        let sector = SECTOR as u64;
        for at in (0..last_frame.offset / sector).map(|number| number * sector) {
            let what = format!("zeroing {name} at {at} with seed {seed}");
            let zero = |disk: &FaultyDisk| disk.zero(&name, at..at + sector);
            refused += u64::from(is_refused(&disk, &whole, &what, zero));
        }
    }
    assert!(refused > 30, "{refused}");
}

#[test]
fn a_later_segment_is_not_taken_for_an_unfinished_one() {
    let (disk, ..) = three_segments(OPTIONS);
    disk.put(&segment_name(2), disk.contents(&segment_name(3)).unwrap());
    assert!(disk.delete(&segment_name(3)) && disk.delete(END_MARKER));

    assert_eq!(open(&disk).unwrap_err(), segment_name(2));
}

#[test]
fn frames_know_the_length_of_their_file() {
    let (disk, log, _) = three_segments(LogOptions {
        preallocation_bytes: 4 << 10,
        ..OPTIONS
    });
    disk.delete(END_MARKER);
    for length in (2 * SECTOR as u64..log.current.bytes).step_by(8) {
        let cut = disk.copy();
        assert!(cut.cut(&segment_name(3), length));
        assert_eq!(open(&cut).unwrap_err(), segment_name(3), "{length} bytes");
    }
}

#[test]
fn missing_older_and_foreign_segments_are_detected() {
    let (disk, _, copies) = three_segments(OPTIONS);
    let (other, ..) = three_segments(OPTIONS);
    for name in (1..=3).map(segment_name) {
        let with = |bytes| {
            let damaged = disk.copy();
            match bytes {
                Some(bytes) => damaged.put(&name, bytes),
                None => drop(damaged.delete(&name)),
            }
            open(&damaged).map(drop)
        };
        let older = copies.iter().map(|copy| copy.contents(&name));
        let own = (1..=3).map(|number| disk.contents(&segment_name(number)));
        for bytes in older
            .chain(own)
            .chain([other.contents(&name)])
            .filter(|bytes| *bytes != disk.contents(&name))
        {
            assert_eq!(with(bytes), Err(name.clone()));
        }
    }
    for copy in copies.iter().chain([&FaultyDisk::new()]) {
        let damaged = disk.copy();
        damaged.replace_directory(copy);
        open(&damaged).unwrap_err();
    }
}

#[test]
fn a_diverged_copy_is_detected() {
    let (disk, ..) = three_segments(OPTIONS);
    let fork = disk.copy();
    for (disk, term) in [(&disk, 2), (&fork, 3)] {
        let mut log = open(disk).unwrap();
        append(&mut log, term);
    }
    disk.replace_directory(&fork);
    open(&disk).unwrap_err();
}

/// Changes the header of a segment, and gives it the right checksum.
fn forge_header(disk: &FaultyDisk, name: &str, change: fn(&mut SegmentHeader)) {
    let mut segment = disk.contents(name).unwrap();
    let mut header = SegmentHeader::decode(&segment).unwrap();
    change(&mut header);
    segment[..FIRST_FRAME].copy_from_slice(&header.encode());
    disk.put(name, segment);
}

#[test]
fn a_header_that_contradicts_the_previous_segment_is_refused() {
    let (disk, ..) = three_segments(OPTIONS);
    let changes: [fn(&mut SegmentHeader); 4] = [
        |header| header.epoch -= 1,
        |header| header.start.index += 1,
        |header| header.last.term += 1,
        |header| header.hard_state.vote += 1,
    ];
    for (nth, change) in changes.into_iter().enumerate() {
        let forged = disk.copy();
        forge_header(&forged, &segment_name(2), change);
        assert_eq!(
            open(&forged).map(drop),
            Err(segment_name(2)),
            "change {nth}"
        );
    }
}

#[test]
fn a_header_with_impossible_numbers_is_refused() {
    let (disk, ..) = three_segments(OPTIONS);
    let changes: [fn(&mut SegmentHeader); 4] = [
        |header| header.first_sequence = 0,
        |header| header.epoch = NUMBER_END,
        |header| header.last.index = NUMBER_END,
        |header| header.start.index = header.last.index + 1,
    ];
    for (nth, change) in changes.into_iter().enumerate() {
        let forged = disk.copy();
        forge_header(&forged, &segment_name(1), change);

        let segment = forged.contents(&segment_name(1)).unwrap();
        assert!(SegmentHeader::decode(&segment).is_err(), "change {nth}");
        assert_eq!(
            open(&forged).map(drop),
            Err(segment_name(1)),
            "change {nth}"
        );
    }
}

/// Such frames have the right checksum, so only a bug can have written them.
#[test]
fn a_frame_that_contradicts_the_log_is_refused() {
    let append_of = |index| {
        let mut payload = Vec::new();
        format::put_entries(&mut payload, None, index, &[entry(1, index)]);
        (FrameKind::Entries, payload)
    };
    let purge_to = |term, index| {
        let mut payload = Vec::new();
        format::put_position(&mut payload, LogPosition { term, index });
        (FrameKind::Purge, payload)
    };

    // The kind follows the flags, the count, the first index and the term.
    let mut unknown_kind = append_of(7);
    unknown_kind.1[24] = 3;

    // Each log has one entry after its start.
    let highest = NUMBER_END - 1;
    for (what, start, (kind, payload), is_valid) in [
        ("the next entry", 5, append_of(7), true),
        ("an entry after a gap", 5, append_of(8), false),
        ("a purged entry", 5, append_of(5), false),
        ("an unknown kind of entry", 5, unknown_kind, false),
        ("the highest index", highest - 1, append_of(highest), true),
        (
            "too high an index",
            highest - 1,
            append_of(highest + 1),
            false,
        ),
        ("a purge", 5, purge_to(1, 6), true),
        ("a purge in another term", 5, purge_to(2, 6), false),
        ("a purge beyond the end", 5, purge_to(1, 7), false),
    ] {
        let disk = FaultyDisk::new();
        let start = LogPosition {
            term: 1,
            index: start,
        };
        let mut log = Log::create(Arc::new(disk.clone()), start, OPTIONS).unwrap();
        append(&mut log, 1);

        log.write(kind, Durability::Synced, |out| out.extend(payload))
            .unwrap();
        assert_eq!(open(&disk).is_ok(), is_valid, "{what}");
    }
}

#[test]
fn unknown_segments_are_never_removed() {
    let (disk, mut log, _) = three_segments(OPTIONS);
    let (other, mut other_log, _) = three_segments(OPTIONS);
    log.purge(log.last().index).unwrap();
    while other_log.current.number < 9 {
        append(&mut other_log, 1);
    }
    for name in [1, 4, 9].map(segment_name) {
        let mixed = disk.copy();
        mixed.put(&name, other.contents(&name).unwrap());
        assert_eq!(open(&mixed).unwrap_err(), name);
    }
    disk.put(&segment_name(1), vec![7; 1_000]);
    open(&disk).unwrap();
    assert!(disk.contents(&segment_name(1)).is_some());
}

#[test]
fn a_damaged_log_is_never_taken_for_none() {
    let (disk, _, copies) = three_segments(OPTIONS);
    let first = segment_name(1);
    // Any end marker proves that there was a log.
    for length in [0, FIRST_FRAME as u64] {
        let damaged = copies[0].copy();
        assert!(damaged.cut(&first, length) && damaged.cut(END_MARKER, 0));
        open(&damaged).unwrap_err();
    }
    // So does anything after the first frame, and any other file.
    for part in [
        0..FIRST_FRAME as u64,
        FIRST_FRAME as u64..FIRST_FRAME as u64 + 64,
    ] {
        let damaged = copies[1].copy();
        assert!(damaged.delete(END_MARKER) && damaged.zero(&first, part));
        open(&damaged).unwrap_err();
    }
    disk.clear();
    disk.put("0000000000000001.spare", Vec::new());
    open(&disk).unwrap_err();
}

#[test]
fn a_useless_end_marker_is_replaced() {
    let (disk, log, copies) = three_segments(OPTIONS);
    let (other, ..) = three_segments(OPTIONS);
    for end_marker in [
        None,
        Some(Vec::new()),
        Some(vec![0; 40]),
        copies[0].contents(END_MARKER),
        other.contents(END_MARKER),
    ] {
        let disk = disk.copy();
        disk.delete(END_MARKER);
        end_marker
            .into_iter()
            .for_each(|end_marker| disk.put(END_MARKER, end_marker));
        let mut opened = open(&disk).unwrap();
        assert_eq!(opened.last(), log.last());
        let before = disk.copy();
        append(&mut opened, 1);
        disk.replace_directory(&before);
        open(&disk).unwrap_err();
    }
    // The caller sees from the id that the log is the wrong one, so the end marker is still needed.
    let end_marker = disk.contents(END_MARKER);
    disk.replace_directory(&other);
    assert_ne!(open(&disk).unwrap().id(), log.id());
    assert_eq!(disk.contents(END_MARKER), end_marker);
}

#[test]
fn the_end_marker_survives_a_power_failure_after_a_clean_stop_or_an_idle_moment() {
    for is_stopped in [false, true] {
        let (disk, mut log, _) = three_segments(OPTIONS);
        while !log.is_prepared() {
            log.prepare().unwrap();
        }
        let end = log.end;
        log.append(
            None,
            &[entry(1, log.last().index + 1)],
            Durability::Buffered,
        )
        .unwrap();
        if is_stopped {
            log.sync_all().unwrap();
        }
        // Loses everything that is not synced.
        disk.crash(&mut || 0);
        assert!(if is_stopped {
            disk.zero(&segment_name(3), end..u64::MAX)
        } else {
            disk.delete(&segment_name(3))
        });
        assert_eq!(open(&disk).unwrap_err(), segment_name(3));
    }
}

#[test]
fn a_refused_log_is_still_refused_after_a_power_failure() {
    let (disk, mut log, _) = three_segments(OPTIONS);
    log.sync_all().unwrap();
    let older = disk.copy();
    append(&mut log, 1);
    disk.replace_directory(&older);
    open(&disk).unwrap_err();
    disk.crash(&mut || 0);
    open(&disk).unwrap_err();
}

/// Tries each subset of the sectors of an append, over the frames of a recycled segment, and each length of its write.
#[test]
fn torn_appends_are_not_damage() {
    let (disk, mut log, _) = three_segments(OPTIONS);
    log.purge(log.last().index).unwrap();
    while log.current.number < 4 {
        append(&mut log, 1);
    }

    let before = disk.copy();
    let last = log.last();
    let from = log.end as usize;
    let name = segment_name(4);
    let entries = [1, 2, 3, 4, 5, 6].map(|nth| entry(1, last.index + nth));
    log.append(None, &entries, Durability::Synced).unwrap();

    let old = before.contents(&name).unwrap();
    let new = disk.contents(&name).unwrap();
    let to = log.end as usize;
    let last_with = |is_written: &dyn Fn(usize) -> bool| {
        let torn = before.copy();
        torn.put(
            &name,
            (0..old.len())
                .map(|at| if is_written(at) { new[at] } else { old[at] })
                .collect(),
        );
        open(&torn).unwrap().last()
    };

    // Any subset of the append's sectors reaches the disk.
    let all = (1 << (to.div_ceil(SECTOR) - from / SECTOR)) - 1;
    for subset in 0..=all {
        let found = last_with(&|at| {
            (from..to).contains(&at) && subset >> (at / SECTOR - from / SECTOR) & 1 == 1
        });
        assert_eq!(found, if subset == all { log.last() } else { last });
    }

    // The append stops at any byte.
    for cut in from..to {
        assert!([last, log.last()].contains(&last_with(&|at| at < cut)));
    }
}

fn salvaged(disk: &FaultyDisk, id: Option<u64>, after: LogPosition) -> Vec<RaftLogEntry> {
    let salvaged = SalvagedLog::find(disk, id, after).unwrap();
    let mut entries = Vec::new();
    while after.index + (entries.len() as u64) < salvaged.last().index {
        entries.extend(
            salvaged
                .entries(after.index + 1 + entries.len() as u64)
                .unwrap(),
        );
    }
    entries
}

#[test]
fn all_entries_of_an_intact_log_are_salvaged() {
    for seed in 1..=100 {
        let (disk, whole) = log(seed, Durability::Synced);
        let positions = [whole.start]
            .into_iter()
            .chain(whole.entries.iter().map(|entry| entry.position));
        for (nth, after) in positions.enumerate() {
            assert!(
                salvaged(&disk, None, after) == whole.entries[nth..],
                "seed {seed}, after {after:?}"
            );
        }
    }
}

#[test]
fn entries_are_salvaged_up_to_the_first_damage_that_matters() {
    let (disk, log, _) = three_segments(OPTIONS);
    let entries = Content::of(&log).unwrap().entries;
    let (location, _) = log.lock().index.find(12).unwrap();
    assert!(
        disk.flip(&segment_name(location.segment), location.offset + 200, 1)
            && disk.zero(&segment_name(1), 0..512)
    );
    let after = |index| LogPosition { term: 1, index };
    assert!(salvaged(&disk, None, after(3)) == entries[3..11]);
    assert!(salvaged(&disk, None, after(11)).is_empty());
    assert!(salvaged(&disk, None, after(12)) == entries[12..]);
    assert!(
        salvaged(&disk, Some(log.id() ^ 1), after(3)).is_empty(),
        "another log"
    );
    assert!(
        salvaged(&disk, None, LogPosition { term: 2, index: 3 }).is_empty(),
        "entries of an earlier leader"
    );
}

#[test]
fn entries_of_different_leaders_are_not_joined_across_damage() {
    let disk = FaultyDisk::new();
    let mut log = Log::create(Arc::new(disk.clone()), LogPosition::default(), OPTIONS).unwrap();
    for (term, index) in [(1, 1), (1, 2), (2, 2), (2, 3)] {
        log.append(None, &[entry(term, index)], Durability::Synced)
            .unwrap();
    }
    assert!(disk.flip(
        &segment_name(1),
        log.lock().index.find(2).unwrap().0.offset,
        1
    ));
    assert!(salvaged(&disk, None, LogPosition::default()) == [entry(1, 1), entry(1, 2)]);
}

#[test]
fn the_oldest_readable_header_identifies_a_log_without_an_end_marker() {
    let (disk, log, _) = three_segments(OPTIONS);
    let (other, ..) = three_segments(OPTIONS);
    let entries = Content::of(&log).unwrap().entries;
    let [first, second] = [2, 3].map(|segment| log.lock().index.last_before(segment) as usize);

    assert!(disk.delete(END_MARKER));
    assert!(disk.zero(&segment_name(1), 0..FIRST_FRAME as u64));
    disk.put(&segment_name(3), other.contents(&segment_name(3)).unwrap());

    let after = entries[first - 1].position;
    assert!(salvaged(&disk, None, after) == entries[first..second]);
}

#[test]
fn entries_that_follow_another_entry_at_the_position_are_not_salvaged() {
    for entries_per_frame in [2, 1] {
        let disk = FaultyDisk::new();
        let mut log = Log::create(Arc::new(disk.clone()), LogPosition::default(), OPTIONS).unwrap();
        for frame in [entry(1, 1), entry(3, 2)].chunks(entries_per_frame) {
            log.append(None, frame, Durability::Synced).unwrap();
        }

        let after = |term| LogPosition { term, index: 1 };
        assert!(salvaged(&disk, None, after(1)) == [entry(3, 2)]);
        assert!(salvaged(&disk, None, after(2)).is_empty());
    }
}

#[test]
fn frames_discarded_after_a_crash_are_not_salvaged() {
    let disk = FaultyDisk::new();
    let mut log = Log::create(Arc::new(disk.clone()), LogPosition::default(), OPTIONS).unwrap();
    let from = log.end;
    log.append(None, &[entry(1, 1)], Durability::Buffered)
        .unwrap();
    let to = log.end;
    for index in 2..=3 {
        log.append(None, &[entry(1, index)], Durability::Buffered)
            .unwrap();
    }

    // The first frame is lost. Its replacement is shorter, so the others stay in the file.
    assert!(disk.zero(&segment_name(1), from..to));
    let mut log = open(&disk).unwrap();
    let short = [RaftLogEntry {
        data: "short".into(),
        ..entry(1, 1)
    }];
    log.append(None, &short, Durability::Synced).unwrap();
    assert!(log.end <= to);

    assert!(salvaged(&disk, None, LogPosition::default()) == short);
}

#[test]
fn salvaged_entries_are_verified_when_they_are_read() {
    let (disk, log, _) = three_segments(OPTIONS);
    let salvaged = SalvagedLog::find(&disk, None, LogPosition::default()).unwrap();

    disk.fail_read(0, io::ErrorKind::TimedOut);
    let failed = salvaged.entries(1);
    assert!(matches!(failed, Err(ReadError::Io { .. })), "{failed:?}");
    assert!(salvaged.entries(1).unwrap() == [entry(1, 1)]);

    let (location, _) = log.lock().index.find(1).unwrap();
    assert!(disk.flip(&segment_name(1), location.offset + 200, 1));
    let damaged = salvaged.entries(1);
    assert!(
        matches!(damaged, Err(ReadError::Corrupt { .. })),
        "{damaged:?}"
    );
}

/// A member gives up a damaged log, but after another error it only needs to try again.
#[test]
fn a_failed_read_while_opening_is_neither_damage_nor_the_end_of_the_log() {
    let (whole, _, copies) = three_segments(OPTIONS);
    // With a single segment and no end marker, only the content shows whether there is a log.
    let single = &copies[1];
    assert!(single.delete(END_MARKER));

    for (disk, reads) in [(&whole, 6), (single, 3)] {
        let before = files(disk);
        for after in 0..reads {
            disk.fail_read(after, io::ErrorKind::TimedOut);
            let failed = Log::open(Arc::new(disk.clone()), OPTIONS);
            assert!(
                matches!(failed, Err(LogError::Io { action: "read", .. })),
                "read {after}: {failed:?}"
            );
            assert!(files(disk) == before, "files were changed");
        }
        open(disk).unwrap();
    }
}

#[test]
fn a_failed_read_of_entries_is_not_damage() {
    let (disk, log, _) = three_segments(OPTIONS);
    disk.fail_read(0, io::ErrorKind::TimedOut);

    let failed = log.entries(1, 2, 0);
    assert!(
        matches!(&failed, Err(ReadError::Io { file, .. }) if *file == segment_name(1)),
        "{failed:?}"
    );
    assert!(log.entries(1, 2, 0).unwrap() == [entry(1, 1)]);
}

#[test]
fn reads_detect_a_valid_frame_in_the_place_of_another() {
    let (disk, mut log, _) = three_segments(OPTIONS);
    let name = log.current.name();

    // The copy has the frame of an opening where the log has its next entry.
    let fork = disk.copy();
    open(&fork).unwrap();
    append(&mut log, 1);
    let file = disk.open(&name).unwrap();
    file.write(&fork.contents(&name).unwrap(), 0).unwrap();

    let last = log.last().index;
    let damaged = log.entries(last, last + 1, 0);
    assert!(
        matches!(damaged, Err(ReadError::Corrupt { .. })),
        "{damaged:?}"
    );
}

#[test]
fn reads_detect_an_entry_of_another_term() {
    let (original, _, _) = three_segments(OPTIONS);
    let [disk, stale] = [original.copy(), original.copy()];
    append(&mut open(&stale).unwrap(), 1);
    let mut log = open(&disk).unwrap();
    append(&mut log, 2);

    let name = log.current.name();
    let file = disk.open(&name).unwrap();
    file.write(&stale.contents(&name).unwrap(), 0).unwrap();

    let last = log.last().index;
    let damaged = log.entries(last, last + 1, 0);
    assert!(
        matches!(damaged, Err(ReadError::Corrupt { .. })),
        "{damaged:?}"
    );
}

#[test]
fn reads_detect_corruption_of_an_open_log() {
    let (disk, whole) = log(5, Durability::Synced);
    let log = Log::open(Arc::new(disk.clone()), OPTIONS).unwrap().unwrap();
    let mut refused = 0;
    for name in disk.list().unwrap() {
        for offset in 0..disk.open(&name).unwrap().bytes().unwrap() {
            assert!(disk.flip(&name, offset, 4));
            match Content::of(&log) {
                Ok(found) => assert_eq!(found, whole),
                Err(ReadError::Corrupt { file, .. }) => {
                    assert_eq!(file, name);
                    refused += 1;
                }
                Err(other) => panic!("{other}"),
            }
            assert!(disk.flip(&name, offset, 4));
        }
    }
    assert!(refused > 0);
}
