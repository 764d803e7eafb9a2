//! Runs read-only commands with both tools on the same server. Repeats them until the results are equal, because the
//! reported sizes change over time.

use std::time::Instant;

use stentor_harness::process::{Run, Server, TIMEOUT};
use stentor_harness::programs::{self, Release};

use crate::compare::{Ignored, normal};
use crate::harness::{Tool, available_etcdctls, each_server_or_skip, start, words};

/// Runs a command, and normalizes its result.
fn run(server: &Server, tool: &Tool, line: &str, leave: Ignored) -> Run {
    let run = tool.run(&server.address(), &words(line), "");
    normal(tool, &run, server.port, leave)
}

/// Compares the whole output of each command.
fn compare_all(server: &Server, theirs: &Tool, lines: &[&str]) {
    for line in lines {
        compare_tools(server, theirs, line, Ignored::Nothing);
    }
}

fn compare_tools(server: &Server, theirs: &Tool, line: &str, leave: Ignored) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let ours = run(server, &Tool::ours(), line, leave);
        let expected = run(server, theirs, line, leave);
        if ours == expected {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "`{line}` compared with {:?}\nours: {ours:#?}\netcdctl: {expected:#?}",
            theirs.path
        );
    }
}

#[test]
fn members_and_endpoints() {
    let in_all_versions = [
        "member list",
        "member list -w json",
        "member list -w protobuf",
        "alarm list",
        "alarm list -w json",
        "alarm list -w fields",
        "alarm disarm",
    ];
    let since_35 = [
        "endpoint health",
        "endpoint health --cluster",
        "endpoint health -w json",
        "endpoint health -w fields",
    ];

    for server in each_server_or_skip() {
        Tool::ours().ok(&server.address(), &["put", "a", "1"]);
        for theirs in available_etcdctls() {
            compare_all(&server, &theirs, &in_all_versions);
            if theirs.version >= 35 {
                compare_all(&server, &theirs, &since_35);
            }
            if theirs.version >= 37 {
                compare_formats_of_37(&server, &theirs);
            }
        }
    }
}

/// Compares the commands whose output is that of etcdctl 3.7.
fn compare_formats_of_37(server: &Server, theirs: &Tool) {
    for word in [
        "endpoint status",
        "endpoint hashkv",
        "member list",
        "endpoint status --cluster",
    ] {
        for more in [
            "",
            " -w json",
            " -w fields",
            " -w table",
            " --hex",
            " --hex -w json",
            " --hex -w fields",
        ] {
            compare_tools(server, theirs, &format!("{word}{more}"), Ignored::Nothing);
        }
    }

    compare_tools(server, theirs, "endpoint health -w table", Ignored::Padding);
    let lines = [
        "member list --consistency s",
        "alarm disarm -w fields",
        "alarm disarm -w json",
        "defrag",
        "defrag --cluster -w json",
    ];
    compare_all(server, theirs, &lines);
}

#[test]
fn alarm_output_matches_etcdctl() {
    if Release::newest_or_skip().is_none() {
        return;
    }

    for binary in programs::stentor_and_etcd() {
        raise_and_disarm_alarm(&start(&binary, &["--quota-backend-bytes=200000"]));
    }
}

/// Fills a server's quota, and compares the tools while the alarm is active.
fn raise_and_disarm_alarm(server: &Server) {
    // Stentor raises the alarm only if the store is nearly full, so each value is a small part of the quota.
    let value = "v".repeat(15_000);
    // etcd updates its size only periodically.
    let deadline = Instant::now() + TIMEOUT;
    let puts =
        std::iter::repeat_with(|| Tool::ours().run(&server.address(), &["put", "k", &value], ""));
    let refused = puts
        .take_while(|_| Instant::now() < deadline)
        .find(|run| run.code != 0);
    assert_eq!(
        refused.map(|r| r.err).as_deref(),
        Some("Error: etcdserver: mvcc: database space exceeded\n")
    );

    for theirs in available_etcdctls() {
        compare_with_alarm(server, &theirs);
    }

    let disarmed = Tool::ours().ok(&server.address(), &["alarm", "disarm"]);
    assert!(disarmed.ends_with(" alarm:NOSPACE \n"));
    assert_eq!(Tool::ours().ok(&server.address(), &["alarm", "list"]), "");
}

/// Compares the commands that show an active alarm.
fn compare_with_alarm(server: &Server, theirs: &Tool) {
    let lines = [
        "alarm list -w json",
        "alarm list -w fields",
        "alarm list -w protobuf",
    ];
    compare_all(server, theirs, &lines);
    if theirs.version < 37 {
        compare_tools(server, theirs, "alarm list", Ignored::Nothing);
        return;
    }

    // etcdctl 3.7 omits the space at the end of the line.
    compare_tools(server, theirs, "alarm list", Ignored::Padding);

    for more in ["", " -w json", " -w fields"] {
        let health = format!("endpoint health{more}");
        let status = format!("endpoint status{more}");
        compare_all(server, theirs, &[&health, &status]);
    }
    compare_tools(server, theirs, "endpoint status -w table", Ignored::Nothing);
    compare_tools(server, theirs, "endpoint health -w table", Ignored::Padding);
    compare_tools(
        server,
        theirs,
        "alarm list --hex -w fields",
        Ignored::Nothing,
    );
}
