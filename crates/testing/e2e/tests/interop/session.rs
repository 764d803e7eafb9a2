//! Runs the session from the README with every tool that it names, and again after `kill -9`.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use stentor_harness::process::{Running, Server};
use stentor_harness::programs;

use super::tool::{CtlRunner, all_tools};

/// Returns the next events printed by a watch: key, create revision, revision, version and value.
fn events(watch: &mut Running, count: usize) -> Result<Vec<Value>> {
    let mut events = Vec::new();
    while events.len() < count {
        let line = watch.line();
        let response: Value =
            serde_json::from_str(&line).with_context(|| format!("not JSON: {line:?}"))?;

        for event in response["Events"].as_array().into_iter().flatten() {
            ensure!(event.get("type").is_none(), "not a PUT: {line}");
            let kv = event
                .get("kv")
                .with_context(|| format!("no pair: {line}"))?;
            let fields = ["key", "create_revision", "mod_revision", "version", "value"];
            events.push(fields.iter().map(|field| kv[field].clone()).collect());
        }
    }
    Ok(events)
}

fn session(tool: &Path) -> Result<()> {
    let mut server = Server::start(programs::stentor(), &[])?;
    let tool = CtlRunner::new(tool, &server.endpoint());
    tool.prints(&["put", "hello", "world1"], "OK\n")?;
    tool.prints(&["put", "hello", "world2"], "OK\n")?;

    let one = json!(["aGVsbG8=", 2, 2, 1, "d29ybGQx"]);
    let two = json!(["aGVsbG8=", 2, 3, 2, "d29ybGQy"]);
    let three = json!(["aGVsbG8=", 2, 4, 3, "d29ybGQz"]);
    let mut watch = tool.start(&["watch", "hello", "--rev=1", "-w", "json"]);
    assert_eq!(events(&mut watch, 2)?, [one.clone(), two.clone()]);
    tool.prints(&["put", "hello", "world3"], "OK\n")?;
    assert_eq!(events(&mut watch, 1)?.first(), Some(&three));
    drop(watch);

    server.kill();
    server.restart()?;
    let mut watch = tool.start(&["watch", "hello", "--rev=1", "-w", "json"]);
    assert_eq!(events(&mut watch, 3)?, [one, two, three]);
    tool.prints(&["put", "hello", "world4"], "OK\n")?;
    assert_eq!(
        events(&mut watch, 1)?,
        [json!(["aGVsbG8=", 2, 5, 4, "d29ybGQ0"])]
    );
    Ok(())
}

#[test]
fn the_readme_session_works_with_each_tool() -> Result<()> {
    all_tools()
        .iter()
        .try_for_each(|tool| session(tool).with_context(|| tool.display().to_string()))
}
