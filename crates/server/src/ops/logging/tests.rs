//! Tests of the format of log lines.

use std::io::BufRead as _;

use super::*;
use crate::config::{LogFormat, LogOutput};

fn config(path: impl Into<std::path::PathBuf>) -> LogConfig {
    let outputs = vec![LogOutput::File(path.into())];
    LogConfig {
        level: LevelFilter::INFO,
        format: None,
        outputs,
        rotation: None,
    }
}

fn lines(format: LogFormat, level: LevelFilter, log: impl FnOnce()) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let config = LogConfig {
        level,
        format: Some(format),
        ..config(file.path())
    };
    let logger = Logger::open(&config).unwrap();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(logger.clone()), log);
    logger.flush_until(Instant::now() + Duration::from_secs(3600));
    std::fs::read_to_string(file.path())
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect()
}

#[test]
fn a_line_is_one_json_object() {
    let error = io::Error::other("disk \"full\"\nreally");
    let lines = lines(LogFormat::Json, LevelFilter::INFO, || {
        tracing::info!(count = 3, ratio = 0.5, ok = true, who = %"me", level = "x", "ready to\tserve");
        tracing::warn!(error = &error as &dyn std::error::Error, "two\nlines");
        tracing::debug!("not this");
    });

    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(
        lines[0].starts_with("{\"level\":\"info\",\"ts\":\""),
        "{}",
        lines[0]
    );

    let first: serde_json::Value = serde_json::from_str(&lines[0]).unwrap();
    assert_eq!(first["msg"], "ready to\tserve");
    assert_eq!(
        (&first["count"], &first["ratio"], &first["ok"]),
        (&3.into(), &0.5.into(), &true.into())
    );
    assert_eq!(
        (&first["who"], &first["level"], &first["level_"]),
        (&"me".into(), &"info".into(), &"x".into())
    );

    let caller = first["caller"].as_str().unwrap();
    assert!(caller.starts_with("logging/tests.rs:"), "{caller}");
    let ts = first["ts"].as_str().unwrap();
    assert!(
        ts.len() == 27 && ts.ends_with('Z') && &ts[10..11] == "T",
        "{ts}"
    );

    let second: serde_json::Value = serde_json::from_str(&lines[1]).unwrap();
    assert_eq!(
        (&second["msg"], &second["level"]),
        (&"two\nlines".into(), &"warn".into())
    );
    assert_eq!(second["error"], "disk \"full\"\nreally");
}

#[test]
fn log_levels_are_respected() {
    let log = || {
        tracing::debug!("d");
        tracing::info!("i");
        tracing::warn!("w");
        tracing::error!("e");
        tracing::info!(target: "h2::codec", "of another crate");
        tracing::warn!(target: "h2::codec", "of another crate");
    };
    for (level, count) in [
        (LevelFilter::DEBUG, 5),
        (LevelFilter::INFO, 4),
        (LevelFilter::WARN, 3),
        (LevelFilter::ERROR, 1),
    ] {
        assert_eq!(lines(LogFormat::Json, level, log).len(), count, "{level:?}");
    }
}

#[test]
fn console_lines_have_no_colors() {
    let lines = lines(LogFormat::Console, LevelFilter::INFO, || {
        tracing::info!(n = 1, "one\ntwo")
    });
    assert_eq!(lines.len(), 1);
    assert!(lines[0].ends_with("\tone two\t{\"n\":1}"), "{}", lines[0]);
    assert!(!lines[0].contains('\u{1b}'));
}

#[test]
fn log_files_that_cannot_be_opened_are_named() {
    let error = Logger::open(&config("/no/such/folder/log")).unwrap_err();
    assert!(error.to_string().contains("/no/such/folder/log"), "{error}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn logging_survives_a_full_disk() {
    let logger = Logger::open(&config("/dev/full")).unwrap();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(logger.clone()), || {
        tracing::info!("lost")
    });
    logger.flush_until(Instant::now() + Duration::from_secs(3600));
}

