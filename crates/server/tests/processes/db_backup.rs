//! The backup at `member/snap/db`, as the jobs and runbooks for etcd use it.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use stentor_harness::process::{Run, Running, Server, ctl_command, disk};
use stentor_harness::programs::stentorctl;
use stentor_harness::skip;

use super::resources::prepare_with_shell;
use super::{http_get, kv, refusal, retry, start, stop, unstarted};
use crate::harness::{prefixed, put};

fn database(server: &Server) -> PathBuf {
    server.member_dir().join("snap/db")
}

fn snapshot_command(arguments: &[&str], file: &Path) -> Run {
    let mut command = ctl_command(stentorctl());
    Running::start(command.arg("snapshot").args(arguments).arg(file)).end()
}

fn restore(file: &Path, server: &Server) -> Run {
    let data_dir = format!("--data-dir={}", server.data_dir().display());
    snapshot_command(&["restore", &data_dir], file)
}

/// Verifies a snapshot, and returns its number of keys.
fn keys_in(file: &Path) -> Result<u64, String> {
    let run = snapshot_command(&["status", "-w", "json"], file);
    let status: Value = serde_json::from_str(&run.out).map_err(|_| run.err)?;
    Ok(status["totalKey"].as_u64().unwrap())
}

async fn until_saved(file: &Path, keys: u64) {
    retry(async || match keys_in(file) {
        Ok(found) if found == keys => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

async fn write(server: &Server, key: &str) {
    kv(server).await.put(put(key, "value")).await.unwrap();
}

async fn served_keys(server: &Server) -> i64 {
    let response = kv(server).await.range(prefixed("k")).await.unwrap();
    response.into_inner().count
}

fn cp(flags: &[&str], from: &Path, to: &Path) {
    let status = Command::new("cp").args(flags).args([from, to]).status();
    assert!(status.unwrap().success());
}

/// Returns a stopped server with one key.
async fn stopped_with_a_key() -> Server {
    let mut server = start(&[]);
    write(&server, "k1").await;
    stop(&mut server).await;
    assert_eq!(keys_in(&database(&server)), Ok(1));
    server
}

#[tokio::test]
async fn a_copy_from_a_running_server_can_be_restored() {
    let server = start(&[]);
    until_saved(&database(&server), 0).await;
    let mut begun_earlier = fs::File::open(database(&server)).unwrap();
    write(&server, "k1").await;
    until_saved(&database(&server), 1).await;

    // A copy that spans the replacement gets the whole of the old backup.
    let copy = server.path("copy");
    std::io::copy(&mut begun_earlier, &mut fs::File::create(&copy).unwrap()).unwrap();
    assert_eq!(keys_in(&copy), Ok(0));

    let mode = fs::metadata(database(&server))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);

    cp(&[], &database(&server), &copy);
    let mut restored = unstarted(&[]);
    let run = restore(&copy, &restored);
    assert!(run.out.contains("revision 2, and was taken at"), "{run:?}");
    restored.restart().unwrap();
    assert_eq!(served_keys(&restored).await, 1);
}

#[tokio::test]
async fn a_stop_saves_the_last_changes_and_an_idle_store_is_not_rewritten() {
    let mut server = stopped_with_a_key().await;
    let file = database(&server);
    // The open file keeps its inode from being reused.
    let first = fs::File::open(&file).unwrap();
    let is_same = || fs::metadata(&file).unwrap().ino() == first.metadata().unwrap().ino();

    server.restart().unwrap();
    stop(&mut server).await;
    assert!(is_same());

    // Users have no revision.
    server.restart().unwrap();
    let mut add = ctl_command(stentorctl());
    add.args(["--endpoints", &server.endpoint(), "role", "add", "app"]);
    assert_eq!(Running::start(&mut add).end().code, 0);
    stop(&mut server).await;
    assert!(!is_same());
}

#[tokio::test]
async fn a_backup_that_is_put_back_is_refused() {
    let mut server = stopped_with_a_key().await;
    let [older, current, own] = ["older", "current", "own"].map(|name| server.path(name));
    cp(&["-p"], &database(&server), &older);
    server.restart().unwrap();
    write(&server, "k2").await;
    stop(&mut server).await;
    cp(&[], &database(&server), &current);
    fs::rename(database(&server), own).unwrap();

    for (flags, copy) in [(&["-p"][..], &older), (&[], &older), (&[], &current)] {
        cp(flags, copy, &database(&server));
        let error = refusal(&mut server).await.to_string();
        assert!(error.contains("stentorctl snapshot restore"), "{error}");
    }

    fs::rename(server.member_dir().join("snap"), server.path("snap")).unwrap();
    server.restart().unwrap();
    assert_eq!(served_keys(&server).await, 2);

    // A running server doesn't overwrite such a file either.
    until_saved(&database(&server), 2).await;
    fs::rename(&older, database(&server)).unwrap();
    stop(&mut server).await;
    assert_eq!(server.logged("another database was put there"), 1);
    assert_eq!(keys_in(&database(&server)), Ok(1));
}

#[tokio::test]
async fn the_folder_can_be_copied_in_any_way_and_deleted() {
    let mut server = stopped_with_a_key().await;
    let (member, original) = (server.member_dir(), server.path("original"));
    fs::rename(&member, &original).unwrap();

    for flags in ["-a", "-r"] {
        cp(&[flags], &original, &member);
        server.restart().unwrap();
        assert_eq!(served_keys(&server).await, 1);
        server.kill();
        fs::remove_dir_all(&member).unwrap();
    }

    server.restart().unwrap();
    assert_eq!(served_keys(&server).await, 0);
}

#[tokio::test]
async fn a_server_that_stops_writes_no_backup_into_a_replaced_folder() {
    let mut server = start(&[]);
    until_saved(&database(&server), 0).await;
    write(&server, "k1").await;

    fs::rename(server.member_dir(), server.path("old")).unwrap();
    fs::create_dir_all(server.member_dir().join("snap")).unwrap();
    server.stop().await.unwrap();
    let written = fs::read_dir(server.member_dir().join("snap")).unwrap();
    assert_eq!(written.count(), 0);
}

#[tokio::test]
async fn the_file_is_not_restored_from_beside_newer_data() {
    let server = stopped_with_a_key().await;
    let run = restore(&database(&server), &unstarted(&[]));
    assert!(
        run.code != 0 && run.err.contains("may lack writes"),
        "{run:?}"
    );
}

#[tokio::test]
async fn without_the_backup_a_copy_is_recognised_as_none() {
    let mut server = stopped_with_a_key().await;
    server.flags.push("--db-backup=false".to_owned());
    server.restart().unwrap();
    stop(&mut server).await;

    let copy = server.path("copy");
    cp(&[], &database(&server), &copy);
    for error in [
        keys_in(&copy).unwrap_err(),
        restore(&copy, &unstarted(&[])).err,
    ] {
        assert!(error.contains("holds no data"), "{error}");
    }
}

#[tokio::test]
async fn a_full_disk_gets_the_room_of_the_backup() {
    let flags = match disk::unshare_flags() {
        Ok(flags) => flags,
        Err(error) => return skip(&error.to_string()),
    };

    let mut server = start(&[]);
    let value = "x".repeat(1 << 20);
    for key in ["k1", "k2"] {
        kv(&server)
            .await
            .put(put(key, value.as_str()))
            .await
            .unwrap();
    }
    stop(&mut server).await;

    let (original, mount) = (server.data_dir(), server.path("disk"));
    fs::create_dir(&mount).unwrap();
    server.set_data_dir(mount.join("data"));
    server.wrapper = Vec::from_iter(["unshare"].iter().chain(flags).map(ToString::to_string));
    let commands = format!(
        "mount -t tmpfs -o size=256m stentor '{0}' && cp -a '{1}' '{0}/data'",
        mount.display(),
        original.display()
    );
    prepare_with_shell(&mut server, &commands);
    server.restart().unwrap();

    let pid = server.pid().unwrap();
    let disk = PathBuf::from(format!("/proc/{pid}/root{}", mount.display()));
    let file = disk.join("data/member/snap/db");
    assert_eq!(keys_in(&file), Ok(2));

    disk::fill(&disk).unwrap();
    server.wait_for_log("no room for a backup").unwrap();
    assert!(keys_in(&file).unwrap_err().contains("holds no data"));
    assert!(http_get(server.port, "/metrics").contains("stentor_db_backup_failing 1"));

    disk::free(&disk).unwrap();
    until_saved(&file, 2).await;
    server.wait_for_log("is a current backup again").unwrap();
}
