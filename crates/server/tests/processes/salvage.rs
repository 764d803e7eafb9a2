//! `stentor salvage`, run as the server advises.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use stentor_harness::process::{Server, ctl_command};
use stentor_harness::programs;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::RangeRequest;

use super::{kv, output, refusal, start, stentor, stop};
use crate::harness::{get, get_at, put, refused, revision};

const SEGMENT: &str = "0000000000000001.log";
const KEYS: i64 = 20;

fn value(n: i64) -> String {
    format!("value {n:03}")
}

async fn fill(server: &Server, keys: impl IntoIterator<Item = i64>) {
    let mut kv = kv(server).await;
    for n in keys {
        kv.put(put(&format!("k{n:03}"), value(n))).await.unwrap();
    }
}

/// Returns a killed server with [`KEYS`] keys, which are only in its log.
async fn killed(flags: &[&str]) -> Server {
    let mut server = start(flags);
    keep_store(&mut server).await;
    server.restart().unwrap();
    fill(&server, 1..=KEYS).await;
    kill_before_flush(&mut server);
    server
}

/// Stops a server, and copies its store for [`kill_before_flush`].
async fn keep_store(server: &mut Server) {
    stop(server).await;
    shell(&format!(
        "cp -a {}/member/store {}",
        server.data_dir().display(),
        server.path("kept").display()
    ))
    .unwrap();
}

/// Kills a server, and undoes any flush since [`keep_store`].
fn kill_before_flush(server: &mut Server) {
    server.kill();
    fs::remove_dir_all(server.member_dir().join("store")).unwrap();
    fs::rename(server.path("kept"), server.member_dir().join("store")).unwrap();
}

/// Flips a bit in the log's entry for the `n`th key.
fn flip(log: &Path, n: i64) {
    let mut bytes = fs::read(log.join(SEGMENT)).unwrap();
    let find = |text: String| {
        bytes
            .windows(text.len())
            .position(|window| window == text.as_bytes())
    };
    // A stamp may interrupt one of them.
    let at = find(value(n)).or_else(|| find(format!("k{n:03}"))).unwrap();
    bytes[at] ^= 1;
    fs::write(log.join(SEGMENT), bytes).unwrap();
}

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir() || path.is_file());
    let read = |path: PathBuf| {
        if path.is_dir() {
            files(&path)
        } else {
            [(path.clone(), fs::read(path).unwrap())].into()
        }
    };
    paths.flat_map(read).collect()
}

