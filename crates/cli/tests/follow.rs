//! Tests of `watch --follow` with a command and a state file.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use serde_json::Value;
use stentor_harness::process::{Run, Running, Server};
use tempfile::TempDir;

use crate::harness::{Tool, available_etcdctls, each_server, etcd_or_skip, stentor};

/// Prints each update that the command gets.
const PRINT: &str = r#"echo ">" $STENTOR_WATCH_EVENT $STENTOR_WATCH_KEY $(cat)"#;

/// A server, and a directory for the state of an agent.
pub(crate) struct FollowFixture {
    pub(crate) server: Server,
    pub(crate) dir: TempDir,
}

impl FollowFixture {
    pub(crate) fn new(server: Server) -> FollowFixture {
        FollowFixture {
            server,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) fn change(&self, lines: &[&str]) {
        for line in lines {
            Tool::ours().ok(&self.server.address(), &Vec::from_iter(line.split(' ')));
        }
    }

    fn state(&self) -> PathBuf {
        self.dir.path().join("state")
    }

    /// Watches all keys, and runs a script in the directory.
    pub(crate) fn start(&self, flags: &str, script: &str) -> Running {
        let mut args = vec!["watch", "--prefix"];
        args.extend(flags.split(' '));
        args.extend(["--", "sh", "-c", script]);
        let mut command = Tool::ours().command(&self.server.address(), &args);
        Running::start(command.current_dir(&self.dir))
    }

    /// Runs a script that fails at the first `synced`.
    fn until_synced(&self, flags: &str, script: &str) -> Run {
        let script = format!("{script}; [ $STENTOR_WATCH_EVENT != synced ]");
        self.start(flags, &script).end()
    }

    /// Saves the current position, and then fails to handle a put of the key `bad`.
    fn save_and_fail(&self) {
        let script = format!(r#"{PRINT}; [ "$STENTOR_WATCH_KEY" != bad ]"#);
        let mut watch = self.start("--follow --state=state", &script);
        watch.until("> synced\n");
        self.change(&["put bad 1"]);
        assert_eq!(watch.end().code, 1);
    }
}

/// Returns what the script has printed.
fn handled(run: &Run) -> Vec<&str> {
    run.out
        .lines()
        .filter_map(|line| line.strip_prefix("> "))
        .collect()
}

/// Returns the marks in JSON output.
fn marks(run: &Run) -> Vec<Value> {
    let lines = run
        .out
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["Mark"].is_string()).collect()
}

#[test]
fn the_position_advances_only_after_the_command_has_succeeded() {
    for server in each_server() {
        let agent = FollowFixture::new(server);
        agent.change(&["put a 1", "put b 1"]);
        for _ in 0..2 {
            let run = agent.until_synced("--follow --state=state", PRINT);
            assert_eq!(handled(&run), ["reset", "put a 1", "put b 1", "synced"]);
        }

        agent.save_and_fail();
        agent.change(&["del a"]);
        let script = format!("{PRINT}; [ $STENTOR_WATCH_EVENT = put ]");
        let run = agent.start("--follow --state=state", &script).end();
        assert_eq!(handled(&run), ["put bad 1", "delete a"]);

        let run = agent.until_synced("--follow --state=state --rev=2", PRINT);
        assert_eq!(handled(&run), ["delete a", "synced"]);
    }
}

#[test]
fn a_state_file_that_does_not_fit_is_refused_and_kept() {
    let mut agent = FollowFixture::new(stentor(&[]));
    agent.save_and_fail();
    let saved = fs::read_to_string(agent.state()).unwrap();
    agent.server = stentor(&["--cluster-id=7"]);

    for (content, flags, message) in [
        ("", "--follow", "state is damaged"),
        (&saved[..saved.len() - 2], "--follow", "state is damaged"),
        (&saved, "--follow other", "another range"),
        (&saved, "--follow", "--accept-replaced-cluster"),
        (&saved, "--rev=1", "need `--follow`"),
    ] {
        fs::write(agent.state(), content).unwrap();
        let run = agent.until_synced(&format!("--state=state {flags}"), PRINT);
        assert!(run.code != 0 && run.err.contains(message), "{run:?}");
        assert_eq!(run.out, "");
        // The last byte is a line break, and the one before it is missing from the damaged position.
        assert!(!run.err.contains(&saved[..saved.len() - 2]), "{run:?}");
        assert_eq!(fs::read_to_string(agent.state()).unwrap(), content);
    }

    let run = agent.until_synced("--follow --state=state --accept-replaced-cluster", PRINT);
    assert_eq!(handled(&run), ["reset", "synced"]);
}

#[test]
fn a_watch_locks_its_state_file() {
    let agent = FollowFixture::new(stentor(&[]));
    let mut watch = agent.start("--follow --state=state", PRINT);
    watch.until("> synced\n");

    let lock = fs::File::open(agent.state().with_extension("lock")).unwrap();
    assert!(matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)));
}

#[test]
fn all_files_of_the_state_are_private_even_if_they_were_not_before() {
    let agent = FollowFixture::new(stentor(&[]));
    let mode = |name| {
        let file = fs::metadata(agent.dir.path().join(name));
        file.ok().map(|file| file.permissions().mode() & 0o777)
    };
    let names = ["state", "state.lock", "state.input", "state.new"];
    let private = [Some(0o600), Some(0o600), Some(0o600), None];

    agent.save_and_fail();
    assert_eq!(names.map(mode), private);

    for name in names {
        let path = agent.dir.path().join(name);
        let file = fs::File::options()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();
        file.set_permissions(Permissions::from_mode(0o644)).unwrap();
    }
    // This run fails before it saves a position.
    assert_eq!(agent.start("--follow --state=state", "false").end().code, 1);
    assert_eq!(names.map(mode), private);
}

