//! Snapshots that are truncated, corrupt, interrupted, or restored with options. Complete ones are covered by the
//! property test.

use std::io::{self, Read};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use stentor_harness::settings;
use stentor_mvcc::engine::Family;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::internal::Footprint;
use stentor_mvcc::internal::snapshot_header::{HeaderError, read_header};
use stentor_mvcc::snapshot::{RestoreError, RestoreOptions, Restored, Trailer, restore};
use stentor_mvcc::{ChangeId, Hashed, LogPosition, Options, Store};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use stentor_proto::{EtcdError, Revision};

fn engine() -> MemoryEngine {
    MemoryEngine::default()
}

/// Creates a store with every kind of data and several frames of history.
fn filled() -> Store {
    let mut options = Options::default();
    options.wall_clock = || 1_700_000_000_000;
    let store = Store::open(engine(), options).unwrap();
    let put = |key: String, size: usize, lease| {
        let put = PutRequest {
            key: key.into(),
            value: vec![b'v'; size].into(),
            lease,
            ..Default::default()
        };
        store.put(put).unwrap();
    };

    for n in 0..40 {
        let lease = if n % 3 == 0 { 5 } else { 0 };
        put(format!("{:02}", n % 10), n * 100, lease);
    }
    put("large".into(), 300_000, 0);

    store
        .delete_range(DeleteRangeRequest {
            key: "07".into(),
            ..Default::default()
        })
        .unwrap();
    store.compact(Revision::new(20).unwrap()).unwrap();
    store
}

fn bytes(store: &Store, chunk: usize) -> Vec<u8> {
    let mut snapshot = store.snapshot("9.8.7").unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = snapshot.next_chunk(chunk).unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    assert_eq!(snapshot.remaining_bytes(), 0);
    bytes
}

fn with_trailer(mut bytes: Vec<u8>) -> Vec<u8> {
    let mut trailer = Trailer::default();
    trailer.update(&bytes);
    bytes.extend(trailer.finish());
    bytes
}

fn verifying_trailer() -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.trailer = true;
    options
}

fn restored(bytes: &[u8], options: &RestoreOptions) -> Result<(Store, Restored), RestoreError> {
    let engine = engine();
    let restored = restore(&mut &bytes[..], &engine, options)?;
    Ok((Store::open(engine, Options::default()).unwrap(), restored))
}

#[test]
fn restored_snapshots_equal_the_original() {
    let store = filled();
    let snapshot = bytes(&store, 32 << 10);
    assert_eq!(
        snapshot,
        bytes(&store, 1000),
        "the bytes do not depend on the chunks"
    );
    assert_eq!(snapshot.len() % 512, 0);
    let head = read_header(&mut &snapshot[..]).unwrap();
    assert_eq!(
        (head.revision, head.compacted_revision, head.total_keys),
        (43, 20, 10)
    );
    assert_eq!(
        (head.created_unix_ms, &head.server_version[..]),
        (1_700_000_000_000, "9.8.7")
    );

    let (copy, restored) = restored(&with_trailer(snapshot), &verifying_trailer()).unwrap();
    assert_eq!((restored.revision.get(), &restored.header), (43, &head));
    let (ours, theirs) = (store.view(), copy.view());
    for revision in 20..=43 {
        let hashed = Hashed::History(Revision::new(revision));
        assert_eq!(
            ours.hash(hashed).unwrap(),
            theirs.hash(hashed).unwrap(),
            "at {revision}"
        );
    }
    assert_eq!(ours.applied(), theirs.applied());
    drop((ours, theirs));
    store.finish_compactions().unwrap();
    assert_eq!(
        store.view().logical_bytes(),
        copy.view().logical_bytes(),
        "compacted records must be left out"
    );
}

#[test]
fn a_detached_snapshot_outlasts_compactions() {
    for is_reclaimed in [false, true] {
        let store = filled();
        if is_reclaimed {
            store.finish_compactions().unwrap();
        }
        let expected = bytes(&store, 1000);
        let logical_bytes = store.view().logical_bytes();
        let mut snapshot = store.snapshot("9.8.7").unwrap();
        let readers = [((), snapshot.detach())];

        store.compact(store.view().revision()).unwrap();
        store.finish_compactions().unwrap();
        let view = store.view();
        let history = Footprint::history_bytes(&readers, &view);
        assert_eq!(history, [((), logical_bytes - view.logical_bytes())]);
        assert_eq!(
            Footprint::index_bytes(&readers, view.index()).is_empty(),
            is_reclaimed
        );

        let mut taken = Vec::new();
        while let Some(chunk) = snapshot.next_chunk(1000).unwrap() {
            taken.extend_from_slice(&chunk);
        }
        assert!(taken == expected);
    }
}

