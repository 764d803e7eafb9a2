//! The shell agent of the guide with odd keys, with files that others could read, and without its permission.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use stentor_harness::process::{Running, Server};

use crate::guide::shell;
use crate::harness::{Tool, stentor, words};

const AGENT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/guides/agents/agent.sh"
);

/// Returns the command that runs the agent in the server's directory. Its output includes its standard error.
fn agent(server: &Server) -> Command {
    shell(&format!("umask 022; exec sh '{AGENT}' state"), server)
}

fn ok(server: &Server, line: &str) {
    Tool::ours().ok(&server.address(), &words(line));
}

#[test]
fn names_are_encoded_and_values_are_kept_exactly() {
    let server = stentor(&[]);
    let longest = "x".repeat(255);
    let too_long_once_encoded = "/".repeat(86);
    let names = [
        "",
        r"\x00%\xff",
        "..",
        &too_long_once_encoded,
        "logs.rotate",
        "web/0",
        &longest,
    ];
    let puts = names.map(|name| format!("put \"/task/17/{name}\" \"\\x00\\xff\\n\"\n"));
    let run = Tool::ours().run(
        &server.address(),
        &["txn"],
        &format!("\n{}\n\n", puts.concat()),
    );
    assert_eq!(run.code, 0, "{run:?}");

    let mut agent = Running::start(&mut agent(&server));
    let output = agent.until(&format!("start {longest}\n"));
    let started = Vec::from_iter(
        output
            .lines()
            .filter_map(|line| line.strip_prefix("start ")),
    );
    assert_eq!(
        started,
        ["%00%25%FF", "%2E.", "logs.rotate", "web%2F0", &longest]
    );
    assert_eq!(output.matches("skipping").count(), 2, "{output}");
    let task = server.path("state/tasks/web%2F0");
    assert_eq!(fs::read(&task).unwrap(), b"\0\xff\n");

    ok(&server, "del /task/17/web/0");
    agent.until("stop web%2F0\n");
    assert!(!task.exists());
}

#[test]
fn the_tasks_are_private_even_if_they_were_not_before() {
    let server = stentor(&[]);
    let mode = |name| {
        fs::metadata(server.path(name))
            .unwrap()
            .permissions()
            .mode()
            & 0o077
    };

    for task in ["first", "second"] {
        ok(&server, &format!("put /task/17/{task} 1"));
        let mut agent = Running::start(&mut agent(&server));
        agent.find_line("start", |line| {
            (line == format!("start {task}")).then_some(())
        });

        for name in ["state/tasks", "state/stale", "state/tasks/first"] {
            assert_eq!(mode(name), 0, "{name} after the {task} task");
            fs::set_permissions(server.path(name), Permissions::from_mode(0o755)).unwrap();
        }
    }
    assert_eq!(mode("state"), 0);
}

#[test]
fn an_agent_that_starts_without_its_permission_waits_for_it() {
    let server = stentor(&["--bcrypt-cost=4"]);
    for line in [
        "put /task/17/logs rotate",
        "user add root:secret",
        "user add agent:secret",
        "role add agent",
        "user grant-role agent agent",
        "auth enable",
    ] {
        ok(&server, line);
    }

    let mut agent = Running::start(agent(&server).env("ETCDCTL_USER", "agent:secret"));
    let line = agent.line();
    assert!(line.contains("permission denied"), "{line}");

    ok(
        &server,
        "--user=root:secret role grant-permission agent read /task/17/ --prefix",
    );
    agent.until("start logs\n");
}
