//! Saves a snapshot with each tool and restores it into a server.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use stentor_harness::process::{Peer, Server};
use stentor_harness::programs;

use super::tool::{CtlRunner, all_tools};

/// Content that must be equal on the original and the restored server.
#[derive(Debug, PartialEq)]
struct RestoredContent {
    revision: Value,
    hash: Value,
    compacted: Value,
    pairs: Value,
    leases: String,
}

fn field(value: &Value, path: &str) -> Result<Value> {
    value
        .pointer(path)
        .cloned()
        .with_context(|| format!("no {path} in {value}"))
}

fn content(ctl: &CtlRunner) -> Result<RestoredContent> {
    let hash = ctl.json(&["endpoint", "hashkv"])?;
    Ok(RestoredContent {
        revision: field(
            &ctl.json(&["endpoint", "status"])?,
            "/0/Status/header/revision",
        )?,
        hash: field(&hash, "/0/HashKV/hash")?,
        compacted: field(&hash, "/0/HashKV/compact_revision")?,
        pairs: field(&ctl.json(&["get", "", "--prefix"])?, "/kvs")?,
        leases: ctl.run(&["lease", "list"])?,
    })
}

/// Returns the ids of the cluster and the member.
fn ids(ctl: &CtlRunner) -> Result<[Value; 2]> {
    let status = ctl.json(&["endpoint", "status"])?;
    Ok([
        field(&status, "/0/Status/header/cluster_id")?,
        field(&status, "/0/Status/header/member_id")?,
    ])
}

/// Returns stentorctl with the endpoint of a server.
fn at(server: &Server) -> CtlRunner {
    CtlRunner::new(programs::stentorctl(), &server.endpoint())
}

fn saved_with(saver: &Path) -> Result<()> {
    let mut server = Server::start(programs::stentor(), &[])?;
    let saver = CtlRunner::new(saver, &server.endpoint());
    let ctl = at(&server);

    ctl.prints(&["put", "a", "1"], "OK\n")?;
    ctl.prints(&["put", "a", "2"], "OK\n")?;
    ctl.prints(&["compaction", "3"], "compacted revision 3\n")?;
    ctl.prints(&["put", "b", "1"], "OK\n")?;
    ctl.prints(&["del", "b"], "1\n")?;
    let granted = ctl.run(&["lease", "grant", "1000"])?;
    let lease = granted
        .split_whitespace()
        .nth(1)
        .context("no lease id")?
        .to_owned();
    ctl.prints(&["put", "held", "x", &format!("--lease={lease}")], "OK\n")?;
    let before = content(&ctl)?;
    let ids_before = ids(&ctl)?;

    let data = server.data_dir();
    let file = server.path("snapshot.db");
    let path = file.to_string_lossy();
    saver.run(&["snapshot", "save", &path])?;
    let status = ctl.json(&["snapshot", "status", &path])?;
    assert_eq!(field(&status, "/revision")?, before.revision, "{status}");
    ctl.prints(&["put", "late", "x"], "OK\n")?;

    server.kill();
    std::fs::remove_dir_all(&data)?;
    ctl.run(&[
        "snapshot",
        "restore",
        &path,
        "--bump-revision",
        "0",
        "--data-dir",
        &data.to_string_lossy(),
    ])?;
    server.restart()?;

    assert_eq!(content(&ctl)?, before);
    let ids_after = ids(&ctl)?;
    ensure!(
        ids_before
            .iter()
            .zip(&ids_after)
            .all(|(old, new)| old != new),
        "{ids_before:?}, then {ids_after:?}"
    );

    // History was restored and continues.
    let mut watch = ctl.start(&["watch", "", "--prefix", "--rev=3"]);
    for line in [
        "PUT", "a", "2", "PUT", "b", "1", "DELETE", "b", "", "PUT", "held", "x",
    ] {
        assert_eq!(watch.line(), line);
    }
    ctl.prints(&["put", "a", "3"], "OK\n")?;
    for line in ["PUT", "a", "3"] {
        assert_eq!(watch.line(), line);
    }
    drop(watch);

    ctl.prints(
        &["lease", "revoke", &lease],
        &format!("lease {lease} revoked\n"),
    )?;
    ctl.prints(&["get", "held"], "")?;

    let before = content(&ctl)?;
    server.restart()?;
    assert_eq!(content(&ctl)?, before);
    assert_eq!(ids(&ctl)?, ids_after);
    Ok(())
}

/// Restoring increases revisions by default, so that relays of the old cluster notice the restore.
#[test]
fn snapshots_restore_a_cluster_of_three() -> Result<()> {
    let binary = programs::stentor();
    let mut old = Server::start(binary, &[])?;
    at(&old).prints(&["put", "a", "1"], "OK\n")?;
    let old_ids = ids(&at(&old))?;
    let file = old.path("snapshot.db");
    at(&old).run(&["snapshot", "save", &file.to_string_lossy()])?;
    at(&old).prints(&["put", "a", "2"], "OK\n")?;
    old.kill();

    let mut members = Server::new_cluster(binary, 3, &[])?;
    for member in &members {
        let Peer { name, cluster, .. } = member.peer.as_ref().context("no peer URL")?;
        let data = member.data_dir();
        let flags = [
            "--name",
            name,
            "--initial-cluster",
            cluster,
            "--data-dir",
            &data.to_string_lossy(),
        ];
        let restore = ["snapshot", "restore", &file.to_string_lossy()];
        at(member).run(&[&restore[..], &flags].concat())?;
    }
    Server::start_all(&mut members)?;

    at(&members[1]).prints(&["put", "b", "1"], "OK\n")?;
    for member in &members {
        at(member).prints(&["get", "a", "--print-value-only"], "1\n")?;
    }

    let all = members
        .iter()
        .map(|member| content(&at(member)))
        .collect::<Result<Vec<_>>>()?;
    assert!(all.iter().all(|content| content == &all[0]), "{all:?}");
    let bumped = all[0].compacted.as_i64().context("no compacted revision")?;
    ensure!(
        bumped > 1_000_000_000 && all[0].revision == bumped + 1,
        "{all:?}"
    );

    let new_ids = members
        .iter()
        .map(|member| ids(&at(member)))
        .collect::<Result<Vec<_>>>()?;
    ensure!(
        new_ids
            .iter()
            .all(|ids| ids[0] == new_ids[0][0] && ids[0] != old_ids[0]),
        "{old_ids:?}, {new_ids:?}"
    );
    ensure!(
        new_ids[0][1] != new_ids[1][1] && new_ids[1][1] != new_ids[2][1],
        "{new_ids:?}"
    );

    // A client that has seen the second put of the old cluster learns that its history is gone.
    let output = at(&members[2]).run_with(&["watch", "a", "--rev=4"], "");
    ensure!(
        output.code != 0 && output.err.contains("compacted"),
        "{output:?}"
    );

    // The restored data survives a restart.
    for member in &mut members {
        member.kill();
    }
    Server::start_all(&mut members)?;
    assert_eq!(content(&at(&members[0]))?, all[0]);
    Ok(())
}

#[test]
fn snapshots_of_each_tool_are_restored() -> Result<()> {
    all_tools()
        .iter()
        .try_for_each(|tool| saved_with(tool).with_context(|| tool.display().to_string()))
}
