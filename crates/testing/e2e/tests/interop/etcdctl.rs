//! Checks output and exit codes of unmodified etcdctl versions and of stentorctl with the server.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use stentor_harness::process::{Running, Server, Signal};
use stentor_harness::programs::{self, Release};

use super::tool::{CtlRunner, all_tools};

/// Runs `check` with each tool, on a new server each.
fn with_each(check: fn(&CtlRunner, &Server) -> Result<()>) -> Result<()> {
    all_tools().iter().try_for_each(|tool| {
        let server = Server::start(programs::stentor(), &[])?;
        check(&CtlRunner::new(tool, &server.endpoint()), &server)
            .with_context(|| tool.display().to_string())
    })
}

fn number(value: &Value, path: &str) -> Result<i64> {
    value
        .pointer(path)
        .and_then(Value::as_i64)
        .with_context(|| format!("no number {path} in {value}"))
}

#[test]
fn keys_are_written_read_and_deleted() -> Result<()> {
    with_each(|tool, _| {
        tool.prints(&["put", "a", "1"], "OK\n")?;
        tool.prints(&["put", "a", "2", "--prev-kv"], "OK\na\n1\n")?;
        tool.prints(&["put", "b", "3"], "OK\n")?;

        tool.prints(&["get", "a"], "a\n2\n")?;
        tool.prints(&["get", "a", "--rev=2"], "a\n1\n")?;
        tool.prints(&["get", "missing"], "")?;
        tool.prints(&["get", "", "--prefix", "--order=DESCEND"], "b\n3\na\n2\n")?;
        tool.prints(
            &["get", "a", "--from-key", "--limit=1", "--print-value-only"],
            "2\n",
        )?;
        tool.prints(&["get", "", "--prefix", "--keys-only"], "a\n\nb\n\n")?;
        let count = tool.run(&["get", "", "--prefix", "-w", "fields"])?;
        ensure!(count.contains("\"Count\" : 2"), "{count}");

        tool.prints(&["del", "a", "z"], "2\n")?;
        tool.prints(&["del", "a"], "0\n")?;

        let refused = tool.run_with(&["get", "a", "--rev=999"], "");
        assert_eq!(refused.code, 1);
        ensure!(
            refused
                .err
                .contains("required revision is a future revision"),
            "{refused:?}"
        );
        Ok(())
    })
}

/// Returns the lines of the next event.
fn event(watch: &mut Running) -> [String; 3] {
    [(); 3].map(|()| watch.line())
}

/// Starts to watch a prefix, and waits for a first event.
fn watch(tool: &CtlRunner, prefix: &str) -> Result<Running> {
    let revision = number(&tool.json(&["put", prefix, "first"])?, "/header/revision")?;
    let mut watch = tool.start(&["watch", "--prefix", prefix, &format!("--rev={revision}")]);
    assert_eq!(event(&mut watch), ["PUT", prefix, "first"]);
    Ok(watch)
}

#[test]
fn only_watches_that_have_missed_a_change_end_after_a_compaction_and_a_restart() -> Result<()> {
    for program in all_tools() {
        let mut server = Server::start(programs::stentor(), &[])?;
        let tool = CtlRunner::new(&program, &server.endpoint());
        let mut quiet = watch(&tool, "/task/1/")?;
        let busy = watch(&tool, "/task/2/")?;

        quiet.signal(Signal::STOP);
        busy.signal(Signal::STOP);
        server.restart()?;
        tool.run(&["put", "/task/2/a", "missed"])?;
        tool.run(&["del", "/task/2/a"])?;
        tool.run(&["put", "/other", "v"])?;
        tool.run(&["compaction", "--physical", "6"])?;
        server.restart()?;

        quiet.signal(Signal::CONT);
        busy.signal(Signal::CONT);
        tool.run(&["put", "/task/1/a", "next"])?;
        assert_eq!(
            event(&mut quiet),
            ["PUT", "/task/1/a", "next"],
            "{}",
            program.display()
        );

        let ended = busy.end();
        ensure!(ended.err.contains("compacted"), "{ended:?}");
    }
    Ok(())
}

