//! Moves data from etcd to Stentor with a snapshot, and back.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use stentor_harness::process::{Peer, Server};
use stentor_harness::programs::{self, Release};

use super::tool::CtlRunner;

/// Maximum time until a lease has less than its full TTL.
const COUNTDOWN: Duration = Duration::from_secs(90);

/// Value of the last event in the history.
const LAST: &str = "the last event";

/// Content that must be equal on both servers.
#[derive(Debug, PartialEq)]
struct MigratedContent {
    /// All pairs at each readable revision, and the errors of the revisions around them.
    revisions: Vec<Result<Value, String>>,
    /// Output of a watch from the compacted revision.
    events: Vec<String>,
    /// Leases with their TTL and keys.
    leases: Vec<(Value, Value, Value)>,
    /// Users with their roles, and roles with their permissions.
    accounts: Vec<String>,
}

/// Returns all pairs at a revision, or the error with which the server refuses to read it.
fn pairs_at(ctl: &CtlRunner, revision: i64) -> Result<Result<Value, String>> {
    let revision = format!("--rev={revision}");
    let output = ctl.run_with(&["get", "", "--prefix", &revision, "-w", "json"], "");
    if output.code != 0 {
        return Ok(Err(output.err));
    }

    let range: Value = serde_json::from_str(&output.out)?;
    Ok(Ok(range["kvs"].clone()))
}

/// Returns the id, the granted TTL and the keys of a lease.
fn lease(ctl: &CtlRunner, id: &str) -> Result<(Value, Value, Value)> {
    let lease = ctl.json(&["lease", "timetolive", id, "--keys"])?;
    Ok((
        lease["id"].clone(),
        lease["granted-ttl"].clone(),
        lease["keys"].clone(),
    ))
}

fn content(ctl: &CtlRunner, compacted: i64, newest: i64) -> Result<MigratedContent> {
    // An old etcd has lost the deletes of the compacted revision, so a watch can't start there.
    let start = format!("--rev={}", compacted + 1);
    let mut watch = ctl.start(&["watch", "", "--prefix", &start]);
    let mut events = Vec::new();
    while events.last().is_none_or(|line| line != LAST) {
        events.push(watch.line());
    }

    let mut ids = leases(ctl)?;
    ids.sort();

    Ok(MigratedContent {
        revisions: (compacted - 1..=newest + 1)
            .map(|revision| pairs_at(ctl, revision))
            .collect::<Result<_>>()?,
        events,
        leases: ids.iter().map(|id| lease(ctl, id)).collect::<Result<_>>()?,
        accounts: vec![
            ctl.run(&["user", "list"])?,
            ctl.run(&["user", "get", "reader"])?,
            ctl.run(&["role", "list"])?,
            ctl.run(&["role", "get", "readers"])?,
        ],
    })
}

fn leases(ctl: &CtlRunner) -> Result<Vec<String>> {
    Ok(ctl
        .run(&["lease", "list"])?
        .lines()
        .skip(1)
        .map(str::to_owned)
        .collect())
}

/// Writes revisions 2 to 9 and compacts the first of them.
fn fill(ctl: &CtlRunner) -> Result<()> {
    ctl.prints(&["put", "a", "1"], "OK\n")?;
    ctl.prints(&["put", "a", "2"], "OK\n")?;
    ctl.prints(&["put", "b", "1"], "OK\n")?;
    ctl.prints(&["del", "b"], "1\n")?;
    let txn = ctl.run_with(&["txn"], "\nput c 1\nput d 1\n\n\n");
    ensure!(txn.code == 0, "{txn:?}");

    for ttl in ["5000", "6000"] {
        let granted = ctl.run(&["lease", "grant", ttl])?;
        let lease = granted.split_whitespace().nth(1).context("no lease id")?;
        ctl.prints(&["put", "held", ttl, &format!("--lease={lease}")], "OK\n")?;
    }

    // Larger than a page of etcd's database.
    ctl.prints(&["put", "large", &"x".repeat(20_000)], "OK\n")?;
    ctl.prints(&["compaction", "3", "--physical"], "compacted revision 3\n")?;
    ctl.prints(&["put", "last", LAST], "OK\n")?;

    for command in [
        "user add root:secret",
        "user add reader:password",
        "role add readers",
        "role grant-permission readers read a c",
        "user grant-role root root",
        "user grant-role reader readers",
        "auth enable",
    ] {
        ctl.run(&command.split(' ').collect::<Vec<_>>())?;
    }
    Ok(())
}

/// Returns stentorctl with a login of the form `NAME:PASSWORD`.
fn logged_in(server: &Server, login: &str) -> CtlRunner {
    let flags = ["--user".to_owned(), login.to_owned()];
    CtlRunner::new(programs::stentorctl(), &server.endpoint()).with_flags(&flags)
}

fn root(server: &Server) -> CtlRunner {
    logged_in(server, "root:secret")
}

