//! The commands that set up and look after a cluster: certificates, `doctor`, health, and snapshots in pipes.

use std::io::Write as _;
use std::path::Path;
use std::process::{Output, Stdio};

use serde_json::Value;
use stentor_harness::process::{Peer, Run, Server, Signal, free_port, to_text};
use stentor_harness::programs;

use crate::harness::{Tool, stentor, two_stentors, words};

fn ours(endpoint: &str, line: &str) -> Run {
    Tool::ours().run(endpoint, &words(line), "")
}

#[track_caller]
fn ok(endpoint: &str, line: &str) -> String {
    Tool::ours().ok(endpoint, &words(line))
}

/// Returns the findings of `doctor` other than success. The speed of this machine must not matter.
fn doctor(endpoint: &str, flags: &str) -> Vec<String> {
    let run = ours(
        endpoint,
        format!("doctor --skip disk,clock -w json {flags}").trim_end(),
    );
    let report: Value = serde_json::from_str(&run.out).unwrap_or_else(|_| panic!("{run:?}"));

    let findings = report["findings"].as_array().unwrap();
    let lines: Vec<_> = findings
        .iter()
        .map(finding_line)
        .filter(|line| !line.starts_with("ok") && !line.starts_with("skipped"))
        .collect();

    assert_eq!(
        (run.code == 0, report["passed"] == true),
        (lines.is_empty(), lines.is_empty()),
        "{run:?}"
    );
    lines
}

/// Formats a finding as its status, check, members and message.
fn finding_line(finding: &Value) -> String {
    let fields = ["status", "check", "members", "message"].map(|name| finding[name].to_string());
    fields.join(" ").replace('"', "")
}

#[track_caller]
fn assert_found(found: &[String], expected: &[&str]) {
    let matches = found
        .iter()
        .zip(expected)
        .all(|(line, start)| line.starts_with(start));
    assert!(matches && found.len() == expected.len(), "{found:#?}");
}

/// Starts a server with the certificate `m` of a CA in `dir`.
fn start_with_tls(dir: &Path, requires_certificates: bool) -> Server {
    let flags = [
        ("cert-file", "tls.crt"),
        ("key-file", "tls.key"),
        ("trusted-ca-file", "ca.crt"),
    ];
    let flags = flags.map(|(flag, file)| format!("--{flag}={}/m/{file}", dir.display()));
    let flags = flags
        .iter()
        .map(String::as_str)
        .chain(["--client-cert-auth"]);
    let flags: Vec<_> = flags
        .take(if requires_certificates { 4 } else { 2 })
        .collect();
    Server::start_with(programs::stentor(), &flags, |server| server.https = true).unwrap()
}

#[test]
fn certificates_enable_authentication_and_are_renewed_without_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().display();
    ok(
        "",
        &format!("cert ca --dir {dir} --members m --clients root,app --valid-for 10d"),
    );
    let [root, app] = ["root", "app"].map(|user| format!("--cert-dir {dir}/{user}"));

    let careless = start_with_tls(temp.path(), false);
    let refused = ours(&careless.address(), &format!("auth enable {root}"));
    assert!(
        refused.err.contains("root user does not exist"),
        "nobody could log in: {refused:?}"
    );

    let server = start_with_tls(temp.path(), true);
    let endpoint = server.address();
    assert_eq!(ours(&endpoint, &format!("auth enable {app}")).code, 1);
    assert_eq!(
        ok(&endpoint, &format!("auth enable {root}")),
        "User root created\nAuthentication Enabled\n"
    );

    ok(&endpoint, &format!("user add app --no-password {root}"));
    let put = ours(&endpoint, &format!("put a 1 {app}"));
    assert!(put.err.contains("permission denied"));
    let denied = doctor(&endpoint, &app);
    assert!(
        denied.contains(
            &"unknown access [default] this check needs a user with the role root".into()
        ),
        "{denied:#?}"
    );

    let flags = format!("{root} --skip compaction,backups");
    let expiring = [
        "problem certificates [default]",
        "problem certificates [default]",
        "problem certificates [] this",
    ];
    assert_found(&doctor(&endpoint, &flags), &expiring);

    // Certificates from before the renewal of the CA keep working.
    ok("", &format!("cert renew --ca m --dir {dir}"));
    assert_found(&doctor(&endpoint, &flags), &expiring[2..]);
    ok("", &format!("cert renew --dir {dir}"));
    assert_found(&doctor(&endpoint, &flags), &[]);
}

#[test]
fn a_revoked_certificate_is_refused_and_its_successor_is_accepted() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().display();
    ok(
        "",
        &format!("cert ca --dir {dir} --members m --clients root,app"),
    );
    ok("", &format!("cert revoke app --dir {dir}"));

    let flags = [&*format!("--cert-dir={dir}/m")];
    let mut server = Server::start_with(programs::stentor(), &flags, |server| {
        let peer_url = format!("https://127.0.0.1:{}", free_port());
        server.https = true;
        server.peer = Some(Peer::alone("m", &peer_url));
    })
    .unwrap();

    let endpoint = server.address();
    let [put_as_root, put_as_app] =
        ["root", "app"].map(|user| format!("put a 1 --cert-dir {dir}/{user}"));
    assert_eq!(ours(&endpoint, &put_as_root).code, 0);
    assert_ne!(ours(&endpoint, &put_as_app).code, 0);
    server.wait_for_log("revoked").unwrap();

    ok("", &format!("cert renew app --dir {dir}"));
    assert_eq!(ours(&endpoint, &put_as_app).code, 0);
}

