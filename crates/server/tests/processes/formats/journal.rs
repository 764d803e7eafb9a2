//! Journals in PostgreSQL and their local stores, of the releases and of an imaginary newer version.

use std::fs;
use std::path::Path;

use stentor_harness::process::{Postgres, Server};
use stentor_journal::{JournalPlace, RowBatch};
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_state::version::SUPPORTED;

use super::newer::{
    assert_advises_newer_version, assert_run_ends, assert_start_is_refused, checksums, make_newer,
    raise_cluster_version, raise_digit_in, records,
};
use super::{
    FLAGS, check_with_archive, check_without_archive, ctl, fill, fixture, pack, should_update,
    unpack, with_files,
};
use crate::journal::{journal, member, postgres};
use crate::{stop, unstarted};

/// Deletes the rows that the snapshot contains, as the leader does after a while.
const TRIM: &str =
    "DELETE FROM stentor_rows WHERE position <= (SELECT snapshot_position FROM stentor_heads)";

/// Returns the database as plain SQL. It lacks the heartbeats, which even a reader writes.
fn dump(postgres: &mut Postgres) -> String {
    let flags = [
        "--inserts",
        "--no-privileges",
        "--exclude-table-data=stentor_members",
    ];
    let dump = postgres.primary().run("pg_dump", &flags).unwrap();

    // Comments and the commands for psql differ from one dump to the next.
    let statements = dump.lines().filter(|line| !line.starts_with(['-', '\\']));
    Vec::from_iter(statements).join("\n")
}

/// Writes a journal with a snapshot and later rows, and the local store of a killed member.
async fn write_fixture(postgres: &mut Postgres, fixture: &Path) {
    journal(&postgres.url(), &["create"]).unwrap();
    let mut server = member(&postgres.url(), FLAGS);
    server.restart().unwrap();
    fill(&server).await;
    stop(&mut server).await;

    server.flags.push("--snapshot-count=1".to_owned());
    server.restart().unwrap();
    postgres
        .primary()
        .wait_until("SELECT snapshot_id IS NOT NULL FROM stentor_heads")
        .unwrap();
    stop(&mut server).await;

    server.flags.pop();
    server.restart().unwrap();
    ctl(&server, "put a/3 logged").unwrap();
    server.kill();

    fs::write(server.path("journal.sql"), dump(postgres)).unwrap();
    pack(&server, fixture, &["journal.sql"]);
}

/// Returns a member with the files of a fixture of a journal, without starting it.
fn unpack_journal(version: u32) -> Server {
    with_files(unstarted(FLAGS), &fixture("journal", version))
}

/// Replaces the database by that of a fixture. Returns a member with its local store, without starting it.
fn load(postgres: &Postgres, version: u32) -> Server {
    let mut server = unpack_journal(version);
    server.set_variable("STENTOR_JOURNAL", Some(&postgres.url()));

    postgres.sql("DROP OWNED BY stentor").unwrap();
    postgres
        .sql(&fs::read_to_string(server.path("journal.sql")).unwrap())
        .unwrap();
    server
}

