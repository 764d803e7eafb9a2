//! Checks with `stentorctl log dump` what a member's log contains after `kill -9`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use stentor_harness::process::Server;
use stentor_harness::programs;

use super::tool::CtlRunner;

/// Returns all files below a directory with their contents.
fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.append(&mut contents(&path)?);
        } else if path.is_file() {
            found.insert(path.clone(), std::fs::read(path)?);
        }
    }
    Ok(found)
}

fn dump(ctl: &CtlRunner, data: &Path) -> Result<Vec<Value>> {
    let dumped = ctl.run(&["log", "dump", "--data-dir", &data.to_string_lossy()])?;
    dumped
        .lines()
        .map(|line| Ok(serde_json::from_str(line)?))
        .collect()
}

fn text(value: &Value) -> Result<String> {
    Ok(String::from_utf8(
        STANDARD.decode(value.as_str().context("no bytes")?)?,
    )?)
}

#[test]
fn the_log_contains_acknowledged_writes_once_and_in_order() -> Result<()> {
    let mut server = Server::start(programs::stentor(), &["--keep-log"])?;
    let ctl = CtlRunner::new(programs::stentorctl(), &server.endpoint());
    let data = server.data_dir();

    let mut expected: Vec<(String, String)> = Vec::new();
    for n in 0..20 {
        let (key, value) = (format!("k{n}"), format!("v{n}"));
        ctl.prints(&["put", &key, &value], "OK\n")?;
        expected.push((key, value));
    }

    let txn = ctl.run_with(
        &["txn"],
        "mod(\"k0\") > \"0\"\n\nput k0 again\n\ndel k1\n\n",
    );
    ensure!(txn.code == 0, "{txn:?}");
    ctl.prints(&["del", "k2"], "1\n")?;

    let granted = ctl.run(&["lease", "grant", "1000"])?;
    let lease = granted
        .split_whitespace()
        .nth(1)
        .context("no lease id")?
        .to_owned();
    ctl.prints(
        &["lease", "revoke", &lease],
        &format!("lease {lease} revoked\n"),
    )?;
    ctl.prints(&["compaction", "5"], "compacted revision 5\n")?;

    let refused = ctl.run_with(&["log", "dump", "--data-dir", &data.to_string_lossy()], "");
    ensure!(
        refused.code == 1 && refused.err.contains("in use by a running server"),
        "{refused:?}"
    );

    server.kill();
    let before = contents(&data)?;
    let lines = dump(&ctl, &data)?;
    ensure!(contents(&data)? == before, "the dump has modified files");
    check_entries(&lines, &expected, &lease)?;
    check_damage_is_reported(&ctl, &server)?;

    server.restart()?;
    ctl.prints(&["get", "k0", "--print-value-only"], "again\n")
}

fn of_type<'a>(lines: &'a [Value], kind: &str) -> Vec<&'a Value> {
    lines.iter().filter(|line| line["type"] == kind).collect()
}

/// Checks that a dump has the `expected` puts, and one of each other write of the test.
fn check_entries(lines: &[Value], expected: &[(String, String)], lease: &str) -> Result<()> {
    let indexes: Vec<_> = lines.iter().map(|line| line["index"].as_u64()).collect();
    // The first entry represents the initial members, and is not stored in the log.
    let all: Vec<_> = (2..).take(lines.len()).map(Some).collect();
    assert_eq!(indexes, all, "entries must be consecutive");

    let mut puts = Vec::new();
    for line in of_type(lines, "put") {
        let request = &line["request"];
        puts.push((text(&request["key"])?, text(&request["value"])?));
    }
    assert_eq!(puts, expected);

    let others: Vec<_> = lines
        .iter()
        .filter_map(|line| line["type"].as_str())
        .filter(|kind| !["put", "empty", "member"].contains(kind))
        .collect();
    assert_eq!(
        others,
        [
            "begin_epoch",
            "txn",
            "delete_range",
            "lease_grant",
            "lease_revoke",
            "compact"
        ]
    );

    let [txn] = of_type(lines, "txn")[..] else {
        panic!("one txn")
    };
    assert_eq!(
        text(&txn["request"]["success"][0]["request_put"]["value"])?,
        "again"
    );
    assert_eq!(
        text(&txn["request"]["failure"][0]["request_delete_range"]["key"])?,
        "k1"
    );

    let [grant] = of_type(lines, "lease_grant")[..] else {
        panic!("one lease")
    };
    let id: i64 = grant["request"]["ID"].as_str().context("no id")?.parse()?;
    assert_eq!(format!("{id:x}"), lease.trim_start_matches('0'));
    Ok(())
}

/// Damages a copy of the log in its middle. The tool must report that, and not treat it as the end of the log.
fn check_damage_is_reported(ctl: &CtlRunner, server: &Server) -> Result<()> {
    let data = server.data_dir();
    let log = data.join("member/log");
    let copy = server.path("damaged");
    std::fs::create_dir_all(&copy)?;
    for (path, mut bytes) in contents(&log)? {
        if let Some(at) = bytes.windows(2).position(|pair| pair == b"v5") {
            bytes[at] = b'x';
        }
        std::fs::write(copy.join(path.file_name().context("no name")?), bytes)?;
    }

    let data = data.to_string_lossy();
    let copy = copy.to_string_lossy();
    let damaged = ctl.run_with(
        &["log", "dump", "--data-dir", &data, "--wal-dir", &copy],
        "",
    );
    ensure!(
        damaged.code == 1 && damaged.err.contains("the log is damaged: "),
        "{damaged:?}"
    );
    Ok(())
}
