//! Features that etcdctl lacks or implements differently.

use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Instant;

use stentor_harness::process::{Run, Signal, TIMEOUT};

use crate::harness::{Tool, each_server, etcd_or_skip, words};

fn ours(endpoint: &str, line: &str) -> Run {
    Tool::ours().run(endpoint, &words(line), "")
}

/// Address without a listener: a reserved port that is no longer in use.
pub(crate) const UNREACHABLE: &str = "127.0.0.1:1";

/// Runs a command with increasing timeouts until `came` accepts the result.
fn run_with_timeouts(endpoint: &str, line: &str, came: impl Fn(&Run) -> bool) -> Run {
    let mut run = None;
    for milliseconds in [300, 1_000, 5_000, 20_000] {
        let done = ours(
            endpoint,
            &format!("{line} --command-timeout={milliseconds}ms"),
        );
        if came(&done) {
            return done;
        }
        run = Some(done);
    }
    panic!("{run:?}");
}

#[test]
fn errors_name_the_unreachable_server_and_use_etcdctls_exit_code() {
    let named = format!("cannot reach {UNREACHABLE}: ");
    let run = run_with_timeouts(UNREACHABLE, "get a", |run| run.err.starts_with(&named));
    assert_eq!(run.code, 1);
    assert_eq!(
        run.err.lines().nth(1),
        Some("Error: context deadline exceeded"),
        "{run:?}"
    );

    let health = ours(
        UNREACHABLE,
        "endpoint health --command-timeout=300ms -w json",
    );
    assert_eq!(health.code, 1);
    assert!(
        health.out.contains("\"health\":false")
            && health.err.ends_with("Error: unhealthy cluster\n"),
        "{health:?}"
    );

    assert_eq!(ours("", "get a --endpoints=").code, 2);
}

#[test]
fn commands_time_out_on_a_silent_server() {
    // The kernel accepts connections for this listener, but nothing responds.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let run = ours(
        &endpoint,
        "get a --command-timeout=500ms --dial-timeout=200ms",
    );
    assert_eq!(
        (run.code, run.err.lines().last()),
        (1, Some("Error: context deadline exceeded")),
        "{run:?}"
    );
}

#[test]
fn unsupported_features_are_refused() {
    let run = ours("", "get a --discovery-srv=example.org");
    assert_eq!(run.code, 4, "{run:?}");
    assert!(run.err.contains("not supported yet"), "{run:?}");
}

#[test]
fn invalid_tls_settings_are_refused_before_connecting() {
    for flag in ["--cert=x", "--key=x"] {
        let run = ours("", &format!("get a {flag}"));
        assert_eq!(
            (run.code, run.err.contains("together")),
            (128, true),
            "{run:?}"
        );
    }
    let run = ours("", "get a --cacert=/nowhere/ca.pem");
    assert_eq!(
        (run.code, run.err.contains("/nowhere/ca.pem")),
        (128, true),
        "{run:?}"
    );
}

#[test]
fn help_and_completions_need_no_server() {
    for line in [
        "--help",
        "get --help",
        "watch --help",
        "snapshot save --help",
        "lease",
        "version",
    ] {
        assert_eq!(ours("", line).code, 0, "{line}");
    }
    assert!(ours("", "watch --help").out.contains("Examples:"));

    for line in ["--help", "-h", "help", "--debug"] {
        let help = ours("", line).out;
        assert!(help.contains("\nCommands for keys:\n  get "), "{help}");
    }

    for shell in ["bash", "zsh", "fish", "powershell", "elvish"] {
        let script = ours("", &format!("completion {shell}")).out;
        assert!(script.contains("keep-alive"), "{shell}");
    }
    assert_eq!(ours("", "completion tcsh").code, 1);
}

#[test]
fn an_unsupported_output_format_prevents_the_operation() {
    for server in each_server() {
        assert_eq!(ours(&server.address(), "put a 1 -w table").code, 4);
        assert_eq!(ours(&server.address(), "get a").out, "");
    }
}

#[test]
fn the_first_responsive_endpoint_is_used() {
    for server in each_server() {
        let endpoints = format!("{UNREACHABLE},{}", server.address());
        assert_eq!(ours(&endpoints, "put a 1").out, "OK\n");
        let status = run_with_timeouts(&endpoints, "endpoint status -w json", |run| {
            run.out.contains(&server.address())
        });
        assert_eq!(status.code, 1);
        assert!(
            status.err.contains("Failed to get the status of endpoint"),
            "{status:?}"
        );
    }
}