#[test]
fn a_blocked_output_keeps_the_newest_lines_and_counts_the_others() {
    const LINES: usize = 3 * output::QUEUE_BYTES / 1000;

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("pipe");
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&path)
            .status()
            .unwrap()
            .success()
    );
    let pipe = std::fs::File::options()
        .read(true)
        .write(true)
        .open(&path)
        .unwrap();

    let logger = Logger::open(&LogConfig {
        level: LevelFilter::DEBUG,
        ..config(path)
    })
    .unwrap();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(logger), || {
        for n in 0..LINES {
            tracing::debug!(n, "{:1000}", "");
        }
    });

    let mut lines = io::BufReader::new(pipe).lines();
    let mut next = 0;
    while next < LINES as u64 {
        let line: serde_json::Value =
            serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
        next += line["count"].as_u64().unwrap_or(1);
        assert!(
            line["n"] == next - 1 || (line["level"] == "warn" && next < LINES as u64),
            "{line}"
        );
    }
    assert!(DROPPED_LINES.get() > 0);
}

#[test]
fn repeated_log_lines_are_suppressed() {
    let log = || {
        for n in 0..1_000 {
            tracing::info!(n, "a client did this");
            tracing::debug!("wanted in full");
        }
        tracing::info!("another line");
    };
    let lines = lines(LogFormat::Json, LevelFilter::DEBUG, log);
    let count = |what: &str| lines.iter().filter(|line| line.contains(what)).count();
    assert_eq!(count("a client did this"), 10);
    assert_eq!(count("wanted in full"), 1_000);
    assert_eq!(count("another line"), 1);
}

#[test]
fn the_log_is_limited_in_bytes() {
    for unit in ["a", "\0", "\"", "é"] {
        let long = unit.repeat(100_000);
        let error = io::Error::other(long.clone());
        let lines = lines(LogFormat::Json, LevelFilter::INFO, || {
            for n in 0..100 {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(text = long, shown = %long, debug = ?long, error, last = n, "{n} {long}");
            }
            tracing::info!("another line");
        });
        let first: serde_json::Value = serde_json::from_str(&lines[0]).unwrap();
        for name in ["msg", "text", "shown", "debug", "error"] {
            let text = first[name].to_string();
            assert!(
                text.len() <= 4096 + 2 && text.ends_with("(truncated)\""),
                "{name}: {} bytes",
                text.len()
            );
        }
        assert_eq!(first["last"], 0);
        assert!(lines.concat().len() < 64 << 10 && lines.last().unwrap().contains("another line"));
    }
}

/// Checks that a panic in any thread writes one line to the log and ends the process. The test runs its own binary as
/// that process.
#[test]
fn panics_are_logged_in_one_line() {
    const LOG: &str = "STENTOR_TEST_PANIC_LOG";
    if let Some(path) = std::env::var_os(LOG) {
        init(&config(path)).unwrap();
        let _ = std::thread::Builder::new()
            .name("worker".into())
            .spawn(|| panic!("two\nlines"))
            .unwrap()
            .join();
        unreachable!("the process has ended");
    }

    let log = tempfile::NamedTempFile::new().unwrap();
    let name = concat!(module_path!(), "::panics_are_logged_in_one_line");
    let (_, name) = name.split_once("::").unwrap();
    let ended = std::process::Command::new(std::env::current_exe().unwrap())
        .args([name, "--exact", "--nocapture"])
        .env(LOG, log.path())
        .output()
        .unwrap();
    assert!(
        !ended.status.success() && ended.status.code().is_none(),
        "by a signal: {:?}",
        ended.status
    );

    let text = std::fs::read_to_string(log.path()).unwrap();
    assert_eq!(text.lines().count(), 1, "{text}");
    let line: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (&line["level"], &line["error"], &line["thread"]),
        (&"panic".into(), &"two\nlines".into(), &"worker".into())
    );
    assert!(
        line["caller"]
            .as_str()
            .unwrap()
            .starts_with("logging/tests.rs:"),
        "{line}"
    );
}