#[test]
fn transactions_execute_the_matching_branch() -> Result<()> {
    with_each(|tool, _| {
        tool.prints(&["put", "a", "1"], "OK\n")?;

        let done = tool.run_with(
            &["txn"],
            "value(\"a\") = \"1\"\n\nput b 2\nget a\n\ndel a\n\n",
        );
        assert_eq!(
            (done.code, done.out.as_str()),
            (0, "SUCCESS\n\nOK\n\na\n1\n"),
            "{}",
            done.err
        );

        let done = tool.run_with(
            &["txn"],
            "version(\"a\") > \"5\"\n\nput b 2\n\ndel a\nget b\n\n",
        );
        assert_eq!(
            (done.code, done.out.as_str()),
            (0, "FAILURE\n\n1\n\nb\n2\n"),
            "{}",
            done.err
        );
        Ok(())
    })
}

#[test]
fn leases_are_granted_renewed_and_revoked() -> Result<()> {
    with_each(|tool, _| {
        let granted = tool.run(&["lease", "grant", "100"])?;
        let id = granted
            .split_whitespace()
            .nth(1)
            .context("no lease id")?
            .to_owned();
        assert_eq!(granted, format!("lease {id} granted with TTL(100s)\n"));

        tool.prints(&["put", "held", "x", &format!("--lease={id}")], "OK\n")?;
        tool.prints(
            &["lease", "keep-alive", "--once", &id],
            &format!("lease {id} keepalived with TTL(100)\n"),
        )?;
        let left = tool.run(&["lease", "timetolive", "--keys", &id])?;
        ensure!(
            left.contains("TTL(100s)") && left.contains("[held]"),
            "{left}"
        );
        tool.prints(&["lease", "list"], &format!("found 1 leases\n{id}\n"))?;

        tool.prints(&["lease", "revoke", &id], &format!("lease {id} revoked\n"))?;
        tool.prints(&["get", "held"], "")?;
        let gone = tool.run_with(&["lease", "revoke", &id], "");
        assert_eq!(gone.code, 1);
        ensure!(gone.err.contains("requested lease not found"), "{gone:?}");
        Ok(())
    })
}

#[test]
fn compacted_revisions_are_unavailable() -> Result<()> {
    with_each(|tool, _| {
        for value in ["1", "2", "3"] {
            tool.prints(&["put", "a", value], "OK\n")?;
        }
        tool.prints(&["compaction", "3"], "compacted revision 3\n")?;
        tool.prints(&["compaction", "--physical", "4"], "compacted revision 4\n")?;

        let refused = tool.run_with(&["get", "a", "--rev=2"], "");
        assert_eq!(refused.code, 1);
        ensure!(
            refused.err.contains("required revision has been compacted"),
            "{refused:?}"
        );

        let watch = tool.run_with(&["watch", "a", "--rev=2"], "");
        ensure!(
            watch.code != 0 && watch.err.contains("required revision has been compacted"),
            "{watch:?}"
        );
        Ok(())
    })
}

#[test]
fn endpoints_and_members_report_their_state() -> Result<()> {
    with_each(|tool, server| {
        tool.prints(&["put", "a", "1"], "OK\n")?;

        let health = tool.run_with(&["endpoint", "health"], "");
        assert_eq!(health.code, 0, "{health:?}");
        ensure!(
            format!("{}{}", health.out, health.err)
                .contains("is healthy: successfully committed proposal")
        );

        let status = tool.json(&["endpoint", "status"])?;
        assert_eq!(number(&status, "/0/Status/header/revision")?, 2);
        ensure!(number(&status, "/0/Status/dbSize")? > 0, "{status}");
        let leader = status.pointer("/0/Status/leader").cloned();
        ensure!(
            leader.is_some() && leader == status.pointer("/0/Status/header/member_id").cloned(),
            "{status}"
        );

        let hash = tool.json(&["endpoint", "hashkv"])?;
        ensure!(number(&hash, "/0/HashKV/hash")? != 0, "{hash}");

        let members = tool.json(&["member", "list"])?;
        assert_eq!(members.pointer("/members/0/name"), Some(&json!("default")));
        assert_eq!(
            members.pointer("/members/0/clientURLs"),
            Some(&json!([server.endpoint()]))
        );
        let listed = tool.run(&["member", "list"])?;
        assert_eq!(listed.lines().count(), 1);
        ensure!(listed.contains(", started, default, "), "{listed}");
        Ok(())
    })
}

