//! Tests what a new user types: `ls`, `status`, and the remarks on partial responses.

use std::process::Stdio;

use serde_json::{Value, json};
use stentor_client::{Client, txn};
use stentor_harness::process::{Server, TIMEOUT};
use stentor_harness::programs;

use crate::harness::{Tool, each_server, read_until, stentor, terminal, two_stentors, words};

fn ok(server: &Server, line: &str) -> String {
    Tool::ours().ok(&server.address(), &words(line))
}

/// Runs a command on a terminal, which must show a text.
fn shows(server: &Server, line: &str, text: &str) {
    let (terminal, other_end) = terminal();
    let mut command = Tool::ours().command(&server.address(), &words(line));
    let mut child = command
        .stdin(Stdio::null())
        .stdout(other_end())
        .stderr(other_end())
        .spawn()
        .unwrap();
    drop(command);
    read_until(&terminal, text);
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Writes more keys below `/app/many/` than fit on a page, and a few around them. Returns all keys.
async fn put_tree(server: &Server) -> Vec<String> {
    let mut keys: Vec<_> = (0..1_100)
        .map(|number| format!("/app/many/{number:04}"))
        .collect();
    let around = [
        "/app/",
        "/app/db",
        "/app/many",
        "/app/many0",
        "/app/z/1",
        "/apple",
    ];
    keys.extend(around.map(str::to_owned));

    let builder = Client::builder([server.address()]).call_timeout(TIMEOUT);
    let client = builder.connect().await.unwrap();
    for keys in keys.chunks(128) {
        let puts = keys.iter().map(|key| txn::put(key.as_str(), "v"));
        client.txn().then_all(puts).await.unwrap();
    }
    keys
}

#[tokio::test]
async fn ls_lists_one_level_and_counts_across_pages() {
    for server in each_server() {
        let empty = Tool::ours().run(&server.address(), &["ls"], "");
        assert!(empty.err.contains("no keys"));

        let mut keys = put_tree(&server).await;
        assert_eq!(ok(&server, "ls"), "/app/  (1105 keys)\n/apple\n");
        assert_eq!(ok(&server, "ls /app"), ok(&server, "ls /"));
        let level =
            "/app/\n/app/db\n/app/many\n/app/many/  (1100 keys)\n/app/many0\n/app/z/  (1 key)\n";
        assert_eq!(ok(&server, "ls /app/"), level);
        assert_eq!(ok(&server, "ls /app/z"), "/app/z/1\n");

        keys.sort();
        assert_eq!(ok(&server, "ls -r").lines().collect::<Vec<_>>(), keys);

        let listed: Value = serde_json::from_str(&ok(&server, "ls -w json")).unwrap();
        assert_eq!(
            listed["entries"][0],
            json!({"key": "L2FwcC8=", "is_prefix": true, "keys": 1105})
        );
    }
}

#[test]
fn status_asks_every_member_and_names_those_that_are_down() {
    let mut servers = Server::start_cluster(programs::stentor(), 3, &[]).unwrap();
    let shown = ok(&servers[0], "status");
    assert_eq!(
        ["leader", "follower", "%)  ok"].map(|text| shown.matches(text).count()),
        [1, 2, 3],
        "{shown}"
    );

    let leader = shown
        .lines()
        .skip(1)
        .position(|line| line.contains("leader"))
        .unwrap();
    servers[(leader + 1) % 3].kill();
    let run = Tool::ours().run(
        &servers[leader].address(),
        &["status", "-w=json", "--command-timeout=3s"],
        "",
    );
    let listed: Value = serde_json::from_str(&run.out).unwrap();
    let down = &listed["servers"][(leader + 1) % 3];
    assert!(
        run.code == 1 && down["role"].is_null() && down["problem"].is_string(),
        "{run:?}"
    );
}

#[test]
fn a_terminal_is_told_what_the_output_leaves_out() {
    let servers = two_stentors();
    let server = &servers[0];
    ok(server, "set /app/a 1");
    ok(server, "set /app/b 2");

    for (line, remark) in [
        (
            "get --prefix /app/ --limit 1",
            "There are more keys than these 1.",
        ),
        ("get /app/", "add --prefix"),
        ("rm /app/", "add --prefix"),
        ("endpoint health", "The cluster has 2 members."),
        ("members", "even if it is down"),
    ] {
        shows(server, line, remark);
        // Scripts get only what etcdctl prints.
        let piped = Tool::ours().run(&server.address(), &words(line), "");
        assert_eq!(piped.err, "", "{line}");
    }

    shows(server, "watch /app/", "add --prefix");
}

#[test]
fn a_full_store_leads_to_top_and_to_a_compaction() {
    let server = stentor(&["--quota-backend-bytes=100kB"]);
    let put = format!("put /hog {}", "x".repeat(30_000));
    for _ in 0..3 {
        ok(&server, &put);
    }
    assert!(!ok(&server, "top").contains("NOSPACE"));

    shows(&server, &put, "`top` shows what fills it");
    let full = Tool::ours().run(&server.address(), &["status"], "");
    assert!(
        full.code == 1 && full.out.contains("NOSPACE") && full.err.contains("`top`"),
        "{full:?}"
    );

    let top = ok(&server, "top");
    assert!(
        top.contains("Alarm NOSPACE")
            && top.contains(" KiB of its quota")
            && full.out.contains(" KiB of "),
        "{top}"
    );

    assert_eq!(
        ok(&server, "compaction now --physical"),
        "compacted revision 4\n"
    );
}

/// Returns the output of a watch up to the value 3.
fn watch(server: &Server, line: &str) -> String {
    Tool::ours()
        .start(&server.address(), &words(line))
        .until("3\n")
}

#[test]
fn watch_follows_all_keys_from_one_on_or_since_a_moment() {
    let server = stentor(&[]);
    for line in ["put a 1", "put c 2", "put b 3"] {
        ok(&server, line);
    }

    assert_eq!(
        watch(&server, "watch --from-key b --rev=1"),
        "PUT\nc\n2\nPUT\nb\n3\n"
    );

    for line in [
        "watch --since=1",
        "watch --prefix --rev=1",
        "watch --from-key --rev=1",
        "watch --from-key --since=1",
    ] {
        assert_eq!(
            watch(&server, line),
            "PUT\na\n1\nPUT\nc\n2\nPUT\nb\n3\n",
            "{line}"
        );
    }

    // An empty variable in a script must not delete all keys.
    for flag in ["--prefix", "--from-key"] {
        assert_eq!(
            Tool::ours().run(&server.address(), &["del", flag], "").code,
            128,
            "{flag}"
        );
    }
}

#[test]
fn a_restricted_user_is_told_what_to_do() {
    let server = stentor(&["--bcrypt-cost=4"]);
    for line in [
        "put /app/a 1",
        "role add app",
        "role grant-permission app read /app/ --prefix",
        "user add ada:x",
        "user grant-role ada app",
        "user add root:x",
        "user grant-role root root",
        "auth enable",
    ] {
        ok(&server, line);
    }

    for (line, advice) in [
        ("ls /", "a prefix that you may read"),
        ("history --since 1", "a prefix that you may read"),
        ("diff --since 1", "a prefix that you may read"),
        ("undo 2 --yes", "a prefix for which you have both"),
        ("top", "the role root"),
    ] {
        let args: Vec<_> = line.split(' ').chain(["--user=ada:x"]).collect();
        let run = Tool::ours().run(&server.address(), &args, "");
        assert!(run.code == 1 && run.err.contains(advice), "{line}: {run:?}");
        assert!(
            run.err.ends_with(" user get ada --detail\n"),
            "{line}: {run:?}"
        );
    }

    assert!(ok(&server, "user get ada --detail --user=ada:x").contains("/app/"));
    assert_eq!(ok(&server, "ls /app/ --user=ada:x"), "/app/a\n");
}