#[test]
fn snapshots_begin_without_reading_history() {
    let disk = Disk::new();
    let store = Store::open(MemoryEngine::open(&disk).unwrap(), Options::default()).unwrap();
    store
        .put(PutRequest {
            key: "k".into(),
            ..Default::default()
        })
        .unwrap();
    disk.damage(
        Family::History,
        &ChangeId::from(store.view().revision()).to_bytes(),
    );
    let mut snapshot = store.snapshot("9.8.7").unwrap();
    let first = snapshot.next_chunk(1 << 20).unwrap().unwrap();
    assert_eq!(read_header(&mut &first[..]).unwrap().total_keys, 1);
    assert!(snapshot.next_chunk(1 << 20).unwrap_err().is_damage());
}

#[test]
fn snapshots_do_not_fall_silent_in_compacted_history() {
    let store = Store::open(engine(), Options::default()).unwrap();
    for _ in 0..30_000 {
        store
            .put(PutRequest {
                key: "k".into(),
                ..Default::default()
            })
            .unwrap();
    }
    store.compact(store.view().revision()).unwrap();
    let mut snapshot = store.snapshot("9.8.7").unwrap();
    let mut bytes = Vec::new();
    let mut remaining = Vec::new();
    while let Some(chunk) = snapshot.next_chunk(1 << 20).unwrap() {
        bytes.extend_from_slice(&chunk);
        remaining.push(snapshot.remaining_bytes());
    }
    assert!(
        remaining.len() > 3 && remaining.is_sorted_by(|a, b| a > b) && remaining.ends_with(&[0]),
        "{remaining:?}"
    );
    assert_eq!(bytes.len(), 512);
    let (copy, _) = restored(&bytes, &RestoreOptions::default()).unwrap();
    assert_eq!(
        copy.view().hash(Hashed::History(None)).unwrap(),
        store.view().hash(Hashed::History(None)).unwrap()
    );
}

#[test]
fn restored_stores_open_without_reading_history() {
    let snapshot = bytes(&filled(), 1 << 20);
    for (bump_revision, mark_compacted) in [(0, false), (1000, true)] {
        let mut options = RestoreOptions::default();
        options.bump_revision = bump_revision;
        options.mark_compacted = mark_compacted;
        let (store, _) = restored(&snapshot, &options).unwrap();
        assert_eq!(store.index_checkpoint(), Some(store.view().revision()));
    }
}

#[test]
fn snapshots_have_the_state_at_their_start() {
    let store = filled();
    let before = bytes(&store, 4096);
    let mut snapshot = store.snapshot("9.8.7").unwrap();
    let mut now = snapshot.next_chunk(100).unwrap().unwrap().to_vec();
    store
        .put(PutRequest {
            key: "new".into(),
            ..Default::default()
        })
        .unwrap();
    store
        .delete_range(DeleteRangeRequest {
            key: "large".into(),
            ..Default::default()
        })
        .unwrap();
    store.compact(store.view().revision()).unwrap();
    while let Some(chunk) = snapshot.next_chunk(100).unwrap() {
        assert!(store.compact_step(2).is_ok());
        now.extend_from_slice(&chunk);
    }
    assert!(now == before);
}

#[test]
fn every_corrupt_byte_of_a_snapshot_is_detected() {
    let good = with_trailer(bytes(&filled(), 1 << 20));
    let cases = settings::count::<u64>("STENTOR_CASES", 300).clamp(1, 5_000);
    for seed in (settings::seed(1)..).take(cases as usize) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut bad = good.clone();

        // Prefer positions near both ends, which contain lengths and totals.
        let len = bad.len();
        let at = match rng.random_range(0..3) {
            0 => rng.random_range(0..200),
            1 => rng.random_range(len - 600..len),
            _ => rng.random_range(0..len),
        };
        match rng.random_range(0..5) {
            0 => bad.truncate(at),
            1 => drop(bad.remove(at)),
            2 => bad.insert(at, rng.random()),
            3 => bad.extend_from_slice(&good[at..]),
            _ => bad[at] ^= 1 << rng.random_range(0..8),
        }
        if bad == good {
            continue;
        }

        let engine = engine();
        let error = restore(&mut &bad[..], &engine, &verifying_trailer())
            .expect_err("a changed snapshot was taken in");
        let says = error.to_string();
        assert!(
            says.contains("fetch it again") || says.contains("use "),
            "{says}"
        );

        let head_only = matches!(error, RestoreError::Header(_));
        assert_eq!(
            Store::open(engine, Options::default()).is_ok(),
            head_only,
            "seed {seed}: {says}"
        );
    }
}

