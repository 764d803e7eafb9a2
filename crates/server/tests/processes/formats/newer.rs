//! Files of an imaginary newer version. Every command must refuse them, advise that version, and change nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use bytes::Bytes;
use sha1::{Digest as _, Sha1};
use sha2::Sha256;
use stentor_client::{ErrorKind, Position};
use stentor_harness::process::Server;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, EngineEntry, Family};
use stentor_mvcc::internal::snapshot_header::{HASH, encode_header, read_header};
use stentor_raft::log::{self, Log, RaftLogEntry, SystemDisk};
use stentor_state::StateStore;
use stentor_state::version::SUPPORTED;

use super::{FOLLOW, assert_contains, check_content, ctl, fixture, open_engine, poll, run, unpack};
use crate::damage::{self, copy, start_three};
use crate::harness::{get, put};
use crate::{kv, refusal, start, stentor, stop};

pub(super) const REBUILDING: &str = "rebuilding the index";
const SEGMENT: &str = "log/0000000000000001.log";

/// Checks that an error points to the newer version, and suggests nothing that would cost data.
#[track_caller]
pub(super) fn assert_advises_newer_version(error: &str) {
    let advice = [
        "the version that wrote",
        "that version",
        "run a newer version",
    ];
    assert!(advice.iter().any(|text| error.contains(text)), "{error}");
    for misleading in ["damage", "delete", "lost", "--force"] {
        assert!(!error.contains(misleading), "{error}");
    }
}

pub(super) async fn assert_start_is_refused(server: &mut Server) {
    assert_advises_newer_version(&refusal(server).await.to_string());
}

/// Like [`assert_start_is_refused`], for a member that may log other errors before it ends.
pub(super) async fn assert_run_ends(server: &mut Server) {
    assert_advises_newer_version(&damage::refusal(server).await);
}

/// Returns the checksum of each file below a directory, except for empty ones such as locks.
pub(super) fn checksums(directory: &Path) -> BTreeMap<PathBuf, u32> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let metadata = path.symlink_metadata().unwrap();
        if metadata.is_dir() {
            found.extend(checksums(&path));
        } else if metadata.is_file() && metadata.len() > 0 {
            let checksum = crc32c::crc32c(&fs::read(&path).unwrap());
            found.insert(path, checksum);
        }
    }
    found
}

fn salvage(server: &Server) -> Result<String, String> {
    let mut command = Command::new(stentor());
    command.args(["salvage", "--force", "--accept-auth-off", "--data-dir"]);
    run(command.arg(server.data_dir()))
}

/// Changes the digit after the first occurrence of `prefix` to 9.
fn raise_digit(bytes: &mut [u8], prefix: &str) {
    let start = bytes
        .windows(prefix.len())
        .position(|window| window == prefix.as_bytes());
    bytes[start.unwrap() + prefix.len()] = b'9';
}

pub(super) fn raise_digit_in(file: &Path, prefix: &str) {
    let mut bytes = fs::read(file).unwrap();
    raise_digit(&mut bytes, prefix);
    fs::write(file, bytes).unwrap();
}

/// Gives a part of the folder `member` the format 9. A store or an archive is created if it is missing.
pub(super) fn make_newer(member: &Path, part: &str) {
    let path = member.join(part);
    match part {
        "identity" => {
            let json = "{\"format\": 9}\n";
            let checksum = Bytes::from_owner(Sha1::digest(json));
            fs::write(path, format!("{json}sha1 {checksum:x}\n")).unwrap();
        }
        SEGMENT => {
            let mut bytes = fs::read(&path).unwrap();
            bytes[8] = 9;
            let checksum = crc32c::crc32c(&[&bytes[..12], &bytes[16..512]].concat());
            bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
            fs::write(path, bytes).unwrap();
        }
        _ => {
            fs::create_dir_all(&path).unwrap();
            fs::write(path.join("FORMAT"), "stentor data format 9\n").unwrap();
        }
    }
}

pub(super) fn put_record(engine: &dyn Engine, key: &str, value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(Family::Meta, key, value);
    engine.write(batch, Durability::Synced).unwrap();
}

pub(super) fn raise_cluster_version(engine: &dyn Engine) {
    put_record(engine, "version", &(SUPPORTED + 1).to_be_bytes());
}

pub(super) fn records(engine: &dyn Engine) -> [Vec<EngineEntry>; 2] {
    [Family::Meta, Family::History].map(|family| {
        let entries = engine.scan(family, &[], None).unwrap();
        entries.map(Result::unwrap).collect()
    })
}