#[test]
fn a_silent_first_endpoint_is_skipped() {
    for server in each_server() {
        // The kernel accepts connections for this listener, but nothing responds.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoints = format!("{},{}", silent.local_addr().unwrap(), server.address());
        assert_eq!(ours(&endpoints, "put a 1").out, "OK\n");
        assert_eq!(ours(&endpoints, "get a").out, "a\n1\n");
        assert_eq!(ours(&endpoints, "lease list").out, "found 0 leases\n");
    }
}

#[test]
fn tls_settings_are_ignored_for_http_endpoints() {
    for server in each_server() {
        let endpoint = server.endpoint();
        let mut get = Tool::ours().command(&endpoint, &["put", "a", "1"]);
        let put = get
            .env("ETCDCTL_CACERT", "/nowhere/ca.pem")
            .output()
            .unwrap();
        assert_eq!(String::from_utf8(put.stdout).unwrap(), "OK\n");
    }
}

#[test]
fn listing_watchers_of_etcd_explains_that_it_is_unsupported() {
    let Some(server) = etcd_or_skip(&[]) else {
        return;
    };
    for line in [
        "watchers",
        "watchers --follow",
        "watchers --streams -w json",
    ] {
        let run = ours(&server.address(), line);
        assert_eq!((run.code, run.out.as_str()), (4, ""), "{run:?}");
        assert!(
            run.err
                .starts_with("Error: this server can't list its watchers: only Stentor can."),
            "{run:?}"
        );
    }
}

#[test]
fn a_watch_survives_a_server_restart() {
    for mut server in each_server() {
        let endpoint = server.address();
        let mut watching = Tool::ours().start(&endpoint, &["watch", "w", "--prefix", "--rev=1"]);
        ours(&endpoint, "put w1 before");
        watching.until("before\n");
        server.restart().unwrap();
        ours(&endpoint, "put w2 after");
        assert_eq!(
            watching.until("after\n"),
            "PUT\nw1\nbefore\nPUT\nw2\nafter\n"
        );
    }
}

#[test]
fn a_failing_command_ends_its_watch() {
    for server in each_server() {
        ours(&server.address(), "put w 1");
        for (command, cause) in [
            ("false", "command [\"false\"] error (exit status 1)\n"),
            (
                "/nonexistent",
                "command [\"/nonexistent\"] error (fork/exec /nonexistent: no such file or directory)\n",
            ),
        ] {
            let run = ours(&server.address(), &format!("watch w --rev=1 -- {command}"));
            assert_eq!(
                (run.code, run.out.as_str(), run.err.as_str()),
                (1, "PUT\nw\n1\n", cause)
            );
        }
    }
}

/// Returns the address of a server that starts HTTP/2 connections, but never responds to requests.
fn start_silent_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let mut connections = Vec::new();
        for mut connection in listener.incoming().map_while(Result::ok) {
            connection.write_all(&SETTINGS).ok();
            connections.push(connection);
        }
    });
    endpoint
}

#[test]
fn a_snapshot_that_times_out_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("db.snap");
    let run = ours(
        &start_silent_server(),
        &format!("snapshot save {} --command-timeout=500ms", file.display()),
    );
    assert!(
        run.code == 1 && run.err.contains("context deadline exceeded"),
        "{run:?}"
    );
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn an_interrupted_snapshot_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("db.snap");
    let saving = Tool::ours().start(
        &start_silent_server(),
        &["snapshot", "save", file.to_str().unwrap()],
    );

    let deadline = Instant::now() + TIMEOUT;
    while std::fs::read_dir(dir.path()).unwrap().count() == 0 {
        assert!(
            Instant::now() < deadline,
            "the command has not created a file"
        );
        std::thread::yield_now();
    }

    saving.signal(Signal::INT);
    let run = saving.end();
    assert_eq!(
        (run.code, run.err.as_str()),
        (5, "Error: interrupted\n"),
        "{run:?}"
    );
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn snapshots_are_complete_private_and_verified() {
    let Some(server) = etcd_or_skip(&[]) else {
        return;
    };
    ours(&server.address(), "put a 1");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("db.snap");
    let name = file.display();

    let saved = ours(&server.address(), &format!("snapshot save {name}"));
    assert_eq!(saved.code, 0, "{saved:?}");
    let message = format!("Snapshot saved at {name}\n");
    assert!(saved.out.starts_with(&message), "{saved:?}");
    let meta = std::fs::metadata(&file).unwrap();
    assert_eq!(meta.permissions().mode() & 0o777, 0o600);
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        1,
        "the .part file is gone"
    );

    let status = ours("", &format!("snapshot status {name} -w json"));
    let size = format!("\"totalSize\":{}", meta.len() - 32);
    assert!(status.out.contains(&size), "{status:?}");
    assert!(
        status.out.contains("\"revision\":2,\"totalKey\":1,"),
        "{status:?}"
    );

    let restored = ours(
        "",
        &format!("snapshot restore {name} --data-dir {name}.dir"),
    );
    assert_eq!(restored.code, 0, "{restored:?}");
    let exported = ours("", &format!("snapshot export {name} {name}.db"));
    assert!(
        exported.err.contains("is a snapshot of etcd already"),
        "{exported:?}"
    );
    assert_eq!(
        ours("", &format!("snapshot export {name} {name}")).code,
        128,
        "the snapshot would be replaced"
    );

    let mut bytes = std::fs::read(&file).unwrap();
    bytes[5000] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let damaged = ours("", &format!("snapshot status {name}"));
    assert!(damaged.err.contains("damaged"));

    let two = ours(
        &format!("127.0.0.1:1,{}", server.address()),
        &format!("snapshot save {name}"),
    );
    assert_eq!(two.code, 0, "{two:?}");
    assert!(two.err.contains(&server.address()), "{two:?}");
    assert_eq!(ours("", &format!("snapshot status {name}")).code, 0);
}