#[test]
fn the_memory_check_uses_tls() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().display();
    ok(
        "",
        &format!("cert ca --dir {dir} --members m --clients root"),
    );
    let server = start_with_tls(temp.path(), true);
    let report = ok(
        &server.address(),
        &format!("check datascale --cert-dir {dir}/root"),
    );
    assert!(
        report.contains("PASS: Approximate system memory used : "),
        "{report}"
    );
}

#[test]
fn doctor_examines_all_members_and_health_explains_a_lost_majority() {
    let mut members = two_stentors();
    let endpoint = members[0].address();
    let even = "problem voters [] 2 voters";
    assert_found(
        &doctor(&endpoint, ""),
        &[even, "problem compaction [m0,m1]", "problem backups []"],
    );
    ok(
        &members[1].address(),
        &format!("snapshot save {}", members[1].path("backup").display()),
    );
    assert_found(&doctor(&endpoint, "--skip compaction"), &[even]);

    members[1].kill();
    let health = ours(&endpoint, "endpoint health --cluster --command-timeout=1s");
    for reason in [
        "can't reach m1, and the cluster needs 2 of its 2 voters",
        "onnection refused",
    ] {
        assert!(health.err.contains(reason), "{health:?}");
    }

    let found = doctor(
        &endpoint,
        "--command-timeout=1s --skip voters,compaction,watches,quota,certificates,backups",
    );
    assert_found(
        &found,
        &[
            "problem health [m0]",
            "problem health [m1] cannot reach",
            "unknown access [m1]",
        ],
    );

    // The survivor can't know whether its data is current, so it is saved only on request, and if it is named alone.
    let save = format!("snapshot save {}", members[0].path("backup").display());
    let both = format!("{endpoint},{}", members[1].address());
    let refused = ours(&both, &format!("{save} --command-timeout=300ms"));
    assert!(refused.err.contains("name only that one"), "{refused:?}");
    let rescue = format!("{save} --allow-stale");
    assert_eq!(ours(&both, &rescue).code, 128);
    ok(&endpoint, &rescue);
}

#[test]
fn doctor_finds_an_open_port_and_examines_a_relay_alone() {
    let source = Server::start_with(programs::stentor(), &[], |server| {
        let port = server.port;
        server.flags = vec![format!("--listen-client-urls=http://0.0.0.0:{port}")];
    })
    .unwrap();
    assert_found(
        &doctor(&source.address(), "--skip compaction,backups"),
        &["problem access [default] anyone"],
    );

    let relay = Server::start_relay(programs::stentor(), &source.endpoint(), &[]).unwrap();
    ok(&relay.address(), "put a 1");
    assert_found(&doctor(&relay.address(), ""), &[]);
}

/// Returns the arguments that restore a snapshot from standard input into `dir`.
fn restore_args(dir: &Path) -> [&str; 5] {
    let dir = dir.to_str().unwrap();
    ["snapshot", "restore", "-", "--data-dir", dir]
}

fn restore(snapshot: &[u8], dir: &Path) -> Output {
    let mut command = Tool::ours().command("", &restore_args(dir));

    // No password may be read from the snapshot.
    command
        .env("ETCDCTL_USER", "root")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(snapshot).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn snapshots_pass_through_pipes_and_a_cut_one_leaves_nothing() {
    let mut server = stentor(&[]);
    ok(&server.address(), "put a 1");
    let mut save = Tool::ours().command(&server.address(), &["snapshot", "save", "-"]);
    let snapshot = save.output().unwrap().stdout;

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let unread = save.stdout(writer).output().unwrap();
    assert!(
        !unread.status.success() && to_text(&unread.stderr).contains("incomplete"),
        "{unread:?}"
    );

    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("new/data");
    for length in [0, 100, snapshot.len() - 32, snapshot.len() - 1] {
        let cut = restore(&snapshot[..length], &dir);
        assert!(
            !cut.status.success() && to_text(&cut.stderr).contains("not a complete snapshot"),
            "{cut:?}"
        );
    }

    let mut waiting = Tool::ours().start("", &restore_args(&dir));
    // This is more than a pipe holds, so the command is reading when it has been written.
    waiting.say(&"x".repeat(1 << 20));
    waiting.signal(Signal::TERM);
    assert_eq!(waiting.end().code, 5);
    assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0);

    let whole = restore(&snapshot, &dir);
    assert!(whole.status.success(), "{whole:?}");
    server.set_data_dir(dir);
    server.restart().unwrap();
    assert_eq!(ok(&server.address(), "get a"), "a\n1\n");
}

#[test]
fn limits_and_times_take_units() {
    let server = stentor(&[]);
    let endpoint = server.address();
    let put = format!("put a {}", "x".repeat(1_010));
    let refused = ours(&endpoint, &format!("{put} --max-request-bytes 1kB"));
    assert!(refused.err.contains("larger than max"));

    assert_eq!(ok(&endpoint, "get a --dial-timeout=0s"), "");
    ok(&endpoint, &format!("{put} --max-request-bytes 1KiB"));
    let refused = ours(&endpoint, "get a --max-recv-bytes 1kB");
    assert!(refused.err.contains("too large"));

    assert!(ok(&endpoint, "lease grant 1d").contains("TTL(86400s)"));
    assert_eq!(
        ok("", "--version"),
        format!("stentorctl {}\n", env!("CARGO_PKG_VERSION"))
    );
    assert!(ok("", "options").contains("--auth-jwt-token"));
}
