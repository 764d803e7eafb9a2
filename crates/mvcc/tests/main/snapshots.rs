//! Snapshots that are truncated, corrupt, interrupted, or restored with options. Complete ones are covered by the
//! property test.

use std::io::{self, Read, Seek, Write};

use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings;
use stentor_mvcc::engine::memory::{Disk, Fault, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, EngineError, Family};
use stentor_mvcc::internal::snapshot_header::{FORMAT, HeaderError, encode_header, read_header};
use stentor_mvcc::internal::{Footprint, SnapshotContents, SnapshotWriter, Uncached};
use stentor_mvcc::snapshot::{
    RecordAction, RestoreError, RestoreOptions, Restored, SnapshotHeader, Trailer, restore,
    restore_with,
};
use stentor_mvcc::{
    ChangeId, Hashed, LogPosition, Options, Record, Responses, Store, applied_position,
};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::storagepb::{Compaction, Progress, SnapshotEnd};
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
    assert_eq!(store.snapshot("9.8.7").unwrap().header(), &head);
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
            assert_eq!(applied_position(&engine).unwrap(), None);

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

#[test]
fn a_store_without_history_is_not_overwritten() {
    let engine = engine();
    let mut batch = Batch::default();
    batch.put(Family::Meta, "progress", progress(1));
    engine.write(batch, Durability::Synced).unwrap();

    let snapshot = bytes(&filled(), 1 << 20);
    let error = restore(&mut &snapshot[..], &engine, &RestoreOptions::default()).unwrap_err();
    assert!(matches!(error, RestoreError::NotEmpty), "{error}");
}

#[test]
fn a_failed_read_of_the_header_is_not_blamed_on_the_snapshot() {
    let good = encode_header(&header(1));
    for kept in 0..good.len() {
        let error = read_header(&mut Failing(&good[..kept])).unwrap_err();
        assert!(matches!(error, HeaderError::Io(_)), "{kept}: {error}");
    }
}

fn header(revision: i64) -> SnapshotHeader {
    SnapshotHeader {
        format: FORMAT,
        revision,
        compacted_revision: -1,
        ..Default::default()
    }
}

fn progress(revision: i64) -> Vec<u8> {
    let progress = Progress {
        revision,
        ..Default::default()
    };
    progress.encode_to_vec()
}

/// Returns a put of `k`, which was created in revision 2.
fn change(revision: i64) -> Record {
    let id = |revision| ChangeId::from(Revision::new(revision).unwrap());
    let pair = KeyValue {
        key: "k".into(),
        create_revision: 2,
        mod_revision: revision,
        version: revision - 1,
        ..Default::default()
    };
    let previous = (revision > 2).then(|| id(revision - 1));
    Record::put(id(revision), 0, previous, &pair)
}

/// Encodes a short entry of a frame. History is family 0.
fn entry(family: u8, key: &[u8], value: &[u8]) -> Vec<u8> {
    [&[family, key.len() as u8, value.len() as u8], key, value].concat()
}