#[test]
fn a_file_that_is_not_a_state_file_keeps_its_permissions() {
    let agent = FollowFixture::new(stentor(&[]));
    fs::write(agent.state(), "something else").unwrap();
    fs::set_permissions(agent.state(), Permissions::from_mode(0o644)).unwrap();

    assert_ne!(agent.until_synced("--follow --state=state", PRINT).code, 0);
    let permissions = fs::metadata(agent.state()).unwrap().permissions();
    assert_eq!(permissions.mode() & 0o777, 0o644);
}

#[test]
fn a_command_fails_alike_with_and_without_a_state_file() {
    let agent = FollowFixture::new(stentor(&[]));
    for (script, cause) in [
        ("exit 3", "exit status 3"),
        ("kill -9 $$", "signal: killed"),
    ] {
        for flags in ["--follow", "--follow --state=state"] {
            let run = agent.start(flags, script).end();
            let expected = format!("command [\"sh\" \"-c\" \"{script}\"] error ({cause})\n");
            assert!(
                run.code == 1 && run.err.ends_with(&expected),
                "{flags}: {run:?}"
            );
        }
    }
}

#[test]
fn a_script_that_saves_the_revision_loses_no_task() {
    let agent = FollowFixture::new(stentor(&[]));
    agent.change(&["put e 1", "put d 1", "put c 1", "put b 1", "put a 1"]);
    let crash = r#"echo $ETCD_WATCH_REVISION >state; [ $ETCD_WATCH_EVENT_TYPE != '"PUT"' ]"#;
    agent.start("--follow", crash).end();

    let saved: i64 = fs::read_to_string(agent.state())
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    assert_eq!(saved, 0, "no revision is complete");

    let print = r#"echo ">" $STENTOR_WATCH_MOD_REVISION $ETCD_WATCH_REVISION"#;
    let run = agent.until_synced("--follow --rev=1", print);
    assert_eq!(handled(&run), ["2 0", "3 2", "4 3", "5 4", "6 5", "0 6"]);

    // A plain watch has the header's revision, like etcdctl.
    let run = agent.start("--rev=1", &format!("{print}; false")).end();
    assert_eq!(handled(&run), ["2 6"]);
}

#[test]
fn a_compacted_revision_leads_to_a_gap_with_deletes_or_to_a_reset() {
    for (server, expected) in [
        (
            Some(stentor(&[])),
            ["gap", "delete b", "put c 2", "put d 1", "synced"],
        ),
        (
            etcd_or_skip(&[]),
            ["reset", "put a 1", "put c 2", "put d 1", "synced"],
        ),
    ] {
        let Some(server) = server else { continue };
        let agent = FollowFixture::new(server);
        agent.change(&[
            "put a 1",
            "put b 1",
            "del b",
            "put c 1",
            "put c 2",
            "put d 1",
            "compaction 7",
        ]);

        let run = agent.until_synced("--follow --rev=4 -w json", PRINT);
        assert_eq!(handled(&run), expected);

        let [first, last] = marks(&run).try_into().unwrap();
        assert_eq!(first["Mark"], expected[0]);
        assert!(first["Cause"].as_str().unwrap().contains("compacted"));
        assert_eq!(last["Mark"], "synced");
        assert_eq!(last["Events"], Value::Array(Vec::new()));

        fs::write(agent.state(), last["Position"].as_str().unwrap()).unwrap();
        let resumed = agent.until_synced("--follow --state=state", PRINT);
        assert_eq!(handled(&resumed), ["synced"]);
    }
}

#[test]
fn large_values_and_binary_keys_reach_the_command() {
    let agent = FollowFixture::new(stentor(&[]));
    let address = agent.server.address();
    // Quoted, it exceeds the limits of Linux and macOS.
    let value = "\0\u{1}\n".repeat(120_000);
    assert_eq!(
        Tool::ours().run(&address, &["put", "large"], &value).code,
        0
    );
    let binary = "\nput \"z\\x00\" 1\n\n\n";
    assert_eq!(Tool::ours().run(&address, &["txn"], binary).code, 0);

    let script = r#"cat >>state; echo ">" ${STENTOR_WATCH_KEY-unset} ${ETCD_WATCH_VALUE-unset}"#;
    let run = agent.until_synced("--follow", script);
    assert_eq!(
        handled(&run),
        ["\"\"", "large unset", "unset \"1\"", "\"\""],
        "{}",
        run.err
    );
    assert!(fs::read_to_string(agent.state()).unwrap() == value + "1");

    let plain = ["watch", "large", "--rev=1", "--", "true"];
    for tool in available_etcdctls().into_iter().chain([Tool::ours()]) {
        let Run { code, err, .. } = tool.run(&address, &plain, "");
        assert!(code == 1 && err.contains("argument list too long"), "{err}");
        assert_eq!(err.contains("With --follow"), tool.ours);
    }
}

#[test]
fn a_key_that_is_too_long_for_its_variable_does_not_end_the_watch() {
    let agent = FollowFixture::new(stentor(&[]));
    let address = agent.server.address();
    let puts = format!("\nput {} 1\nput z 2\n\n\n", "k".repeat(1_100_000));
    assert_eq!(Tool::ours().run(&address, &["txn"], &puts).code, 0);

    for flags in ["--follow", "--follow --state=position"] {
        fs::write(agent.state(), "").unwrap();
        let run = agent.until_synced(flags, "cat >>state");
        let values = fs::read_to_string(agent.state()).unwrap();
        assert_eq!(values, "12", "{flags}: {}", run.err);
    }
}
