//! Tests that need a separate process: concurrent access, kill -9, and a full disk. Each runs this test binary again
//! with [`child`] as its only test.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::super::rocksdb::{Options, RocksDbEngine};
use super::super::{Batch, Durability, Engine, EngineError, Read};
use super::behaviour::{History, Meta, keys, puts};

const ROLE: &str = "STENTOR_ENGINE_CHILD";
const DIRECTORY: &str = "STENTOR_ENGINE_DIRECTORY";

/// Timeout for steps that take a few seconds, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a command for a role on a data directory, wrapped in a shell script that runs it as `"$@"`.
fn command(shell: &str, role: &str, directory: &Path) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", shell, "sh"])
        .arg(std::env::current_exe().unwrap());
    command.args([
        "engine::tests::processes::child",
        "--exact",
        "--ignored",
        "--nocapture",
    ]);
    command.env(ROLE, role).env(DIRECTORY, directory);
    command
}

fn options(role: &str) -> Options {
    let options = if role.ends_with("replayed") {
        Options::replayed()
    } else {
        Options::default()
    };
    // Small memtables, so that tables are written all the time; or large ones, so that they are written only on
    // request.
    let memtable_bytes = if role.starts_with("flush") {
        32 << 20
    } else {
        64 << 10
    };
    Options {
        memtable_bytes,
        ..options
    }
}

#[test]
#[ignore = "run by the other tests of this file"]
fn child() {
    let (Ok(role), Some(directory)) = (std::env::var(ROLE), std::env::var_os(DIRECTORY)) else {
        return;
    };
    let directory = PathBuf::from(directory);
    let engine = RocksDbEngine::open(&directory, &options(&role)).unwrap();
    match role.as_str() {
        "hold" => hold(&engine),
        "write" | "write replayed" => write_until_killed(&engine),
        "fill" | "fill replayed" => fill(&engine),
        "flush replayed" => flush_too_much(&engine),
        role => panic!("no role {role}"),
    }
}