#[test]
fn defragmentation_and_snapshots_succeed() -> Result<()> {
    with_each(|tool, server| {
        tool.prints(&["put", "a", "1"], "OK\n")?;
        tool.prints(&["alarm", "list"], "")?;
        tool.prints(&["alarm", "disarm"], "")?;

        let done = tool.run(&["defrag"])?;
        ensure!(
            done.starts_with("Finished defragmenting etcd member"),
            "{done}"
        );
        tool.prints(&["get", "a"], "a\n1\n")?;

        let file = server.data_dir().with_file_name("snapshot.db");
        let path = file.to_string_lossy();
        let saved = tool.run(&["snapshot", "save", &path])?;
        ensure!(saved.contains("Snapshot saved at"), "{saved}");
        // etcdctl requires blocks of 512 bytes, followed by a 32-byte hash.
        let bytes = std::fs::metadata(&file)?.len();
        assert_eq!((bytes % 512, bytes > 512), (32, true), "{bytes} bytes");
        Ok(())
    })
}

#[test]
fn users_have_the_permissions_of_their_roles() -> Result<()> {
    with_each(|tool, _| {
        tool.prints(&["user", "add", "root:secret"], "User root created\n")?;
        tool.prints(
            &["user", "grant-role", "root", "root"],
            "Role root is granted to user root\n",
        )?;

        tool.prints(&["role", "add", "worker"], "Role worker created\n")?;
        let grant = [
            "role",
            "grant-permission",
            "worker",
            "readwrite",
            "/task/",
            "--prefix",
        ];
        tool.prints(&grant, "Role worker updated\n")?;

        tool.prints(&["user", "add", "me:mine"], "User me created\n")?;
        tool.prints(
            &["user", "grant-role", "me", "worker"],
            "Role worker is granted to user me\n",
        )?;
        tool.prints(&["auth", "enable"], "Authentication Enabled\n")?;

        tool.prints(&["--user=me:mine", "put", "/task/1", "x"], "OK\n")?;
        for (arguments, message) in [
            (
                &["--user=me:mine", "get", "/other"][..],
                "permission denied",
            ),
            (
                &["--user=me:mine", "get", "/", "--prefix"],
                "permission denied",
            ),
            (&["--user=me:mine", "user", "list"], "permission denied"),
            (
                &["--user=me:wrong", "get", "/task/1"],
                "authentication failed, invalid user ID or password",
            ),
            (&["get", "/task/1"], "user name is empty"),
        ] {
            let refused = tool.run_with(arguments, "");
            ensure!(
                refused.code != 0 && refused.err.contains(message),
                "{arguments:?}: {refused:?}"
            );
        }

        tool.prints(
            &["--user=root:secret", "user", "get", "me"],
            "User: me\nRoles: worker\n",
        )?;
        tool.prints(
            &["--user=root:secret", "user", "delete", "me"],
            "User me deleted\n",
        )?;
        tool.prints(
            &["--user=root:secret", "auth", "disable"],
            "Authentication Disabled\n",
        )?;
        tool.prints(&["get", "/task/1"], "/task/1\nx\n")
    })
}

#[test]
#[ignore = "takes a minute"]
fn performance_checks_remove_their_keys() -> Result<()> {
    let Some(release) = Release::newest_or_skip() else {
        return Ok(());
    };
    let server = Server::start(programs::stentor(), &[])?;
    let tool = CtlRunner::new(&release.etcdctl, &server.endpoint());
    // Its result depends on the machine.
    let check = tool.run_with(&["check", "perf", "--load=s"], "");

    let revision = number(&tool.json(&["get", "any"])?, "/header/revision")?;
    assert!(revision > 1, "no key was written: {check:?}");
    tool.prints(
        &["get", "/etcdctl-check-perf/", "--prefix", "--keys-only"],
        "",
    )
}
