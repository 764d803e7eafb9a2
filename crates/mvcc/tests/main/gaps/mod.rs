//! What a store knows of its compacted revisions, compared with an uncompacted history.

mod cost;
mod doubt;
mod random;

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::snapshot::{RestoreOptions, SnapshotReader, restore};
use stentor_mvcc::{Error, Gap, Missed, Revision, Store, View};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval};

/// Returns what a watcher has missed, and the last change of each key. A delete is a pair with version 0.
fn expected(
    history: &[KeyValue],
    range: &KeyInterval,
    period: Range<Revision>,
) -> (Missed, Vec<KeyValue>) {
    let first = history.partition_point(|pair| pair.mod_revision < period.start.get());
    let changes = history[first..]
        .iter()
        .take_while(|pair| pair.mod_revision < period.end.get())
        .filter(|pair| range.contains(&pair.key));

    let mut missed = Missed::Nothing;
    let mut last = BTreeMap::new();
    for pair in changes {
        missed = missed.max(match (last.insert(&pair.key, pair), pair.version) {
            (Some(_), _) | (_, 0) => Missed::LastChanges,
            (None, 1) => Missed::Creations,
            (None, _) => Missed::Puts,
        });
    }
    (missed, last.into_values().cloned().collect())
}

/// Compares all that a view says about a gap with the history. Returns the result of the survey.
pub(crate) fn check(
    view: &View,
    history: &[KeyValue],
    range: &KeyInterval,
    from: Revision,
    page_bytes: usize,
) -> Missed {
    let missed = survey(view, range, from, page_bytes);
    let glanced = view.glance(range, from, page_bytes);
    assert_eq!(glanced.unwrap_or(missed), missed, "{range:?} from {from}");

    let mut gap = gap_of(view, range, from);
    if missed == Missed::Unknown {
        assert!(from < view.reach().tombstones, "{range:?} from {from}");
        assert_eq!(next_page(view, &mut gap, page_bytes), None);
        return missed;
    }

    let mut changes = Vec::new();
    while !gap.is_done() {
        changes.extend(next_page(view, &mut gap, page_bytes).unwrap());
    }
    assert_eq!(next_page(view, &mut gap, page_bytes), Some(Vec::new()));
    assert!(from >= view.reach().oldest_known_revision);
    assert_eq!(
        (missed, changes),
        expected(history, range, from..gap.end()),
        "{range:?} from {from}"
    );
    missed
}

fn gap_of(view: &View, range: &KeyInterval, from: Revision) -> Gap {
    Gap::new(range.clone(), from..view.compacted().unwrap_or_default())
}

fn survey(view: &View, range: &KeyInterval, from: Revision, page_bytes: usize) -> Missed {
    let mut gap = gap_of(view, range, from);
    iter::repeat_with(|| view.survey(&mut gap, page_bytes).unwrap())
        .flatten()
        .next()
        .unwrap()
}

/// Returns the next changes of a gap, or `None` if they are gone.
fn next_page(view: &View, gap: &mut Gap, page_bytes: usize) -> Option<Vec<KeyValue>> {
    match view.last_changes(gap, page_bytes) {
        Ok(records) => Some(records.iter().map(|r| r.pair().unwrap()).collect()),
        Err(Error::Refused(EtcdError::Compacted)) => None,
        Err(error) => panic!("{error}"),
    }
}

fn for_replica(store: &Store) -> SnapshotReader {
    store
        .replica_snapshot("test", &store.view(), Vec::new())
        .unwrap()
}

fn restored(mut snapshot: SnapshotReader, options: &RestoreOptions) -> Disk {
    let chunks: Vec<_> = iter::from_fn(|| snapshot.next_chunk(64 << 10).unwrap()).collect();
    let disk = Disk::new();
    let engine = MemoryEngine::open(&disk).unwrap();
    restore(&mut &chunks.concat()[..], &engine, options).unwrap();
    disk
}

fn tombstone_files(store: &Store) -> Vec<String> {
    let mut names = store.engine().blob_names().unwrap();
    names.retain(|name| name.starts_with("tombstones-"));
    names
}