/// Returns a snapshot of revision 3 with valid checksums, whatever its entries and totals are.
fn forged(entries: &[Vec<u8>], totals: &[u8]) -> Vec<u8> {
    let mut bytes = encode_header(&header(3));
    for (kind, payload) in [(b'E', &entries.concat()[..]), (b'Z', totals)] {
        let len = payload.len() as u32;
        let frame = [&[kind][..], &len.to_be_bytes(), payload].concat();
        bytes.extend(&frame);
        bytes.extend(crc32c::crc32c(&frame).to_be_bytes());
    }

    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

/// Like [`forged`], with the right totals.
fn with_entries(entries: &[Vec<u8>]) -> Vec<u8> {
    let count = |family| entries.iter().filter(|entry| entry[0] == family).count() as u64;
    let totals = SnapshotEnd {
        history_entries: count(0),
        meta_entries: count(1),
    };
    forged(entries, &totals.encode_to_vec())
}

#[test]
fn malformed_snapshots_are_refused_although_their_checksums_are_valid() {
    let put = |revision| {
        let record = change(revision);
        entry(0, &record.id.to_bytes(), &record.encode())
    };
    let at = |revision| entry(1, b"progress", &progress(revision));
    let negative = Compaction {
        revision: -1,
        ..Default::default()
    };
    let compaction = entry(1, b"compaction", &negative.encode_to_vec());
    let piece = entry(1, b"discarded/file/\0\0\0\0\0\0\0\x02", b"piece");
    let bad_pair = [&change(2).encode()[..], &[0xff]].concat();
    let id = change(2).id.to_bytes();
    let no_format = SnapshotHeader {
        format: 0,
        ..header(3)
    };

    let good = with_entries(&[at(3), put(2), put(3)]);
    restored(&good, &RestoreOptions::default()).unwrap();

    let cases = [
        (encode_header(&no_format), "its header names no format"),
        (forged(&[at(3)], &[0xff]), "its end is malformed"),
        (forged(&[at(3)], &[]), "entries are missing"),
        (with_entries(&[entry(2, b"k", b"v")]), "an unknown family"),
        (with_entries(&[vec![1]]), "an entry is cut short"),
        (with_entries(&[vec![1, 1]]), "an entry is cut short"),
        (
            with_entries(&[vec![1, 1, 1, b'k']]),
            "an entry is cut short",
        ),
        (
            with_entries(&[entry(0, b"k", b"")]),
            "a change without a revision",
        ),
        (
            with_entries(&[put(3), put(2)]),
            "change 2/0 is out of place",
        ),
        (
            with_entries(&[put(2), put(2)]),
            "change 2/0 is out of place",
        ),
        (with_entries(&[put(4)]), "change 4/0 is out of place"),
        (with_entries(&[entry(0, &id, b"?")]), "change 2/0: "),
        (
            with_entries(&[entry(0, &id, &bad_pair)]),
            "change 2/0 is not readable",
        ),
        (with_entries(&[put(2)]), "it has no revision"),
        (
            with_entries(&[at(2)]),
            "its revisions contradict each other",
        ),
        (with_entries(&[at(3), compaction]), "a revision is negative"),
        (
            with_entries(&[entry(1, b"progress", &[0xff])]),
            "a record is malformed",
        ),
        (
            with_entries(&[piece, at(3)]),
            "a file of tombstones is cut short",
        ),
    ];
    for (snapshot, expected) in cases {
        let error = restored(&snapshot, &RestoreOptions::default()).err();
        let says = error.expect(expected).to_string();
        assert!(
            says.contains("is damaged") && says.contains(expected),
            "{expected}: {says}"
        );
    }
}

#[test]
fn the_contents_of_a_snapshot_end_with_the_first_error() {
    let record = change(2);
    let good = entry(0, &record.id.to_bytes(), &record.encode());
    let snapshot = with_entries(&[entry(0, b"k", b""), good]);

    let mut contents = SnapshotContents::open(&snapshot[..]).unwrap();
    assert!(contents.next().unwrap().is_err());
    assert!(contents.next().is_none());
}

#[test]
fn records_of_an_extension_are_restored_skipped_or_refused() {
    for (key, action, expected) in [
        ("lease", RecordAction::Restore, Some(true)),
        ("lease", RecordAction::Skip, Some(false)),
        ("lease", RecordAction::Refuse, None),
        // This record belongs to the store, and is never part of a snapshot.
        ("unfinished", RecordAction::Restore, None),
    ] {
        let record = entry(1, key.as_bytes(), b"");
        let snapshot = with_entries(&[record, entry(1, b"progress", &progress(3))]);
        let engine: &dyn Engine = &engine();

        let options = RestoreOptions::default();
        let is_restored = match restore_with(&mut &snapshot[..], engine, &options, |_| action) {
            Ok(_) => Some(engine.get(Family::Meta, key.as_bytes()).unwrap().is_some()),
            Err(RestoreError::UnknownRecord(unknown)) if unknown == key => None,
            Err(error) => panic!("{error}"),
        };
        assert_eq!(is_restored, expected, "{key}, {action:?}");
    }
}

#[test]
fn a_full_disk_is_not_blamed_on_the_snapshot() {
    let snapshot = with_entries(&[entry(1, b"lease", b""), entry(1, b"progress", &progress(3))]);
    let disk = Disk::new();
    let engine = MemoryEngine::open(&disk).unwrap();

    // The disk fills up once the restore has begun.
    let fill_disk = |_: &[u8]| {
        disk.fail_next_sync(Fault::Full);
        RecordAction::Skip
    };
    let options = RestoreOptions::default();
    let error = restore_with(&mut &snapshot[..], &engine, &options, fill_disk).unwrap_err();
    assert!(
        matches!(error, RestoreError::Engine(EngineError::Full(_))),
        "{error}"
    );
}

fn converted(header: &SnapshotHeader, changes: &[Record]) -> io::Result<Vec<u8>> {
    let mut writer = SnapshotWriter::new(Vec::new(), header, Vec::new())?;
    for change in changes {
        writer.put(change)?;
    }
    writer.finish()
}

#[test]
fn a_converted_snapshot_keeps_its_compaction_and_gets_a_checksum() {
    let changes = [2, 3, 4].map(change);
    let header = SnapshotHeader {
        compacted_revision: 3,
        logical_bytes: changes.iter().map(Record::logical_bytes).sum(),
        ..header(4)
    };
    let snapshot = converted(&header, &changes).unwrap();
    let (store, _) = restored(&snapshot, &RestoreOptions::default()).unwrap();

    let original = Store::open(engine(), Options::default()).unwrap();
    let put = PutRequest {
        key: "k".into(),
        ..Default::default()
    };
    for _ in &changes {
        let written = original.write(|group| {
            group.begin(0, Responses::Dropped);
            group.put(&put).map(drop)
        });
        written.unwrap();
    }
    original.compact(Revision::new(3).unwrap()).unwrap();

    assert_eq!(store.view().compacted(), Revision::new(3));
    assert_eq!(store.view().checksum(), original.view().checksum());
}

#[test]
fn a_conversion_fails_if_its_header_is_wrong() {
    let size = change(2).logical_bytes();
    for (revision, logical_bytes, expected) in [
        (2, size - 1, "larger than the header says"),
        (2, size + 1, "smaller than the header says"),
        (-2, size, "a negative revision"),
    ] {
        let header = SnapshotHeader {
            logical_bytes,
            ..header(revision)
        };
        let error = converted(&header, &[change(2)]).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn dropping_a_file_from_the_page_cache_loses_nothing() {
    let written = [vec![1; 3 << 20], vec![2; 3 << 20]].concat();
    let mut file = Uncached::new(tempfile::tempfile().unwrap());
    for piece in written.chunks(1 << 20) {
        file.write_all(piece).unwrap();
    }

    let mut read = Vec::new();
    file.rewind().unwrap();
    file.read_to_end(&mut read).unwrap();
    assert!(read == written);
}
