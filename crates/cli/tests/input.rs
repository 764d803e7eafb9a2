//! Files and text as people save and type them, and output that goes to a terminal.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use stentor_harness::process::{Run, Server, to_text};
use stentor_harness::programs;

use crate::harness::{Tool, read_until, stentor, terminal, words};

/// Saves text in each way in which editors do: plain, and with CRLF and a byte order mark in UTF-8 and UTF-16.
fn saved(dir: &Path, text: &str) -> Vec<PathBuf> {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let contents: [Vec<u8>; 4] = [
        text.into(),
        marked.clone().into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];

    let names = ["plain", "utf-8", "utf-16le", "utf-16be"];
    let paths = names.map(|name| dir.join(name));
    for (path, content) in paths.iter().zip(contents) {
        fs::write(path, content).unwrap();
    }
    paths.into()
}

fn ok(server: &Server, line: &str) -> String {
    Tool::ours().ok(&server.address(), &words(line))
}

/// Runs a command with a file as its standard input.
fn run_with_file(server: &Server, line: &str, input: &Path) -> Run {
    let mut command = Tool::ours().command(&server.address(), &words(line));
    let output = command.stdin(File::open(input).unwrap()).output().unwrap();
    Run {
        code: output.status.code().unwrap(),
        out: to_text(&output.stdout),
        err: to_text(&output.stderr),
    }
}

#[test]
fn all_programs_read_the_same_password_however_it_is_saved() {
    let dir = tempfile::tempdir().unwrap();
    let files = saved(dir.path(), "sésame\n");
    let root_file = format!("--initial-root-password-file={}", files[1].display());
    let server = stentor(&["--bcrypt-cost=4", &root_file]);
    ok(&server, "--user=root:sésame put k v");

    for (number, file) in files.iter().enumerate() {
        let by_file = format!("--user=root --password-file={} get k", file.display());
        assert_eq!(ok(&server, &by_file), "k\nv\n");
        assert_eq!(
            run_with_file(&server, "--user=root get k", file).out,
            "k\nv\n"
        );

        let add = format!("--user=root:sésame user add u{number} --interactive=false");
        assert_eq!(run_with_file(&server, &add, file).code, 0);
        ok(
            &server,
            &format!("--user=u{number}:sésame user get u{number}"),
        );
    }

    let source_file = format!("--source-password-file={}", files[2].display());
    let flags = ["--source-user=root", &source_file];
    let relay = Server::start_relay(programs::stentor(), &server.endpoint(), &flags).unwrap();
    assert_eq!(ok(&relay, "--user=root:sésame get k"), "k\nv\n");
}

#[test]
fn an_unclear_password_is_not_set() {
    let server = stentor(&["--bcrypt-cost=4"]);
    for (input, cause) in [("secret \r\n", "space"), ("p\0w\0\n\0", "UTF-16")] {
        let add = words("user add app --interactive=false");
        let run = Tool::ours().run(&server.address(), &add, input);
        assert!(run.code != 0 && run.err.contains(cause), "{run:?}");
    }
    assert_eq!(ok(&server, "user list"), "");
}

/// This is the upgrade step of the changelog.
#[test]
fn a_stored_password_with_a_byte_order_mark_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let file = saved(dir.path(), "secret\n").remove(1);
    let server = stentor(&["--bcrypt-cost=4"]);
    ok(&server, "user add root:\u{feff}secret");
    ok(&server, "auth enable");

    let passwd = words("--user=root user passwd root --interactive=false");
    let mut command = Tool::ours().command(&server.address(), &passwd);
    command.env("ETCDCTL_PASSWORD", "\u{feff}secret");
    let output = command.stdin(File::open(file).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    ok(&server, "--user=root:secret user list");
}

