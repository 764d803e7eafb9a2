//! The client's example of an agent, which is away while its history is compacted or replaced.

use std::time::Duration;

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

    let (report, mut reports) = mpsc::unbounded_channel();
    let script = async {
        assert_eq!(
            lines_before(&mut reports, "start withdrawn").await?,
            ["reset", "start kept"]
        );

        server.unreachable();
        away.await?;
        server.put("/task/17/x", "").await?;
        server.reachable();

        let mut lines = lines_before(&mut reports, "start x").await?;
        server.put("/task/17/y", "").await?;
        lines.extend(lines_before(&mut reports, "start y").await?);
        Ok(lines)
    };

    let client = server.client();
    let dir = tempfile::tempdir()?;
    tokio::select! {
        ended = example::run(&client, dir.path(), |line| drop(report.send(line))) => Err(format!("it ended: {ended:?}").into()),
        lines = script => lines,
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
