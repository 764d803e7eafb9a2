//! Segments of the replicated log, which are read first when a member starts.

use std::sync::Arc;

use stentor_harness::disk::FaultyDisk;
use stentor_raft::log::Durability::{Buffered, Synced};
use stentor_raft::log::{
    END_MARKER, EntryKind, HardState, Log, LogDisk as _, LogError, LogOptions, LogPosition,
    RaftLogEntry, SalvagedLog, parse,
};

use crate::{Outcome, Target};

/// Input: the only segment of a log. Its checksums are corrected as well; otherwise they would refuse every mutation.
pub const LOG_SEGMENT: Target = Target {
    name: "log_segment",
    decode,
    samples,
    refuses: true,
    cost: 2,
};

/// Small segments keep the samples small.
const OPTIONS: LogOptions = LogOptions {
    segment_bytes: 4 << 10,
    cached_bytes: 0,
    preallocation_bytes: 512,
    keeps_purged: false,
};

fn decode(bytes: &[u8]) -> Outcome {
    let as_it_came = opened(bytes);
    let repaired = parse::with_right_checksums(bytes);
    salvaged(&repaired);
    if repaired == bytes {
        as_it_came
    } else {
        opened(&repaired)
    }
}

/// Opens the log, uses it, and reopens it. The content must be the same.
fn opened(bytes: &[u8]) -> Outcome {
    let disk = FaultyDisk::new();
    disk.put(&parse::name_of(bytes), bytes.to_vec());
    let Ok(Some(mut log)) = Log::open(Arc::new(disk.clone()), OPTIONS) else {
        return Outcome::Refused;
    };

    let found = LogContent::of(&log);
    assert!(
        found.entries.len() <= bytes.len(),
        "the log has more entries than bytes"
    );

    drop(log);
    log = reopened(&disk);
    assert_eq!(LogContent::of(&log), found);

    if log.last().index < u64::MAX - 1 {
        check_append(disk, log);
    }
    Outcome::Accepted
}

/// Appends an entry, which must survive a restart. A copy of the log without it must be refused.
fn check_append(disk: FaultyDisk, mut log: Log) {
    let before = disk.copy();
    let entry = RaftLogEntry {
        position: LogPosition {
            term: 9,
            index: log.last().index + 1,
        },
        data: "new".into(),
        ..RaftLogEntry::default()
    };
    if let Err(e) = log.append(None, std::slice::from_ref(&entry), Synced) {
        unreachable!("the opened log refuses an entry: {e}");
    }

    drop(log);
    log = reopened(&disk);
    assert_eq!(LogContent::of(&log).entries.last(), Some(&entry));

    drop(log);
    disk.replace_directory(&before);
    assert!(
        Log::open(Arc::new(disk), OPTIONS).is_err(),
        "an older copy of the log is accepted"
    );
}

/// Reads what is left of the log, whether it can be opened or not. The input serves as its end marker too.
fn salvaged(bytes: &[u8]) {
    let disk = FaultyDisk::new();
    disk.put("0000000000000001.log", bytes.to_vec());
    disk.put(END_MARKER, bytes.to_vec());
    let Ok(remains) = SalvagedLog::find(&disk, None, LogPosition::default()) else {
        unreachable!("memory can be read")
    };
    for index in 1..=remains.last().index {
        let first = remains
            .entries(index)
            .ok()
            .and_then(|entries| Some(entries.first()?.position.index));
        assert_eq!(first, Some(index), "a remaining entry can't be read");
    }
}

fn reopened(disk: &FaultyDisk) -> Log {
    match Log::open(Arc::new(disk.clone()), OPTIONS) {
        Ok(Some(log)) => log,
        other => unreachable!("the log can't be reopened: {other:?}"),
    }
}

/// Visible content of a log.
#[derive(Debug, PartialEq)]
struct LogContent {
    start: LogPosition,
    last: LogPosition,
    hard_state: HardState,
    entries: Vec<RaftLogEntry>,
}

impl LogContent {
    fn of(log: &Log) -> LogContent {
        let start = log.start();
        let last = log.last();
        let entries = if last.index == start.index {
            Vec::new()
        } else {
            let read = log.entries(start.index + 1, last.index.saturating_add(1), u64::MAX);
            read.unwrap_or_else(|e| unreachable!("the opened log can't be read: {e}"))
        };
        for entry in &entries {
            assert_eq!(log.term(entry.position.index), Ok(entry.position.term));
        }
        LogContent {
            start,
            last,
            hard_state: log.hard_state(),
            entries,
        }
    }
}

fn hard_state(term: u64) -> HardState {
    HardState {
        term,
        vote: 2,
        commit: 1,
    }
}

fn entry(term: u64, index: u64, kind: EntryKind, data: &'static [u8]) -> RaftLogEntry {
    RaftLogEntry {
        position: LogPosition { term, index },
        kind,
        context: "context".into(),
        data: data.into(),
    }
}

/// Returns the segments of a new log after some changes.
fn sample(changes: impl FnOnce(&mut Log) -> Result<(), LogError>) -> Result<Vec<u8>, LogError> {
    let disk = FaultyDisk::new();
    let mut log = Log::create(Arc::new(disk.clone()), LogPosition::default(), OPTIONS)?;
    changes(&mut log)?;

    let segments = disk
        .list()
        .unwrap_or_default()
        .into_iter()
        .filter(|name| name.ends_with(".log"));
    Ok(segments
        .filter_map(|name| disk.contents(&name))
        .flatten()
        .collect())
}

fn samples() -> Vec<Vec<u8>> {
    let one = entry(1, 1, EntryKind::Normal, b"one");
    let two = entry(1, 2, EntryKind::Change, &[7; 100]);

    let samples = [
        sample(|_| Ok(())),
        sample(|log| log.append(Some(hard_state(1)), &[one.clone(), two.clone()], Synced)),
        sample(|log| {
            log.append(None, std::slice::from_ref(&one), Buffered)?;
            log.append(None, std::slice::from_ref(&two), Buffered)?;
            log.append(None, &[entry(2, 2, EntryKind::ChangeV2, b"")], Buffered)?;
            log.append(Some(hard_state(3)), &[], Synced)?;
            log.purge(1)
        }),
        sample(|log| {
            log.append(None, std::slice::from_ref(&one), Synced)?;
            log.reset(LogPosition { term: 4, index: 40 }, hard_state(4))?;
            log.append(None, &[entry(4, 41, EntryKind::Normal, b"next")], Buffered)
        }),
    ];

    match samples.into_iter().collect() {
        Ok(samples) => samples,
        Err(e) => unreachable!("memory can be written: {e}"),
    }
}
