//! Tests the commands for history by time, and `top`.

use std::fs::File;
use std::io::Write as _;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use stentor_harness::network::Proxy;
use stentor_harness::process::{Run, Running, Server};
use stentor_harness::programs;

use crate::harness::{Tool, etcd_or_skip, read_until, stentor, terminal, words};
use crate::members::until_done;

/// A server with a configuration that was good at revision 4, and is broken and compacted at revision 7.
struct Broken(Server);

impl Broken {
    fn start() -> Broken {
        let store = Broken(stentor(&["--history-retention=24h"]));
        for line in [
            r#"put /app/db {"pool":10}"#,
            "put /app/flags on",
            "put /app/name shop",
            r#"put /app/db {"pool":1}"#,
            "del /app/flags",
            "put /app/tmp x",
            "compaction 7 --physical",
        ] {
            store.ok(line);
        }
        store
    }

    fn run(&self, line: &str) -> Run {
        Tool::ours().run(&self.0.address(), &words(line), "")
    }

    /// Runs a command that must succeed. Returns its output without times.
    fn ok(&self, line: &str) -> String {
        without_times(&Tool::ours().ok(&self.0.address(), &words(line)))
    }

    /// Runs a command with standard input, which must succeed.
    fn ok_with_input(&self, line: &str, input: &str) {
        let run = Tool::ours().run(&self.0.address(), &words(line), input);
        assert_eq!(run.code, 0);
    }

