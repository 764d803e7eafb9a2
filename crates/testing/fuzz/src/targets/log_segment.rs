//! Segments of the replicated log, which are read first when a member starts.

use std::sync::Arc;

use stentor_harness::disk::FaultyDisk;
use stentor_raft::log::{
    Disk as _, Durability, END_MARKER, Entry, EntryKind, HardState, Log, LogError, LogPosition,
    Options, SalvagedLog, parse,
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
const OPTIONS: Options = Options {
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
    let found = Content::of(&log);
    assert!(
        found.entries.len() <= bytes.len(),
        "the log has more entries than bytes"
    );
    drop(log);
    log = reopened(&disk);
    assert_eq!(Content::of(&log), found);
    let before = disk.copy();
    let Some(next) = log
        .last()
        .index
        .checked_add(1)
        .filter(|next| *next < u64::MAX)
    else {
        return Outcome::Accepted;
    };
    let entry = Entry {
        position: LogPosition {
            term: 9,
            index: next,
        },
        data: "new".into(),
        ..Entry::default()
    };
    match log.append(None, std::slice::from_ref(&entry), Durability::Synced) {
        Ok(()) => {}
        Err(e) => unreachable!("the opened log refuses an entry: {e}"),
    }
    drop(log);
    log = reopened(&disk);
    assert_eq!(Content::of(&log).entries.last(), Some(&entry));
    drop(log);
    disk.replace_directory(&before);
    assert!(
        Log::open(Arc::new(disk), OPTIONS).is_err(),
        "an older copy of the log is accepted"
    );
    Outcome::Accepted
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
struct Content {
    start: LogPosition,
    last: LogPosition,
    hard_state: HardState,
    entries: Vec<Entry>,
}

impl Content {
    fn of(log: &Log) -> Content {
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
        Content {
            start,
            last,
            hard_state: log.hard_state(),
            entries,
        }
    }
}

fn samples() -> Vec<Vec<u8>> {
    let hard_state = |term| HardState {
        term,
        vote: 2,
        commit: 1,
    };
    let entry = |term, index, kind, data: &'static [u8]| Entry {
        position: LogPosition { term, index },
        kind,
        context: "context".into(),
        data: data.into(),
    };
    let one = entry(1, 1, EntryKind::Normal, b"one");
    let two = entry(1, 2, EntryKind::Change, &[7; 100]);
    let sample = |changes: &dyn Fn(&mut Log) -> Result<(), LogError>| -> Result<Vec<u8>, LogError> {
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
    };
    let samples = [
        sample(&|_| Ok(())),
        sample(&|log| {
            log.append(
                Some(hard_state(1)),
                &[one.clone(), two.clone()],
                Durability::Synced,
            )
        }),
        sample(&|log| {
            log.append(None, std::slice::from_ref(&one), Durability::Buffered)?;
            log.append(None, std::slice::from_ref(&two), Durability::Buffered)?;
            log.append(
                None,
                &[entry(2, 2, EntryKind::ChangeV2, b"")],
                Durability::Buffered,
            )?;
            log.append(Some(hard_state(3)), &[], Durability::Synced)?;
            log.purge(1)
        }),
        sample(&|log| {
            log.append(None, std::slice::from_ref(&one), Durability::Synced)?;
            log.reset(LogPosition { term: 4, index: 40 }, hard_state(4))?;
            log.append(
                None,
                &[entry(4, 41, EntryKind::Normal, b"next")],
                Durability::Buffered,
            )
        }),
    ];
    match samples.into_iter().collect() {
        Ok(samples) => samples,
        Err(e) => unreachable!("memory can be written: {e}"),
    }
}
