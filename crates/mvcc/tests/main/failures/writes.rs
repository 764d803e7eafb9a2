//! Failing writes and syncs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use stentor_mvcc::engine::EngineError;
use stentor_mvcc::engine::memory::{Disk, Fault};
use stentor_mvcc::{Commit, CompactionStep, Error, Hashed, Observer, Store};
use stentor_proto::Revision;

use super::{content, open, put};

#[derive(Default)]
struct Count(AtomicUsize);

impl Observer for Count {
    fn committed(&self, _: &Commit) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Operation in which the simulated disk fails.
#[derive(Clone, Copy, Debug, PartialEq)]
enum On {
    Write,
    Sync,
}

const WAYS: [(On, Fault); 4] = [
    (On::Write, Fault::Full),
    (On::Write, Fault::Io),
    (On::Sync, Fault::Full),
    (On::Sync, Fault::Io),
];

fn fail(disk: &Disk, (on, fault): (On, Fault)) {
    match on {
        On::Write => disk.fail_next_write(fault),
        On::Sync => disk.fail_next_sync(fault),
    }
}

fn says(error: &Error, (_, fault): (On, Fault)) -> bool {
    match fault {
        Fault::Full => matches!(error, Error::Engine(EngineError::Full(_))),
        Fault::Io => matches!(error, Error::Engine(EngineError::Io(_))),
    }
}

/// Puts two keys in one group.
fn write_group(store: &Store) -> Result<(), Error> {
    store.write(|group| {
        group.applied.index += 2;
        [put("a", "2"), put("b", "1")]
            .iter()
            .try_for_each(|put| group.put(put).map(drop))
    })
}

#[test]
fn failed_writes_are_invisible_and_stop_writes() {
    for way in WAYS {
        let disk = Disk::new();
        let store = open(&disk).unwrap();
        store.put(put("a", "1")).unwrap();
        let count = Arc::new(Count::default());
        store.observe(&count);

        fail(&disk, way);
        let error = write_group(&store).unwrap_err();
        assert!(says(&error, way), "{way:?}: {error}");
        assert!(
            error.to_string().contains("restart"),
            "the error must suggest a remedy: {error}"
        );

        // The disk works again, but the effect of the failed write is unknown.
        let after = store.put(put("c", "1")).unwrap_err();
        assert!(says(&after, way), "{way:?}: {after}");
        assert!(store.compact(store.view().revision()).is_err());
        assert_eq!(content(&store), "a=1");
        assert_eq!(
            (store.view().revision().get(), store.view().applied().index),
            (2, 1)
        );
        assert_eq!(count.0.load(Ordering::SeqCst), 0);

        drop(store);
        disk.crash();
        let store = open(&disk).unwrap();
        assert_eq!(content(&store), "a=1");
        store.put(put("c", "1")).unwrap();
        assert_eq!(content(&store), "a=1 c=1");
    }
}

#[test]
fn groups_with_a_failed_sync_are_atomic() {
    let disk = Disk::new();
    let store = open(&disk).unwrap();
    store.put(put("a", "1")).unwrap();
    disk.fail_next_sync(Fault::Io);
    write_group(&store).unwrap_err();
    // Only the process ends. The operating system may still write the data.
    drop(store);
    let store = open(&disk).unwrap();
    assert_eq!(content(&store), "a=2 b=1");
    assert_eq!(
        (store.view().revision().get(), store.view().applied().index),
        (4, 3)
    );
}

#[test]
fn failing_to_reclaim_space_keeps_everything_readable() {
    let disk = Disk::new();
    let store = open(&disk).unwrap();
    for value in ["1", "2", "3", "4"] {
        store.put(put("a", value)).unwrap();
    }
    store.compact(Revision::new(4).unwrap()).unwrap();
    assert!(matches!(
        store.compact_step(10).unwrap(),
        CompactionStep::Worked { found: 1, .. }
    ));
    disk.fail_next_write(Fault::Io);
    let error = store.compact_step(1).unwrap_err();
    assert!(
        matches!(error, Error::Engine(EngineError::Io(_))),
        "{error}"
    );
    assert!(store.put(put("b", "1")).is_err(), "writes are refused");
    assert!(store.compact_step(1).is_err());
    let hash = store.view().hash(Hashed::History(None)).unwrap();
    assert_eq!(content(&store), "a=4");
    assert_eq!(
        store
            .view()
            .history(Revision::new(4).unwrap(), Revision::new(5).unwrap())
            .unwrap()
            .count(),
        2
    );

    drop(store);
    let store = open(&disk).unwrap();
    store.finish_compactions().unwrap();
    assert_eq!(store.view().hash(Hashed::History(None)).unwrap(), hash);
    let before = store
        .view()
        .pair_at(b"a", Revision::new(3).unwrap())
        .unwrap()
        .unwrap();
    assert_eq!(before.value, "2");
}

/// Returns a store with a compaction whose space is not reclaimed yet.
fn compacted(disk: &Disk) -> Store {
    let store = open(disk).unwrap();
    for value in ["1", "2", "3", "4"] {
        store.put(put("a", value)).unwrap();
    }
    store.compact(Revision::new(5).unwrap()).unwrap();
    store
}

#[test]
fn reclaiming_space_resumes_whichever_write_has_failed() {
    let expected = compacted(&Disk::new());
    expected.finish_compactions().unwrap();

    for writes in 1.. {
        let disk = Disk::new();
        let store = compacted(&disk);
        disk.set_full_after(writes);
        let Err(error) = store.finish_compactions() else {
            assert!(writes > 3, "only {writes} writes");
            break;
        };
        assert!(
            matches!(error, Error::Engine(EngineError::Full(_))),
            "{error}"
        );

        disk.set_full(false);
        store.finish_compactions().unwrap();
        assert_eq!(content(&store), "a=4");
        assert_eq!(
            store.view().logical_bytes(),
            expected.view().logical_bytes(),
            "after {writes} writes"
        );
    }
}

#[test]
fn no_space_is_reclaimed_after_a_failed_write() {
    let disk = Disk::new();
    let store = compacted(&disk);
    store.compact_step(1).unwrap();
    disk.fail_next_write(Fault::Io);
    store.put(put("b", "1")).unwrap_err();

    let writes = disk.writes();
    assert!(store.compact_step(10).is_err());
    assert_eq!(disk.writes(), writes);
}
