//! The client's example of an agent: what it does after an absence, with odd keys, and without its permission.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use stentor_client::admin::Permission;
use stentor_client::{Client, KeyRange};
use stentor_testkit::TestServer;
use tokio::sync::mpsc;

#[path = "../../../client/examples/agent.rs"]
mod example;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Number of lasting tasks, and of short-lived ones. Ten of each arrive per second.
const TASKS: usize = 200;

/// Starts the agent with two tasks. Returns what it reports of the time in which it was away.
async fn reports(server: &TestServer, away: impl Future<Output = Result>) -> Result<Vec<String>> {
    server.put("/task/17/kept", "").await?;
    server.put("/task/17/withdrawn", "").await?;

    let dir = tempfile::tempdir()?;
    with_agent(&server.client(), dir.path(), async |reports| {
        assert_eq!(
            lines_before(reports, "start withdrawn").await?,
            ["reset", "start kept"]
        );

        server.unreachable();
        away.await?;
        server.put("/task/17/x", "").await?;
        server.reachable();

        let mut lines = lines_before(reports, "start x").await?;
        server.put("/task/17/y", "").await?;
        lines.extend(lines_before(reports, "start y").await?);
        Ok(lines)
    })
    .await
}

/// Runs the agent beside a script that reads its reports, until the script ends.
async fn with_agent<T>(
    client: &Client,
    dir: &Path,
    script: impl AsyncFnOnce(&mut mpsc::UnboundedReceiver<String>) -> Result<T>,
) -> Result<T> {
    let (report, mut reports) = mpsc::unbounded_channel();
    tokio::select! {
        ended = example::run(client, dir, |line| drop(report.send(line))) => Err(format!("it ended: {ended:?}").into()),
        result = script(&mut reports) => result,
    }
}

/// Waits for the report `last`, and returns the reports before it.
async fn lines_before(
    reports: &mut mpsc::UnboundedReceiver<String>,
    last: &str,
) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    loop {
        let next = tokio::time::timeout(Duration::from_secs(600), reports.recv()).await?;
        let line = next.ok_or("it ended")?;
        if line == last {
            return Ok(lines);
        }
        lines.push(line);
    }
}

async fn tasks_and_a_compaction(server: &TestServer) -> Result {
    server.delete("/task/17/withdrawn").await?;
    for n in 0..TASKS {
        server.put(format!("/task/17/lasting-{n:03}"), "").await?;
        server.put(format!("/task/17/short-{n:03}"), "").await?;
        server.delete(format!("/task/17/short-{n:03}")).await?;
        server.put(format!("/task/18/{n}"), "").await?;
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    server.compact().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn with_retained_history_the_agent_misses_nothing() -> Result {
    let server = TestServer::start_with(&["--history-retention=24h"]).await?;
    let mut expected = vec!["stop withdrawn".to_owned()];
    for n in 0..TASKS {
        let lines = ["start lasting", "start short", "stop short"];
        expected.extend(lines.map(|line| format!("{line}-{n:03}")));
    }

    assert_eq!(
        reports(&server, tasks_and_a_compaction(&server)).await?,
        expected
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn without_retained_history_the_agent_sees_one_gap_and_each_lasting_task_once() -> Result {
    let server = TestServer::start().await?;
    let mut lines = reports(&server, tasks_and_a_compaction(&server)).await?;

    let gap = lines.remove(0);
    assert!(gap.starts_with("gap after revision 3"), "{gap}");

    let mut expected: Vec<_> = (0..TASKS)
        .map(|n| format!("start lasting-{n:03}"))
        .collect();
    expected.push("stop withdrawn".to_owned());
    lines.sort();
    assert_eq!(lines, expected);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn after_a_restore_the_agent_stops_the_lost_tasks() -> Result {
    let server = TestServer::start_with(&["--history-retention=24h"]).await?;
    let backup = server.save()?;
    let lines = reports(&server, async { Ok(server.restore(&backup).await?) }).await?;
    assert!(
        lines[0].starts_with("reset: the store's history was replaced"),
        "{lines:?}"
    );
    assert_eq!(lines[1..], ["stop kept", "stop withdrawn"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn names_are_encoded_and_values_are_kept_exactly() -> Result {
    let server = TestServer::start().await?;
    let longest = "x".repeat(255);
    let too_long_once_encoded = "/".repeat(86);
    let names: [&[u8]; 7] = [
        b"",
        b"\0%\xff",
        b"..",
        too_long_once_encoded.as_bytes(),
        b"logs.rotate",
        b"web/0",
        longest.as_bytes(),
    ];
    for name in names {
        server
            .put([b"/task/17/", name].concat(), b"\0\xff\n".to_vec())
            .await?;
    }

    let dir = tempfile::tempdir()?;
    let tasks = dir.path().join("tasks");
    with_agent(&server.client(), dir.path(), async |reports| {
        let lines = lines_before(reports, &format!("start {longest}")).await?;
        let expected = ["%00%25%FF", "%2E.", "logs.rotate", "web%2F0"];
        assert_eq!(lines[1..], expected.map(|name| format!("start {name}")));
        assert_eq!(fs::read(tasks.join("web%2F0"))?, b"\0\xff\n");

        server.delete("/task/17/web/0").await?;
        lines_before(reports, "stop web%2F0").await?;
        assert!(!tasks.join("web%2F0").exists());
        Ok(())
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn the_state_is_private_even_if_it_was_not_before() -> Result {
    let server = TestServer::start().await?;
    server.put("/task/17/first", "").await?;
    let parent = tempfile::tempdir()?;
    let dir = parent.path().join("state");
    let mode =
        |name: &str| fs::metadata(dir.join(name)).map(|file| file.permissions().mode() & 0o777);
    let state = [
        ("tasks", 0o700),
        ("tasks/first", 0o600),
        ("position", 0o600),
    ];

    for next_task in ["second", "third"] {
        with_agent(&server.client(), &dir, async |reports| {
            server.put(format!("/task/17/{next_task}"), "").await?;
            lines_before(reports, &format!("start {next_task}")).await
        })
        .await?;

        for (name, expected) in state {
            assert_eq!(mode(name)?, expected, "{name} after the {next_task} task");
            fs::set_permissions(dir.join(name), Permissions::from_mode(0o755))?;
        }
    }
    assert_eq!(mode("")?, 0o700);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_starts_without_its_permission_waits_for_it() -> Result {
    let server = TestServer::start_with(&["--bcrypt-cost=4"]).await?;
    server.put("/task/17/logs", "rotate").await?;
    let root = server.builder().credentials("root", "secret").build()?;
    let anyone = server.client();
    for name in ["root", "agent"] {
        anyone.user_add(name, "secret").await?;
        anyone.role_add(name).await?;
        anyone.user_grant_role(name, name).await?;
    }
    anyone.auth_enable().await?;

    let client = server.builder().credentials("agent", "secret").build()?;
    let dir = tempfile::tempdir()?;
    with_agent(&client, dir.path(), async |reports| {
        // The clock is paused, so this ends only once the agent has been refused and is idle.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let permission = Permission::read(KeyRange::prefix("/task/17/"));
        root.role_grant_permission("agent", permission).await?;

        assert_eq!(lines_before(reports, "start logs").await?, ["reset"]);
        Ok(())
    })
    .await
}