    /// Returns the output of a command in a time zone that is 5:30 hours ahead of UTC.
    fn in_zone(&self, line: &str) -> String {
        let mut command = Tool::ours().command(&self.0.address(), &words(line));
        let output = command.env("TZ", "XYZ-5:30").output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the keys in the table that a `history` command prints.
    fn changed_keys(&self, line: &str) -> Vec<String> {
        let table = self.ok(line);
        let rows = table.lines().skip(1);
        rows.map(|row| words(row).pop().unwrap().to_owned())
            .collect()
    }

    /// Returns the prefixes in the table that a `top` command prints.
    fn prefixes(&self, line: &str) -> Vec<String> {
        let table = self.ok(line);
        let rows = table.lines().skip(2).take_while(|row| !row.is_empty());
        rows.map(|row| row.rsplit("  ").next().unwrap().to_owned())
            .collect()
    }

    fn revision(&self) -> i64 {
        self.json("get /app/a")["header"]["revision"]
            .as_i64()
            .unwrap()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -w json"))).unwrap()
    }

    fn keys(&self) -> String {
        self.ok("get --prefix /app/")
    }
}

const GOOD: &str = "/app/db\n{\"pool\":10}\n/app/flags\non\n/app/name\nshop\n";
const BROKEN: &str = "/app/db\n{\"pool\":1}\n/app/name\nshop\n/app/tmp\nx\n";

/// Starts a command on a new terminal. Returns the user's end of the terminal, and the process.
fn start_on_terminal(endpoint: &str, line: &str) -> (File, Child) {
    let (terminal, other_end) = terminal();
    let child = Tool::ours()
        .command(endpoint, &words(line))
        .stdin(other_end())
        .stdout(other_end())
        .stderr(other_end())
        .spawn()
        .unwrap();
    (terminal, child)
}

/// Sends a signal, which is given as a flag of `kill`.
fn kill(child: &Child, signal: &str) {
    let status = Command::new("kill")
        .args([signal, &child.id().to_string()])
        .status();
    assert!(status.unwrap().success());
}

/// Replaces each time, such as `2026-12-24T10:00:00.000`, with `TIME`.
pub(crate) fn without_times(text: &str) -> String {
    const SHAPE: &str = "0000-00-00T00:00:00.000";
    let shape = text.replace(|c: char| c.is_ascii_digit(), "0");
    let mut text = text.to_owned();
    for (at, _) in shape.rmatch_indices(SHAPE) {
        text.replace_range(at..at + SHAPE.len(), "TIME");
    }
    text
}

#[test]
fn history_lists_versions_and_their_changes() {
    let store = Broken::start();
    let expected = "\
REVISION  TIME                        SIZE  LEASE  USER
       6  TIME  deleted  -      -
       3  TIME      2 B  -      -
";
    assert_eq!(store.ok("history /app/flags"), expected);

    let changed = "revision 5 at TIME: changed\n    - .pool: 10\n    + .pool: 1\n";
    assert_eq!(store.ok("history /app/db --diff --limit 1"), changed);
    assert_eq!(
        store.ok("history /app/db --diff"),
        format!("{changed}revision 2 at TIME: created\n    + {{\"pool\":10}}\n")
    );

    let listed = store.json("history /app/flags --limit 1");
    assert_eq!(
        (&listed["versions"][0]["deleted"], &listed["more"]),
        (&json!(true), &json!(true))
    );

    let missing = store.run("history /app");
    assert!(
        missing.code == 0 && missing.out.is_empty() && missing.err.contains("add --prefix"),
        "{missing:?}"
    );

    let cut = store.run("history /app/db --limit 1");
    assert!(cut.err.contains("There are older changes"));
    let whole = store.run("history /app/db --limit 2");
    assert!(!whole.err.contains("There are older changes"));
    assert_eq!(store.ok("history /app/db --diff --since 4"), changed);
}

#[test]
fn history_lists_the_changes_of_a_prefix_since_a_moment() {
    let store = Broken::start();
    store.ok("put /other 1");

    let expected = "\
revision 7 at TIME: created /app/tmp
    + x
revision 6 at TIME: deleted /app/flags
    - on
revision 5 at TIME: changed /app/db
    - .pool: 10
    + .pool: 1
";
    for keys in ["/app/", "--prefix /app"] {
        assert_eq!(
            store.ok(&format!("history {keys} --since 4 --diff")),
            expected
        );
    }

    assert_eq!(
        store.changed_keys("history --since 6"),
        ["/other", "/app/tmp"]
    );
    assert_eq!(store.changed_keys("history --since 1d").len(), 7);

    let none = store.run("history /app/ --since now");
    assert!(none.err.starts_with("No changes since revision 8 at "));
    assert_eq!(store.ok("history /app/ --prefix=false"), "");
}

#[test]
fn a_long_history_says_that_it_was_cut_and_where_its_changes_are() {
    let store = Broken(stentor(&[]));
    store.ok("put /config/a 1");
    let puts: String = (0..120)
        .map(|number| format!("put /noise/{number} x\n"))
        .collect();
    store.ok_with_input("txn", &format!("\n{puts}\n\n"));

    let cut = store.run("history");
    assert!(
        cut.out.lines().count() == 101 && cut.err.contains("older changes than these 100"),
        "{cut:?}"
    );

    let recent = store.run("history --since 1h");
    assert!(recent.err.contains("/config/ (1), /noise/ (120)"));
}

#[test]
fn undo_takes_back_one_revision_and_keeps_later_changes() {
    let store = Broken::start();
    store.ok_with_input("txn", "\nput /app/a 1\ndel /app/tmp\n\n\n");
    store.ok("put /app/name later");
    let before = store.keys();
    let endpoint = store.0.address();
    assert_eq!(
        (store.run("undo 8").code, store.keys()),
        (128, before.clone())
    );

    let expected = format!(
        "Undoing revision 8 at TIME.\nBack to revision 7 at TIME:\ndelete   /app/a\n    - 1\ncreate   /app/tmp\n    + x\n\
         Restored 2 keys at revision 10.\nTo undo this:\n  stentorctl --endpoints={endpoint} undo 10\n"
    );
    assert_eq!(store.ok("undo 8 --yes"), expected);
    assert_eq!(store.keys(), BROKEN.replace("shop", "later"));
    assert!(store.ok("undo 8 --yes").ends_with("Nothing to restore.\n"));

    store.ok("undo 10 --yes");
    assert_eq!(store.keys(), before);
    store.ok("undo 8 /app/tmp --yes");
    assert_eq!(store.keys(), format!("{before}/app/tmp\nx\n"));
}

#[test]
fn undo_refuses_to_discard_a_later_change_and_helps_to_find_the_revision() {
    let store = Broken::start();
    store.ok("put /app/db fixed");
    let keys = store.keys();
    for (line, advice) in [
        ("undo 5 --yes", "restore-keys --values --at 4 /app/db"),
        ("undo /app/db --yes", " undo 8"),
        ("undo --yes", "history --since"),
        ("undo 10m --yes", "restore-keys --prefix"),
        ("undo 8 /other/ --yes", "none of these keys"),
    ] {
        let run = store.run(line);
        assert!(
            run.code != 0 && run.err.contains(advice) && store.keys() == keys,
            "{line}: {run:?}"
        );
    }
}

#[test]
fn printed_times_can_be_used_as_moments_in_any_time_zone() {
    let store = Broken::start();
    let listed = store.in_zone("history /app/tmp");
    let row = listed.lines().nth(1).unwrap();
    let time = row.split_whitespace().nth(1).unwrap();

    let get = format!("get --prefix /app/ --at {time}");
    assert_eq!(store.in_zone(&get), BROKEN);

    // East of this zone, the same time of day was earlier.
    assert_ne!(store.in_zone(&format!("{get}+06:00")), BROKEN);
    assert_eq!(store.ok(&format!("{get}+05:30")), BROKEN);
}

#[test]
fn get_reads_compacted_history() {
    let store = Broken::start();
    assert!(store.run("get /app/db --rev 4").err.contains("compacted"));
    assert_eq!(store.ok("get --prefix /app/ --at 4"), GOOD);
    assert_eq!(store.ok("get --from-key /app/ --at now"), BROKEN);
    assert_eq!(store.ok("get /app/flags --at 4 --print-value-only"), "on\n");
    assert_eq!(
        store.ok("get /app/e /app/g --at 4 --keys-only"),
        "/app/flags\n\n"
    );
    assert!(
        store
            .ok("get --prefix /app/ --at 5 --count-only -w fields")
            .ends_with("\"Count\" : 3\n")
    );

    let past = store.json("get --prefix /app/ --limit 2 --at 7");
    let current = store.json("get --prefix /app/ --limit 2");
    for field in ["kvs", "more", "count"] {
        assert_eq!(past[field], current[field], "{field}");
    }
    assert_eq!(store.run("get /app/db --at 99").code, 1);
}

#[test]
fn flags_that_history_cannot_honour_are_refused() {
    for (line, other) in [
        ("get a --at 1m --rev 3", "--rev"),
        ("get a --at 1m --sort-by MODIFY", "--sort-by"),
        ("get a --at 1m --order DESCEND", "--order"),
        ("get a --at 1m --consistency s", "--consistency=s"),
        ("get a --at 1m --max-mod-rev 3", "--max-mod-rev"),
        ("watch a --since 1m --rev 3", "--rev"),
        ("watch a --since 1m --progress-notify", "--progress-notify"),
        ("restore-keys a --at 1m -w json", "--yes"),
    ] {
        let run = Tool::ours().run("127.0.0.1:1", &words(line), "");
        assert!(
            run.code == 128 && run.err.contains(&format!("`{other}`")),
            "{line}: {run:?}"
        );
    }

    let run = Tool::ours().run("127.0.0.1:1", &["txn"], "\nget a --at 1m\n\n\n");
    assert!(
        run.err.contains("`--at` is not supported in transactions"),
        "{run:?}"
    );
}

#[test]
fn watch_continues_from_compacted_history_to_new_changes() {
    let store = Broken::start();
    let args = words("watch --prefix /app/ --since 5 --prev-kv");
    let mut watch = Tool::ours().start(&store.0.address(), &args);
    let past = "DELETE\n/app/flags\non\n/app/flags\n\nPUT\n/app/tmp\nx\n";
    assert_eq!(watch.until("x\n"), past);
    store.ok("put /app/tmp last");
    assert_eq!(
        watch.until("last\n"),
        format!("{past}PUT\n/app/tmp\nx\n/app/tmp\nlast\n")
    );
}

#[test]
fn diff_lists_added_changed_and_removed_keys() {
    let store = Broken::start();
    let expected = "\
From revision 4 at TIME to revision 7 at TIME:
changed  /app/db  (revision 5 at TIME)
removed  /app/flags  (revision 6 at TIME)
added    /app/tmp  (revision 7 at TIME)
1 added, 1 changed, 1 removed
";
    assert_eq!(store.ok("diff --from 4"), expected);
    let backwards = store.ok("diff /app/db --from now --to 4 --values");
    assert!(backwards.contains("    - .pool: 1\n    + .pool: 10\n"));

    assert_eq!(store.ok("diff /app/ --since 4"), expected);
    assert!(store.run("diff /app --from 4").err.contains("add --prefix"));
    let changed_twice = store.ok("diff /app/db --from 1");
    assert!(changed_twice.contains("(last in revision 5 at TIME)"));

    let found = store.json("diff --prefix /app/ --from 5 --to 6");
    assert_eq!(found["from"]["revision"], json!(5));
    assert_eq!(found["differences"][0]["change"], json!("removed"));
    assert_eq!(found["differences"][0]["before"]["kv"]["value"], "b24=");

    store.ok("undo 5 --yes");
    let undone = store.run("diff /app/db --from 4");
    assert!(undone.err.contains("history --since 4 /app/db"));
}

#[test]
fn control_characters_do_not_reach_the_terminal() {
    let store = Broken::start();
    store.ok("put /app/\x1b[2J {\"\u{9b}\":1}");
    store.ok("put /app/\x1b[2J {\"\u{9b}\":\"\x7f\"}");
    store.ok("put /app/\x1b[2J \x1b]0;title\x07\r");

    for line in [
        "diff --from 7 --values",
        "history /app/\x1b[2J --diff",
        "history /app/",
        "ls /app/",
        "top --prefix /app/",
        "search title --values",
        "restore-keys /app/\x1b[2J --at 8 --values --yes",
    ] {
        let shown = store.ok(line);
        assert!(
            shown.contains("\\x1b") && !shown.contains(|c: char| c.is_control() && c != '\n'),
            "{shown:?}"
        );
    }
}

#[test]
fn restore_keys_needs_confirmation_and_prints_its_undo() {
    let store = Broken::start();
    let lease = store.ok("lease grant 3600");
    store.ok(&format!("put /app/lock me --lease {}", words(&lease)[1]));
    let broken = store.keys();

    let plan = "\
Back to revision 4 at TIME:
revert   /app/db
create   /app/flags
delete   /app/tmp
skip     /app/lock  (has a lease)
";
    assert_eq!(
        store.ok("restore-keys --prefix /app/ --at 4 --dry-run --yes"),
        format!("{plan}Would restore 3 keys.\n")
    );
    assert_eq!(
        store.json("restore-keys --prefix /app/ --at 4 --dry-run")["applied"],
        0
    );

    let refused = store.run("restore-keys --prefix /app/ --at 4");
    assert_eq!(refused.code, 128);
    assert_eq!(without_times(&refused.out), plan);
    assert_eq!(store.keys(), broken);

    let done = store.ok("restore-keys --prefix /app/ --at 4 --yes");
    let undo = format!(
        "--endpoints={} restore-keys --at 8 --prefix /app/",
        store.0.address()
    );
    assert_eq!(
        done,
        format!("{plan}Restored 3 keys at revision 9. To undo this:\n  stentorctl {undo}\n")
    );
    assert_eq!(store.keys().replace("/app/lock\nme\n", ""), GOOD);
    let again = store.ok("restore-keys --prefix /app/ --at 4");
    assert!(again.ends_with("Nothing to restore.\n"));

    let undone: Value =
        serde_json::from_str(&Tool::ours().ok("", &words(&format!("{undo} -y -w json")))).unwrap();
    assert_eq!(
        (&undone["applied"], &undone["revision"], store.keys()),
        (&json!(3), &json!(10), broken)
    );
}

/// Restores revision 4 on a terminal, and runs the command `meanwhile` before answering the question. Returns the exit
/// code, and the keys afterwards.
fn restore(store: &Broken, meanwhile: Option<&str>, answer: &str) -> (i32, String) {
    let (mut terminal, mut child) =
        start_on_terminal(&store.0.address(), "restore-keys --prefix /app/ --at 4");
    read_until(&terminal, "Restore 3 keys, deleting 1? [y/N] ");

    if let Some(line) = meanwhile {
        store.ok(line);
    }
    writeln!(terminal, "{answer}").unwrap();

    if meanwhile.is_some() {
        let shown = read_until(
            &terminal,
            "Error: \"/app/tmp\" was changed after the plan was made",
        );
        assert!(shown.contains("Stopped after 0 of 3 keys."), "{shown}");
    }
    (child.wait().unwrap().code().unwrap(), store.keys())
}

#[test]
fn restore_keys_asks_on_a_terminal_and_keeps_changes_made_meanwhile() {
    let store = Broken::start();
    assert_eq!(restore(&store, None, ""), (5, BROKEN.to_owned()));
    assert_eq!(
        restore(&store, Some("put /app/tmp theirs"), "y"),
        (1, BROKEN.replace("\nx\n", "\ntheirs\n"))
    );
    assert_eq!(restore(&store, None, "y"), (0, GOOD.to_owned()));
}

#[test]
fn an_interrupted_restore_says_how_to_finish_and_undo_it() {
    let store = Broken(stentor(&[]));
    store.ok("put /app/a good");
    store.ok_with_input("put /app/b", "deleted later");

    let good = store.keys();
    store.ok("put /app/a broken");
    store.ok("del /app/b");
    let broken = store.keys();

    for signal in [Some("-INT"), Some("-TERM"), Some("-KILL"), None] {
        let proxy = Proxy::start(&store.0.address()).unwrap();
        let base = store.revision();
        let (mut terminal, mut child) =
            start_on_terminal(&proxy.endpoint(), "restore-keys --prefix /app/ --at 3");
        read_until(&terminal, "[y/N] ");

        // The transaction is applied, but the command waits for its response.
        proxy.drop_responses(true);
        writeln!(terminal, "y").unwrap();
        let watch = format!("watch /app/a --rev {}", base + 1);
        Tool::ours()
            .start(&store.0.address(), &words(&watch))
            .until("good\n");

        match signal {
            Some(signal) => kill(&child, signal),
            None => proxy.cut(),
        }
        proxy.heal();

        let [finish, undo] = [3, base].map(|at| {
            format!(
                "--endpoints={} restore-keys --at {at} --prefix /app/",
                proxy.endpoint()
            )
        });
        let when = if signal == Some("-KILL") {
            "is interrupted,"
        } else {
            "of 2 keys. You can"
        };
        read_until(
            &terminal,
            &format!(
                "{when} finish it with:\r\n  stentorctl {finish}\r\nor undo it with:\r\n  stentorctl {undo}\r\n"
            ),
        );

        assert!(!child.wait().unwrap().success());
        assert!(store.keys() == good, "{signal:?}");

        for (advice, expected) in [(finish, &good), (undo, &broken)] {
            Tool::ours().ok("", &words(&format!("{advice} --yes")));
            assert!(store.keys() == *expected, "{signal:?}: {advice}");
        }
    }
}

#[test]
fn an_uncertain_time_is_read_with_a_warning_but_not_restored() {
    let mut store = Broken::start();
    let backup = store.0.path("backup");
    let restored = store.0.path("restored");
    store.ok(&format!("snapshot save {}", backup.display()));
    let restore = format!(
        "snapshot restore {} --data-dir {}",
        backup.display(),
        restored.display()
    );
    Tool::ours().ok("", &words(&restore));

    store.0.kill();
    store.0.set_data_dir(restored);
    store.0.restart().unwrap();
    store.ok("put /app/name other");

    for line in ["get /app/db --at 1d", "diff --from 1d"] {
        let run = store.run(line);
        assert!(
            run.code == 0 && run.err.contains("is uncertain"),
            "{line}: {run:?}"
        );
    }

    let refused = store.run("restore-keys --prefix /app/ --at 1d --yes");
    assert!(refused.code == 128 && store.keys() != BROKEN, "{refused:?}");
    let compaction = store.run("compaction 1d");
    assert!(compaction.err.contains("nothing was compacted"));

    let advice = refused.err.rsplit_once("  stentorctl ").unwrap().1.trim();
    let dry_run = Tool::ours().ok("", &words(advice));
    assert!(dry_run.contains("Would restore 1 key."));
    Tool::ours().ok("", &words(&advice.replace("--dry-run", "--yes")));
    assert_eq!(store.keys(), BROKEN);
}

#[test]
fn a_time_before_the_first_key_is_not_restored() {
    let store = Broken::start();
    assert!(
        store
            .run("diff --from 1d")
            .err
            .contains("The store was empty then")
    );
    let refused = store.run("restore-keys --prefix /app/ --at 1d --yes");
    assert!(
        refused.code == 128 && refused.err.contains("`--at 1`") && store.keys() == BROKEN,
        "{refused:?}"
    );
    store.ok("restore-keys --prefix /app/ --at 1 --yes");
    assert_eq!(store.keys(), "");
}

#[test]
fn history_says_where_it_starts_after_a_compaction() {
    let server = stentor(&[]);
    let store = Broken(server);
    for line in ["put a 1", "put a 2", "put a 3", "compaction 4"] {
        store.ok(line);
    }

    for line in [
        "history a",
        "history a --limit 5",
        "history a --since 1d",
        "history --since 2",
        "history b",
    ] {
        let remark = store.run(line).err;
        assert!(
            remark.contains("History starts at revision 4 at "),
            "{line}"
        );
    }

    assert_eq!(store.json("history a")["oldest"]["revision"], 4);
    assert!(store.ok("diff").starts_with("From revision 4 at TIME"));
}

#[test]
fn top_prints_once_without_a_terminal() {
    let store = Broken::start();
    store.ok(&format!("put /big/1 {}", "x".repeat(1_000)));

    assert_eq!(store.prefixes("top"), ["/big/", "/app/"]);
    assert_eq!(
        store.prefixes("top --sort keys --limit 1"),
        ["/app/", "(other keys)"]
    );

    for line in [
        "top /big/",
        "top /big/ --prefix",
        "top --prefix --once /big/",
    ] {
        assert_eq!(store.prefixes(line), ["/big/1"], "{line}");
    }

    let total = &store.json("top --exact --prefix /big/")["total"];
    assert_eq!(
        (&total["keys"], &total["bytes"]),
        (&json!(1), &json!(1_006))
    );
}

#[test]
fn top_names_the_clients() {
    let store = Broken::start();
    store.ok("put /recent call");

    let table = store.ok("top --clients");
    assert!(table.contains("(total)"), "{table}");
    let is_ours = |row: &str| row.contains("127.0.0.1") && row.contains("stentorctl");
    assert!(table.lines().any(is_ours), "{table}");
}

#[test]
fn search_says_how_far_it_got_and_how_to_continue() {
    let store = Broken::start();
    assert_eq!(store.ok("search A /app/"), "/app/db\n/app/name\n/app/tmp\n");
    assert_eq!(store.ok("search A --match-case"), "");
    assert_eq!(store.ok("search flags --at 4"), "/app/flags\n");
    assert!(
        store
            .run("search pool")
            .err
            .contains("Searched 3 keys at revision 7, and found 0.\nTo search the values too")
    );
    assert_eq!(store.ok("search pool --values"), "/app/db  {\"pool\":1}\n");
    assert_eq!(store.json("search app --limit 1")["complete"], json!(false));

    let first = store.run("search app --limit 2");
    assert!(
        first.err.contains("About 1 keys were not searched"),
        "{first:?}"
    );
    store.ok("del /app/tmp");
    let (_, command) = first.err.trim_end().rsplit_once(" search ").unwrap();
    assert_eq!(store.ok(&format!("search {command}")), "/app/tmp\n");
}

#[test]
fn top_is_updated_on_a_terminal_until_it_is_interrupted() {
    let store = Broken::start();
    let (terminal, other_end) = terminal();
    let mut command = Tool::ours().command(&store.0.address(), &words("top --prefix /app/"));
    let mut child = command
        .stdin(Stdio::null())
        .stdout(other_end())
        .stderr(other_end())
        .spawn()
        .unwrap();
    drop(command);

    read_until(&terminal, "/app/tmp");
    store.ok("put /app/later 1");
    read_until(&terminal, "/app/later");

    kill(&child, "-INT");
    assert!(child.wait().unwrap().success());
}

#[test]
fn etcd_is_reported_as_not_supporting_history() {
    let Some(server) = etcd_or_skip(&[]) else {
        return;
    };
    for line in [
        "history a",
        "diff --from 1m",
        "get a --at 1m",
        "watch a --since 1m",
        "restore-keys a --at 1m",
        "top",
        "search a",
    ] {
        let run = Tool::ours().run(&server.address(), &words(line), "");
        assert!(
            run.code == 4 && run.err.contains("only Stentor"),
            "{line}: {run:?}"
        );
    }
}

#[test]
fn history_is_read_from_the_members_that_have_kept_their_disks() {
    let flags = ["--history-retention=7d", "--initial-cluster-state=auto"];
    let mut three = Server::start_cluster(programs::stentor(), 3, &flags).unwrap();
    let all = [0, 1, 2].map(|member| three[member].address()).join(",");
    let ctl = Tool::ours();
    for line in [
        "put k good",
        "put k bad",
        "put k worse",
        "compaction 4 --physical",
    ] {
        ctl.ok(&all, &words(line));
    }
    for server in &three {
        ctl.ok(&server.address(), &words("get k --at 2"));
    }
    let report = ctl.run(&all, &["doctor"], "").out;
    assert!(!report.contains("its history starts"), "{report}");

    three[0].kill();
    std::fs::remove_dir_all(three[0].data_dir()).unwrap();
    three[0].restart().unwrap();
    until_done(&all, &["endpoint", "health"]);

    let alone = ctl.run(&three[0].address(), &words("get k --at 2"), "");
    assert!(
        alone.err.contains("less of it than the others"),
        "{alone:?}"
    );
    let report = ctl.run(&all, &["doctor"], "").out;
    assert!(
        report.contains("its history starts at revision 4, but"),
        "{report}"
    );

    for line in [
        "get k --at 2",
        "history k --values",
        "diff k --from 2 --values",
        "search goo --values --at 2",
    ] {
        assert!(ctl.ok(&all, &words(line)).contains("good"), "{line}");
    }
    ctl.ok(&all, &words("restore-keys k --at 2 --yes"));
    assert_eq!(ctl.ok(&all, &words("get k")), "k\ngood\n");

    // A client begins at a random endpoint, so one watch alone could be lucky.
    let pair = [0, 1].map(|member| three[member].address()).join(",");
    let mut watches = Vec::new();
    for _ in 0..8 {
        let mut watch = Running::start(&mut ctl.command(&pair, &words("watch k --since 2")));
        watch.until("PUT\nk\nbad\nPUT\nk\nworse\nPUT\nk\ngood\n");
        watches.push(watch);
    }

    // Once a watch has caught up, it can continue at the member without the history.
    ctl.ok(&all, &words("put k live"));
    for watch in &mut watches {
        watch.until("live\n");
    }
    three[1].kill();
    until_done(&all, &words("put k later"));
    for watch in &mut watches {
        watch.until("later\n");
    }
}