#[test]
fn lists_may_have_spaces_and_line_ends() {
    let server = stentor(&[]);
    let address = server.address();

    let listed = format!("{address}, http://{address} ,");
    let status = Tool::ours().ok(&listed, &["endpoint", "status"]);
    assert_eq!(status.lines().count(), 2, "{status}");

    let mut command = Tool::ours().command("", &["put", "k", "v"]);
    command.env("ETCDCTL_ENDPOINTS", format!("{address}\r\n"));
    assert_eq!(command.output().unwrap().stdout, b"OK\n");

    Tool::ours().ok(&address, &["member", "set", " default\n"]);
    Tool::ours().ok(&address, &["watchers", "--state", "synced, blocked"]);

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    Tool::ours().ok("", &["cert", "ca", "--dir", path, "--clients", "a, b"]);
    assert!(dir.path().join("b").is_dir());
}

#[test]
fn a_transaction_is_the_same_however_it_is_saved() {
    let dir = tempfile::tempdir().unwrap();
    let server = stentor(&[]);
    let text = "ver(\"k\") = \"0\" # new\n\nput k \"é b\"\n\n\n\n";
    for file in saved(dir.path(), text) {
        let run = run_with_file(&server, "txn", &file);
        assert_eq!(run.out, "SUCCESS\n\nOK\n", "{file:?}: {run:?}");
        assert_eq!(ok(&server, "del k --prev-kv"), "1\nk\né b\n");
    }
}

#[test]
fn a_transaction_runs_although_its_input_stays_open() {
    let server = stentor(&[]);
    let mut txn = Tool::ours().start(&server.address(), &["txn"]);
    txn.say("\nput k v\n\n");
    assert_eq!(txn.end().out, "SUCCESS\n\nOK\n");
}

#[test]
fn input_that_would_be_dropped_is_refused() {
    let server = stentor(&[]);
    ok(&server, "role add r");

    let two_guards = "ver(\"k\") = \"0\" && ver(\"g\") = \"1\"\n\nput k v\n\n\n";
    for (line, input, cause) in [
        ("txn", "\nput k a b\n\n\n", "unexpected argument \"b\""),
        ("txn", "\nput k \"a\n\n\n", "a quote is not closed"),
        ("txn", two_guards, "text follows the value"),
        ("txn", "\nput k v\n\n\nput l v\n", "text follows the third"),
        ("txn", "\nput k v\n", "must end with an empty line"),
        ("put k a b", "", "unexpected argument \"b\""),
        ("get a b c", "", "unexpected argument \"c\""),
        ("role grant-permission r read a b c", "", "one range"),
        ("endpoint health 127.0.0.1:1", "", "--endpoints"),
        ("defrag 127.0.0.1:1", "", "--endpoints"),
    ] {
        let run = Tool::ours().run(&server.address(), &words(line), input);
        assert!(run.code != 0 && run.err.contains(cause), "{line}: {run:?}");
    }

    assert_eq!(ok(&server, "get k"), "");
    ok(&server, "endpoint health --cluster true");
}

#[test]
fn follow_begins_with_the_existing_keys() {
    let server = stentor(&[]);
    ok(&server, "put /p/a old");
    let mut following = Tool::ours().start(&server.address(), &words("follow --prefix /p/"));
    assert_eq!(following.until("old\n"), "PUT\n/p/a\nold\n");
}

#[test]
fn a_terminal_gets_escapes_and_a_pipe_gets_the_bytes() {
    let server = stentor(&["--bcrypt-cost=4"]);
    let name = "a\x1b[2Jé";
    let lease = ok(&server, "lease grant 3600");
    let lease = words(&lease)[1];
    ok(&server, &format!("put {name} v --lease {lease}"));
    ok(&server, &format!("put value {name}"));
    ok(&server, &format!("user add {name}:secret"));
    ok(&server, &format!("role add {name}"));

    for line in [
        "get a --prefix",
        "get value",
        "user list",
        "role list",
        &format!("lease timetolive {lease} --keys"),
        "watch a --prefix --rev=1",
    ] {
        let (terminal, other_end) = terminal();
        let mut command = Tool::ours().command(&server.address(), &words(line));
        command.stdin(Stdio::null()).stdout(other_end());
        let mut child = command.spawn().unwrap();
        let shown = read_until(&terminal, "[2Jé");
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(shown.ends_with(r"a\x1b[2Jé"), "{line}: {shown:?}");

        let mut piped = Tool::ours().start(&server.address(), &words(line));
        piped.find_line("the name", |line| line.contains(name).then_some(()));
    }
}