fn restore_from(postgres: &Postgres, directory: &Path) -> Result<String, String> {
    let directory = directory.to_str().unwrap();
    journal(
        &postgres.url(),
        &[
            "restore",
            "--journal-cluster=other",
            "--data-dir",
            directory,
        ],
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn journals_and_local_stores_of_all_versions_can_be_used() {
    let Some(mut postgres) = postgres() else {
        return;
    };
    if should_update() {
        write_fixture(&mut postgres, &fixture("journal", SUPPORTED)).await;
    }

    for version in 1..=SUPPORTED {
        let mut server = load(&postgres, version);
        server.restart().unwrap();
        check_with_archive(&server).await;
        assert_eq!(server.logged("replacing"), 0, "{}", server.log());
        server.kill();

        let mut server = load(&postgres, version);
        postgres.sql(TRIM).unwrap();
        server.set_data_dir(server.path("empty"));
        check_without_archive(&mut server).await;
    }
}

#[tokio::test]
async fn newer_tables_are_refused_by_every_command() {
    let Some(mut postgres) = postgres() else {
        return;
    };
    let mut server = load(&postgres, 1);
    postgres
        .sql("UPDATE stentor_version SET version = 99")
        .unwrap();
    let before = dump(&mut postgres);
    let cached = records(&open_local_store(&server));

    assert_start_is_refused(&mut server).await;
    server.flags.push("--force-new-cluster".to_owned());
    assert_start_is_refused(&mut server).await;
    assert_advises_newer_version(&restore_from(&postgres, &server.data_dir()).unwrap_err());
    for line in [
        "list",
        "create --journal-cluster=other",
        "declare-foreign 1",
        "delete --journal-cluster=default --force",
    ] {
        let error = journal(&postgres.url(), &Vec::from_iter(line.split(' '))).unwrap_err();
        assert_advises_newer_version(&error);
    }

    assert_eq!(dump(&mut postgres), before);
    assert_eq!(records(&open_local_store(&server)), cached);
}

fn open_local_store(server: &Server) -> RocksDbEngine {
    let path = server.member_dir().join("journal-cache/store");
    RocksDbEngine::open_existing(path, &Options::default()).unwrap()
}

/// Raises the cluster version of the snapshot. The two bytes set that field of the summary to 99.
const RAISE_SNAPSHOT_VERSION: &str =
    "UPDATE stentor_heads SET snapshot_summary = snapshot_summary || '\\x2063'";

/// Gives the snapshot a header of format 9, which spans two chunks like that of a tiny store.
const RAISE_SNAPSHOT_FORMAT: &str = "
    UPDATE stentor_chunks SET data = 'STENTOR' WHERE number = 0;
    UPDATE stentor_chunks SET data = 'SNAP9' || data WHERE number = 1";

/// Returns a statement that appends an intact row of format 9.
fn append_newer_row() -> String {
    let mut data = vec![9; 20];
    data.extend(crc32c::crc32c(&data).to_be_bytes());
    append(RowBatch::from_data(data.into()).unwrap())
}

/// Returns a statement that appends a row of this version with one entry.
fn append_entry(entry: Vec<u8>) -> String {
    append(RowBatch::of_entry(1, entry.into()))
}

fn append(RowBatch { digest, data }: RowBatch) -> String {
    let hex = Vec::from_iter(data.iter().map(|byte| format!("{byte:02x}"))).concat();

    format!(
        "UPDATE stentor_heads SET position = position + 1, checksum = (checksum * 3 + {digest}) % {};
         INSERT INTO stentor_rows SELECT cluster, position, checksum, '\\x{hex}' FROM stentor_heads",
        JournalPlace::MODULUS
    )
}

#[tokio::test]
async fn a_newer_row_or_snapshot_is_not_taken_for_a_loss() {
    let Some(mut postgres) = postgres() else {
        return;
    };

    for (change, directory) in [
        (append_newer_row(), "data"),
        (format!("{TRIM}; {RAISE_SNAPSHOT_VERSION}"), "empty"),
        (format!("{TRIM}; {RAISE_SNAPSHOT_FORMAT}"), "empty"),
    ] {
        let mut server = load(&postgres, 1);
        server.set_data_dir(server.path(directory));
        postgres.sql(&change).unwrap();
        let before = dump(&mut postgres);

        assert_run_ends(&mut server).await;
        assert_eq!(dump(&mut postgres), before);
    }
}

#[tokio::test]
async fn a_newer_journal_is_not_reopened_by_force() {
    let Some(mut postgres) = postgres() else {
        return;
    };
    // The search for a newer row must continue past a whole page of damaged rows.
    let append_damaged_rows = "
        INSERT INTO stentor_rows SELECT cluster, position + n, 0, '\\x09' FROM stentor_heads, generate_series(1, 2000) n;
        UPDATE stentor_heads SET position = position + 2000";
    // An entry has a version and 16 bytes that name its proposal. This one continues with no known operation.
    let unknown_entry = vec![1; 17];

    for (change, directory) in [
        (append_newer_row(), "data"),
        (
            format!("{append_damaged_rows}; {}", append_newer_row()),
            "empty",
        ),
        (append_entry(vec![9]), "data"),
        (append_entry(unknown_entry), "data"),
        (RAISE_SNAPSHOT_VERSION.to_owned(), "empty"),
        (RAISE_SNAPSHOT_FORMAT.to_owned(), "empty"),
    ] {
        let mut server = load(&postgres, 1);
        server.set_data_dir(server.path(directory));
        server.flags.push("--force-new-cluster".to_owned());
        postgres.sql(&format!("{TRIM}; {change}")).unwrap();
        let before = dump(&mut postgres);

        assert_run_ends(&mut server).await;
        assert!(dump(&mut postgres) == before, "changed after {change}");
    }
}

#[tokio::test]
async fn an_unreadable_snapshot_does_not_block_a_forced_start_from_a_local_store() {
    let Some(postgres) = postgres() else {
        return;
    };
    let mut server = load(&postgres, 1);
    server.restart().unwrap();
    stop(&mut server).await;

    let break_chunks = "
        ALTER TABLE stentor_chunks ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY damaged ON stentor_chunks USING (number / 0 = 0)";
    postgres.sql(break_chunks).unwrap();
    let read = postgres.sql("SET ROLE stentor; SELECT data FROM stentor_chunks");
    assert!(read.is_err(), "members can still read the snapshot");

    server.flags.push("--force-new-cluster".to_owned());
    server.restart().unwrap();
    assert!(ctl(&server, "get a/3").unwrap().contains("logged"));
}

#[tokio::test]
async fn newer_local_stores_and_snapshots_are_not_replaced_or_restored() {
    let Some(mut postgres) = postgres() else {
        return;
    };
    let mut server = load(&postgres, 1);
    let database = dump(&mut postgres);

    raise_cluster_version(&open_local_store(&server));
    let cached = records(&open_local_store(&server));
    assert_start_is_refused(&mut server).await;
    assert_advises_newer_version(&restore_from(&postgres, &server.data_dir()).unwrap_err());
    assert_eq!(records(&open_local_store(&server)), cached);

    for part in ["identity", "journal-cache/store", "journal-cache/history"] {
        let mut server = unpack_journal(1);
        server.set_variable("STENTOR_JOURNAL", Some(&postgres.url()));
        make_newer(&server.member_dir(), part);

        let before = checksums(&server.data_dir());
        assert_start_is_refused(&mut server).await;
        assert_advises_newer_version(&restore_from(&postgres, &server.data_dir()).unwrap_err());
        assert_eq!(checksums(&server.data_dir()), before);
    }

    let files = unpack(&fixture("raft", 1));
    let prepared = files.path("prepared");
    raise_digit_in(&prepared.join("member/restore.snapshot"), "STENTORSNAP");
    let before = checksums(&prepared);
    assert_advises_newer_version(&restore_from(&postgres, &prepared).unwrap_err());
    assert_eq!(checksums(&prepared), before);

    assert_eq!(dump(&mut postgres), database);
}