#[tokio::test]
async fn newer_files_are_not_repaired_or_salvaged_even_beside_damage() {
    let mut servers = start_three();
    let server = &mut servers[0];
    stop(server).await;
    let original = server.data_dir();

    let cases = [
        ("identity", "store/CURRENT"),
        ("store", "identity"),
        ("store.received.1", "store/CURRENT"),
        ("history", SEGMENT),
        (SEGMENT, "identity"),
    ];
    for (number, (newer, damaged)) in cases.into_iter().enumerate() {
        server.set_data_dir(server.path(&number.to_string()));
        copy(&original, &server.data_dir());

        make_newer(&server.member_dir(), newer);
        assert_directory_is_refused(server).await;
        fs::write(server.member_dir().join(damaged), "?").unwrap();
        assert_directory_is_refused(server).await;
    }
}

async fn assert_directory_is_refused(server: &mut Server) {
    let before = checksums(&server.data_dir());

    assert_start_is_refused(server).await;
    server.flags.push("--force-new-cluster".to_owned());
    assert_start_is_refused(server).await;
    server.flags.pop();
    assert_advises_newer_version(&salvage(server).unwrap_err());
    assert_advises_newer_version(&run(server.command().arg("--check-config")).unwrap_err());

    assert_eq!(checksums(&server.data_dir()), before);
}

#[tokio::test]
async fn records_of_a_newer_cluster_version_are_not_taken_for_damage() {
    let mut servers = start_three();
    let server = &mut servers[0];
    stop(server).await;

    let engine = open_engine(server);
    raise_cluster_version(&*engine);
    put_record(&*engine, "identity", b"\xff in a new encoding");
    let records_before = records(&*engine);
    drop(engine);

    let mut before = checksums(&server.data_dir());
    assert_advises_newer_version(&salvage(server).unwrap_err());
    assert_eq!(checksums(&server.data_dir()), before);

    // The version is a record, and RocksDB renews its manifest when it is opened to read that.
    assert_start_is_refused(server).await;
    let mut after = checksums(&server.data_dir());
    for files in [&mut before, &mut after] {
        files.retain(|path, _| !path.starts_with(server.member_dir().join("store")));
    }
    assert_eq!(after, before);

    fs::write(server.member_dir().join("identity"), "?").unwrap();
    assert_run_ends(server).await;
    assert_eq!(records(&*open_engine(server)), records_before);
}

#[test]
fn a_store_of_a_newer_cluster_version_is_not_mended() {
    let server = unpack(&fixture("raft", 1));
    raise_cluster_version(&*open_engine(&server));
    put_record(
        &*open_engine(&server),
        "progress",
        b"\xff in a new encoding",
    );
    assert_advises_newer_version(&salvage(&server).unwrap_err());

    // Without a log to replay, a salvage falls back on the readable records.
    fs::remove_file(server.member_dir().join(SEGMENT)).unwrap();
    fs::remove_file(server.member_dir().join("store/CURRENT")).unwrap();
    let before = checksums(&server.data_dir());
    assert_advises_newer_version(&salvage(&server).unwrap_err());
    assert_eq!(checksums(&server.data_dir()), before);
}