/// Checks that users can log in with their passwords and have their permissions.
fn check_logins(server: &Server) -> Result<()> {
    logged_in(server, "reader:password").prints(&["get", "a", "--print-value-only"], "2\n")?;
    for (user, command, error) in [
        ("reader:password", ["put", "a", "3"], "permission denied"),
        ("reader:secret", ["get", "a", "b"], "authentication failed"),
    ] {
        let refused = logged_in(server, user).run_with(&command, "");
        ensure!(
            refused.code != 0 && refused.err.contains(error),
            "{user} {command:?}: {refused:?}"
        );
    }
    Ok(())
}

/// Waits until a lease has less than its full TTL.
fn check_countdown(ctl: &CtlRunner) -> Result<()> {
    let id = leases(ctl)?.pop().context("no lease")?;
    let deadline = Instant::now() + COUNTDOWN;
    loop {
        let lease = ctl.json(&["lease", "timetolive", &id])?;
        let (left, granted) = (lease["ttl"].as_i64(), lease["granted-ttl"].as_i64());
        if left.context("no TTL")? < granted.context("no granted TTL")? {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "the lease doesn't expire: {lease}"
        );
    }
}

/// Restores a snapshot into a new server, which is not started yet. `restorer` may be a tool of etcd or Stentor.
fn restored(server: &Path, restorer: &CtlRunner, file: &Path, flags: &[&str]) -> Result<Server> {
    let server = Server::new(server, &[])?;
    let Peer {
        name, url, cluster, ..
    } = server.peer.as_ref().context("no peer URL")?;

    let data = server.data_dir();
    let (file, data) = (file.to_string_lossy(), data.to_string_lossy());
    let place = [
        "--name",
        name,
        "--initial-cluster",
        cluster,
        "--initial-advertise-peer-urls",
        url,
    ];

    let restore = ["snapshot", "restore", &file, "--data-dir", &data];
    restorer.run(&[&restore[..], &place, flags].concat())?;
    Ok(server)
}

fn move_and_back(release: &Release) -> Result<()> {
    let stentor = programs::stentor();
    let ctl = programs::stentorctl();
    let Release { etcd, etcdctl, .. } = release;
    let etcdutl = release
        .restorer()
        .context("the variable for etcdutl is not set")?;

    let directory = tempfile::tempdir()?;
    let from_etcd = directory.path().join("from-etcd.db");
    let from_stentor = directory.path().join("from-stentor.snap");
    let for_etcd = directory.path().join("for-etcd.db");

    let old = Server::start(etcd, &[])?;
    fill(&CtlRunner::new(ctl, &old.endpoint()))?;
    let newest = 10;
    let expected = content(&root(&old), 3, newest)?;
    let readable = expected.revisions.iter().filter(|pairs| pairs.is_ok());
    ensure!(readable.count() == 8, "{expected:?}");
    ensure!(
        expected.leases.len() == 2 && expected.events.contains(&"DELETE".to_owned()),
        "{expected:?}"
    );

    let flags = ["--user".to_owned(), "root:secret".to_owned()];
    let saver = CtlRunner::new(etcdctl, &old.endpoint()).with_flags(&flags);
    saver.run(&["snapshot", "save", &from_etcd.to_string_lossy()])?;
    drop(old);

    let offline = CtlRunner::offline(ctl);
    let status = offline.json(&["snapshot", "status", &from_etcd.to_string_lossy()])?;
    ensure!(
        status["revision"] == newest && status["totalKey"] == 6,
        "{status}"
    );

    let mut new = restored(stentor, &offline, &from_etcd, &["--bump-revision=0"])?;
    new.restart()?;
    assert_eq!(content(&root(&new), 3, newest)?, expected);
    check_logins(&new)?;
    check_countdown(&root(&new))?;
    root(&new).run(&["snapshot", "save", &from_stentor.to_string_lossy()])?;
    drop(new);

    offline.run(&[
        "snapshot",
        "export",
        &from_stentor.to_string_lossy(),
        &for_etcd.to_string_lossy(),
    ])?;
    let mut back = restored(etcd, &CtlRunner::offline(&etcdutl), &for_etcd, &[])?;

    // The database file of a member has no hash.
    let database = back.data_dir().join("member/snap/db");
    ensure!(
        restored(stentor, &offline, &database, &[]).is_err(),
        "the missing hash was ignored"
    );
    let mut copy = restored(
        stentor,
        &offline,
        &database,
        &["--bump-revision=0", "--skip-hash-check"],
    )?;

    back.restart()?;
    assert_eq!(content(&root(&back), 3, newest)?, expected);
    check_logins(&back)?;
    check_countdown(&root(&back))?;
    drop(back);

    copy.restart()?;
    assert_eq!(content(&root(&copy), 3, newest)?, expected);
    Ok(())
}

#[test]
fn data_moves_from_etcd_and_back() -> Result<()> {
    Release::all_or_skip()
        .iter()
        .try_for_each(|release| move_and_back(release).with_context(|| format!("{release:?}")))
}