/// Runs a command in a shell that finds our programs. Returns its output, as an error if it has failed.
fn shell(command: &str) -> Result<String, String> {
    let programs = format!(
        r#"stentor() {{ '{}' "$@"; }}; stentorctl() {{ "$CTL" "$@"; }}"#,
        stentor().display()
    );
    let mut shell = Command::new("sh");
    shell.env_clear().envs(programs::search_paths());
    if command.contains("stentorctl") {
        shell.env("CTL", programs::stentorctl());
    }

    let output = shell
        .args(["-ec", &format!("{programs}; {command}")])
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

fn salvage(server: &Server, flags: &str) -> Result<String, String> {
    shell(&format!(
        "stentor salvage --accept-auth-off --data-dir {} {flags}",
        server.data_dir().display()
    ))
}

/// Starts a damaged server, and runs the command that it names.
async fn follow_advice(server: &mut Server) -> Result<String, String> {
    let refusal = refusal(server).await.to_string();
    let command = refusal
        .split('`')
        .find(|part| part.starts_with("stentor salvage"));
    let command = command.unwrap_or_else(|| panic!("no advice: {refusal}"));
    shell(command).or_else(
        |error| match error.split_once("run the command again with") {
            Some((_, flag)) => shell(&format!("{command} {flag}")),
            None => Err(error),
        },
    )
}

/// Checks that exactly the first `keys` keys were saved, and that the server continues with them in a new lineage.
async fn assert_saved(server: &mut Server, report: &str, keys: i64) {
    assert!(report.contains(&format!(", with {keys} keys.")), "{report}");
    assert!(
        salvage_of(server).contains("is intact"),
        "a second run must do nothing"
    );

    for round in 0..2 {
        server.restart().unwrap();
        let mut kv = kv(server).await;
        let list = RangeRequest {
            range_end: "l".into(),
            ..get("k")
        };
        let all = kv.range(list).await.unwrap().into_inner();
        let values: Vec<_> = all
            .kvs
            .iter()
            .map(|pair| String::from_utf8(pair.value.to_vec()).unwrap())
            .collect();
        assert_eq!(values, (1..=keys + round).map(value).collect::<Vec<_>>());
        assert!(revision(all.header) > keys + 1_000);
        refused(kv.range(get_at("k", keys + 1)).await, EtcdError::Compacted);

        fill(server, [keys + round + 1]).await;
    }
    server.kill();
}

/// Salvages with the flags of the server.
fn salvage_of(server: &Server) -> String {
    let command = server.command();
    let flags = command.get_args().map(|flag| flag.to_str().unwrap());
    let output = output(&["salvage"].into_iter().chain(flags).collect::<Vec<_>>());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn a_damaged_log_is_kept_aside_and_its_beginning_is_saved() {
    for damaged in [KEYS, 8] {
        let mut server = killed(&[]).await;
        let log = server.member_dir().join("log");
        flip(&log, damaged);
        let segment = fs::read(log.join(SEGMENT)).unwrap();

        let report = follow_advice(&mut server).await.unwrap();
        assert!(
            report.contains(&format!("up to revision {damaged},")) && report.contains("are lost"),
            "{report}"
        );
        assert_eq!(
            report.contains("Lost: 13 entries of the log"),
            damaged == 8,
            "{report}"
        );

        assert!(
            files(&server.data_dir())
                .values()
                .any(|file| *file == segment),
            "the damaged file is gone"
        );
        assert_saved(&mut server, &report, damaged - 1).await;
    }
}

#[tokio::test]
async fn damage_before_the_position_of_the_store_loses_nothing() {
    let wal = tempfile::tempdir().unwrap();
    let mut server = start(&["--wal-dir", wal.path().to_str().unwrap()]);
    fill(&server, 1..=10).await;
    stop(&mut server).await;
    server.restart().unwrap();
    fill(&server, 11..=KEYS).await;
    server.kill();
    let forgotten = salvage(&server, "").unwrap_err();
    assert!(
        forgotten.contains(&format!("--wal-dir {}", wal.path().display())),
        "{forgotten}"
    );
    flip(wal.path(), 5);
    let report = follow_advice(&mut server).await.unwrap();
    assert_saved(&mut server, &report, KEYS).await;
}

#[tokio::test]
async fn a_lost_log_leaves_the_store() {
    let mut server = start(&[]);
    fill(&server, 1..=KEYS).await;
    stop(&mut server).await;
    fs::remove_dir_all(server.member_dir().join("log")).unwrap();
    let report = follow_advice(&mut server).await.unwrap();
    assert_saved(&mut server, &report, KEYS).await;
}

#[tokio::test]
async fn a_lost_or_foreign_store_is_built_from_the_log() {
    let mut other = start(&[]);
    fill(&other, 100..=200).await;
    stop(&mut other).await;
    for is_foreign in [false, true] {
        let mut server = killed(&[]).await;
        let store = server.member_dir().join("store");
        fs::remove_dir_all(&store).unwrap();
        if is_foreign {
            fs::rename(other.member_dir().join("store"), &store).unwrap();
        }
        let report = follow_advice(&mut server).await.unwrap();
        assert!(report.contains("No write was lost"), "{report}");
        assert_saved(&mut server, &report, KEYS).await;
    }
}

#[tokio::test]
async fn a_backup_is_restored_if_nothing_can_be_saved() {
    let mut server = start(&[]);
    fill(&server, 1..=KEYS).await;
    let backup = server.path("backup");
    let mut save = ctl_command(programs::stentorctl());
    save.args(["--endpoints", &server.endpoint(), "snapshot", "save"])
        .arg(&backup);
    assert!(save.output().unwrap().status.success());

    // In the second round, the log is intact, but lacks the keys of the backup.
    for lost in [&["store", "log"][..], &["store"]] {
        fill(&server, [99]).await;
        server.kill();
        for name in lost {
            fs::remove_dir_all(server.member_dir().join(name)).unwrap();
        }

        let advice = follow_advice(&mut server).await.unwrap_err();
        let commands: Vec<_> = advice
            .lines()
            .filter(|line| line.starts_with("  "))
            .collect();
        shell(
            &commands
                .join("\n")
                .replace("BACKUP", backup.to_str().unwrap()),
        )
        .expect(&advice);

        server.restart().unwrap();
        let list = RangeRequest {
            range_end: "l".into(),
            ..get("k")
        };
        let all = kv(&server).await.range(list).await.unwrap();
        assert_eq!(all.into_inner().count, KEYS);
    }
}

/// The tables of a restored store are written in another way, and its log has never had their keys.
#[tokio::test]
async fn a_restored_store_is_saved_without_its_manifest() {
    let mut server = start(&[]);
    fill(&server, 1..=KEYS).await;

    let backup = server.path("backup");
    let restored = server.path("restored");
    shell(&format!(
        "stentorctl --endpoints {} snapshot save {}",
        server.endpoint(),
        backup.display()
    ))
    .unwrap();
    shell(&format!(
        "stentorctl snapshot restore {} --data-dir {}",
        backup.display(),
        restored.display()
    ))
    .unwrap();

    server.set_data_dir(restored.clone());
    server.restart().unwrap();
    stop(&mut server).await;

    fs::remove_file(restored.join("member/store/CURRENT")).unwrap();
    let report = follow_advice(&mut server).await.unwrap();
    assert_saved(&mut server, &report, KEYS).await;
}

#[tokio::test]
async fn an_interrupted_salvage_can_be_repeated() {
    let mut server = killed(&[]).await;
    let path = server.member_dir();
    flip(&path.join("log"), KEYS);
    // This stops the salvage after it has moved the old store, when it has to create a directory of that name.
    fs::create_dir_all(path.join("damaged.moving/member")).unwrap();
    fs::write(path.join("damaged.moving/member/log"), "").unwrap();
    salvage(&server, "").unwrap_err();
    assert!(!path.join("store").exists());
    fs::remove_file(path.join("damaged.moving/member/log")).unwrap();
    let report = follow_advice(&mut server).await.unwrap();
    assert_saved(&mut server, &report, KEYS - 1).await;
    assert!(!path.join("salvage").exists());
}

#[tokio::test]
async fn intact_running_and_missing_data_is_left_alone() {
    let mut server = start(&[]);
    fill(&server, 1..=KEYS).await;
    assert!(
        salvage(&server, "--force")
            .unwrap_err()
            .contains("in use by another server or tool")
    );
    server.kill();
    let before = files(&server.data_dir());
    assert!(salvage(&server, "--force").unwrap().contains("is intact"));
    assert!(files(&server.data_dir()) == before);

    let typo = server.path("typo");
    assert!(
        shell(&format!("stentor salvage --data-dir {}", typo.display()))
            .unwrap_err()
            .contains("check --data-dir")
    );
    assert!(!typo.exists());
}

#[tokio::test]
async fn a_member_of_a_cluster_is_salvaged_only_by_force() {
    let mut servers = Server::start_cluster(stentor(), 2, &[]).unwrap();
    keep_store(&mut servers[0]).await;
    servers[0].restart().unwrap();
    fill(&servers[0], 1..=KEYS).await;
    for server in &mut servers {
        server.kill();
    }

    let server = &mut servers[0];
    kill_before_flush(server);
    flip(&server.member_dir().join("log"), KEYS);
    let before = files(&server.data_dir());
    let refusal = salvage(server, "").unwrap_err();
    assert!(
        refusal.contains("it repairs itself") && refusal.contains("--force"),
        "{refusal}"
    );
    assert!(files(&server.data_dir()) == before);
    let report = salvage(server, "--force").unwrap();
    assert_saved(server, &report, KEYS - 1).await;
}

/// Runs a command of `stentorctl` that must succeed.
fn ctl(server: &Server, command: &str) -> String {
    shell(&format!(
        "stentorctl --endpoints {} {command}",
        server.endpoint()
    ))
    .unwrap()
}

#[tokio::test]
async fn the_access_that_results_from_a_loss_must_be_accepted() {
    for (damaged, state, wrong_flag) in [
        (1, "be OFF", "--accept-auth-on"),
        (2, "be on", "--accept-auth-off"),
    ] {
        let mut server = start(&["--bcrypt-cost=4"]);
        keep_store(&mut server).await;
        server.restart().unwrap();

        ctl(&server, "user add root:secret");
        fill(&server, [1]).await;
        ctl(&server, "auth enable");
        ctl(
            &server,
            &format!("--user root:secret put k002 '{}'", value(2)),
        );

        kill_before_flush(&mut server);
        flip(&server.member_dir().join("log"), damaged);
        let before = files(&server.data_dir());

        for flag in ["", wrong_flag] {
            let refusal = shell(&format!(
                "stentor salvage --data-dir {} {flag}",
                server.data_dir().display()
            ))
            .unwrap_err();
            assert!(
                refusal.contains(state) && refusal.contains(r#"User "root""#),
                "{refusal}"
            );
            assert!(files(&server.data_dir()) == before);
        }

        assert!(follow_advice(&mut server).await.unwrap().contains(state));
    }
}