/// Without the trailer, frames are still verified, and nothing panics.
#[test]
fn frames_are_verified_without_a_trailer() {
    let good = bytes(&filled(), 1 << 20);
    for at in (0..300)
        .chain((300..good.len()).step_by(3001))
        .chain(good.len() - 100..good.len())
    {
        let mut bad = good.clone();
        bad[at] ^= 0x40;
        assert!(
            restored(&bad, &RestoreOptions::default()).is_err(),
            "byte {at}"
        );
        assert!(
            restored(&good[..at], &RestoreOptions::default()).is_err(),
            "cut at {at}"
        );
    }
    restored(&good, &RestoreOptions::default()).unwrap();
}

/// A reader that fails after some bytes.
struct Failing<'a>(&'a [u8]);

impl Read for Failing<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self.0.read(into)? {
            0 => Err(io::Error::other("the cable is out")),
            len => Ok(len),
        }
    }
}

#[test]
fn interrupted_restores_cannot_be_opened() {
    let snapshot = bytes(&filled(), 1 << 20);
    for kept in [snapshot.len() / 3, snapshot.len() - 100] {
        let disk = Disk::new();
        let engine = MemoryEngine::open(&disk).unwrap();
        let error = restore(
            &mut Failing(&snapshot[..kept]),
            &engine,
            &RestoreOptions::default(),
        )
        .unwrap_err();
        assert!(error.to_string().contains("the cable is out"), "{error}");
        drop(engine);

        for crashed in [false, true] {
            if crashed {
                disk.crash();
            }
            let engine = MemoryEngine::open(&disk).unwrap();
            let again =
                restore(&mut &snapshot[..], &engine, &RestoreOptions::default()).unwrap_err();
            assert!(matches!(again, RestoreError::NotEmpty), "{again}");

            let error = Store::open(engine, Options::default()).err().unwrap();
            assert!(
                error
                    .to_string()
                    .contains("a restore did not come to its end"),
                "{error}"
            );
        }
    }
}

#[test]
fn snapshots_are_restored_only_into_empty_engines() {
    let snapshot = bytes(&filled(), 1 << 20);
    let engine = engine();
    restore(&mut &snapshot[..], &engine, &RestoreOptions::default()).unwrap();
    let again = restore(&mut &snapshot[..], &engine, &RestoreOptions::default()).unwrap_err();
    assert!(matches!(again, RestoreError::NotEmpty), "{again}");
}

#[test]
fn later_formats_are_refused_with_a_clear_message() {
    let error = restored(b"STENTORSNAP2\n....", &RestoreOptions::default())
        .err()
        .unwrap();
    assert!(
        matches!(
            error,
            RestoreError::Header(HeaderError::TooNew { found: 2, .. })
        ),
        "{error}"
    );
    assert!(
        error.to_string().contains("use the version that wrote it"),
        "{error}"
    );
}

#[test]
fn restores_can_skip_revisions_and_mark_them_compacted() {
    let snapshot = bytes(&filled(), 1 << 20);
    let applied = LogPosition { term: 0, index: 0 };
    let mut bump = RestoreOptions::default();
    bump.bump_revision = 1000;
    bump.mark_compacted = true;
    bump.applied = Some(applied);
    let (store, done) = restored(&snapshot, &bump).unwrap();

    assert_eq!(
        (done.revision.get(), store.view().revision().get()),
        (1043, 1043)
    );
    assert_eq!(store.view().compacted().map(Revision::get), Some(1043));
    assert_eq!(store.view().applied(), applied);

    let at = |revision| {
        let all = RangeRequest {
            key: "0".into(),
            range_end: "z".into(),
            revision,
            ..Default::default()
        };
        store.view().range(&all)
    };
    assert_eq!(at(0).unwrap().count, 10);
    assert!(matches!(
        at(43),
        Err(stentor_mvcc::Error::Refused(EtcdError::Compacted))
    ));

    store.finish_compactions().unwrap();
    assert_eq!(at(0).unwrap().count, 10);

    let put = store
        .put(PutRequest {
            key: "00".into(),
            prev_kv: true,
            ..Default::default()
        })
        .unwrap();
    assert_eq!(put.header.unwrap().revision, 1044);
    assert_eq!(put.prev_kv.unwrap().version, 4);

    let mut too_far = RestoreOptions::default();
    too_far.bump_revision = u64::MAX;
    let error = restored(&snapshot, &too_far).err().unwrap();
    assert!(
        matches!(error, RestoreError::Bump { revision: 43, .. }),
        "{error}"
    );
}
