//! Runs read-only commands with both tools on the same server. Repeats them until the results are equal, because the
//! reported sizes change over time.

use std::time::Instant;

use stentor_harness::process::{Run, Server, TIMEOUT};

use crate::compare::{Ignored, normal};
use crate::harness::{Tool, available_etcdctls, etcd_or_skip};

fn compare_tools(server: &Server, theirs: &Tool, line: &str, leave: Ignored) {
    let args: Vec<&str> = line.split(' ').collect();
    let run = |tool: &Tool| -> Run {
        normal(
            tool,
            &tool.run(&server.address(), &args, ""),
            server.port,
            leave,
        )
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (ours, expected) = (run(&Tool::ours()), run(theirs));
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
    let Some(server) = etcd_or_skip(&[]) else {
        return;
    };
    Tool::ours().ok(&server.address(), &["put", "a", "1"]);
    for theirs in available_etcdctls() {
        for line in [
            "member list",
            "member list -w json",
            "member list -w protobuf",
            "alarm list",
            "alarm list -w json",
        ] {
            compare_tools(&server, &theirs, line, Ignored::Nothing);
        }
        for line in ["alarm list -w fields", "alarm disarm"] {
            compare_tools(&server, &theirs, line, Ignored::Nothing);
        }
        if theirs.version >= 35 {
            compare_tools(&server, &theirs, "endpoint health", Ignored::Nothing);
            compare_tools(
                &server,
                &theirs,
                "endpoint health --cluster",
                Ignored::Nothing,
            );
            compare_tools(
                &server,
                &theirs,
                "endpoint health -w json",
                Ignored::Nothing,
            );
            compare_tools(
                &server,
                &theirs,
                "endpoint health -w fields",
                Ignored::Nothing,
            );
        }
        if theirs.version < 37 {
            continue;
        }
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
                compare_tools(&server, &theirs, &format!("{word}{more}"), Ignored::Nothing);
            }
        }
        compare_tools(
            &server,
            &theirs,
            "endpoint health -w table",
            Ignored::Padding,
        );
        compare_tools(
            &server,
            &theirs,
            "member list --consistency s",
            Ignored::Nothing,
        );
        compare_tools(&server, &theirs, "alarm disarm -w fields", Ignored::Nothing);
        compare_tools(&server, &theirs, "alarm disarm -w json", Ignored::Nothing);
        compare_tools(&server, &theirs, "defrag", Ignored::Nothing);
        compare_tools(
            &server,
            &theirs,
            "defrag --cluster -w json",
            Ignored::Nothing,
        );
    }
}

#[test]
fn alarm_output_matches_etcdctl() {
    let Some(server) = etcd_or_skip(&["--quota-backend-bytes=200000"]) else {
        return;
    };
    let value = "v".repeat(100_000);
    // The server updates its size only periodically.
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
        for line in [
            "alarm list -w json",
            "alarm list -w fields",
            "alarm list -w protobuf",
        ] {
            compare_tools(&server, &theirs, line, Ignored::Nothing);
        }
        // etcdctl 3.7 omits the space at the end of the line.
        compare_tools(
            &server,
            &theirs,
            "alarm list",
            if theirs.version < 37 {
                Ignored::Nothing
            } else {
                Ignored::Padding
            },
        );
        if theirs.version >= 37 {
            for more in ["", " -w json", " -w fields"] {
                compare_tools(
                    &server,
                    &theirs,
                    &format!("endpoint health{more}"),
                    Ignored::Nothing,
                );
                compare_tools(
                    &server,
                    &theirs,
                    &format!("endpoint status{more}"),
                    Ignored::Nothing,
                );
            }
            compare_tools(
                &server,
                &theirs,
                "endpoint status -w table",
                Ignored::Nothing,
            );
            compare_tools(
                &server,
                &theirs,
                "endpoint health -w table",
                Ignored::Padding,
            );
            compare_tools(
                &server,
                &theirs,
                "alarm list --hex -w fields",
                Ignored::Nothing,
            );
        }
    }
    assert!(
        Tool::ours()
            .ok(&server.address(), &["alarm", "disarm"])
            .ends_with(" alarm:NOSPACE \n")
    );
    assert_eq!(Tool::ours().ok(&server.address(), &["alarm", "list"]), "");
}