fn open_log(server: &Server) -> Log {
    let disk = SystemDisk::new(server.member_dir().join("log"), server.member_dir()).unwrap();
    Log::open(Arc::new(disk), Default::default())
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn a_newer_entry_is_neither_skipped_nor_dropped() {
    let mut server = unpack(&fixture("raft", 1));
    let mut log = open_log(&server);
    let mut position = log.last();
    position.index += 1;
    let newer = [RaftLogEntry {
        position,
        data: vec![9; 20].into(),
        ..RaftLogEntry::default()
    }];
    log.append(None, &newer, log::Durability::Synced).unwrap();
    drop(log);

    let before = checksums(&server.data_dir());
    assert_advises_newer_version(&salvage(&server).unwrap_err());
    assert_advises_newer_version(&ctl(&server, "log dump --data-dir=data").unwrap_err());
    assert_eq!(checksums(&server.data_dir()), before);

    // A member runs as usual until it reaches the entry.
    assert_run_ends(&mut server).await;
    let kept = open_log(&server).entries(position.index, position.index + 1, u64::MAX);
    assert_eq!(kept.unwrap(), newer);
    let applied = stentor_mvcc::applied_position(&*open_engine(&server)).unwrap();
    assert!(applied.unwrap() < position);
}

#[test]
fn a_newer_log_is_not_dumped() {
    let server = unpack(&fixture("raft", 1));
    make_newer(&server.member_dir(), SEGMENT);

    let before = checksums(&server.data_dir());
    assert_advises_newer_version(&ctl(&server, "log dump --data-dir=data").unwrap_err());
    assert_eq!(checksums(&server.data_dir()), before);
}

/// Writes the file `snapshot`, with the right hash at its end.
fn write_snapshot(server: &Server, data: &[u8]) {
    fs::write(
        server.path("snapshot"),
        [data, &Sha256::digest(data)].concat(),
    )
    .unwrap();
}

#[test]
fn a_snapshot_of_a_newer_format_is_refused() {
    let server = unpack(&fixture("raft", 1));
    let mut data = fs::read(server.path("snapshot")).unwrap();
    data.truncate(data.len() - HASH as usize);

    let mut frames = &data[..];
    let mut header = read_header(&mut frames).unwrap();
    header.format = 9;
    let with_newer_header = [&encode_header(&header), frames].concat();
    raise_digit(&mut data, "STENTORSNAP");

    for newer in [data, with_newer_header] {
        write_snapshot(&server, &newer);
        let before = checksums(&server.path(""));
        for line in [
            "snapshot restore snapshot",
            "snapshot export snapshot exported",
            "snapshot status snapshot",
        ] {
            assert_advises_newer_version(&ctl(&server, line).unwrap_err());
        }
        assert_eq!(checksums(&server.path("")), before);
    }
}

#[tokio::test]
async fn a_snapshot_of_a_newer_cluster_version_is_not_exported_or_served() {
    let mut server = unpack(&fixture("raft", 1));
    let engine = open_engine(&server);
    raise_cluster_version(&*engine);
    let store = StateStore::open_supporting(engine, Default::default(), SUPPORTED + 1).unwrap();
    let mut reader = store.snapshot("9.0.0").unwrap();
    let mut data = Vec::new();
    while let Some(chunk) = reader.next_chunk(1 << 20).unwrap() {
        data.extend(chunk);
    }
    write_snapshot(&server, &data);

    assert_advises_newer_version(&ctl(&server, "snapshot export snapshot exported").unwrap_err());
    assert!(!server.path("exported").exists());

    // This command only copies the records, so it can prepare a directory for a newer server.
    ctl(&server, "snapshot restore snapshot --data-dir=restored").unwrap();
    server.set_data_dir(server.path("restored"));
    let before = checksums(&server.data_dir());
    assert_start_is_refused(&mut server).await;
    assert_eq!(checksums(&server.data_dir()), before);
}

#[tokio::test]
async fn a_directory_that_a_newer_version_has_prepared_is_refused() {
    for magic in ["STENTORRESTORE", "STENTORSNAP"] {
        let mut server = unpack(&fixture("raft", 1));
        server.set_data_dir(server.path("prepared"));
        raise_digit_in(&server.member_dir().join("restore.snapshot"), magic);

        let before = checksums(&server.data_dir());
        assert_start_is_refused(&mut server).await;
        assert_eq!(checksums(&server.data_dir()), before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_position_is_refused_and_kept() {
    const NEWER: &str = "v2.7.ab.cd.5ecf74afc8055238";
    let mut server = unpack(&fixture("raft", 1));
    server.restart().unwrap();

    fs::write(server.path("ctl.position"), NEWER).unwrap();
    assert_advises_newer_version(&ctl(&server, FOLLOW).unwrap_err());
    assert_eq!(
        fs::read_to_string(server.path("ctl.position")).unwrap(),
        NEWER
    );

    let response = poll(&server, &format!("position={NEWER}")).await;
    assert_contains(&response, "400 Bad Request");
    assert_advises_newer_version(&response);

    let error = NEWER.parse::<Position>().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert_advises_newer_version(&error.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_index_checkpoint_is_rebuilt() {
    let mut server = unpack(&fixture("raft", 1));
    raise_digit_in(
        &server.member_dir().join("store/STENTOR-INDEX"),
        "STENTORIDX",
    );

    server.restart().unwrap();
    assert_eq!(server.logged(REBUILDING), 1);
    check_content(&server).await;
}

#[tokio::test]
async fn a_relay_replaces_a_newer_copy_but_refuses_a_newer_directory() {
    let source = start(&[]);
    kv(&source).await.put(put("k", "v")).await.unwrap();
    let mut relay = Server::start_relay(stentor(), &source.endpoint(), &[]).unwrap();
    let copy = relay.member_dir().join("relay-copy/member");

    stop(&mut relay).await;
    make_newer(&copy, "store");
    relay.restart().unwrap();
    assert_eq!(relay.logged("starting again with an empty store"), 1);

    stop(&mut relay).await;
    raise_cluster_version(
        &RocksDbEngine::open_existing(copy.join("store"), &Options::replayed()).unwrap(),
    );
    relay.restart().unwrap();
    let found = kv(&relay).await.range(get("k")).await.unwrap();
    assert_eq!(found.get_ref().kvs[0].value, "v");

    // Nothing shows that a directory with a newer layout holds only a copy.
    stop(&mut relay).await;
    make_newer(&relay.member_dir(), "identity");
    let before = checksums(&relay.data_dir());
    assert_start_is_refused(&mut relay).await;
    assert_eq!(checksums(&relay.data_dir()), before);
}