#[test]
fn a_mirror_follows_its_source() {
    for (source, destination) in each_server().zip(each_server()) {
        let (here, there) = (source.address(), destination.address());
        ours(&here, "put /a/1 before");
        let mirror = ["make-mirror", "--prefix=/a/", "--dest-prefix=/b/", &there];
        let _mirroring = Tool::ours().start(&here, &mirror);
        let mut watching = Tool::ours().start(&there, &["watch", "", "--prefix", "--rev=1"]);
        watching.until("/b/1\nbefore\n");
        ours(&here, "put /a/2 after");
        watching.until("/b/2\nafter\n");
        ours(&here, "del /a/1");
        assert_eq!(
            watching.until("DELETE\n/b/1\n\n"),
            "PUT\n/b/1\nbefore\nPUT\n/b/2\nafter\nDELETE\n/b/1\n\n"
        );
    }
}

#[test]
fn passwords_authenticate_with_the_server() {
    for server in each_server() {
        let endpoint = server.address();
        assert_eq!(
            ours(&endpoint, "get a --user root:x").code,
            0,
            "users are ignored if authentication is disabled"
        );

        for line in [
            "user add root:x",
            "user grant-role root root",
            "auth enable",
        ] {
            Tool::ours().ok(&endpoint, &words(line));
        }

        assert_eq!(ours(&endpoint, "put a 1 --user root:x").out, "OK\n");
        assert_eq!(
            ours(&endpoint, "get a --user root --password x").out,
            "a\n1\n"
        );

        assert_eq!(
            ours(&endpoint, "get a").err,
            "Error: etcdserver: user name is empty (log in with --user NAME)\n"
        );
        let wrong = ours(&endpoint, "get a --user root:y");
        assert_eq!(
            wrong.err,
            "Error: etcdserver: authentication failed, invalid user ID or password\n"
        );
        assert_eq!(
            wrong.code, 2,
            "as in etcdctl, which logs in when it connects"
        );
    }
}

#[test]
fn performance_checks_write_report_and_clean_up() {
    for server in each_server() {
        let endpoint = server.address();
        let perf = ours(
            &endpoint,
            "check perf --duration=2s --auto-compact --auto-defrag",
        );
        let lines: Vec<&str> = perf.out.lines().collect();
        let result = if perf.code == 0 { "PASS" } else { "FAIL" };
        assert_eq!(lines.last(), Some(&result), "{perf:?}");
        assert!(
            lines[0].starts_with("Compacting with revision ")
                && lines.iter().any(|l| l.contains("Throughput"))
        );

        let scale = ours(&endpoint, "check datascale");
        assert_eq!(scale.code, 0, "{scale:?}");
        assert!(
            scale
                .out
                .contains("PASS: Approximate system memory used : "),
            "{scale:?}"
        );
        let left = ours(&endpoint, "get --prefix /etcdctl --count-only -w fields");
        assert!(left.out.contains("\"Count\" : 0\n"));

        ours(&endpoint, "put /etcdctl-check-perf/mine 1");
        let refused = ours(&endpoint, "check perf --duration=1s");
        assert_eq!(refused.code, 5);
        assert!(refused.err.contains("has keys"), "{refused:?}");
    }
}
