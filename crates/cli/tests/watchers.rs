//! Tests `stentorctl watchers`, which requires a Stentor server.

use std::time::Instant;

use serde_json::Value;
use stentor_harness::process::{Running, Server, TIMEOUT};

use crate::harness::{Tool, stentor};

fn watch(server: &Server, args: &[&str]) -> Running {
    Tool::ours().start(&server.address(), &[&["watch"], args].concat())
}

/// Repeats the command until the first line of its output contains `summary`. Returns the lines of the table.
fn rows(server: &Server, args: &[&str], summary: &str) -> Vec<String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let out = Tool::ours().ok(&server.address(), &[&["watchers"], args].concat());
        let mut lines = out.lines();
        if lines.next().is_some_and(|first| first.contains(summary)) {
            return lines
                .filter(|line| !line.is_empty() && !line.starts_with("Synced means"))
                .map(str::to_owned)
                .collect();
        }
        assert!(Instant::now() < deadline, "no {summary:?} in {out}");
    }
}

/// Returns the words of the row that has this range.
fn row(rows: &[String], range: &str) -> Vec<String> {
    let Some(row) = rows.iter().find(|row| row.contains(range)) else {
        panic!("no {range} in {rows:#?}");
    };
    row.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn lists_the_watchers_of_a_server() {
    let server = stentor(&[]);
    assert_eq!(
        rows(&server, &[], "streams 0; watchers 0 ").len(),
        1,
        "the head of a table alone"
    );

    let mut pods = watch(&server, &["/pods/", "--prefix", "--prev-kv"]);
    let _node = watch(&server, &["/nodes/1"]);
    let all = rows(
        &server,
        &[],
        "watchers 2 (synced 2, unsynced 0, blocked 0), matching 2; all events sent;",
    );
    assert!(
        all.len() == 3 && all[0].starts_with("STREAM  PEER "),
        "{all:#?}"
    );

    let pods_row = row(&all, " \"/pods/\"... ");
    assert!(pods_row[1].starts_with("127.0.0.1:"), "{pods_row:?}");
    assert!(pods_row[2].starts_with("stentorctl"), "{pods_row:?}");
    // Columns after the id: range, state, lag, behind, next revision, events, bytes, options.
    assert_eq!(
        pods_row[4..],
        [
            "0",
            "\"/pods/\"...",
            "synced",
            "0",
            "-",
            "2",
            "0",
            "0",
            "B",
            "prev-kv,progress-notify"
        ]
    );
    assert_eq!(row(&all, " \"/nodes/1\" ")[6], "synced");

    Tool::ours().ok(&server.address(), &["put", "/pods/a", "1"]);
    pods.until("1\n");
    let some = rows(
        &server,
        &["--prefix", "/pods/"],
        "watchers 2 (synced 2, unsynced 0, blocked 0), matching 1;",
    );
    assert_eq!(some.len(), 2, "{some:#?}");
    assert_eq!(
        row(&some, " \"/pods/\"... ")[9..11],
        ["3", "1"],
        "the next revision, and one event"
    );
    assert_eq!(rows(&server, &["/services/"], "matching 0;").len(), 1);
}

/// Reads a live view until `is_expected` accepts the watchers of a survey, and returns them.
fn await_survey(follow: &mut Running, what: &str, is_expected: fn(&[Value]) -> bool) -> Vec<Value> {
    follow.find_line(what, |line| {
        let survey: Value = serde_json::from_str(line).unwrap();
        let watchers = survey["watchers"].as_array().unwrap();
        assert_eq!(survey["totals"]["matching"], watchers.len());
        is_expected(watchers).then(|| watchers.clone())
    })
}

#[test]
fn a_live_json_view_prints_a_line_per_survey() {
    let server = stentor(&[]);
    let args = ["watchers", "--follow", "--interval=100ms", "-w", "json"];
    let mut follow = Tool::ours().start(&server.address(), &args);
    await_survey(&mut follow, "no watcher matches", <[Value]>::is_empty);

    let mut watching = watch(&server, &["a"]);
    let there = await_survey(&mut follow, "watcher", |watchers| !watchers.is_empty());
    assert_eq!(
        (&there[0]["key"], &there[0]["state"]),
        (&"YQ==".into(), &"synced".into()),
        "{there:?}"
    );

    Tool::ours().ok(&server.address(), &["put", "a", "1"]);
    watching.until("1\n");
    await_survey(&mut follow, "event sent", |watchers| {
        watchers.iter().any(|watcher| watcher["events"] == 1)
    });

    drop(watching);
    await_survey(&mut follow, "end of the watcher", <[Value]>::is_empty);
}