/// Keeps the data open until standard input ends.
fn hold(engine: &RocksDbEngine) {
    engine
        .write(puts(Meta, &[("held", "")]), Durability::Synced)
        .unwrap();
    say("ready");
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

fn say(line: &str) {
    // The test harness may capture the output of `println!`. The line break separates the output from the harness's
    // own.
    writeln!(std::io::stdout(), "\n{line}").unwrap();
}

/// Returns batch `n` of a sequence: change `n`, and `n` as the progress.
fn numbered(n: u64) -> Batch {
    let mut batch = Batch::default();
    batch.put(History, format!("{n:08}"), noise(n));
    batch.put(Meta, "n", n.to_string());
    batch
}

/// Returns a value that doesn't compress.
fn noise(n: u64) -> Vec<u8> {
    let mut random = super::Random::new(n);
    (0..50).flat_map(|_| random.next().to_le_bytes()).collect()
}

fn write_until_killed(engine: &RocksDbEngine) {
    for n in 1.. {
        engine.write(numbered(n), Durability::Buffered).unwrap();
        if n % 100 == 0 {
            say(&format!("wrote {n}"));
        }
    }
}

/// Returns the stored progress, after checking that exactly the batches up to it exist.
fn progress(engine: &RocksDbEngine) -> u64 {
    let n = engine
        .get(Meta, b"n")
        .unwrap()
        .map_or(0, |n| str::from_utf8(&n).unwrap().parse().unwrap());
    let expected: Vec<String> = (1..=n).map(|n| format!("{n:08}")).collect();
    assert_eq!(
        keys(engine, History, "", None),
        expected.join(" "),
        "the families are inconsistent"
    );
    n
}

/// Starts a child process and returns its output lines.
fn start(mut command: Command) -> (Child, impl Iterator<Item = String>) {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    (child, lines)
}

#[test]
fn data_is_locked_against_other_processes() {
    let directory = tempfile::tempdir().unwrap();
    let (mut child, mut lines) = start(command("exec \"$@\"", "hold", directory.path()));
    assert!(lines.any(|line| line == "ready"));
    let open = || RocksDbEngine::open(directory.path(), &Options::default());
    let error = open().err();
    assert!(matches!(error, Some(EngineError::Locked(_))), "{error:?}");
    drop(child.stdin.take());
    assert!(child.wait().unwrap().success());
    assert_eq!(keys(&open().unwrap(), Meta, "", None), "held");
}

/// Kills a writer repeatedly. Passes the progress found afterwards, and the last reported one, to `check`.
fn kill_writers(role: &str, mut check: impl FnMut(u64, u64)) {
    for until in [100, 1500, 700] {
        let directory = tempfile::tempdir().unwrap();
        let (mut child, mut lines) = start(command("exec \"$@\"", role, directory.path()));
        let wrote = |line: String| line.strip_prefix("wrote ")?.parse::<u64>().ok();
        let wrote = lines
            .by_ref()
            .filter_map(wrote)
            .find(|n| *n >= until)
            .unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        check(
            wrote,
            progress(&RocksDbEngine::open(directory.path(), &options(role)).unwrap()),
        );
    }
}

#[test]
fn kill_9_keeps_everything_in_the_log() {
    kill_writers("write", |wrote, found| {
        assert!(found >= wrote, "{found} of {wrote}")
    });
}

#[test]
fn kill_9_without_a_log_keeps_families_consistent() {
    let mut most = 0;
    kill_writers("write replayed", |_, found| most = most.max(found));
    assert!(most > 0, "no table was written before the kill");
}

/// Writes until the disk is full, then frees space and checks the content.
fn fill(engine: &RocksDbEngine) {
    let log = options(&std::env::var(ROLE).unwrap()).write_ahead_log;
    let durability = if log {
        Durability::Synced
    } else {
        Durability::Buffered
    };
    if !log {
        std::fs::write(filler(), vec![1; 1 << 20]).unwrap();
    }
    let mut written = 0;
    let error = loop {
        assert!(written < 100_000, "the disk never becomes full");
        match engine.write(numbered(written + 1), durability) {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, EngineError::Full(_)), "{error}");
    if log {
        check_refusal(engine, &error);
    } else {
        written = write_with_space(engine, written);
        engine.flush().unwrap();
        assert_eq!(persisted(engine), written);
    }
    say(&format!("full {written} {error}"));
}

/// Checks that writes fail while the disk is full and succeed afterwards. Returns the number of batches.
fn write_with_space(engine: &RocksDbEngine, mut written: u64) -> u64 {
    let refused = engine.write(numbered(written + 1), Durability::Buffered);
    assert!(matches!(refused, Err(EngineError::Full(_))), "{refused:?}");
    assert_eq!(
        engine.get(History, b"00000001").unwrap().as_deref(),
        Some(&noise(1)[..]),
        "reads must continue"
    );
    std::fs::remove_file(filler()).unwrap();
    let due = Instant::now() + TIMEOUT;
    for _ in 0..200 {
        while let Err(error) = engine.write(numbered(written + 1), Durability::Buffered) {
            assert!(matches!(error, EngineError::Full(_)), "{error}");
            assert!(
                Instant::now() < due,
                "writes still fail although there is space: {error}"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        written += 1;
    }
    written
}

/// File that takes much of the small disk until it is removed.
fn filler() -> PathBuf {
    Path::new(&std::env::var(DIRECTORY).unwrap()).join("filler")
}

/// Flushes more data than fits on the disk.
fn flush_too_much(engine: &RocksDbEngine) {
    (1..=1000).for_each(|n| engine.write(numbered(n), Durability::Buffered).unwrap());
    engine.flush().unwrap();
    (1001..=20_000).for_each(|n| engine.write(numbered(n), Durability::Buffered).unwrap());
    let error = engine.flush().unwrap_err();
    assert!(matches!(error, EngineError::Full(_)), "{error}");
    assert_eq!(persisted(engine), 1000);
    say(&format!("full 1000 {error}"));
}

/// Checks that writes are refused and reads work after an error.
fn check_refusal(engine: &RocksDbEngine, error: &EngineError) {
    for durability in [Durability::Synced, Durability::Buffered] {
        let refused = engine.write(puts(Meta, &[("refused", "")]), durability);
        assert_eq!(refused, Err(EngineError::Failed(error.to_string())));
    }
    assert!(matches!(engine.sync(), Err(EngineError::Failed(_))));
    assert!(matches!(engine.flush(), Err(EngineError::Failed(_))));
    assert!(matches!(
        engine.reclaim(History, None),
        Err(EngineError::Failed(_))
    ));
    assert_eq!(
        engine.get(History, b"00000001").unwrap().as_deref(),
        Some(&noise(1)[..]),
        "reads must continue"
    );
}

fn persisted(engine: &RocksDbEngine) -> u64 {
    let n = engine.get_persisted(Meta, b"n").unwrap();
    n.map_or(0, |n| str::from_utf8(&n).unwrap().parse().unwrap())
}

/// Fills a disk in a child process that is limited by `shell`. Returns the last durable write and the error, or `None`
/// if the limit isn't supported here.
fn fill_disk(shell: &str, role: &str, directory: &Path) -> Option<(u64, String)> {
    let (mut child, lines) = start(command(shell, role, directory));
    let lines: Vec<String> = lines.collect();
    let status = child.wait().unwrap();
    if lines.iter().any(|line| line == "no limit") {
        return None;
    }
    let full = lines.iter().find_map(|line| line.strip_prefix("full "));
    let (n, error) = full
        .and_then(|full| full.split_once(' '))
        .unwrap_or_else(|| panic!("{status}: {lines:#?}"));
    assert!(status.success(), "{status}: {lines:#?}");
    Some((n.parse().unwrap(), error.to_owned()))
}

/// Limits a child with a small file system of its own. Its content is copied before it disappears.
const SMALL_DISK: &str = r#"
    unshare -rm true 2>/dev/null || { echo; echo "no limit"; exit 0; }
    exec unshare -rm sh -c '
        keep=$STENTOR_ENGINE_DIRECTORY
        export STENTOR_ENGINE_DIRECTORY=$keep/disk
        mkdir $keep/disk && mount -t tmpfs -o size=6m none $keep/disk || { echo; echo "no limit"; exit 0; }
        "$@" || exit 1
        mkdir $keep/copy && cp -R $keep/disk/. $keep/copy
    ' sh "$@"
"#;

/// Limits a child with a maximum file size.
const SMALL_FILES: &str = r#"
    trap "" XFSZ
    ulimit -f 60 || { echo; echo "no limit"; exit 0; }
    exec "$@"
"#;

fn a_full_disk_is_reported(role: &str) {
    let directory = tempfile::tempdir().unwrap();
    let Some((durable, error)) = fill_disk(SMALL_DISK, role, directory.path()) else {
        stentor_harness::skip("this system has no unprivileged mounts");
        return;
    };
    println!("{durable} before: {error}");
    let engine = RocksDbEngine::open(directory.path().join("copy"), &options(role)).unwrap();
    let found = progress(&engine);
    assert!(found >= durable && durable > 100, "{found} of {durable}");
    engine
        .write(numbered(found + 1), Durability::Synced)
        .unwrap();
}

#[test]
fn full_disks_are_reported_with_a_log() {
    a_full_disk_is_reported("fill");
}

#[test]
fn full_disks_are_reported_without_a_log() {
    a_full_disk_is_reported("fill replayed");
}

#[test]
fn flushes_on_a_full_disk_are_reported() {
    a_full_disk_is_reported("flush replayed");
}

#[test]
fn file_size_limits_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let Some((durable, error)) = fill_disk(SMALL_FILES, "fill", directory.path()) else {
        stentor_harness::skip("this system can't limit the size of files");
        return;
    };
    println!("{durable} before: {error}");
    let found = progress(&RocksDbEngine::open(directory.path(), &options("fill")).unwrap());
    assert!(found >= durable && durable > 10, "{found} of {durable}");
}
